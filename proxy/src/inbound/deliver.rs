//! Delivers an inbound request to the application and returns its response. The proxy sets the client identity header
//! on every request, and the application sees no difference between HTTP/1 and HTTP/2 clients.

mod protocols;

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use http::{HeaderValue, Method, header::RETRY_AFTER, response};
use mesh::{
    identity::SpiffeId,
    model::ServiceName,
    rules::access::{JwtClaims, PriorityClass},
    traffic::{AttemptOutcome, Reason},
};
use tokio::time::timeout;

use super::{
    InboundWorker, ServedPort,
    access::{ConnectionAttributes, apply_response_headers},
    application::ApplicationPool,
    capacity::{CapacityPermit, OverloadError},
    client_cert::forward_client_cert,
    concurrency::{CallerClass, ConcurrencyPermit, Fallback, GateEntry, QueuedRequest},
    delivery_error::{DeliveryError, unless_disconnected},
    fault,
    validate::validate_request,
};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::{ProxyRequest, RequestHandler, ResponseOutcome},
        exchange,
        headers::{self, GAVE_UP, GUEST, REASON, RETRY, SPILLOVER, SUSPECT, UNREAD},
        multiplexed::{MultiplexedRecvBody, MultiplexedResponder},
        revocation::run_until_revoked,
        task_pool::TaskPoolJob,
    },
    telemetry::{
        AbortingPeer, CompletedRequest, CountingBody, EdgeMetrics, InboundLoadCounter, ObservedResponder, ReporterSide,
        RequestArrival, RequestDetails, ServedGuest,
    },
};

/// How long a request keeps its capacity while the registry decides about a rate limit. Covers a round trip within the
/// region, so that a request seldom has to queue twice.
const IDLE_PERMIT_MAX: Duration = Duration::from_millis(10);

/// The request handler of one admitted inbound connection.
pub(crate) struct InboundHandler {
    pub(crate) local: Arc<InboundWorker>,
    pub(crate) application: Arc<ApplicationPool>,
    /// The `x-forwarded-client-cert` value; `None` for an unauthenticated client.
    pub(crate) client_cert: Option<HeaderValue>,
    /// Whether the client is authenticated, and in another trust domain.
    pub(crate) is_remote: bool,
    /// Whether the client's proxy has parsed the requests. Over a TCP route, an ingress passes a stranger's headers on.
    pub(super) is_from_proxy: bool,
    /// The client's attributes, for policies and telemetry.
    pub(crate) origin: ConnectionAttributes,
    /// The service that the client called, as `service:port`.
    pub(crate) service: String,
    /// The service whose injected faults apply; `None` for a client outside the mesh.
    pub(crate) fault_target: Option<ServiceName>,
    pub(crate) edge: Arc<EdgeMetrics>,
    pub(crate) load: Arc<InboundLoadCounter>,
}

/// A request on its way to the application.
struct Delivery<'a> {
    arrival: RequestArrival,
    is_retry: bool,
    slot: Option<ConcurrencyPermit<'a>>,
    _guest: Option<ServedGuest<'a>>,
}

/// Marks an error response as not worth retrying if its request may have run twice here already.
fn mark_if_run_twice(respond: &ObservedResponder<'_, impl ResponseWriter>, head: &mut response::Parts) {
    if respond.summary.count_reads() > 1 && head.status.is_server_error() {
        head.headers.insert(GAVE_UP, HeaderValue::from_static("1"));
    }
}

/// Waits until the application has room, the request is shed, or its client disconnects.
async fn wait_in_queue<'a>(
    queued: QueuedRequest<'a>,
    body: &mut impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<ConcurrencyPermit<'a>, DeliveryError> {
    let slot = unless_disconnected(queued.wait(), body, respond).await?;
    slot.ok_or(DeliveryError::Overloaded(OverloadError::ConcurrencyExceeded))
}

impl InboundHandler {
    pub(super) fn new(
        local: &Arc<InboundWorker>,
        service: Option<&ServiceName>,
        port: &ServedPort,
        origin: ConnectionAttributes,
        edge: Arc<EdgeMetrics>,
    ) -> Self {
        let (shared, caller) = (&local.shared, origin.caller.as_ref());
        Self {
            is_from_proxy: false,
            local: Arc::clone(local),
            application: local.application_pool(port),
            client_cert: caller.map(|caller| format_client_cert(&shared.identity.id(), caller)),
            is_remote: caller.is_some_and(|caller| caller.trust_domain() != shared.identity.trust_domain()),
            service: service.map_or_else(|| format!("unknown:{}", port.port), |it| format!("{it}:{}", port.port)),
            fault_target: caller.and(service).cloned(),
            load: service.map(|it| shared.telemetry.inbound_load(it)).unwrap_or_default(),
            origin,
            edge,
        }
    }

    async fn authorize_and_deliver(
        &self,
        call: &mut ProxyRequest,
        arrival: RequestArrival,
        caller: CallerClass,
        mut body: impl ReadBody,
        respond: &mut ObservedResponder<'_, impl ResponseWriter>,
    ) -> Result<(), DeliveryError> {
        validate_request(call, self.client_cert.as_ref())?;
        let is_retry = headers::remove_rare_header(&mut call.head.headers, &RETRY);
        let is_suspect = headers::remove_rare_header(&mut call.head.headers, &SUSPECT) && self.is_from_proxy;
        let shared = &self.local.shared;
        let sender = self.origin.caller.as_ref().filter(|_| self.is_from_proxy);
        forward_client_cert(
            &mut call.head.headers,
            sender,
            &shared.authorizer.transport.load().client_cert_sources,
        );
        let authorized = shared.authorizer.authorize_request(&self.origin, &mut call.head, None);
        let token = authorized.await.map_err(|it| DeliveryError::Refused(Box::new(it)))?;
        if shared.faults.is_active()
            && let Some(service) = &self.fault_target
        {
            Box::pin(shared.faults.apply_to_request(service, call, &mut body, respond)).await?;
        }
        if is_suspect && Box::pin(self.application.liveness.is_frozen()).await {
            return Err(DeliveryError::Frozen);
        }
        let call = &*call;
        // The capacity permit is held until the response ends.
        let (mut slot, mut permit) = self
            .reserve_capacity(call, token.as_ref(), caller, &mut body, respond)
            .await?;
        // A request rejected by load shedding or by a rate limit does not count against the other.
        if shared.authorizer.has_rate_limits() {
            let mut checked = Box::pin(
                shared
                    .authorizer
                    .check_rate_limits(&self.origin, &call.head, token.as_ref()),
            );
            let prompt = Box::pin(timeout(IDLE_PERMIT_MAX, &mut checked)).await;
            match prompt {
                Ok(Ok(())) => {}
                Ok(Err(refused)) => {
                    permit.refund();
                    return Err(DeliveryError::Refused(Box::new(refused)));
                }
                Err(_) => {
                    permit.refund();
                    if let Some(unused) = slot {
                        // Dropping it would tell the gate that a client gave up.
                        unused.finish(AttemptOutcome::Ignored);
                    }
                    checked.await.map_err(|it| DeliveryError::Refused(Box::new(it)))?;
                    (slot, permit) =
                        Box::pin(self.reserve_capacity(call, token.as_ref(), caller, &mut body, respond)).await?;
                }
            }
        }
        let _permit = permit;
        self.application.liveness.record_delivery(arrival.at);
        let is_guest = slot.as_ref().is_some_and(ConcurrencyPermit::is_guest);
        let delivery = Delivery {
            arrival,
            is_retry,
            slot,
            _guest: shared.telemetry.begin_serving(is_guest),
        };
        let delivered = pin!(self.deliver(call, token.as_ref(), delivery, body, respond));
        let revoked = || {
            shared
                .authorizer
                .wait_until_revoked(&self.origin, Some((&call.head, token.as_ref())))
        };
        let is_watched = call.is_grpc && (shared.authorizer.has_policies() || self.origin.caller.is_none());
        run_until_revoked(delivered, is_watched, revoked)
            .await
            .unwrap_or(Err(DeliveryError::ResponseTruncated))
    }

    /// Passes the adaptive concurrency limit and load shedding.
    async fn reserve_capacity(
        &self,
        call: &ProxyRequest,
        token: Option<&JwtClaims>,
        caller: CallerClass,
        body: &mut impl ReadBody,
        respond: &mut ObservedResponder<'_, impl ResponseWriter>,
    ) -> Result<(Option<ConcurrencyPermit<'_>>, CapacityPermit<'_>), DeliveryError> {
        let shared = &self.local.shared;
        let rank = shared.authorizer.request_priority(&self.origin, &call.head, token);
        let slot = match self.enter_gate(call, rank.as_ref(), caller) {
            None => None,
            Some(GateEntry::Admitted(slot)) => Some(slot),
            Some(GateEntry::Queued(queued)) => Some(Box::pin(wait_in_queue(queued, body, respond)).await?),
            Some(entry @ (GateEntry::Shed | GateEntry::Redirected)) => {
                respond.summary.is_redirected = matches!(entry, GateEntry::Redirected);
                return Err(DeliveryError::Overloaded(OverloadError::ConcurrencyExceeded));
            }
        };
        let permit = match shared.capacity.try_acquire(rank, || self.origin.client_name()) {
            Ok(permit) => permit,
            Err(OverloadError::PriorityShed(rank))
                if caller.fallback == Fallback::None && !rank.max_wait().is_zero() =>
            {
                Box::pin(self.wait_for_capacity(rank, body, respond)).await?
            }
            Err(error) => return Err(DeliveryError::Overloaded(error)),
        };
        Ok((slot, permit))
    }

    /// Takes the headers with which the client's proxy describes the request.
    fn classify_caller(&self, call: &mut ProxyRequest) -> CallerClass {
        let is_guest = headers::remove_rare_header(&mut call.head.headers, &GUEST);
        let fallback = headers::read_fallback(&call.head.headers);
        if fallback != Fallback::None {
            call.head.headers.remove(SPILLOVER);
        }
        CallerClass {
            is_local: self.origin.caller.is_none() || !(is_guest || self.is_remote),
            fallback,
        }
    }

    /// Applies the adaptive concurrency limit. Returns `None` if there is none for this request.
    fn enter_gate(
        &self,
        call: &ProxyRequest,
        rank: Option<&PriorityClass>,
        caller: CallerClass,
    ) -> Option<GateEntry<'_>> {
        let shared = &self.local.shared;
        let is_declared = shared.capacity.is_declared() || rank.is_some_and(|rank| rank.concurrency_limit().is_some());
        let applies = shared.settings.adaptive_concurrency && !is_declared && call.upgrade.is_none();
        if !applies {
            self.application.gate.pass();
        }
        applies.then(|| self.application.gate.enter(caller, call.kind()))
    }

    /// Waits until the request's class has capacity, its `maxWait` ends, or its client disconnects.
    async fn wait_for_capacity(
        &self,
        rank: PriorityClass,
        body: &mut impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> Result<CapacityPermit<'_>, DeliveryError> {
        let client = self.origin.client_name();
        let permit = self.local.shared.capacity.acquire(rank, &client);
        unless_disconnected(permit, body, respond)
            .await?
            .map_err(DeliveryError::Overloaded)
    }

    /// Strips proxy-only headers from a response, applies provider edits and counts it.
    fn finalize_response(
        &self,
        call: &ProxyRequest,
        delivery: Delivery<'_>,
        mut head: response::Parts,
    ) -> response::Parts {
        self.application.liveness.record_response(delivery.arrival.at);
        headers::remove_rare_header(&mut head.headers, &REASON);
        let mut outcome = headers::read_result(&head, call.is_grpc).outcome();
        if outcome != AttemptOutcome::Succeeded && self.mark_if_given_up(delivery.arrival, &mut head) {
            // It passes on another service's error, which says nothing about its own capacity.
            outcome = AttemptOutcome::Failed;
        }
        if let Some(slot) = delivery.slot {
            slot.finish(outcome);
        }
        apply_response_headers(&call.head, &mut head.headers);
        self.local.shared.metrics.classes.count(head.status);
        head
    }

    /// Marks an error response as not worth retrying if a request of the application has failed meanwhile: this proxy
    /// has then retried that one as far as it helps. Going by time needs no header that the application would have to pass on.
    fn mark_if_given_up(&self, arrival: RequestArrival, head: &mut response::Parts) -> bool {
        let has_given_up = self.local.shared.telemetry.has_outbound_trouble_since(arrival);
        if has_given_up && head.status.is_server_error() {
            head.headers.insert(GAVE_UP, HeaderValue::from_static("1"));
        }
        has_given_up
    }
}

impl RequestHandler for InboundHandler {
    async fn handle(
        &self,
        mut call: ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> ResponseOutcome {
        let (began, is_grpc) = (RequestArrival::record_now(&call.head), call.is_grpc);
        let (mut body, mut respond) = (CountingBody::new(body), ObservedResponder::new(respond));
        let telemetry = &self.local.shared.telemetry;
        let mut trace = telemetry.start_trace(&call.head.headers, ReporterSide::Server);
        if let Some(trace) = &mut trace {
            trace.start_span(&mut call.head.headers);
        }
        let (handled, aborted_by) = self.deliver_or_reply(&mut call, began, &mut body, &mut respond).await;
        if respond.summary.is_redirected {
            return handled;
        }
        let completed = CompletedRequest {
            side: ReporterSide::Server,
            began,
            edge: &self.edge,
            head: &call.head,
            is_grpc,
            is_tunnel: false,
            received: body.observer.0,
            response: respond.summary,
            aborted_by,
        };
        let repeats = respond.summary.is_resent.into();
        telemetry.record_request(&completed, trace, || RequestDetails {
            service: &self.service,
            upstream: None,
            caller: self.origin.client_name(),
            rule: None,
            has_personal_data: telemetry.serves_personal_data(&call.head.headers),
            attempts: 1 + repeats,
            repeats,
            last_error: None,
        });
        handled
    }
}

impl InboundHandler {
    async fn deliver_or_reply(
        &self,
        call: &mut ProxyRequest,
        arrival: RequestArrival,
        body: &mut impl ReadBody,
        respond: &mut ObservedResponder<'_, impl ResponseWriter>,
    ) -> (ResponseOutcome, Option<AbortingPeer>) {
        let is_grpc = call.is_grpc;
        if self.local.shared.is_draining.load(Ordering::Relaxed) {
            respond.close_after_response();
        }
        self.load.count_request();
        if self.client_cert.is_none() {
            self.load.add_plaintext(1);
        }
        let caller = self.classify_caller(call);
        let Err(error) = self
            .authorize_and_deliver(call, arrival, caller, &mut *body, respond)
            .await
        else {
            return (ResponseOutcome::Complete, None);
        };
        let error = match error {
            DeliveryError::Unprocessed(error) if call.is_rejected_as_too_large(&error) => {
                DeliveryError::HeadersTooLarge
            }
            error => error,
        };
        if error.is_unprocessed() {
            self.load.count_returned();
            self.load.add_plaintext(-i64::from(self.client_cert.is_none()));
        }
        let (mut head, mut text) = match (error.local_reply(), error) {
            (_, DeliveryError::Refused(refused)) => refused.into_response(is_grpc),
            (_, DeliveryError::Injected(status)) => fault::build_error_response(status, is_grpc),
            (Some((status, reason, text)), error) => {
                let mut head = exchange::new_response_head(status);
                head.headers.insert(REASON, headers::reason_value(reason));
                if reason == Reason::ApplicationBrokeOff {
                    self.mark_if_given_up(arrival, &mut head);
                    mark_if_run_twice(respond, &mut head);
                    if respond.summary.count_reads() == 0 {
                        head.headers.insert(UNREAD, HeaderValue::from_static("1"));
                    }
                }
                if respond.summary.is_redirected {
                    head.headers
                        .insert(SPILLOVER, headers::spillover_value(Fallback::Nearby));
                } else if let DeliveryError::Overloaded(full) = &error {
                    head.headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
                    self.local.shared.authorizer.record_shed_request(full);
                    // The header asks the client to come back and wait if no other endpoint takes the request.
                    let never_waits = matches!(full, OverloadError::PriorityShed(rank) if rank.max_wait().is_zero());
                    if caller.fallback != Fallback::None && !never_waits {
                        head.headers
                            .insert(SPILLOVER, headers::spillover_value(Fallback::Healthy));
                    }
                }
                // Send no body to a gRPC client: its proxy reads the HTTP status, and converts it to a gRPC status if
                // it does not retry.
                let text = (!is_grpc).then(|| format!("isthmus: {text}\n"));
                (head, text.unwrap_or_default())
            }
            (None, DeliveryError::ResponseTruncated) => {
                return (ResponseOutcome::Aborted, Some(AbortingPeer::Upstream));
            }
            (None, _) => return (ResponseOutcome::Aborted, Some(AbortingPeer::Client)),
        };
        if call.head.method == Method::HEAD {
            text.clear();
        }
        apply_response_headers(&call.head, &mut head.headers);
        if !respond.summary.is_redirected {
            self.local.shared.metrics.classes.count(head.status);
        }
        if !body.is_cheap_to_discard() {
            respond.close_after_response();
        }
        match Box::pin(exchange::send_local_reply(respond, head, text)).await {
            Ok(()) => (ResponseOutcome::Complete, None),
            Err(_) => (ResponseOutcome::Aborted, Some(AbortingPeer::Client)),
        }
    }

    /// Runs a request from a multiplexed connection on the task pool.
    pub(crate) fn spawn_request(
        self: &Arc<Self>,
        call: ProxyRequest,
        body: MultiplexedRecvBody,
        reply: MultiplexedResponder,
    ) {
        self.local.task_pool.submit(InboundRequestJob {
            caller: Arc::clone(self),
            call,
            body,
            reply,
        });
    }
}

/// A request from a multiplexed connection, queued for the task pool.
pub(crate) struct InboundRequestJob {
    pub(crate) caller: Arc<InboundHandler>,
    pub(crate) call: ProxyRequest,
    pub(crate) body: MultiplexedRecvBody,
    pub(crate) reply: MultiplexedResponder,
}

impl TaskPoolJob for InboundRequestJob {
    async fn run(mut self) {
        if self.call.receive_upgrade_body(&mut self.body).await.is_err()
            || self.caller.handle(self.call, self.body, &mut self.reply).await == ResponseOutcome::Aborted
        {
            self.reply.abort();
        }
    }
}

/// Builds the `x-forwarded-client-cert` value.
fn format_client_cert(own: &SpiffeId, caller: &SpiffeId) -> HeaderValue {
    // A SPIFFE ID is always a valid header value.
    HeaderValue::from_bytes(format!("By={own};URI={caller}").as_bytes())
        .unwrap_or_else(|_| HeaderValue::from_static(""))
}
