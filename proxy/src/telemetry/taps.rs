//! Request taps: streams matching requests to operators as they complete, and always retains the most recent failed,
//! slow and traced ones. With no tap open, other requests cost one flag check.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use mesh::{
    identity::{SpiffeId, TrustDomain},
    quota::GcraLimiter,
    runtime::{ExitPolicy, TaskSupervisor, clock},
    subscribe::TapChannel,
    traffic::{
        Reason,
        sight::{self, sanitize_to_string},
    },
};
use proto::registry::v1 as pb;
use tokio::{
    sync::{
        mpsc::{self, error::TrySendError},
        watch,
    },
    time::Instant,
};

use super::{CompletedRequest, ReporterSide, RequestDetails, context::TraceContext, outcome::RequestOutcome};
use crate::http::headers::{REQUEST_ID, get_header_str};

/// Ring buffer sizes for traced, slow and failed requests.
const RETAINED_MAX: [usize; 3] = [50, 50, 150];
/// Rate limit for retaining requests that are traced but neither failed nor slow. At a higher rate they would be
/// evicted before anyone could look, and the trace collector has them all anyway.
const TRACED_PER_SECOND: f64 = 5.0;
/// Queue size for requests waiting to be reported or retained. The excess is dropped and counted.
const QUEUE_MAX: usize = 64;
/// Minimum interval between reports to the registry.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Requests that take longer than this are retained as slow.
pub(super) const SLOW_THRESHOLD: Duration = Duration::from_secs(1);

/// The request-path side of taps: filters requests and queues them for the `TapReporter`.
pub(super) struct TapRecorder {
    /// This proxy's trust domain. Requests from its workloads are already reported by their own proxies.
    domain: Option<TrustDomain>,
    active: Arc<ActiveTaps>,
    queue: mpsc::Sender<TappedRequest>,
    traced: GcraLimiter,
    since: Instant,
}

/// A captured request.
struct TappedRequest {
    sighting: Box<pb::Sighting>,
    is_reported_by_client: bool,
    ring: Option<usize>,
}

impl TappedRequest {
    fn matches_tap(&self, tap: &pb::Tap) -> bool {
        (!self.is_reported_by_client || !tap.request.is_empty()) && sight::matches_tap(tap, &self.sighting)
    }
}

#[derive(Default)]
struct ActiveTaps {
    is_any: AtomicBool,
    taps: ArcSwap<Vec<pb::Tap>>,
    dropped: AtomicU64,
}

impl TapRecorder {
    /// Creates the recorder for the workload with SPIFFE ID `own`, and the channel that exchanges taps and their
    /// results with the registry.
    pub(super) fn new(own: &str, tasks: &TaskSupervisor) -> (Self, Arc<TapChannel>) {
        let (tapped, tap_updates, reports) = TapChannel::new();
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        let active = Arc::<ActiveTaps>::default();
        let reporter = TapReporter {
            active: Arc::clone(&active),
            retained: Default::default(),
            known: BTreeSet::new(),
            reports,
        };
        let stop = tasks.shutdown().clone();
        tasks.spawn("taps", ExitPolicy::Ignore, async move {
            stop.run_until_triggered(reporter.run(tap_updates, waiting)).await;
        });
        let recorder = Self {
            domain: SpiffeId::parse(own).ok().map(|id| id.trust_domain()),
            active,
            queue,
            traced: GcraLimiter::new(TRACED_PER_SECOND, RETAINED_MAX[0] as f64),
            since: clock::now(),
        };
        (recorder, Arc::new(tapped))
    }

    /// A cheap check of whether a request may match a tap or should be retained.
    pub(super) fn may_capture(
        &self,
        request: &CompletedRequest<'_>,
        has_failed: bool,
        duration: Duration,
        is_traced: bool,
    ) -> bool {
        let may_fit = |tap: &pb::Tap| {
            (has_failed || !tap.failed)
                && duration >= Duration::from_millis(tap.slower_than_ms)
                && request.head.uri.path().starts_with(&tap.path)
        };
        let is_tapped = || self.active.is_any.load(Ordering::Relaxed) && self.active.taps.load().iter().any(may_fit);
        duration > SLOW_THRESHOLD
            || has_failed
            || is_tapped()
            || is_traced && self.traced.admit(self.since.elapsed()).is_ok()
    }

    /// Captures a request if it matches a tap or should be retained. `trace` is its trace ID, if it is sampled.
    pub(super) fn capture(
        &self,
        request: &CompletedRequest<'_>,
        outcome: RequestOutcome,
        has_failed: bool,
        duration: Duration,
        details: &RequestDetails<'_>,
        trace: Option<&str>,
    ) {
        let Ok(permit) = self.queue.try_reserve() else {
            self.active.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let caller = SpiffeId::parse(&details.caller).ok();
        let is_same_domain = caller.as_ref().map(SpiffeId::trust_domain) == self.domain;
        let account = caller.filter(|_| is_same_domain).and_then(|id| id.workload());
        let account = account.map(|(namespace, account)| format!("{namespace}/{account}"));
        let sanitized = |text: Option<&str>| text.map(sanitize_to_string).unwrap_or_default();
        // An unsampled request may still carry its client's trace ID.
        let given = || TraceContext::extract(&request.head.headers).map(|context| format!("{:032x}", context.trace));
        let upstream = details.upstream;
        let inbound = request.side == ReporterSide::Server;
        let sighting = pb::Sighting {
            at_ms: clock::wall().0.saturating_sub_unsigned(duration.as_millis() as u64),
            took_us: u64::try_from(duration.as_micros()).unwrap_or(u64::MAX),
            inbound,
            // Strip the port.
            service: sanitized(details.service.split(':').next()),
            caller: account.unwrap_or_else(|| sanitize_to_string(&details.caller)),
            method: sanitize_to_string(request.head.method.as_str()),
            path: sanitize_to_string(request.head.uri.path()),
            status: outcome.code.into(),
            grpc_status: outcome.grpc.map(Into::into),
            reason: request
                .response
                .reason(request.aborted_by)
                .map_or("", Reason::code)
                .to_owned(),
            fault: sanitized(details.last_error),
            endpoint: upstream.map(|endpoint| endpoint.id.to_string()).unwrap_or_default(),
            region: upstream.map_or_else(String::new, |endpoint| endpoint.locality.region.to_string()),
            tries: u32::try_from(details.attempts).unwrap_or(u32::MAX),
            rule: sanitized(details.rule),
            request_id: sanitized(get_header_str(&request.head.headers, REQUEST_ID)),
            trace_id: trace.map(str::to_owned).or_else(given).unwrap_or_default(),
            failed: has_failed,
            ..pb::Sighting::default()
        };
        let mut seen = TappedRequest {
            ring: retention_buffer_index(&sighting, trace.is_some()),
            is_reported_by_client: inbound && is_same_domain,
            sighting: Box::new(sighting),
        };
        let taps = self.active.taps.load();
        let taps = taps.iter().filter(|tap| seen.matches_tap(tap));
        seen.sighting.taps = taps.map(|tap| tap.id).collect();
        if !seen.sighting.taps.is_empty() || seen.ring.is_some() {
            permit.send(seen);
        }
    }
}

/// The index of the ring buffer that retains this request, if any.
fn retention_buffer_index(seen: &pb::Sighting, is_traced: bool) -> Option<usize> {
    let is_slow = Duration::from_micros(seen.took_us) > SLOW_THRESHOLD;
    [is_traced, is_slow, seen.failed].into_iter().rposition(|is| is)
}

/// Retains failed, slow and traced requests, and sends those that match a tap to the registry.
struct TapReporter {
    active: Arc<ActiveTaps>,
    /// The retained traced, slow and failed requests: one ring buffer each, oldest first.
    retained: [VecDeque<TappedRequest>; RETAINED_MAX.len()],
    /// IDs of the taps for which retained requests were already searched.
    known: BTreeSet<u64>,
    reports: mpsc::Sender<pb::Sightings>,
}

impl TapReporter {
    async fn run(mut self, mut tap_updates: watch::Receiver<pb::Taps>, mut waiting: mpsc::Receiver<TappedRequest>) {
        let mut batch = Vec::with_capacity(QUEUE_MAX);
        let (mut number, mut ends) = (0, clock::now());
        loop {
            let is_open = self.active.is_any.load(Ordering::Relaxed);
            let mut report = pb::Sightings::default();
            tokio::select! {
                Ok(()) = tap_updates.changed() => {
                    let update = tap_updates.borrow_and_update().clone();
                    if update.taps.is_empty() {
                        self.set_taps(Vec::new());
                        continue;
                    }
                    number = update.number;
                    ends = clock::now() + Duration::from_millis(update.for_ms.into());
                    report.sightings = self.set_taps(update.taps);
                }
                () = tokio::time::sleep_until(ends), if is_open => {
                    self.set_taps(Vec::new());
                    continue;
                }
                count = waiting.recv_many(&mut batch, QUEUE_MAX) => {
                    if count == 0 {
                        return;
                    }
                    report.sightings = self.process_batch(&mut batch);
                    if report.sightings.is_empty() {
                        continue;
                    }
                }
            }
            report.number = number;
            report.left_out = self.active.dropped.swap(0, Ordering::Relaxed);
            match self.reports.try_send(report) {
                Ok(()) => {}
                Err(TrySendError::Closed(_)) => return,
                // The registry is not reading; count the batch as dropped.
                Err(TrySendError::Full(report)) => {
                    let dropped = report.sightings.len() as u64 + report.left_out;
                    self.active.dropped.fetch_add(dropped, Ordering::Relaxed);
                }
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    /// Replaces the active taps. Returns the retained requests that match the new ones.
    fn set_taps(&mut self, taps: Vec<pb::Tap>) -> Vec<pb::Sighting> {
        let now = clock::wall().0;
        let is_recent = |tap: &pb::Tap, seen: &pb::Sighting| now.saturating_sub_unsigned(tap.kept_ms) <= seen.at_ms;
        let is_new = |tap: &&pb::Tap| tap.kept_ms > 0 && !self.known.contains(&tap.id);
        let new: Vec<_> = taps.iter().filter(is_new).collect();
        let retained = self.retained.iter().flatten().filter_map(|seen| {
            let matches = |tap: &pb::Tap| is_recent(tap, &seen.sighting) && seen.matches_tap(tap);
            let taps: Vec<_> = new.iter().filter(|tap| matches(tap)).map(|tap| tap.id).collect();
            (!taps.is_empty()).then(|| pb::Sighting {
                taps,
                ..(*seen.sighting).clone()
            })
        });
        let retained = retained.collect();
        if self.known.is_empty() {
            // Reset the count of dropped requests: those dropped before the first tap opened do not concern it.
            self.active.dropped.store(0, Ordering::Relaxed);
        }
        self.known = taps.iter().map(|tap| tap.id).collect();
        self.active.is_any.store(!taps.is_empty(), Ordering::Relaxed);
        self.active.taps.store(Arc::new(taps));
        retained
    }

    /// Retains the failed, slow and traced requests of a batch, and returns the requests that match a tap.
    fn process_batch(&mut self, batch: &mut Vec<TappedRequest>) -> Vec<pb::Sighting> {
        let mut matched = Vec::new();
        for seen in batch.drain(..) {
            if !seen.sighting.taps.is_empty() {
                matched.push((*seen.sighting).clone());
            }
            if let Some(ring) = seen.ring {
                let retained = &mut self.retained[ring];
                if retained.len() == RETAINED_MAX[ring] {
                    retained.pop_front();
                }
                retained.push_back(seen);
            }
        }
        matched
    }
}
