//! The `Watch` gRPC service: authorizes subscribers and streams updates to them. `crate::store::watch` builds the updates.
//!
//! The service is handwritten instead of generated, because updates are encoded once and shared between subscribers.

mod readers;
mod rollback;
mod stream;
#[cfg(test)]
mod tests;

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use mesh::{
    identity::SystemRole,
    model::{ClusterId, Cursor, Incarnation, Namespace, ServiceName},
    net::grpc::{CallAbortHandle, GrpcCaller},
    runtime::TaskSupervisor,
    subscribe::SIDECAR_SCOPE_HEADER,
};
use proto::registry::v1::{self as pb, watch_request::Kind, watch_server};
use tonic::{
    Request, Status, Streaming,
    codec::BufferSettings,
    metadata::{GRPC_CONTENT_TYPE, MetadataMap},
    server::NamedService,
};
use tonic_prost::ProstCodec;
use tower::Service;

use self::{
    readers::SlowReaderMonitor,
    stream::{FirstUpdatePermit, Subscriber, WatchRequestStream, WatchResponseBody, loaded_services},
};
use super::send_limit::LargeResponseLimiter;
use crate::store::{
    catalog::CatalogState,
    legacy::{ClientVersion, roots::has_root_limit},
    raft::RaftReplica,
    watch::{WatchHub, WatchScope, WatchSubscriber, gate},
};

/// Time limit for a subscriber to read one update. Allows for a snapshot on a slow link, and bounds how long a stalled
/// reader retains memory.
const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum request size. Fits a subscription to `INTEREST_SERVICES_MAX` services.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Time limit for a new stream to send its `Start` message.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum services per subscription. Proxies request far fewer.
const INTEREST_SERVICES_MAX: usize = 10_000;
/// The size that a stream's request buffer starts at. Most requests are acknowledgments.
const ACK_BYTES: usize = 256;
const SUBSCRIBE: &str = "/isthmus.registry.v1.Watch/Subscribe";

/// Implements `isthmus.registry.v1.Watch`.
#[derive(Clone)]
pub struct WatchService {
    hub: Arc<WatchHub>,
    tasks: TaskSupervisor,
    snapshot_limiter: LargeResponseLimiter,
    readers: Arc<SlowReaderMonitor>,
    replica: Option<RaftReplica>,
    rollback: Option<Arc<rollback::RollbackDetector>>,
}

impl WatchService {
    /// Serves updates from `hub`. Streams end when `tasks` stops.
    #[must_use]
    pub fn new(hub: Arc<WatchHub>, tasks: TaskSupervisor) -> Self {
        Self::with_slow_reader_timeout(hub, tasks, SLOW_READER_TIMEOUT)
    }

    /// Like [`WatchService::new`], with a custom timeout for slow readers.
    #[must_use]
    pub fn with_slow_reader_timeout(hub: Arc<WatchHub>, tasks: TaskSupervisor, slow_max: Duration) -> Self {
        Self {
            readers: SlowReaderMonitor::spawn(Arc::clone(&hub), &tasks, slow_max),
            replica: None,
            rollback: None,
            hub,
            tasks,
            snapshot_limiter: LargeResponseLimiter::default(),
        }
    }

    pub(crate) fn with_replica(mut self, replica: RaftReplica) -> Self {
        let is_alone = replica.nodes().len() == 1;
        self.rollback = is_alone.then(|| Arc::new(rollback::RollbackDetector::new(replica.position().revision)));
        self.replica = Some(replica);
        self
    }

    /// A subscriber that is ahead ends up taking this node's view, which is wrong if this node's disk went back.
    fn check_not_behind(&self, held: Option<Cursor>) -> Result<(), Status> {
        if let Some((held, position)) = held.zip(self.replica.as_ref().map(RaftReplica::position))
            && position.age.is_none()
            && held.incarnation == self.hub.state().incarnation()
            && held.revision > position.revision
        {
            return Err(Status::unavailable(
                "this node has not caught up since it started; use another node",
            ));
        }
        Ok(())
    }

    fn discard_lost_cursor(&self, subscriber: &str, held: Option<Cursor>) -> Option<Cursor> {
        let is_alone = self
            .replica
            .as_ref()
            .is_some_and(|it| it.other_nodes().next().is_none());
        match self.rollback.as_ref().filter(|_| is_alone) {
            Some(rollback) if !rollback.may_resume(subscriber, held.unwrap_or_default().revision) => None,
            _ => held,
        }
    }

    async fn subscribe(&self, request: Request<Streaming<pb::WatchRequest>>) -> Result<WatchResponseBody, Status> {
        let caller = GrpcCaller::from_request(&request).cloned();
        let hangup = CallAbortHandle::from_request(&request);
        let role = authorize_watcher(caller.as_ref(), &self.hub.state())?;
        let origin = gate::read_history_header(request.metadata());
        let mut incoming = request.into_inner();
        let start = tokio::time::timeout(START_TIMEOUT, incoming.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the start message"))??;
        let Some(Kind::Start(start)) = start.and_then(|request| request.kind) else {
            return Err(Status::invalid_argument("the first message must be start"));
        };
        self.check_not_behind(start.held.map(Into::into))?;
        let origin = origin.or(start.held.map(|held| Incarnation(held.incarnation)));
        self.hub.gate.admit_subscriber(&self.hub.state(), origin)?;
        let interest = start.interest.unwrap_or_default();
        let (sequence, wants_direct) = (interest.sequence, interest.direct_endpoints);
        let ignores_revocations = !interest.revocations;
        let ignores_guardrails = !interest.guardrails && start.subscriber.contains("proxy/");
        let namespace = Some(interest.sidecar_namespace.as_str())
            .filter(|it| !it.is_empty())
            .map(Namespace::parse)
            .transpose();
        let namespace = namespace.map_err(|error| Status::invalid_argument(format!("interest: {error}")))?;
        let scope = parse_watch_scope(interest, role)?;
        let shown = start
            .shown
            .map(|shown| self::parse_watch_scope(shown, role))
            .transpose()?;
        // Releases 0.1.0 and 0.2.0 both report version 0.1.0. Tell them apart by the workload name in the certificate,
        // which 0.2.0 introduced. Only proxies need the 0.1.0 encoding.
        let is_named = caller.as_ref().is_some_and(|caller| caller.name.is_some());
        let release = ClientVersion::detect(&start.version, is_named || role.is_some());
        let version = if role.is_some() {
            &start.version
        } else {
            release.display_version(&start.version)
        };
        let full = || Status::resource_exhausted("this node has reached its subscriber limit; use another node");
        let ticket = self.hub.subscribers().register(&start.subscriber, version);
        let ticket = ticket.ok_or_else(full)?;
        if ignores_revocations {
            ticket.mark_ignoring_revocations();
        }
        if ignores_guardrails {
            ticket.mark_ignoring_guardrails();
        }
        // Older proxies always get a snapshot: another node may have filtered or rewritten their view differently,
        // which a delta would not correct.
        let held = start
            .held
            .map(Cursor::from)
            .filter(|_| release == ClientVersion::Current);
        let held = self.discard_lost_cursor(&start.subscriber, held);
        let is_sidecar = role.is_none() && start.subscriber.starts_with("proxy/");
        let account = caller.as_ref().and_then(|caller| caller.id.as_ref()?.workload());
        let send_permits = self.snapshot_limiter.for_caller(caller.and_then(|caller| caller.id));
        let subscriber = if let Some(namespace) = namespace {
            let loaded = loaded_services(shown.as_ref().unwrap_or(&scope))?;
            let subscriber = self
                .hub
                .subscribe_sidecar(namespace, loaded_services(&scope)?, held.zip(Some(loaded)));
            ticket.mark_as_sidecar(&subscriber);
            Subscriber::Sidecar(subscriber)
        } else {
            let mut subscriber = match shown {
                Some(shown) => WatchSubscriber::resumed(&self.hub, scope, held, shown),
                None => WatchSubscriber::new(&self.hub, scope, held),
            };
            if !wants_direct {
                subscriber.withhold_direct_endpoints();
                // Egress gateways are newer than endpoints without a proxy.
                if let Some((namespace, _)) = account.filter(|_| is_sidecar) {
                    subscriber.restrict_legacy_egress(namespace);
                }
            }
            Subscriber::General(Box::new(subscriber))
        };
        Ok(WatchResponseBody {
            subscriber,
            ticket,
            role,
            release,
            has_root_limit: has_root_limit(&start.version),
            sequence,
            progress: self.readers.register(hangup),
            first_update_permit: FirstUpdatePermit::new(send_permits),
            requests: WatchRequestStream::new(incoming, self.tasks.shutdown().clone()),
            sending: None,
            is_finished: false,
        })
    }
}

impl NamedService for WatchService {
    const NAME: &'static str = watch_server::SERVICE_NAME;
}

impl<B> Service<http::Request<B>> for WatchService
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            if parts.uri.path() != SUBSCRIBE {
                return Ok(Status::unimplemented("this version does not support this call").into_http());
            }
            let decoder =
                ProstCodec::<pb::Update, pb::WatchRequest>::raw_decoder(BufferSettings::new(ACK_BYTES, ACK_BYTES));
            let incoming = Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX));
            let metadata = MetadataMap::from_headers(parts.headers);
            let request = Request::from_parts(metadata, parts.extensions, incoming);
            Ok(match service.subscribe(request).await {
                Err(status) => status.into_http(),
                Ok(updates) => {
                    let mut response = http::Response::new(tonic::body::Body::new(updates));
                    *response.headers_mut() = gate::build_history_header(&service.hub.state()).into_headers();
                    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
                    response.headers_mut().insert(SIDECAR_SCOPE_HEADER, 1.into());
                    response
                }
            })
        })
    }
}

/// Checks that the caller belongs to this region and returns its system role, or `None` for a workload.
fn authorize_watcher(caller: Option<&GrpcCaller>, state: &CatalogState) -> Result<Option<SystemRole>, Status> {
    let anonymous = || Status::unauthenticated("watching requires a client certificate of this region");
    let caller = caller.ok_or_else(anonymous)?;
    let id = caller.id.as_ref().ok_or_else(anonymous)?;
    let uninitialized = || Status::unavailable("the region is not initialised yet");
    let domain = state.trust_domain().ok_or_else(uninitialized)?;
    if id.trust_domain() != *domain {
        let text = format!("{id} is not in trust domain {domain}; watch the registry of its own region");
        return Err(Status::permission_denied(text));
    }
    Ok(caller.role(domain))
}

fn parse_watch_scope(interest: pb::Interest, role: Option<SystemRole>) -> Result<WatchScope, Status> {
    let bad = |reason: String| Status::invalid_argument(format!("interest: {reason}"));
    let kinds = [
        interest.everything || interest.names,
        !interest.services.is_empty(),
        !interest.exported_by_cluster.is_empty(),
    ];
    if kinds.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(bad("choose one of everything, services and exported_by_cluster".into()));
    }
    if role == Some(SystemRole::Gateway) && interest.exported_by_cluster.is_empty() {
        let text = "a gateway may only watch exported_by_cluster";
        return Err(Status::permission_denied(text));
    }
    if interest.everything && !interest.names {
        return Ok(WatchScope::Everything);
    }
    if !interest.exported_by_cluster.is_empty() {
        let cluster = ClusterId::parse(&interest.exported_by_cluster).map_err(|error| bad(error.to_string()))?;
        return Ok(WatchScope::ExportedByCluster(cluster));
    }
    let (services, scope): (_, fn(_) -> WatchScope) = match interest.names {
        true => (&interest.endpoints_of, WatchScope::Names),
        false => (&interest.services, WatchScope::Services),
    };
    let count = services.len();
    if count > INTEREST_SERVICES_MAX {
        let text = format!("{count} services exceed the limit of {INTEREST_SERVICES_MAX}; watch everything");
        return Err(bad(text));
    }
    let parsed: Result<_, _> = services.iter().map(|name| ServiceName::parse(name)).collect();
    parsed.map(scope).map_err(|error| bad(error.to_string()))
}
