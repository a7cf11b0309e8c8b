//! The client of the registry's `RateLimits` service. Asks about each request under a small limit, and reports the usage
//! of larger limits that span regions. Fails open: without a response, the proxy's own counters decide.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use proto::registry::v1::{
    CountLimitsReply, CountLimitsRequest, LimitCheck, Limited, rate_limits_client::RateLimitsClient,
};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::{info, warn};

use crate::{
    identity::LocalIdentity,
    net::nodes::RegistryNodes,
    quota::{
        ReportUrgency, RequestLimitCounters,
        exact::{CHECKS_MAX, ExactCounters},
    },
    rules::access::DescriptorLimit,
    runtime::{ExponentialBackoff, clock},
};

/// Report interval while the proxy has traffic or a rate cap.
pub(super) const REPORT_EVERY: Duration = Duration::from_secs(1);
/// Minimum interval between reports.
pub(super) const REPORT_GAP: Duration = Duration::from_millis(50);
/// The longest that a request waits. Covers a new connection from the leader to a distant home region.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a batch, which bounds a proxy's rate of calls.
const BATCH_GAP: Duration = Duration::from_millis(2);
/// The pauses between probes of a registry that did not respond.
const PROBE_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Maximum checks that wait for a call. Further requests are decided locally.
const QUEUED_MAX: usize = 8 * CHECKS_MAX;
/// Evicting a local counter only costs a call, since the registry has the count.
const COUNTERS_MAX: usize = 50_000;

/// The registry's outstanding decision about one request. Dropping it does not refund the request.
#[derive(Debug)]
pub struct PendingAdmission {
    rejection: oneshot::Receiver<Duration>,
    deadline: Instant,
}

impl PendingAdmission {
    /// Returns the time until a request would be admitted, or `None` if this one is.
    pub async fn wait_for_rejection(self) -> Option<Duration> {
        timeout_at(self.deadline, self.rejection).await.ok()?.ok()
    }
}

#[derive(Debug)]
struct QueuedCheck {
    object: String,
    check: LimitCheck,
    /// Dropping it admits the request.
    rejection: oneshot::Sender<Duration>,
}

#[derive(Debug, Default)]
struct CheckQueue {
    checks: Mutex<Vec<QueuedCheck>>,
    is_open: AtomicBool,
    filled: Notify,
}

/// Makes one call to the registry. An error is the reason, for the log.
trait LimitTransport: Sync {
    fn send(&self, request: CountLimitsRequest) -> impl Future<Output = Result<CountLimitsReply, String>> + Send;
}

struct RegistryTransport(RegistryNodes, LocalIdentity);

impl LimitTransport for RegistryTransport {
    async fn send(&self, request: CountLimitsRequest) -> Result<CountLimitsReply, String> {
        let channel = self.0.open_channel(&self.1).ok_or("not connected")?;
        let mut client = RateLimitsClient::new(channel);
        match timeout(CALL_TIMEOUT, Box::pin(client.count(request))).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err("timed out".to_owned()),
        }
    }
}

/// A proxy's counters for the limits that heartbeats do not carry. All its locks are leaves.
#[derive(Debug)]
pub struct RateLimitClient {
    small: Mutex<ExactCounters>,
    /// For limits without and with a home region, so that the former never wait for another region.
    queues: [CheckQueue; 2],
    large: RequestLimitCounters,
    report_due: Notify,
    begun: Instant,
}

impl Default for RateLimitClient {
    fn default() -> Self {
        Self {
            small: Mutex::new(ExactCounters::new(COUNTERS_MAX)),
            queues: Default::default(),
            large: RequestLimitCounters::default(),
            report_due: Notify::new(),
            begun: clock::now(),
        }
    }
}

impl RateLimitClient {
    /// Counts a request locally, and then asks the registry. Returns `None` if that is not possible now.
    pub(super) fn check(&self, object: &str, check: LimitCheck) -> Result<Option<PendingAdmission>, Duration> {
        self.small.lock().admit(&check, self.begun.elapsed())?;
        let queue = &self.queues[usize::from(!object.is_empty())];
        let mut checks = queue.checks.lock();
        if !queue.is_open.load(Ordering::Relaxed) || checks.len() >= QUEUED_MAX {
            return Ok(None);
        }
        let (sender, rejection) = oneshot::channel();
        checks.push(QueuedCheck {
            object: object.to_owned(),
            check,
            rejection: sender,
        });
        queue.filled.notify_one();
        Ok(Some(PendingAdmission {
            rejection,
            deadline: clock::now() + CALL_TIMEOUT,
        }))
    }

    pub(super) fn overflow_count(&self) -> u64 {
        let small = self.small.lock().overflow_count();
        small + self.large.overflow_count()
    }

    pub(super) fn admit_across_regions(
        &self,
        owner: (&str, &str),
        name: &str,
        limit: DescriptorLimit,
    ) -> Result<(), Duration> {
        let (admitted, is_news) = self.large.try_admit(owner, name, limit, self.begun.elapsed());
        if is_news {
            self.report_due.notify_one();
        }
        admitted
    }

    /// Calls the registry for the workload `replica`, on the connection of its lease. Never returns.
    pub async fn run(&self, nodes: RegistryNodes, identity: LocalIdentity, replica: String) {
        let registry = RegistryTransport(nodes, identity);
        tokio::join!(
            self.serve_queue(&self.queues[0], &registry),
            self.serve_queue(&self.queues[1], &registry),
            self.report_usage(&replica, &registry),
        );
    }

    async fn serve_queue(&self, queue: &CheckQueue, registry: &impl LimitTransport) {
        loop {
            queue.is_open.store(true, Ordering::Relaxed);
            queue.filled.notified().await;
            let checks = std::mem::take(&mut *queue.checks.lock());
            let mut calls = Vec::new();
            for batch in split_into_batches(checks) {
                calls.push(self.send_batch(batch, registry));
            }
            let results = join_all(calls).await;
            let Some(error) = results.into_iter().find_map(Result::err) else {
                sleep(BATCH_GAP).await;
                continue;
            };

            warn!(%error, "rate limit check at the registry failed; small limits are approximate until it responds");
            queue.is_open.store(false, Ordering::Relaxed);
            queue.checks.lock().clear();
            let mut backoff = ExponentialBackoff::new(PROBE_PAUSE.0, PROBE_PAUSE.1);
            loop {
                sleep(backoff.next_wait()).await;
                if registry.send(CountLimitsRequest::default()).await.is_ok() {
                    break;
                }
            }
            info!("small rate limits are exact again");
        }
    }

    async fn send_batch(&self, batch: Vec<QueuedCheck>, registry: &impl LimitTransport) -> Result<(), String> {
        let request = CountLimitsRequest {
            object: batch[0].object.clone(),
            checks: batch.iter().map(|it| it.check).collect(),
            ..CountLimitsRequest::default()
        };
        let reply = registry.send(request).await?;
        for (queued, wait_ms) in batch.into_iter().zip(reply.waits_ms) {
            if wait_ms > 0 {
                let wait = Duration::from_millis(wait_ms.into());
                self.small.lock().reject_for(&queued.check, wait, self.begun.elapsed());
                // The client may have disconnected.
                let _ = queued.rejection.send(wait);
            }
        }
        Ok(())
    }

    /// Reports at the same intervals as heartbeats do.
    async fn report_usage(&self, replica: &str, registry: &impl LimitTransport) {
        let mut reported_at = clock::now();
        loop {
            let pause = match self.large.report_urgency() {
                Some(ReportUrgency::Now) => REPORT_GAP,
                Some(ReportUrgency::Soon) => REPORT_EVERY,
                None => {
                    self.report_due.notified().await;
                    continue;
                }
            };
            if timeout_at(reported_at + pause, self.report_due.notified())
                .await
                .is_ok()
            {
                continue;
            }
            reported_at = clock::now();
            let mut by_object = BTreeMap::<String, Vec<Limited>>::new();
            for report in self.large.take_reports(self.begun.elapsed()) {
                if let Some(object) = self.large.find_object(report.name) {
                    by_object.entry(object).or_default().push(report);
                }
            }
            let mut calls = Vec::new();
            for (object, usage) in by_object {
                let request = CountLimitsRequest {
                    object,
                    usage,
                    replica: replica.to_owned(),
                    ..CountLimitsRequest::default()
                };
                calls.push(self.send_usage(request, registry));
            }
            join_all(calls).await;
        }
    }

    async fn send_usage(&self, request: CountLimitsRequest, registry: &impl LimitTransport) {
        // A lost report is not counted, and the previous caps relax over time.
        let reply = registry.send(request.clone()).await.unwrap_or_default();
        for (usage, cap) in request.usage.iter().zip(reply.caps) {
            self.large
                .set_cap(usage.name, (cap > 0.0).then_some(cap), self.begun.elapsed());
        }
    }
}

/// Each batch has 1 to [`CHECKS_MAX`] checks of one object.
fn split_into_batches(checks: Vec<QueuedCheck>) -> Vec<Vec<QueuedCheck>> {
    let mut batches: Vec<Vec<QueuedCheck>> = Vec::new();
    for check in checks {
        match batches
            .iter()
            .position(|it| it.len() < CHECKS_MAX && it[0].object == check.object)
        {
            Some(at) => batches[at].push(check),
            None => batches.push(vec![check]),
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rejects every request for a minute while it is up.
    struct RejectingRegistry {
        is_up: AtomicBool,
    }

    impl LimitTransport for RejectingRegistry {
        async fn send(&self, request: CountLimitsRequest) -> Result<CountLimitsReply, String> {
            let reply = CountLimitsReply {
                waits_ms: vec![60_000; request.checks.len()],
                caps: Vec::new(),
            };
            self.is_up
                .load(Ordering::Relaxed)
                .then_some(reply)
                .ok_or_else(String::new)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn outage_fails_open_without_waiting_and_rejections_are_cached() {
        let (client, registry) = (RateLimitClient::default(), RejectingRegistry { is_up: false.into() });
        let check = || {
            client.check(
                "",
                LimitCheck {
                    name: 1,
                    requests: 10,
                    seconds: 3_600,
                    burst: 10,
                    creator: 0,
                },
            )
        };
        let requests = async {
            sleep(BATCH_GAP).await;
            assert_eq!(check().unwrap().unwrap().wait_for_rejection().await, None);
            assert!(check().unwrap().is_none(), "does not wait again");
            registry.is_up.store(true, Ordering::Relaxed);
            sleep(PROBE_PAUSE.1).await;
            let wait = Some(Duration::from_secs(60));
            assert_eq!(check().unwrap().unwrap().wait_for_rejection().await, wait);
            assert_eq!(check().err(), wait);
        };
        tokio::select! {
            () = client.serve_queue(&client.queues[0], &registry) => unreachable!(),
            () = requests => {}
        }
    }
}
