//! Load shedding. The inbound proxy sees the requests of all clients, so it rejects those above the application's
//! capacity, lowest priority first, and clients retry elsewhere.

mod queue;

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use mesh::{
    quota::{ConcurrencyLimiter, GcraLimiter},
    rules::access::PriorityClass,
    runtime::clock,
};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::time::{Instant, timeout};

use self::queue::{PriorityQueue, QueuePosition};

/// How often the first waiting request tries again. Nothing signals that the rate has refilled.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The request rate and concurrency limits of one workload.
pub(crate) struct LoadShedder {
    gcra: GcraLimiter,
    since: Instant,
    /// Requests per second, which is also the burst size; 0 means unlimited.
    rps: AtomicU32,
    /// In-flight requests per client. Only used when there is a concurrency limit.
    concurrency: Mutex<ConcurrencyLimiter>,
    queue: PriorityQueue,
}

/// Held while the application processes a request.
pub(crate) struct CapacityPermit<'a> {
    capacity: &'a LoadShedder,
    /// The client that holds a concurrency slot, if concurrency is limited.
    caller: Option<Arc<str>>,
}

impl CapacityPermit<'_> {
    /// Refunds the rate charge of a request that is not delivered after all.
    pub(crate) fn refund(self) {
        self.capacity.gcra.refund();
    }
}

impl Drop for CapacityPermit<'_> {
    fn drop(&mut self) {
        if let Some(caller) = &self.caller {
            self.capacity.concurrency.lock().release(caller);
            self.capacity.queue.wake_first();
        }
    }
}

/// Why a request was shed.
#[derive(Debug, Error)]
pub(crate) enum OverloadError {
    #[error("the application is limited to {0} requests/s (workload.capacity_rps)")]
    RateExceeded(u32),
    #[error("the application is overloaded; shedding requests of {0}")]
    PriorityShed(PriorityClass),
    #[error("the application is at its concurrency limit (inbound.adaptive_concurrency)")]
    ConcurrencyExceeded,
}

impl LoadShedder {
    pub(crate) fn new(rps: u32) -> Self {
        Self {
            gcra: GcraLimiter::new(rps.into(), rps.into()),
            since: clock::now(),
            rps: rps.into(),
            concurrency: Mutex::default(),
            queue: PriorityQueue::default(),
        }
    }

    /// Whether `workload.capacity_rps` is set, which overrides the adaptive concurrency limit.
    pub(crate) fn is_declared(&self) -> bool {
        self.rps.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn set_rate(&self, rps: u32) {
        self.gcra.set_rate(rps.into(), rps.into(), self.since.elapsed());
        self.rps.store(rps, Ordering::Relaxed);
    }

    /// Admits a request, which counts as in flight until the permit is dropped.
    pub(crate) fn try_acquire<'a>(
        &self,
        rank: Option<PriorityClass>,
        caller: impl FnOnce() -> Cow<'a, str>,
    ) -> Result<CapacityPermit<'_>, OverloadError> {
        let Some(rank) = rank else {
            self.charge_rate_limit(100).map_err(OverloadError::RateExceeded)?;
            return Ok(self.new_permit(None));
        };
        if self.queue.has_precedence_over(rank.percent()) {
            return Err(OverloadError::PriorityShed(rank));
        }
        self.acquire_for_class(&rank, |limiter, limit| {
            limiter.try_acquire(&caller(), limit, self.since.elapsed())
        })
        .ok_or(OverloadError::PriorityShed(rank))
    }

    /// Waits for capacity for up to the class's `maxWait`. Cancel safe.
    pub(crate) async fn acquire(&self, rank: PriorityClass, caller: &str) -> Result<CapacityPermit<'_>, OverloadError> {
        let entry = self.queue.push(rank.percent());
        let admitted = async {
            loop {
                match entry.position() {
                    QueuePosition::Evicted => return None,
                    QueuePosition::Behind => entry.changed.notified().await,
                    QueuePosition::First => {
                        if let Some(permit) =
                            self.acquire_for_class(&rank, |limiter, limit| limiter.acquire_in_turn(caller, limit))
                        {
                            return Some(permit);
                        }
                        // Try again in either case.
                        let _ = timeout(RETRY_INTERVAL, entry.changed.notified()).await;
                    }
                }
            }
        };
        let permit = timeout(rank.max_wait(), admitted).await.ok().flatten();
        permit.ok_or(OverloadError::PriorityShed(rank))
    }

    fn acquire_for_class(
        &self,
        rank: &PriorityClass,
        acquire: impl FnOnce(&mut ConcurrencyLimiter, u32) -> Option<Arc<str>>,
    ) -> Option<CapacityPermit<'_>> {
        let slot = match rank.concurrency_limit() {
            Some(limit) => Some(acquire(&mut self.concurrency.lock(), limit)?),
            None => None,
        };
        if self.charge_rate_limit(rank.percent()).is_ok() {
            return Some(self.new_permit(slot));
        }
        // Not through a permit: dropping one would make the first waiting request wake itself.
        if let Some(slot) = &slot {
            self.concurrency.lock().release(slot);
        }
        None
    }

    fn new_permit(&self, caller: Option<Arc<str>>) -> CapacityPermit<'_> {
        CapacityPermit { capacity: self, caller }
    }

    /// Charges one request against the rate limit, of which its class may use `percent`. On failure, returns the limit.
    fn charge_rate_limit(&self, percent: u32) -> Result<(), u32> {
        match self.rps.load(Ordering::Relaxed) {
            0 => Ok(()),
            rps => self.gcra.admit_within(percent, self.since.elapsed()).map_err(|_| rps),
        }
    }
}
