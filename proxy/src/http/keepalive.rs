//! State and liveness of a multiplexed connection. If requests are outstanding and nothing arrives, the peer is pinged.
//! If the ping times out, the connection is marked unresponsive and requests that can fail over do so immediately. It
//! is closed unless the peer recovers in time. An idle connection is pinged too, and only retired if that times out.

use std::{
    pin::Pin,
    sync::atomic::{AtomicU8, AtomicU32, Ordering},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use mesh::runtime::clock;
use tokio::{sync::Notify, time::Sleep};

/// How many times per keepalive idle period the connection is checked for received data. Sampling avoids a timer per
/// request at the cost of precision.
const CHECKS_PER_TIMEOUT: u32 = 2;

/// gRPC servers close connections that send too many PINGs. Send at most this many without receiving data, then wait
/// `PING_BACKOFF`.
const PINGS_WITHOUT_DATA_MAX: u32 = 2;
const PING_BACKOFF: Duration = Duration::from_secs(5 * 60);

/// A path can die without a reset, and a request that is sent on it may not be safe to retry. An idle connection is
/// therefore pinged this often, and has until the next ping to respond.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(4);

/// Timeouts for detecting a dead peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeepAliveConfig {
    /// How long the peer may send nothing, with requests outstanding, before it is pinged.
    pub(crate) idle_timeout: Duration,
    /// How long to wait for the ping response.
    pub(crate) ping_timeout: Duration,
    /// How long an unresponsive peer has to recover before the connection is closed.
    pub(crate) close_timeout: Duration,
}

/// None of the following flags is set.
const OPEN: u8 = 0;
/// No new requests are accepted; existing ones continue.
const RETIRED: u8 = 1;
/// The peer did not respond to a ping.
const UNRESPONSIVE: u8 = 2;
const CLOSED: u8 = 4;

/// State of a multiplexed connection or a tunnel, shared by its task and its users.
#[derive(Debug, Default)]
pub(crate) struct ConnectionStatus {
    flags: AtomicU8,
    requests: AtomicU32,
    bulk_streams: AtomicU32,
    task: AtomicWaker,
    fell_silent: Notify,
}

impl ConnectionStatus {
    /// Whether the connection accepts new requests.
    pub(crate) fn is_open(&self) -> bool {
        self.flags.load(Ordering::Relaxed) == OPEN
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.flags.load(Ordering::Relaxed) & RETIRED != 0
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.flags.load(Ordering::Relaxed) & CLOSED != 0
    }

    pub(crate) fn is_unresponsive(&self) -> bool {
        self.flags.load(Ordering::Relaxed) & !RETIRED == UNRESPONSIVE
    }

    /// Registers the connection task's waker. Returns `true` if the connection has been closed.
    pub(super) fn register_task(&self, cx: &Context<'_>) -> bool {
        self.task.register(cx.waker());
        self.is_closed()
    }

    /// Waits until the peer becomes unresponsive. Cancel safe.
    pub(crate) async fn wait_unresponsive(&self) {
        let notified = self.fell_silent.notified();
        if !self.is_unresponsive() {
            notified.await;
        }
    }

    /// Number of requests in flight.
    pub(crate) fn requests_in_flight(&self) -> u32 {
        self.requests.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn end_request(&self) {
        self.requests.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether a large transfer is in progress, behind which a new request would wait.
    pub(crate) fn carries_bulk(&self) -> bool {
        self.bulk_streams.load(Ordering::Relaxed) > 0
    }

    pub(super) fn begin_bulk_stream(&self) {
        self.bulk_streams.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn end_bulk_stream(&self) {
        self.bulk_streams.fetch_sub(1, Ordering::Relaxed);
    }

    /// Stops accepting new requests.
    pub(crate) fn retire(&self) {
        self.flags.fetch_or(RETIRED, Ordering::Relaxed);
    }

    /// Closes the connection immediately, failing all its requests.
    pub(crate) fn abort(&self) {
        self.flags.fetch_or(CLOSED, Ordering::Relaxed);
        self.task.wake();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LivenessEvent {
    /// A ping timed out.
    Unresponsive,
    /// An unresponsive peer sent data again.
    Recovered,
    /// A ping timed out on an idle connection. A new connection may work, so this ejects nothing.
    Stale,
    /// The peer stayed unresponsive for too long.
    Dead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeepAliveState {
    /// No requests are outstanding.
    Idle,
    IdlePingSent,
    /// Waiting for data; holds the number of checks that saw none.
    Waiting(u32),
    PingSent,
    /// The ping limit is reached, so pings are paused. Holds the number of requests in flight at that time.
    BackingOff(u32),
    Unresponsive,
}

/// Detects a dead peer on one connection by sending pings.
pub(crate) struct KeepAliveMonitor {
    config: KeepAliveConfig,
    timer: Pin<Box<Sleep>>,
    stage: KeepAliveState,
    activity: u64,
    /// Pings sent since the peer last sent anything other than a ping response.
    pings: u32,
    pings_max: u32,
}

impl KeepAliveMonitor {
    pub(crate) fn new(config: KeepAliveConfig) -> Self {
        Self {
            config,
            timer: Box::pin(tokio::time::sleep(IDLE_PING_INTERVAL)),
            stage: KeepAliveState::Idle,
            activity: 0,
            pings: 0,
            pings_max: u32::MAX,
        }
    }

    /// Creates a monitor that limits its pings, for peers that may be gRPC servers.
    pub(crate) fn with_ping_limit(config: KeepAliveConfig) -> Self {
        Self {
            pings_max: PINGS_WITHOUT_DATA_MAX,
            ..Self::new(config)
        }
    }

    fn transition(&mut self, stage: KeepAliveState, wait: Duration) {
        self.stage = stage;
        self.timer.as_mut().reset(clock::now() + wait);
    }

    /// Call on every poll of the connection task. `activity` must increase whenever data arrives. `fell_silent` runs
    /// before waiting requests are woken, so that they see the recorded failure. Returns `true` if the connection
    /// should be closed.
    pub(crate) fn poll_liveness(
        &mut self,
        cx: &mut Context<'_>,
        activity: u64,
        link: &ConnectionStatus,
        send_ping: impl FnMut(),
        fell_silent: &mut impl FnMut(),
    ) -> bool {
        match self.poll_event(cx, activity, link.requests_in_flight(), send_ping) {
            None => {}
            Some(LivenessEvent::Unresponsive) => {
                fell_silent();
                link.flags.fetch_or(UNRESPONSIVE, Ordering::Relaxed);
                link.fell_silent.notify_waiters();
            }
            Some(LivenessEvent::Recovered) => _ = link.flags.fetch_and(!UNRESPONSIVE, Ordering::Relaxed),
            Some(LivenessEvent::Stale) => link.retire(),
            Some(LivenessEvent::Dead) => return true,
        }
        false
    }

    fn poll_idle(&mut self, cx: &mut Context<'_>, activity: u64, mut send_ping: impl FnMut()) -> Option<LivenessEvent> {
        // gRPC servers allow no pings without a request.
        let may_ping = self.pings_max == u32::MAX;
        while may_ping && self.timer.as_mut().poll(cx).is_ready() {
            if self.stage == KeepAliveState::IdlePingSent && activity == self.activity {
                return Some(LivenessEvent::Stale);
            }
            self.activity = activity;
            send_ping();
            self.transition(
                KeepAliveState::IdlePingSent,
                IDLE_PING_INTERVAL.max(self.config.ping_timeout),
            );
        }
        None
    }

    fn poll_event(
        &mut self,
        cx: &mut Context<'_>,
        activity: u64,
        requests: u32,
        mut send_ping: impl FnMut(),
    ) -> Option<LivenessEvent> {
        let has_requests = requests > 0;
        let check_interval = self.config.idle_timeout / CHECKS_PER_TIMEOUT;
        if self.stage == KeepAliveState::Unresponsive && activity != self.activity {
            self.activity = activity;
            self.transition(KeepAliveState::Waiting(0), check_interval);
            return Some(LivenessEvent::Recovered);
        }
        if let KeepAliveState::BackingOff(quiet) = self.stage
            && (activity != self.activity || requests > quiet)
        {
            // Resume monitoring: data arrived, or a new request awaits a response.
            self.pings = 0;
            self.transition(KeepAliveState::Waiting(0), check_interval);
        }
        loop {
            if matches!(self.stage, KeepAliveState::Idle | KeepAliveState::IdlePingSent) {
                if !has_requests {
                    return self.poll_idle(cx, activity, send_ping);
                }
                self.activity = activity;
                self.transition(KeepAliveState::Waiting(0), check_interval);
            }
            if self.timer.as_mut().poll(cx) == Poll::Pending {
                return None;
            }
            let was_active = std::mem::replace(&mut self.activity, activity) != activity;
            match self.stage {
                KeepAliveState::Unresponsive => return Some(LivenessEvent::Dead),
                // A ping times out even if the requests that caused it have been given up or have gone elsewhere.
                stage if !has_requests && (was_active || stage != KeepAliveState::PingSent) => {
                    self.transition(KeepAliveState::Idle, IDLE_PING_INTERVAL)
                }
                KeepAliveState::PingSent if was_active && self.pings >= self.pings_max => {
                    self.transition(KeepAliveState::BackingOff(requests), PING_BACKOFF)
                }
                KeepAliveState::PingSent if was_active => self.transition(KeepAliveState::Waiting(0), check_interval),
                _ if was_active => {
                    self.pings = 0;
                    self.transition(KeepAliveState::Waiting(0), check_interval);
                }
                KeepAliveState::PingSent => {
                    self.transition(KeepAliveState::Unresponsive, self.config.close_timeout);
                    // Poll the timer to register this task's waker.
                    let _ = self.timer.as_mut().poll(cx);
                    return Some(LivenessEvent::Unresponsive);
                }
                KeepAliveState::Waiting(checks) if checks + 1 < CHECKS_PER_TIMEOUT => {
                    self.transition(KeepAliveState::Waiting(checks + 1), check_interval)
                }
                KeepAliveState::Waiting(_)
                | KeepAliveState::Idle
                | KeepAliveState::IdlePingSent
                | KeepAliveState::BackingOff(_) => {
                    send_ping();
                    self.pings += 1;
                    self.transition(KeepAliveState::PingSent, self.config.ping_timeout);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the pings sent in `minutes` to a peer that acknowledges each one and sends nothing else.
    async fn count_pings(mut alive: KeepAliveMonitor, requests: u32, minutes: u64) -> u32 {
        let (mut activity, mut pings) = (0, 0);
        let watching = std::future::poll_fn(|cx| {
            loop {
                let before = pings;
                let change = alive.poll_event(cx, activity, requests, || pings += 1);
                assert_eq!(change, None, "the peer is alive");
                if pings == before {
                    return Poll::<()>::Pending;
                }
                activity += 1;
            }
        });
        let watched = tokio::time::timeout(Duration::from_secs(60 * minutes), watching).await;
        watched.expect_err("the peer is alive");
        pings
    }

    #[tokio::test(start_paused = true)]
    async fn ping_limit_backs_off_on_quiet_stream() {
        let config = KeepAliveConfig {
            idle_timeout: Duration::from_millis(400),
            ping_timeout: Duration::from_millis(400),
            close_timeout: Duration::from_secs(10),
        };
        let limited = count_pings(KeepAliveMonitor::with_ping_limit(config), 1, 14).await;
        assert_eq!(limited, PINGS_WITHOUT_DATA_MAX + 2, "a quiet stream of 14 minutes");
        assert!(count_pings(KeepAliveMonitor::new(config), 1, 1).await > 50);

        assert_eq!(count_pings(KeepAliveMonitor::with_ping_limit(config), 0, 1).await, 0);
        assert!((14..=15).contains(&count_pings(KeepAliveMonitor::new(config), 0, 1).await));
    }

    #[tokio::test(start_paused = true)]
    async fn recovered_connection_reopens_unless_it_was_retired_meanwhile() {
        for is_retired in [false, true] {
            let mut monitor = KeepAliveMonitor::new(KeepAliveConfig {
                idle_timeout: Duration::from_millis(400),
                ping_timeout: Duration::from_millis(600),
                close_timeout: Duration::from_secs(10),
            });
            let (link, cx) = (
                ConnectionStatus::default(),
                &mut Context::from_waker(std::task::Waker::noop()),
            );
            link.begin_request();
            for _ in 0..20 {
                monitor.poll_liveness(cx, 0, &link, || (), &mut || ());
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            if is_retired {
                link.retire();
            }
            assert!(link.is_unresponsive());
            monitor.poll_liveness(cx, 1, &link, || (), &mut || ());
            assert_eq!((link.is_unresponsive(), link.is_open()), (false, !is_retired));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ping_times_out_after_its_requests_have_left() {
        let mut monitor = KeepAliveMonitor::new(KeepAliveConfig {
            idle_timeout: Duration::from_millis(400),
            ping_timeout: Duration::from_millis(600),
            close_timeout: Duration::from_secs(10),
        });
        let mut requests = 1;
        let event = std::future::poll_fn(|cx| {
            monitor
                .poll_event(cx, 0, requests, || requests = 0)
                .map_or(Poll::Pending, Poll::Ready)
        });
        let event = tokio::time::timeout(Duration::from_secs(5), event).await;
        assert_eq!(event, Ok(LivenessEvent::Unresponsive));
    }
}
