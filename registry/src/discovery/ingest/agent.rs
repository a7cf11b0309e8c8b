//! Serves the lease streams of workloads and gateways. A stream may register only its caller, heartbeats stay local to
//! this node, and a stream whose lease was taken over gets an error. Leases are expired in `expire`, never here.

mod detach;
mod evidence;
mod failover;
mod load;
mod quorum;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use mesh::{
    identity::SpiffeId,
    model::{EndpointState, Revision, ServiceName, Timestamp, WireError, WorkloadId},
    net::{
        caller_limits::{CallerLimitConfig, CallerLimitError, CallerLimits},
        grpc::{ConnectionRetirement, GrpcCaller},
    },
    quota::GcraLimiter,
    runtime::{ExitPolicy, clock},
};
use parking_lot::Mutex;
use proto::registry::v1::{self as pb, agent_message, agent_reply};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    time::{Instant, timeout_at},
};
use tonic::{Status, Streaming};
use tracing::{debug, info, warn};

use super::{
    lease::{LeaseEpoch, LocalLeases},
    pod_reporter::{PodReporter, next_pod_state},
    unnamed,
};
use crate::{
    error::{ATTACH_RATE, RegistryApiError},
    measurements::traffic::taps,
    node::context::{ApiResult, NodeContext},
    registration::{
        admit::{self, RegistrationValidator},
        duplicate_id::DuplicateAgentId,
    },
    store::catalog::{CatalogCommand, CommandReply, LeaseHolderId, WorkloadLease},
};

/// Capacity of the reply queue to one agent.
const REPLIES_MAX: usize = 8;
/// An agent that reads no replies for this long is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum retry delay suggested to a rate-limited agent.
const RETRY_AFTER_MIN: Duration = Duration::from_secs(1);

/// Accepts this node's agent streams and applies their rate limits.
pub(crate) struct AgentStreams {
    context: Arc<NodeContext>,
    leases: LocalLeases,
    /// Node-wide rate limit on registrations.
    rate: Mutex<GcraLimiter>,
    /// Per-caller rate limit on registrations.
    attaches: Mutex<CallerLimits<SpiffeId>>,
    /// Per-caller rate limit on state changes.
    changes: Mutex<CallerLimits<SpiffeId>>,
    started: Instant,
    streams: Arc<Semaphore>,
    /// How many agents should move to another node.
    surplus: AtomicUsize,
    /// Cloned for each registration that waits for its commit.
    registering: Arc<()>,
}

/// Boxed, because a channel allocates room for 32 at a time.
type QueuedReply = Box<Result<pb::AgentReply, Status>>;

impl AgentStreams {
    pub(crate) fn new(context: Arc<NodeContext>, leases: LocalLeases) -> Arc<Self> {
        let limits = context.config.limits;
        let rate = f64::from(limits.attaches_per_second);
        Arc::new(Self {
            leases,
            rate: Mutex::new(GcraLimiter::new(rate, rate)),
            attaches: Mutex::default(),
            changes: Mutex::default(),
            started: clock::now(),
            surplus: AtomicUsize::default(),
            registering: Arc::default(),
            streams: Arc::new(Semaphore::new(limits.agents)),
            context,
        })
    }

    /// Spawns a task that serves one agent's stream. Fails if the node has reached `limits.agents`.
    pub(crate) fn accept(
        self: &Arc<Self>,
        caller: Option<GrpcCaller>,
        expiry: Option<Timestamp>,
        connection: ConnectionRetirement,
        finds_quorum: bool,
        inbound: Streaming<pb::AgentMessage>,
    ) -> ApiResult<mpsc::Receiver<QueuedReply>> {
        let permit = Arc::clone(&self.streams).try_acquire_owned().map_err(|_| {
            self.context.metrics.attaches_refused.increment(1);
            RegistryApiError::Busy {
                what: "agent streams",
                bound: self.context.config.limits.agents,
                wait: RETRY_AFTER_MIN,
            }
        })?;
        let (out, replies) = mpsc::channel(REPLIES_MAX);
        let (caller, name) = caller.map_or((None, None), |caller| (caller.id, caller.name));
        let session = AgentSession {
            agents: Arc::clone(self),
            caller,
            name,
            expiry,
            connection,
            finds_quorum,
            out,
            lease: None,
            committed_at: Revision(0),
            address: String::new(),
            nodes: Vec::new(),
            taps: None,
            pod: None,
            access: evidence::AccessCache::default(),
            called: BTreeSet::new(),
        };
        let stream = session.run(inbound, permit);
        self.context.tasks.spawn("agent", ExitPolicy::Ignore, stream);
        Ok(replies)
    }

    fn check_attach_rate(&self, caller: Option<&SpiffeId>) -> ApiResult<()> {
        let since_start = self.started.elapsed();
        let per_caller = self.context.config.limits.attaches_per_caller;
        if let Some(caller) = caller {
            let charged = try_acquire_rate(&self.attaches, caller, f64::from(per_caller), 1.0, since_start);
            charged.map_err(|wait| {
                self.context.metrics.attaches_refused.increment(1);
                RegistryApiError::Limited {
                    what: ATTACH_RATE,
                    bound: per_caller,
                    setting: "limits.attaches_per_caller",
                    wait: wait.max(RETRY_AFTER_MIN),
                }
            })?;
        }
        let rate = self.rate.lock();
        rate.admit(since_start).map_err(|wait| {
            self.context.metrics.attaches_refused.increment(1);
            RegistryApiError::Busy {
                what: ATTACH_RATE,
                bound: self.context.config.limits.attaches_per_second as usize,
                wait: wait.max(RETRY_AFTER_MIN),
            }
        })
    }

    /// Waits until the caller's rate limit allows a state change. Not reading its stream applies backpressure.
    async fn throttle_change(&self, caller: Option<&SpiffeId>) {
        let Some(caller) = caller else { return };
        let rate = f64::from(self.context.config.limits.changes_per_caller);
        while let Err(wait) = try_acquire_rate(&self.changes, caller, rate, 2.0, self.started.elapsed()) {
            self.context.metrics.changes_delayed.increment(1);
            tokio::time::sleep(wait).await;
        }
    }
}

/// Takes one token from the caller's rate limiter, or returns the time to wait. The burst is `burst_seconds` of `rate`.
fn try_acquire_rate(
    accounts: &Mutex<CallerLimits<SpiffeId>>,
    caller: &SpiffeId,
    rate: f64,
    burst_seconds: f64,
    now: Duration,
) -> Result<(), Duration> {
    let bounds = CallerLimitConfig {
        per_second: rate,
        burst: rate * burst_seconds,
        held_max: u32::MAX,
    };
    accounts
        .lock()
        .charge_rate(caller, &bounds, now)
        .map_err(|over| match over {
            CallerLimitError::Rate { wait } => wait,
            CallerLimitError::Held => Duration::ZERO,
        })
}

/// The state of one workload's or gateway's lease stream.
struct AgentSession {
    agents: Arc<AgentStreams>,
    caller: Option<SpiffeId>,
    /// The workload name in the agent's certificate.
    name: Option<Arc<str>>,
    /// When the agent's certificate expires.
    expiry: Option<Timestamp>,
    out: mpsc::Sender<QueuedReply>,
    connection: ConnectionRetirement,
    finds_quorum: bool,
    /// The stream's lease, once attached.
    lease: Option<LeaseEpoch>,
    /// Revision of the stream's last commit.
    committed_at: Revision,
    /// The agent's advertised address.
    address: String,
    /// The node addresses last sent to the agent.
    nodes: Vec<String>,
    /// Tap filters to forward to the proxy; `None` for gateways.
    taps: Option<watch::Receiver<pb::Taps>>,
    /// `None` unless the proxy has named its pod.
    pod: Option<PodReporter>,
    access: evidence::AccessCache,
    /// The services about which its requests have been evidence.
    called: BTreeSet<ServiceName>,
}

impl AgentSession {
    async fn run(mut self, inbound: Streaming<pb::AgentMessage>, permit: OwnedSemaphorePermit) {
        match self.receive_loop(inbound).await {
            Ok(()) => debug!(lease = ?self.lease, "agent's stream ended"),
            Err(error) => {
                if matches!(error, RegistryApiError::Propose(_) | RegistryApiError::CutOff) {
                    // Loss of quorum is logged once per node, not for each agent every few seconds.
                    debug!(lease = ?self.lease, caller = ?self.caller, %error, "connection to a proxy or gateway closed");
                } else {
                    info!(lease = ?self.lease, caller = ?self.caller, %error, "connection to a proxy or gateway closed");
                }
                // Ignore failure: the agent may already be gone.
                let _ = self.out.send_timeout(Box::new(Err(error.into())), SEND_TIMEOUT).await;
            }
        }
        // The lease outlives the stream, until its TTL passes without a heartbeat on any node.
        self.record_close();
        drop(permit);
        Box::pin(self.detach_if_pod_is_deleted()).await;
    }

    async fn receive_loop(&mut self, mut inbound: Streaming<pb::AgentMessage>) -> ApiResult<()> {
        let agents = Arc::clone(&self.agents);
        let (stop, ttl) = (agents.context.tasks.shutdown(), agents.context.config.lease.ttl);
        let mut deadline = clock::now() + ttl;
        let mut redirects = agents.context.redirects_pods.subscribe();
        loop {
            let is_redirected = async { redirects.wait_for(|redirects| *redirects).await.is_ok() };
            let follows_pod = matches!(self.pod, Some(PodReporter::Watching(_)));
            let message = tokio::select! {
                biased; // check for shutdown first, so that the agent can attach to another node at once
                () = stop.triggered() => return Err(RegistryApiError::Stopping),
                true = is_redirected, if follows_pod => return Err(RegistryApiError::StalePods),
                // Before messages: a heartbeat response that precedes any pod state identifies an older registry.
                pod = next_pod_state(&mut self.pod) => {
                    if !self.send_reply(agent_reply::Kind::Pod(pod)).await {
                        return Ok(());
                    }
                    continue;
                }
                message = timeout_at(deadline, inbound.message()) => message,
                taps = taps::next_tap_update(&mut self.taps) => {
                    if !self.send_reply(agent_reply::Kind::Taps(taps)).await {
                        return Ok(());
                    }
                    continue;
                }
            };
            deadline = clock::now() + ttl;
            // If the stream broke or was closed, no error can be sent.
            let Ok(Some(message)) = message.map_err(|_| RegistryApiError::HeartbeatTimeout(ttl))? else {
                return Ok(());
            };
            if let Some(term) = &self.lease {
                agents.leases.renew(term, clock::now().into_std());
            }
            if let (Some(agent_message::Kind::Sightings(seen)), Some(proxy)) = (&message.kind, self.workload_id()) {
                agents.context.traffic.taps.record_tapped_requests(proxy, seen);
                continue;
            }
            self.check_isolation()?;
            let last = matches!(message.kind, Some(agent_message::Kind::Detach(_)));
            let reply = Box::pin(self.handle_message(message)).await?;
            if !self.send_reply(reply).await || last {
                return Ok(());
            }
        }
    }

    /// Returns false if the agent is gone or does not read its replies.
    async fn send_reply(&self, kind: agent_reply::Kind) -> bool {
        let reply = pb::AgentReply { kind: Some(kind) };
        self.out.send_timeout(Box::new(Ok(reply)), SEND_TIMEOUT).await.is_ok()
    }

    /// The ID of the attached workload; `None` for a gateway or before attaching.
    fn workload_id(&self) -> Option<&WorkloadId> {
        match &self.lease.as_ref()?.lessee {
            LeaseHolderId::Workload(id) => Some(id),
            LeaseHolderId::Gateway(_) => None,
        }
    }

    async fn handle_message(&mut self, message: pb::AgentMessage) -> ApiResult<agent_reply::Kind> {
        use agent_message::Kind;
        match message.kind {
            Some(Kind::Attach(mut workload)) => {
                let pod = workload.pod.take().filter(|_| self.pod.is_none());
                let id = workload.id.clone();
                let lease =
                    self.validate(|it| it.validate_workload(workload, |name| it.derive_endpoint_id(&id, name)))?;
                self.address = SocketAddr::new(lease.address, lease.inbound_port).to_string();
                if let Some(pod) = pod {
                    let (directory, config) = (self.agents.context.pod_directory.as_ref(), &self.agents.context.config);
                    self.pod = Some(PodReporter::new(directory, &config.node.cluster, &lease, pod));
                }
                self.attach_workload(lease).await
            }
            Some(Kind::Gateway(gateway)) => {
                let lease = self.validate(|validator| validator.validate_gateway(gateway))?;
                self.address.clone_from(&lease.gateway.address);
                let holder_id = LeaseHolderId::Gateway(lease.gateway.id.clone());
                self.attach(holder_id, CatalogCommand::AttachGateway(Box::new(lease)))
                    .await
            }
            Some(Kind::Heartbeat(mut heartbeat)) => {
                if let Some(state) = self.check_lease()? {
                    self.reverify_lease(state).await;
                }
                self.record_measurements(&mut heartbeat);
                self.move_if_surplus();
                Ok(agent_reply::Kind::Heartbeat(pb::Heartbeat {
                    nodes: self.changed_node_addresses(),
                    ejected: self.list_own_conditions(),
                    diverted: self.exchange_diversions(&heartbeat),
                    outcomes: self.exchange_outcomes(&heartbeat),
                    ..self.record_usage(heartbeat)
                }))
            }
            Some(Kind::State(change)) => {
                self.agents.throttle_change(self.caller.as_ref()).await;
                self.set_state(admit::decode_endpoint_state(change.state)).await
            }
            Some(Kind::Detach(_)) => self.detach().await,
            Some(Kind::Sightings(_)) | None => Err(WireError::new("kind", "is missing or of a newer version").into()),
        }
    }

    fn validate<T>(
        &self,
        validator: impl FnOnce(&RegistrationValidator<'_>) -> Result<T, admit::RegistrationError>,
    ) -> ApiResult<T> {
        let context = &self.agents.context;
        let result = validator(&RegistrationValidator {
            caller: self.caller.as_ref(),
            name: self.name.as_deref(),
            region: &context.config.region,
            trust_domain: &context.trust_domain,
            holder: context.node,
            limits: context.config.limits.workload_limits(),
        });
        Ok(result.inspect_err(|_| context.metrics.attaches_refused.increment(1))?)
    }

    async fn attach_workload(&mut self, mut lease: WorkloadLease) -> ApiResult<agent_reply::Kind> {
        let state = self.agents.context.replica.state();
        if let Some(known) = state.workload(&lease.id) {
            if known.lease.identity != lease.identity {
                self.agents.context.metrics.attaches_refused.increment(1);
                return Err(admit::RegistrationError::NotAllowed {
                    caller: lease.identity,
                    what: format!("workload {}", lease.id),
                    hint: format!("that id belongs to {}; choose another id", known.lease.identity),
                }
                .into());
            }
            for service in &mut lease.services {
                if let Some(same) = known.lease.services.iter().find(|known| known.name == service.name) {
                    service.endpoint = same.endpoint.clone();
                }
            }
        }
        let (holder_id, lease) = (LeaseHolderId::Workload(lease.id.clone()), Arc::new(lease));
        if self.name.is_none()
            && let Some(adoption) = unnamed::admit_unnamed_workload(&self.agents.context, &state, &lease, self.expiry)?
        {
            self.agents.check_attach_rate(self.caller.as_ref())?;
            self.agents.context.propose(adoption).await?;
        }
        let attached = self.attach(holder_id, CatalogCommand::AttachWorkload(lease)).await?;
        let taps = &self.agents.context.traffic.taps;
        self.taps.get_or_insert_with(|| taps.subscribe());
        Ok(attached)
    }

    async fn attach(&mut self, lessee: LeaseHolderId, command: CatalogCommand) -> ApiResult<agent_reply::Kind> {
        if self.lease.as_ref().is_some_and(|term| term.lessee != lessee) {
            let reason = "a stream is for one workload or gateway; open another one";
            return Err(WireError::new("attach.id", reason).into());
        }
        self.agents.check_attach_rate(self.caller.as_ref())?;
        let context = &self.agents.context;
        let (began, _registering) = (clock::now(), Arc::clone(&self.agents.registering));
        let committed = context.propose(command).await?;
        let CommandReply::Attached { epoch, endpoints } = committed.reply else {
            return Err(RegistryApiError::Unexpected);
        };
        context.metrics.attached.increment(1);
        context.metrics.attach.record(began.elapsed().as_secs_f64());
        let term = LeaseEpoch { lessee, epoch };
        self.agents.leases.renew(&term, clock::now().into_std());
        self.lease = Some(term);
        self.committed_at = committed.revision;
        Ok(agent_reply::Kind::Attached(pb::Attached {
            lease_ttl_ms: u64::try_from(context.config.lease.ttl.as_millis()).unwrap_or(u64::MAX),
            endpoint_ids: endpoints.iter().map(ToString::to_string).collect(),
            revision: committed.revision.0,
            nodes: self.changed_node_addresses(),
        }))
    }

    /// The region's node addresses if they have changed since they were last sent; otherwise empty.
    fn changed_node_addresses(&mut self) -> Vec<String> {
        let nodes = self.agents.context.replica.api_addresses();
        if nodes == self.nodes {
            return Vec::new();
        }
        self.nodes.clone_from(&nodes);
        nodes
    }

    /// Checks that this stream still owns its lease in the local catalog. Returns the lease's state if unverified.
    fn check_lease(&self) -> ApiResult<Option<EndpointState>> {
        let term = self.require_lease()?;
        let context = &self.agents.context;
        if context.replica.position().revision < self.committed_at {
            return Ok(None); // This node has not yet applied the stream's last change.
        }
        let held = context.replica.state().lease(&term.lessee);
        if let Some(held) = held.filter(|held| held.epoch == term.epoch) {
            return Ok(held.unverified.then_some(held.state));
        }
        self.agents.leases.forget(term);
        if held.is_some()
            && let now = clock::now().into_std()
            && let Some(duplicate) = context.duplicate_ids.record_takeover(&term.lessee, &self.address, now)
        {
            let DuplicateAgentId { lessee, addresses } = duplicate;
            warn!(
                ?addresses,
                "two processes use the id of {lessee} and disconnect each other; give one of them another id and restart it"
            );
        }
        Err(RegistryApiError::LeaseGone(term.lessee.to_string()))
    }

    /// Clears the unverified mark by committing the state again, since a heartbeat proves that the holder is alive. On
    /// failure the next heartbeat retries.
    async fn reverify_lease(&mut self, state: EndpointState) {
        self.agents.throttle_change(self.caller.as_ref()).await;
        if let Err(error) = self.set_state(state).await {
            debug!(lease = ?self.lease, %error, "lease stays unverified for now");
        }
    }

    /// Records a proxy's quota usage and ejections, and returns its rate caps.
    fn record_usage(&self, heartbeat: pb::Heartbeat) -> pb::Heartbeat {
        let Some(id) = self.workload_id() else {
            return pb::Heartbeat::default();
        };
        let (replica, state) = (&self.agents.context.replica, self.agents.context.replica.state());
        replica.record_ejections(id, &heartbeat.ejected);
        let (traffic, ttl) = (&self.agents.context.traffic, self.agents.context.config.lease.ttl);
        traffic.record_conditions(&heartbeat.ejected, ttl);
        replica.quota_coordinator().handle_heartbeat(&state, id, heartbeat)
    }

    fn require_lease(&self) -> ApiResult<&LeaseEpoch> {
        let missing = || WireError::new("kind", "must be attach or gateway in the first message").into();
        self.lease.as_ref().ok_or_else(missing)
    }

    async fn set_state(&mut self, state: EndpointState) -> ApiResult<agent_reply::Kind> {
        let LeaseEpoch { lessee, epoch } = self.require_lease()?.clone();
        let command = match lessee {
            LeaseHolderId::Workload(workload) => CatalogCommand::SetWorkloadState { workload, epoch, state },
            LeaseHolderId::Gateway(gateway) => CatalogCommand::SetGatewayState { gateway, epoch, state },
        };
        let committed = self.agents.context.propose(command).await?;
        self.committed_at = committed.revision;
        Ok(agent_reply::Kind::CommittedRevision(committed.revision.0))
    }
}
