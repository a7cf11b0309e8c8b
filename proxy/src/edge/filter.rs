//! Decides whether a client may pass: JWTs, authorization policies, rate limits and external authorization. The policies
//! are those of a sidecar, so the same code enforces them: see `inbound::access`.

use std::{fmt::Write, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{
    StatusCode,
    header::{CONTENT_LENGTH, EXPECT},
    request,
};
use mesh::{
    edge::{EdgeRule, GATEWAY_NAME_LABEL},
    identity::SpiffeId,
    model::{Labels, Namespace, Protocol, View},
    ops::{LogThrottle, write_metric_header},
    route::RouteTarget,
    rules::access::{ExtAuthzOptions, ExtAuthzProtocol, IngressClient, JwtClaims, PolicyWorkload},
    traffic::Reason,
};
use metrics::Counter;
use parking_lot::Mutex;

use super::{
    body::{BufferError, LimitedBody},
    body_memory::BodyMemory,
    connection::EdgeConnection,
};
use crate::{
    app::startup::WorkloadRuntime,
    http::{
        body::{ReadBody, ResponseWriter},
        call::ProxyRequest,
        exchange,
        headers::get_header_str,
    },
    inbound::access::{
        CHECK_RESPONSE_BYTES_MAX, CheckedRequest, ConnectionAttributes, DenialResponse, ExtAuthzDecision,
        InboundAuthorizer, read_check_response,
    },
    outbound::{
        dispatch::ingress::{CollectedResponse, call_service},
        local_reply::OutboundRequestError,
        routing::state::{OpaquePortProtocol, OutboundWorker},
    },
};

/// The memory for all bodies that are read ahead for external authorization.
const BUFFERED_BYTES_MAX: usize = 64 << 20;
/// The timeout of an `ExternalAuth` filter, which has no field for it. Leaves time to fail over to another region.
const EXTERNAL_AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// Completes when a policy change denies a connection that was allowed.
pub(super) type Revocation<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Why the ingress did not complete a request.
pub(super) enum EdgeError {
    Denied(Box<DenialResponse>),
    Forwarding(OutboundRequestError),
}

impl From<DenialResponse> for EdgeError {
    fn from(denial: DenialResponse) -> Self {
        Self::Denied(Box::new(denial))
    }
}

/// The access policies of an ingress.
pub(crate) struct EdgeFilter {
    authorizer: InboundAuthorizer,
    own_id: SpiffeId,
    /// The name of the Gateway API Gateway that `targetRefs` must name.
    gateway: Option<String>,
    /// The view of the policies in force. Only the task that publishes the Gateway takes the lock.
    applied: Mutex<View>,
    body_memory: BodyMemory,
    bodies_refused: Counter,
    pub(super) picker_failures: Counter,
    pub(super) picker_log: LogThrottle,
}

impl EdgeFilter {
    pub(super) fn new(
        namespace: &Namespace,
        labels: &Labels,
        gateway: Option<&str>,
        runtime: &WorkloadRuntime,
    ) -> Self {
        let (identity, metrics) = (&runtime.identity, &runtime.metrics);
        let workload = PolicyWorkload {
            namespace: namespace.clone(),
            labels: labels
                .iter()
                .chain(gateway.map(|name| (GATEWAY_NAME_LABEL, name)))
                .collect(),
            mesh: vec![identity.trust_domain()],
        };
        let limits = Arc::clone(&runtime.usage);
        metrics.add_renderer(move |text| {
            let name = "isthmus_ingress_rate_limit_overflows_total";
            let help = "times that rate limit counters were evicted because the table was full";
            let count = limits.limit_overflow_count();
            write_metric_header(text, name, "counter", help);
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{name} {count}");
        });
        Self {
            authorizer: InboundAuthorizer::without_policies(
                identity.id(),
                workload,
                &runtime.usage,
                &runtime.telemetry.dialer,
                metrics,
                &runtime.tasks,
            ),
            own_id: identity.id(),
            gateway: gateway.map(str::to_owned),
            applied: Mutex::default(),
            body_memory: BodyMemory::new(BUFFERED_BYTES_MAX),
            picker_failures: metrics.counter(
                "isthmus_ingress_picker_failures_total",
                "requests for which an InferencePool's picker failed or named no usable endpoint",
                &[],
            ),
            picker_log: LogThrottle::new(Duration::from_secs(1), 1),
            bodies_refused: metrics.counter(
                "isthmus_ingress_body_buffer_refused_total",
                "requests refused because their client had used its share of the memory for forwardBody",
                &[],
            ),
        }
    }

    /// Enforces the policies of `view`. Call it before publishing the view's routes, so that none is ever unprotected.
    pub(super) fn apply_view(&self, view: &View) {
        let previous = std::mem::replace(&mut *self.applied.lock(), view.clone());
        if previous.region() != view.region() || !view.has_same_mesh_objects(&previous) {
            self.authorizer.apply_ingress_view(view, self.gateway.as_deref());
        }
    }

    pub(super) fn mesh_requires_tls13(&self) -> bool {
        self.authorizer.requires_tls13()
    }

    pub(super) fn has_policies(&self) -> bool {
        self.authorizer.has_policies()
    }

    /// Authorizes a connection to a TLS or TCP listener, and logs and counts a denial. `None` means that the connection
    /// must be closed, and so does the end of the returned future.
    pub(super) async fn admit_connection(&self, connection: &EdgeConnection) -> Option<Revocation<'_>> {
        let client = IngressClient {
            address: connection.client.ip(),
            is_https: false,
        };
        let origin = describe_origin(connection, client);
        self.authorizer.authorize_connection(&origin).await.ok()?;
        Some(Box::pin(async move {
            self.authorizer.wait_until_revoked(&origin, None).await;
        }))
    }

    /// Applies the policies and rate limits to a request. Returns its token's claims.
    pub(super) async fn admit_request(
        &self,
        origin: ConnectionAttributes,
        call: &mut ProxyRequest,
        body: &mut LimitedBody<impl ReadBody>,
        respond: &mut impl ResponseWriter,
    ) -> Result<Option<JwtClaims>, EdgeError> {
        let whole_body = match self.authorizer.forwarded_body_bytes_max(&origin, &call.head) {
            Some(bytes_max) => Some(self.read_body(&origin, bytes_max, call, body, respond).await?),
            None => None,
        };
        let authorized = self
            .authorizer
            .authorize_request(&origin, &mut call.head, whole_body.as_ref());
        let token: Option<JwtClaims> = authorized.await?;
        if self.authorizer.has_rate_limits() {
            self.authorizer
                .check_rate_limits(&origin, &call.head, token.as_ref())
                .await?;
        }
        Ok(token)
    }

    /// Applies only the rate limits, since a CORS preflight request has no credentials.
    pub(super) async fn admit_preflight(
        &self,
        origin: ConnectionAttributes,
        head: &request::Parts,
    ) -> Result<Option<JwtClaims>, EdgeError> {
        self.authorizer.check_rate_limits(&origin, head, None).await?;
        Ok(None)
    }

    /// Completes when a policy change denies a request that was allowed.
    pub(super) async fn wait_until_denied(
        &self,
        origin: &ConnectionAttributes,
        head: &request::Parts,
        token: Option<&JwtClaims>,
    ) {
        self.authorizer.wait_until_revoked(origin, Some((head, token))).await;
    }

    /// Asks the service of a rule's `ExternalAuth` filter, and applies its changes to an allowed request.
    pub(super) async fn apply_external_auth(
        &self,
        local: &OutboundWorker,
        rule: &EdgeRule,
        origin: &ConnectionAttributes,
        call: &mut ProxyRequest,
        body: &mut LimitedBody<impl ReadBody>,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), EdgeError> {
        let Some((filter, target)) = rule.external_auth() else {
            return Ok(());
        };
        let (options, name) = (filter.options(), &*rule.entry.name);
        let whole_body = match options.body_bytes_max {
            0 => None,
            bytes_max => Some(self.read_body(origin, bytes_max, call, body, respond).await?),
        };
        let request = CheckedRequest {
            origin,
            own_id: &self.own_id,
            head: Some(&call.head),
            body: whole_body.as_ref(),
        };
        request.check_sendable(&options, name)?;
        let (denial, reason) = match ask_service(local, target, &options, &request).await {
            Ok(ExtAuthzDecision::Allow(changes)) => {
                changes.apply(&mut call.head);
                return Ok(());
            }
            Ok(ExtAuthzDecision::Deny(status, headers, text)) => {
                let denial = DenialResponse::denied_by_provider(&name, status, headers, text);
                (denial, name.to_owned())
            }
            Err(error) => (
                DenialResponse::provider_failed(&name, &error),
                format!("{name}: {error}"),
            ),
        };
        self.authorizer.record_route_denial(&reason, origin, &call.head);
        Err(denial.into())
    }

    /// Reads a whole body, for a provider to see. A larger one is refused, or a client could hide data behind the limit.
    pub(super) async fn read_body(
        &self,
        origin: &ConnectionAttributes,
        bytes_max: u32,
        call: &mut ProxyRequest,
        body: &mut LimitedBody<impl ReadBody>,
        respond: &mut impl ResponseWriter,
    ) -> Result<Bytes, EdgeError> {
        check_declared_length(call, bytes_max.into())?;
        if call.upgrade.is_some() {
            return Ok(call.upgrade_body().cloned().unwrap_or_default());
        }
        let disconnected = || EdgeError::Forwarding(OutboundRequestError::ClientDisconnected);
        if call.head.headers.remove(EXPECT).is_some() {
            let head = exchange::new_response_head(StatusCode::CONTINUE);
            respond.send_informational(head).map_err(|_| disconnected())?;
            let flushed = std::future::poll_fn(|cx| respond.poll_flush(cx)).await;
            flushed.map_err(|_| disconnected())?;
        }
        let client = origin.ingress.map_or(origin.to.ip(), |client| client.address);
        let memory = self.body_memory.reserve_for(client);
        let buffered = body.buffer(bytes_max.into(), memory).await;
        buffered.map_err(|error| match error {
            BufferError::TooLarge(bytes_max) => DenialResponse::body_too_large(bytes_max).into(),
            BufferError::MemoryExhausted => {
                self.bodies_refused.increment(1);
                let text = "isthmus: too many request bodies are waiting for authorization\n".to_owned();
                DenialResponse::new(StatusCode::SERVICE_UNAVAILABLE, 14, Reason::Overflow, text).into()
            }
            BufferError::ClientDisconnected => disconnected(),
        })
    }
}

/// The attributes that policies match on. A client certificate gives a mesh identity only at an `ISTIO_MUTUAL` server.
pub(super) fn describe_origin(connection: &EdgeConnection, client: IngressClient) -> ConnectionAttributes {
    ConnectionAttributes {
        is_foreign: false,
        caller: connection.caller.clone(),
        from: Some(connection.client.ip()),
        to: SocketAddr::new(connection.local.ip(), connection.port),
        service_port: connection.port,
        server_name: connection.server_name.as_deref().map(Box::from),
        ingress: Some(client),
    }
}

/// Refuses a request whose `content-length` is over the limit, before its body is read.
pub(super) fn check_declared_length(call: &ProxyRequest, bytes_max: u64) -> Result<(), DenialResponse> {
    let length = get_header_str(&call.head.headers, CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
    match length.is_some_and(|length| length > bytes_max) {
        true => Err(DenialResponse::body_too_large(bytes_max)),
        false => Ok(()),
    }
}

/// Sends a check through the mesh, with its load balancing and failover. An error is the reason for the log.
async fn ask_service(
    local: &OutboundWorker,
    target: Option<&RouteTarget>,
    options: &ExtAuthzOptions,
    request: &CheckedRequest<'_>,
) -> Result<ExtAuthzDecision, String> {
    let target = target.ok_or("its backend does not exist, or no ReferenceGrant permits it")?;
    let check = request.build_check(options, &format!("{}:{}", target.service, target.port));
    let check = check.map_err(|error| error.to_string())?;
    let protocol = match options.protocol {
        ExtAuthzProtocol::Grpc => Protocol::Grpc,
        ExtAuthzProtocol::Http => Protocol::Http,
    };
    let (bytes_max, timeout) = (CHECK_RESPONSE_BYTES_MAX, EXTERNAL_AUTH_TIMEOUT);
    let response = call_provider(local, target, protocol, check, bytes_max, timeout).await?;
    let head = response.head.as_ref().ok_or("no response")?;
    read_check_response(options, head, &response.body, &response.trailers).map_err(|error| error.to_string())
}

/// Returns the whole response. `protocol` applies if the port declares none.
pub(super) async fn call_provider(
    local: &OutboundWorker,
    target: &RouteTarget,
    protocol: Protocol,
    mut request: http::Request<Bytes>,
    bytes_max: usize,
    timeout: Duration,
) -> Result<CollectedResponse, String> {
    request.extensions_mut().insert(OpaquePortProtocol(protocol));
    let mut response = CollectedResponse::new(bytes_max);
    let sent = tokio::time::timeout(timeout, Box::pin(call_service(local, target, request, &mut response))).await;
    match sent {
        Ok(Ok(())) => Ok(response),
        Ok(Err(OutboundRequestError::Refused(error))) => Err(error.to_string()),
        Ok(Err(_)) => Err("its response is incomplete or too large".to_owned()),
        Err(_) => Err("timed out".to_owned()),
    }
}
