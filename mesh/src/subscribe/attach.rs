//! Holds the lease that keeps a workload or gateway in the service catalog, over one stream to any registry node of the
//! region. A broken stream is reopened with the latest registration and endpoint state; only an explicit detach
//! deregisters.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use metrics::{Counter, Gauge};
use proto::registry::v1::{
    self as pb, agent_message::Kind, agent_reply::Kind as ReplyKind, register_client::RegisterClient,
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tracing::{info, warn};

use crate::{
    identity::LocalIdentity,
    model::EndpointState,
    net::{
        grpc::{FINDS_QUORUM_HEADER, is_max_age_status},
        nodes::RegistryConnection,
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, ExponentialBackoff, Readiness, ReadinessGuard, Shutdown, TaskSupervisor, WallClock},
    subscribe::{
        lease_holder::{LeaseHolder, build_update_message},
        traffic_reporter::TrafficReporter,
    },
};

mod config;
mod error;

pub use config::AttachConfig;
use error::AttachError;

#[doc(hidden)]
pub use crate::compat::subscribe_attach::*;

/// Capacity of the outgoing message queue. A healthy node drains it immediately.
const MESSAGES_MAX: usize = 16;
/// Bounds on the heartbeat interval, regardless of the lease TTL.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);
const HEARTBEAT_MAX: Duration = Duration::from_secs(30);
/// How long to wait for deregistration, so that an unreachable registry does not block shutdown.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// A workload's endpoint IDs, keyed by service name.
pub type EndpointIds = BTreeMap<String, String>;

#[derive(Clone, Debug, PartialEq)]
struct DesiredRegistration {
    /// The workload or gateway definition to register, including its endpoint state.
    holder: LeaseHolder,
    /// A counter that is incremented each time the definition to register changes.
    generation: u64,
    detach: bool,
}

/// The registry's response to one version of the workload or gateway definition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RegistrationResult {
    generation: u64,
    /// Why the registry rejected the definition, if it did. The previous definition then stays in effect.
    rejection: Option<String>,
}

/// Handle to a registry lease that a background task renews until shutdown or [`Self::detach`].
#[derive(Debug)]
pub struct LeaseAttachment {
    desired: watch::Sender<DesiredRegistration>,
    result: watch::Receiver<RegistrationResult>,
    endpoint_ids: watch::Receiver<EndpointIds>,
    attached: Arc<AtomicBool>,
    detached: Shutdown,
}

impl LeaseAttachment {
    /// Spawns the task that registers and reconnects. Holds `ready` until the first registration succeeds.
    #[must_use]
    pub fn spawn(
        config: AttachConfig,
        holder: LeaseHolder,
        identity: LocalIdentity,
        tasks: &TaskSupervisor,
        metrics: &MetricsRegistry,
        ready: &Readiness,
    ) -> Self {
        let (desired, changes) = watch::channel(DesiredRegistration {
            holder: holder.clone(),
            generation: 1,
            detach: false,
        });
        let (results, result) = watch::channel(RegistrationResult::default());
        let (ids, endpoint_ids) = watch::channel(EndpointIds::new());
        let (attached, detached) = (Arc::new(AtomicBool::new(false)), Shutdown::default());
        let ended_help = "lost connections to the registry that held the lease";
        let traffic = Arc::new(TrafficReporter::new(
            config.measured.clone(),
            WallClock::system(),
            metrics,
        ));
        let keeper = LeaseTask {
            config,
            identity,
            last_sent: (0, holder),
            changes,
            accepted: None,
            results,
            ids,
            attached: Arc::clone(&attached),
            gauge: metrics.gauge("isthmus_attached", "1 while the registry holds the lease", &[]),
            ended: metrics.counter("isthmus_attach_ended_total", ended_help, &[]),
            pending: Some(ready.hold("registered")),
            traffic: Arc::clone(&traffic),
        };
        let (stop, done) = (tasks.shutdown().clone(), detached.clone());
        tasks.spawn("attachment", ExitPolicy::StopProcess, async move {
            tokio::select! {
                biased; // A fixed order keeps simulations reproducible.
                _ = stop.run_until_triggered(crate::runtime::handover::HANDOVER.hold_lease(Box::pin(keeper.run()))) => {}
                () = traffic.run() => {}
            }
            done.trigger();
            // After an explicit detach the process keeps running, so this task must not exit before shutdown.
            stop.triggered().await;
        });
        Self {
            desired,
            result,
            endpoint_ids,
            attached,
            detached,
        }
    }

    /// Reports the endpoint state, now or after reconnecting. Only the latest state is sent.
    pub fn set_state(&self, state: EndpointState) {
        let state = pb::EndpointState::from(state);
        self.desired.send_if_modified(|desired| {
            let changed = desired.holder.state() != state;
            desired.holder.set_state(state);
            changed
        });
    }

    /// Replaces the registered workload or gateway definition, keeping the endpoint state. If the registry rejected the
    /// last definition, it is resubmitted even if unchanged.
    pub fn redefine(&self, holder: LeaseHolder) {
        self.replace_definition(&holder, None);
    }

    /// Like [`Self::redefine`], and changes the endpoint state in the same commit.
    pub fn redefine_with_state(&self, holder: &LeaseHolder, state: EndpointState) {
        self.replace_definition(holder, Some(state.into()));
    }

    fn replace_definition(&self, holder: &LeaseHolder, state: Option<pb::EndpointState>) {
        let was_refused = self.result.borrow().rejection.is_some();
        self.desired.send_if_modified(|desired| {
            let before = desired.holder.state();
            let is_new = desired.holder != holder.with_state(before) || was_refused;
            desired.holder = holder.with_state(state.unwrap_or(before));
            desired.generation += u64::from(is_new);
            is_new || desired.holder.state() != before
        });
    }

    /// Waits for the registry's response to the latest definition and returns the rejection reason, if any.
    pub async fn wait_for_rejection(&self) -> Option<String> {
        let generation = self.desired.borrow().generation;
        let mut result = self.result.clone();
        let answered = result.wait_for(|result| result.generation >= generation).await;
        answered.ok()?.rejection.clone()
    }

    /// Whether the stream is open and the node has confirmed the registration.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        self.attached.load(Ordering::Relaxed)
    }

    /// Watches the endpoint IDs. Empty before the first registration; they may change after a reconnect.
    #[must_use]
    pub fn endpoint_ids(&self) -> watch::Receiver<EndpointIds> {
        self.endpoint_ids.clone()
    }

    /// Deregisters, which removes the endpoints immediately. Waits at most 2 s; if the registry is unreachable, the
    /// lease expires instead.
    pub async fn detach(&self) {
        self.desired.send_modify(|desired| desired.detach = true);
        // On timeout the lease simply expires.
        let _ = tokio::time::timeout(DETACH_TIMEOUT, self.detached.triggered()).await;
    }
}

struct LeaseTask {
    config: AttachConfig,
    identity: LocalIdentity,
    changes: watch::Receiver<DesiredRegistration>,
    /// The workload or gateway definition last sent to the registry, with its generation.
    last_sent: (u64, LeaseHolder),
    /// The last definition that the registry accepted.
    accepted: Option<LeaseHolder>,
    results: watch::Sender<RegistrationResult>,
    ids: watch::Sender<EndpointIds>,
    attached: Arc<AtomicBool>,
    gauge: Gauge,
    ended: Counter,
    pending: Option<ReadinessGuard>,
    traffic: Arc<TrafficReporter>,
}

impl LeaseTask {
    /// Keeps the lease, reconnecting with backoff, until detached.
    async fn run(mut self) {
        let mut backoff = ExponentialBackoff::new(self.config.retry.0, self.config.retry.1);
        while !self.changes.borrow().detach {
            let ended = self.run_session().await;
            if ended.as_ref().is_err_and(AttachError::is_revoked) {
                self.identity.set_refused(true);
            }
            if self.attached.swap(false, Ordering::Relaxed) {
                self.gauge.set(0.0);
                backoff.reset();
            }
            match ended {
                Ok(()) => return,
                Err(error) if self.handle_rejection(&error) => continue,
                Err(error) => {
                    self.ended.increment(1);
                    if error.status().is_some_and(is_max_age_status) {
                        info!("replacing the lease's connection, which reached its maximum age");
                    } else {
                        warn!(%error, "not attached to the registry");
                    }
                }
            }
            let detach = self.changes.wait_for(|desired| desired.detach);
            if tokio::time::timeout(backoff.next_wait(), detach).await.is_ok() {
                return;
            }
        }
    }

    /// Picks the definition to send: the latest one or, if that was rejected, the last accepted one.
    fn next_definition(&mut self) -> LeaseHolder {
        let desired = self.changes.borrow_and_update().clone();
        let result = self.results.borrow().clone();
        let is_refused = result.generation == desired.generation && result.rejection.is_some();
        let holder = match &self.accepted {
            Some(held) if is_refused => held.with_state(desired.holder.state()),
            _ => desired.holder,
        };
        self.last_sent = (desired.generation, holder.clone());
        holder
    }

    /// Records a rejection. Returns whether there is a previously accepted definition to fall back to.
    fn handle_rejection(&mut self, error: &AttachError) -> bool {
        let Some(reason) = error.rejection_reason() else {
            return false;
        };
        let (generation, sent) = &self.last_sent;
        self.results.send_replace(RegistrationResult {
            generation: *generation,
            rejection: Some(reason.to_owned()),
        });
        let held = self.accepted.as_ref().map(|held| held.with_state(sent.state()));
        let can_fall_back = held.is_some_and(|held| held != *sent);
        if can_fall_back {
            warn!(
                reason,
                "registry refused the new configuration; the previous one stays in effect"
            );
        }
        can_fall_back
    }

    async fn run_session(&mut self) -> Result<(), AttachError> {
        let nodes = self.config.nodes.clone();
        let connection = nodes.connect(&self.identity, self.config.connect_timeout).await?;
        let ended = tokio::select! {
            ended = self.hold_lease(&connection) => ended,
            () = nodes.wait_for_better_node(&connection) => Err(AttachError::CutOff),
        };
        ended.inspect_err(|error| connection.on_call_failed(error.status()))
    }

    async fn hold_lease(&mut self, connection: &RegistryConnection) -> Result<(), AttachError> {
        let (messages, outgoing) = mpsc::channel(MESSAGES_MAX);
        // Cannot fail: the queue is empty and its receiver is alive.
        let _ = messages.try_send(wrap_agent_message(self.next_definition().into_message()));
        let call = async {
            let mut client = RegisterClient::new(connection.channel());
            let history = &self.config.nodes.history;
            let mut request = history.request_with_receipt(ReceiverStream::new(outgoing)).await;
            request.metadata_mut().insert(FINDS_QUORUM_HEADER, 1.into());
            let (metadata, mut replies, _) = client.attach(request).await?.into_parts();
            history.check_response(&metadata).await?;
            let first = replies.message().await?.ok_or(AttachError::Closed)?;
            Ok::<_, AttachError>((replies, first))
        };
        let timely = tokio::time::timeout(self.config.commit_timeout + connection.waited, call).await;
        let (mut replies, first) = timely.map_err(|_| AttachError::TimedOut)??;
        connection.replace_earlier();
        // Detect a 0.1.0 registry by its empty node list. The reported version does not help, because release 0.2.0
        // also reports 0.1.0.
        let is_release_0_1 = matches!(&first.kind, Some(ReplyKind::Attached(attached)) if attached.nodes.is_empty());
        let mut beat = tokio::time::interval(self.on_attached(first).await);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let usage = self.config.spending.clone().unwrap_or_default();
        // Discard the rate limit usage counted while disconnected: it is stale.
        usage.take_heartbeat();
        let (traffic, tapped) = (Arc::clone(&self.traffic), Arc::clone(&self.config.tapped));
        tapped.reset().await;
        // Send captured requests only after the registry has sent tap filters: an older registry cannot decode them.
        let mut is_tapped = false;
        let mut has_pod_state = false;
        // Keep one definition in flight at a time, so that responses can be matched to it.
        let mut is_acknowledged = true;
        let mut uncommitted_states = 0_usize;
        // Keepalive would find a silent node only when the lease has expired.
        let mut silence = tokio::time::interval(beat.period().mul_f64(1.5));
        silence.reset();
        loop {
            let mut next = tokio::select! {
                reply = replies.message() => {
                    let reply = reply?.ok_or(AttachError::Closed)?;
                    silence.reset();
                    match reply.kind {
                        Some(ReplyKind::Attached(_)) => {
                            beat = tokio::time::interval(self.on_attached(reply).await);
                            beat.reset();
                            is_acknowledged = true;
                        }
                        Some(ReplyKind::Heartbeat(result)) => {
                            // A node that reports pods does so before it responds to the first heartbeat.
                            if !std::mem::replace(&mut has_pod_state, true) {
                                self.publish_pod_state(pb::PodState {
                                    unavailable: "the registry node is too old to report pods".to_owned(),
                                    ..pb::PodState::default()
                                });
                            }
                            usage.apply_caps(&result);
                            self.config.nodes.update_discovered(result.nodes).await;
                        }
                        Some(ReplyKind::Taps(taps)) => {
                            tapped.set_taps(taps);
                            is_tapped = true;
                        }
                        Some(ReplyKind::Pod(state)) => {
                            self.publish_pod_state(state);
                            has_pod_state = true;
                        }
                        Some(ReplyKind::CommittedRevision(_)) => {
                            uncommitted_states = uncommitted_states.saturating_sub(1);
                        }
                        None => connection.suspected.notify_one(),
                    }
                    continue;
                }
                _ = silence.tick() => {
                    connection.suspected.notify_one();
                    continue;
                }
                _ = beat.tick() => Kind::Heartbeat(usage.take_heartbeat()),
                () = usage.wait_until_due() => {
                    beat.reset();
                    Kind::Heartbeat(usage.take_heartbeat())
                }
                part = traffic.next_part() => Kind::Heartbeat(part.add_to(usage.take_heartbeat())),
                seen = tapped.next_captured_batch(), if is_tapped => Kind::Sightings(seen),
                Ok(()) = self.changes.changed(), if is_acknowledged => {
                    if self.changes.borrow().detach {
                        return self.send_detach(&messages, replies, uncommitted_states).await;
                    }
                    let before = self.last_sent.1.clone();
                    let kind = build_update_message(&before, &self.next_definition());
                    is_acknowledged = matches!(kind, Kind::State(_));
                    uncommitted_states += usize::from(is_acknowledged);
                    kind
                }
            };
            if let (true, Kind::Heartbeat(heartbeat)) = (is_release_0_1, &mut next) {
                // A 0.1.0 registry uses other protobuf types for the usage fields and would close the stream, so clear
                // them.
                (heartbeat.used, heartbeat.refused, heartbeat.over_ms) = (0, 0, 0);
            }
            let put = messages.send(wrap_agent_message(next));
            let timely = tokio::time::timeout(self.config.commit_timeout, put).await;
            let sent = timely.map_err(|_| AttachError::TimedOut)?;
            sent.map_err(|_| AttachError::Closed)?;
        }
    }

    fn publish_pod_state(&self, state: pb::PodState) {
        if let Some(states) = &self.config.pod_states {
            states.send_replace(state);
        }
    }

    /// Records a successful registration and returns the heartbeat interval.
    async fn on_attached(&mut self, reply: pb::AgentReply) -> Duration {
        let Some(ReplyKind::Attached(attached)) = reply.kind else {
            return HEARTBEAT_MAX.min(Duration::from_secs(1));
        };
        info!(endpoints = ?attached.endpoint_ids, revision = attached.revision, "attached to the registry");
        self.config.nodes.update_discovered(attached.nodes).await;
        let (generation, sent) = &self.last_sent;
        self.ids
            .send_replace(sent.services().zip(attached.endpoint_ids).collect());
        self.accepted = Some(sent.clone());
        self.results.send_if_modified(|result| {
            let is_news = result.generation < *generation;
            if is_news {
                (result.generation, result.rejection) = (*generation, None);
            }
            is_news
        });
        self.attached.store(true, Ordering::Relaxed);
        self.identity.set_refused(false);
        self.gauge.set(1.0);
        self.pending = None;
        // A third of the TTL, so that two heartbeats can be lost or late before the lease expires.
        Duration::from_millis(attached.lease_ttl_ms / 3).clamp(HEARTBEAT_MIN, HEARTBEAT_MAX)
    }

    /// Sends the final statistics and a detach message, then waits for the node to commit it or close the stream. The
    /// commits of `uncommitted_states` earlier state changes arrive first, and look the same.
    async fn send_detach(
        &mut self,
        messages: &mpsc::Sender<pb::AgentMessage>,
        mut replies: tonic::Streaming<pb::AgentReply>,
        uncommitted_states: usize,
    ) -> Result<(), AttachError> {
        // For a short-lived job, the final statistics are the only ones.
        let parts = self.traffic.flush().into_iter();
        let beats = parts.map(|part| Kind::Heartbeat(part.add_to(pb::Heartbeat::default())));
        let goodbye = async {
            for kind in beats.chain([Kind::Detach(pb::Detach {})]) {
                if messages.send(wrap_agent_message(kind)).await.is_err() {
                    return;
                }
            }
            let mut commits = 0;
            while commits <= uncommitted_states
                && let Ok(Some(reply)) = replies.message().await
            {
                commits += usize::from(matches!(reply.kind, Some(ReplyKind::CommittedRevision(_))));
            }
        };
        // If the node misses the detach, the lease expires.
        let _ = tokio::time::timeout(DETACH_TIMEOUT, goodbye).await;
        Ok(())
    }
}

fn wrap_agent_message(kind: Kind) -> pb::AgentMessage {
    pb::AgentMessage { kind: Some(kind) }
}
