//! Tracks the outbound requests that wait for their response or its body. Each holds one atomic slot with its start and its
//! destination, which costs one compare-and-swap and plain stores. Reports and scrapes scan the slots.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use mesh::runtime::clock;
use tokio::time::Instant;

use super::{EdgeMetrics, edge::EDGE_IDS};
use crate::http::{
    body::{BodyError, BodyFrame, ReadBody},
    call::ProxyRequest,
};

/// Worker threads use separate slots, so that they share no cache lines.
const SHARDS: usize = 16;
/// A shard allocates the next level when the probes of all earlier ones find no free slot. Powers of two.
const LEVEL_SLOTS: [usize; 4] = [64, 512, 4_096, 32_768];
const PROBES_PER_LEVEL: usize = 8;

/// A slot is 0 if it is free. Otherwise it holds, from the lowest bit: the start in milliseconds, three flags, and the
/// edge's ID.
const START_MASK: u64 = (1 << 40) - 1;
const IN_USE: u64 = 1 << 40;
/// The proxy is waiting for more of the request body, so the delay is the client's.
const AWAITS_CLIENT: u64 = 1 << 41;
/// A gRPC call without a deadline, or a response of unknown length, whose kind is not known to complete promptly. A
/// server stream sends its headers with its first message, and until then looks like a unary call that hangs.
const MAY_BE_STREAM: u64 = 1 << 42;
const EDGE_SHIFT: u32 = 43;
const _: () = assert!(EDGE_IDS.ilog2() + EDGE_SHIFT == u64::BITS);

/// Younger requests are not reported.
const AGE_MIN: Duration = Duration::from_millis(100);

type SlotLevels = [OnceLock<Box<[AtomicU64]>>; LEVEL_SLOTS.len()];

/// The slots of all waiting requests of a proxy.
pub(super) struct WaitingTable {
    origin: Instant,
    shards: [SlotLevels; SHARDS],
    /// When a request last failed, in microseconds.
    failed_at: AtomicU64,
}

impl Default for WaitingTable {
    fn default() -> Self {
        Self {
            origin: clock::now(),
            shards: Default::default(),
            failed_at: AtomicU64::new(0),
        }
    }
}

impl WaitingTable {
    /// The time since the table was created.
    pub(super) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Converts an instant to the time since the table was created.
    pub(super) fn time_of(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.origin)
    }

    /// Tracks a request until the guard is finished or dropped. If the shard is full, the request is not tracked.
    pub(super) fn begin(
        &self,
        worker: usize,
        arrived_at: Instant,
        call: &ProxyRequest,
        edge: &EdgeMetrics,
    ) -> WaitingGuard<'_> {
        let start = self.time_of(arrived_at);
        let start_ms = start.as_millis() as u64 & START_MASK;
        let may_be_stream = call.is_grpc
            && !call.head.headers.contains_key("grpc-timeout")
            && !edge.usual.is_prompt(call.kind(), start);
        let flags = if may_be_stream { IN_USE | MAY_BE_STREAM } else { IN_USE };
        WaitingGuard {
            slot: self.claim_slot(worker, start_ms | flags | (u64::from(edge.id) << EDGE_SHIFT)),
            origin: Some(self.origin),
            is_finished: AtomicBool::new(false),
            is_body_abandoned: AtomicBool::new(false),
            is_upgrade: call.upgrade.is_some(),
        }
    }

    /// Tracks a TCP connection until the guard is dropped.
    pub(super) fn begin_connection(&self, edge: &EdgeMetrics) -> WaitingGuard<'_> {
        let start_ms = self.now().as_millis() as u64 & START_MASK;
        let mut guard = WaitingGuard::default();
        guard.slot = self.claim_slot(
            fastrand::usize(..SHARDS),
            start_ms | IN_USE | (u64::from(edge.id) << EDGE_SHIFT),
        );
        guard
    }

    pub(super) fn record_failure(&self) {
        self.failed_at.store(self.now().as_micros() as u64, Ordering::Relaxed);
    }

    /// Whether a request has failed since `then`, or one that began since then is still waiting.
    pub(super) fn has_trouble_since(&self, then: Instant) -> bool {
        let (then, now) = (self.time_of(then), self.now());
        // The slots have whole milliseconds.
        let age_max = now.saturating_sub(then) + Duration::from_millis(1);
        Duration::from_micros(self.failed_at.load(Ordering::Relaxed)) > then
            || age_max > AGE_MIN && self.scan(now).any(|(_, age)| age <= age_max)
    }

    fn claim_slot(&self, worker: usize, value: u64) -> Option<&AtomicU64> {
        let first = fastrand::u32(..) as usize >> 1;
        let try_claim = |slot: &&AtomicU64| {
            slot.load(Ordering::Relaxed) == 0
                && slot
                    .compare_exchange(0, value, Ordering::Relaxed, Ordering::Relaxed)
                    .is_ok()
        };
        let mut levels = self.shards[worker % SHARDS].iter().zip(LEVEL_SLOTS);
        levels.find_map(|(level, size)| {
            let slots = level.get_or_init(|| (0..size).map(|_| AtomicU64::new(0)).collect());
            let mut probes = (first..first + PROBES_PER_LEVEL).map(|at| &slots[at & (size - 1)]);
            probes.find(try_claim)
        })
    }

    /// The edge ID and age of each request that is waiting for its service at `now`.
    pub(super) fn scan(&self, now: Duration) -> impl Iterator<Item = (u32, Duration)> {
        let levels = self.shards.iter().flatten().filter_map(OnceLock::get);
        levels.flat_map(|slots| slots.iter()).filter_map(move |slot| {
            let value = slot.load(Ordering::Relaxed);
            let age = now.saturating_sub(Duration::from_millis(value & START_MASK));
            let is_waiting = value & (IN_USE | AWAITS_CLIENT | MAY_BE_STREAM) == IN_USE && age >= AGE_MIN;
            is_waiting.then_some(((value >> EDGE_SHIFT) as u32, age))
        })
    }
}

/// Counts a request as waiting. The default tracks nothing, as for a mirrored request.
#[derive(Default)]
pub(crate) struct WaitingGuard<'a> {
    /// Only this guard writes to the slot while it holds it.
    slot: Option<&'a AtomicU64>,
    origin: Option<Instant>,
    /// Atomic only so that the request's future can share the guard with its body.
    is_finished: AtomicBool,
    is_body_abandoned: AtomicBool,
    /// The client of an upgrade sends nothing until it has the response.
    is_upgrade: bool,
}

impl WaitingGuard<'_> {
    /// Attributes the request to the endpoint of its next attempt. A route rule may have changed its service or path.
    pub(crate) fn set_edge(&self, edge: &EdgeMetrics, call: &ProxyRequest) {
        self.update(|value| {
            let may_be_stream = value & MAY_BE_STREAM != 0
                && !edge
                    .usual
                    .is_prompt(call.kind(), Duration::from_millis(value & START_MASK));
            let flags = if may_be_stream { IN_USE | MAY_BE_STREAM } else { IN_USE };
            (value & START_MASK) | flags | (u64::from(edge.id) << EDGE_SHIFT)
        });
    }

    /// Pauses the wait, because the response headers have arrived.
    pub(crate) fn begin_body(&self, has_length: bool) {
        self.update(|value| {
            value & !MAY_BE_STREAM
                | if has_length {
                    AWAITS_CLIENT
                } else {
                    AWAITS_CLIENT | MAY_BE_STREAM
                }
        });
    }

    /// Starts a wait for the next part of the response. A stream may pause for any time, so a body of unknown length
    /// counts only if its kind usually ends promptly.
    pub(crate) fn await_body(&self, edge: &EdgeMetrics, call: &ProxyRequest, now: Instant) {
        let start = self
            .origin
            .map(|origin| now.saturating_duration_since(origin))
            .unwrap_or_default();
        self.update(|value| value & !START_MASK | start.as_millis() as u64 & START_MASK);
        self.set_edge(edge, call);
    }

    /// Ends the wait for a part of the response.
    pub(crate) fn pause(&self) {
        self.update(|value| value | AWAITS_CLIENT);
    }

    /// Records that the client has left after it had waited this long for the next part of the response.
    pub(crate) fn record_abandoned_body(&self, edge: &EdgeMetrics, waited: Duration) {
        self.update(|value| {
            let is_abandoned = value & MAY_BE_STREAM == 0 && edge.usual.is_abandoned(waited);
            self.is_body_abandoned.store(is_abandoned, Ordering::Relaxed);
            value
        });
    }

    pub(crate) fn is_body_abandoned(&self) -> bool {
        self.is_body_abandoned.load(Ordering::Relaxed)
    }

    pub(crate) fn finish(&self) {
        self.update(|_| 0);
        self.is_finished.store(true, Ordering::Relaxed);
    }

    /// Wraps the request body, so that the request does not count while the client is slow to send it.
    pub(crate) fn watch_body<B>(&self, body: B) -> WatchedRequestBody<'_, B> {
        WatchedRequestBody { body, waiting: self }
    }

    fn update(&self, change: impl FnOnce(u64) -> u64) {
        if let Some(slot) = self.slot.filter(|_| !self.is_finished.load(Ordering::Relaxed)) {
            slot.store(change(slot.load(Ordering::Relaxed)), Ordering::Relaxed);
        }
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.finish();
    }
}

/// A request body that tells a [`WaitingGuard`] whether the proxy is waiting for the client.
pub(crate) struct WatchedRequestBody<'a, B> {
    body: B,
    waiting: &'a WaitingGuard<'a>,
}

impl<B: ReadBody> ReadBody for WatchedRequestBody<'_, B> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        let polled = self.body.poll_frame(cx);
        let flag = if polled.is_pending() && !self.waiting.is_upgrade {
            AWAITS_CLIENT
        } else {
            0
        };
        self.waiting.update(|value| (value & !AWAITS_CLIENT) | flag);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn is_cheap_to_discard(&self) -> bool {
        self.body.is_cheap_to_discard()
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.body.poll_disconnected(cx)
    }

    fn on_write_error(&mut self, error: &BodyError) {
        self.body.on_write_error(error);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::http::body::EmptyBody;

    fn build_call(headers: &[(&str, &str)]) -> ProxyRequest {
        let request = headers.iter().fold(http::Request::builder(), |request, (name, value)| {
            request.header(*name, *value)
        });
        ProxyRequest::new(request.body(()).unwrap().into_parts().0, None)
    }

    fn build_edge(id: u32) -> EdgeMetrics {
        EdgeMetrics::new(id, String::new(), None)
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_at_their_latest_edge_until_they_finish() {
        let (table, call, first) = (WaitingTable::default(), build_call(&[]), build_edge(1));
        let mut guards: Vec<_> = (0..1_000)
            .map(|_| table.begin(0, clock::now(), &call, &first))
            .collect();
        assert_eq!(table.scan(table.now()).count(), 0, "they are too young");
        let age = Duration::from_secs(2);
        tokio::time::advance(age).await;
        assert_eq!(table.scan(table.now()).count(), 1_000);
        guards.truncate(2);
        guards[0].finish();
        guards[0].set_edge(&first, &call);
        guards[1].set_edge(&build_edge(EDGE_IDS - 1), &call);
        assert_eq!(Vec::from_iter(table.scan(table.now())), [(EDGE_IDS - 1, age)]);
    }

    struct StalledBody;

    impl ReadBody for StalledBody {
        fn poll_frame(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
            Poll::Pending
        }

        fn is_end_stream(&self) -> bool {
            false
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_uploads_and_idle_grpc_streams_do_not_wait() {
        let (table, grpc) = (WaitingTable::default(), ("content-type", "application/grpc"));
        let begin = |id, headers: &[(&str, &str)]| table.begin(0, clock::now(), &build_call(headers), &build_edge(id));
        let (upload, _stream, _unary) = (
            begin(1, &[]),
            begin(2, &[grpc]),
            begin(3, &[grpc, ("grpc-timeout", "5M")]),
        );
        let waiting_at = |now| {
            let mut ids: Vec<_> = table.scan(now).map(|(id, _)| id).collect();
            ids.sort_unstable();
            ids
        };
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(upload.watch_body(StalledBody).poll_frame(cx).is_pending());
        assert_eq!(waiting_at(AGE_MIN), [3]);
        assert!(upload.watch_body(EmptyBody).poll_frame(cx).is_ready());
        assert_eq!(waiting_at(AGE_MIN), [1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn grpc_call_of_a_prompt_method_counts_for_as_long_as_it_waits() {
        let (table, call) = (
            WaitingTable::default(),
            build_call(&[("content-type", "application/grpc")]),
        );
        let (known, unknown) = (build_edge(1), build_edge(2));
        known
            .usual
            .record_success(call.kind(), table.now(), Duration::from_millis(5));
        let guards = [&known, &unknown].map(|edge| table.begin(0, clock::now(), &call, edge));
        let hour = Duration::from_secs(3_600);
        assert_eq!(Vec::from_iter(table.scan(hour)), [(1, hour)]);
        guards[1].set_edge(&known, &call);
        assert_eq!(table.scan(hour).count(), 2);
    }

    #[test]
    fn watched_body_learns_of_a_failed_write() {
        struct WriteErrorCount(u32);
        impl ReadBody for WriteErrorCount {
            fn poll_frame(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
                Poll::Pending
            }
            fn is_end_stream(&self) -> bool {
                false
            }
            fn on_write_error(&mut self, _: &BodyError) {
                self.0 += 1;
            }
        }
        let (waiting, mut count) = (WaitingGuard::default(), WriteErrorCount(0));
        waiting
            .watch_body(&mut count)
            .on_write_error(&BodyError::Io(std::io::ErrorKind::ConnectionReset.into()));
        assert_eq!(count.0, 1);
    }
}
