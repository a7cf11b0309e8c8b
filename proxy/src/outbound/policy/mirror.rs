//! Request mirroring: sends copies of requests to other services and discards the responses. The client never waits for
//! them. A copy is sent once the request body has been read, and is skipped if too many are in flight or the body is
//! too large.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use mesh::{
    ops::MetricsRegistry,
    route::{RouteEntry, RouteTarget},
};
use metrics::Counter;

use crate::http::{
    body::{BodyError, BodyFrame, BodyObserver, ObservedBody, ReadBody},
    call::ProxyRequest,
};

/// Maximum mirrored requests in flight; at most 16 MiB of bodies.
const IN_FLIGHT_MAX: u32 = 256;
/// Requests with a larger body are not mirrored.
const BODY_BYTES_MAX: usize = 64 * 1024;
const MIRROR_TIMEOUT: Duration = Duration::from_secs(30);

/// The in-flight count and metrics of mirrored requests.
pub(crate) struct MirrorStats {
    in_flight: AtomicU32,
    sent: Counter,
    skipped: Counter,
}

impl MirrorStats {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let help = "requests mirrored by route rules";
        let counter = |outcome| metrics.counter("isthmus_outbound_mirrored_total", help, &[("outcome", outcome)]);
        Self {
            in_flight: AtomicU32::new(0),
            sent: counter("sent"),
            skipped: counter("left-out"),
        }
    }

    /// Sends one mirrored request with a timeout, then decrements the in-flight count.
    pub(crate) async fn run_mirrored_request(&self, delivery: Pin<&mut impl Future<Output = ()>>) {
        let _under_way = InFlightMirrorGuard(self);
        // The result is ignored; failures still count toward the endpoint's health.
        let _ = tokio::time::timeout(MIRROR_TIMEOUT, delivery).await;
    }
}

/// Forwards the copies of mirrored requests.
pub(crate) trait MirrorSender: Send + Sync {
    fn mirror_stats(&self) -> &MirrorStats;

    /// Forwards one copy in a background task, which must run it with [`MirrorStats::run_mirrored_request`].
    fn spawn(self: Arc<Self>, target: RouteTarget, call: ProxyRequest, body: BufferedMirrorBody);
}

/// A request being buffered for its mirror targets.
pub(crate) struct PendingMirrorRequest {
    sender: Arc<dyn MirrorSender>,
    to: Vec<RouteTarget>,
    call: ProxyRequest,
    body: VecDeque<BodyFrame>,
    bytes: usize,
}

/// Wraps a request body and buffers it for mirroring as it is read. If no rule mirrors this request, the body passes through unbuffered.
pub(crate) fn mirror_body<B: ReadBody>(
    sender: &Arc<impl MirrorSender + 'static>,
    entry: Option<&RouteEntry>,
    call: &ProxyRequest,
    body: B,
) -> ObservedBody<B, Option<Box<PendingMirrorRequest>>> {
    let Some(entry) = entry.filter(|entry| !entry.mirrors.is_empty()) else {
        return ObservedBody::new(body);
    };
    let mirrors = entry.rule.mirrors.iter().zip(&entry.mirrors);
    let drawn = mirrors.filter(|(mirror, _)| mirror.percent.includes(fastrand::f64()));
    let to: Vec<_> = drawn.filter_map(|(_, target)| target.clone()).collect();
    let mut observer = (!to.is_empty() && call.upgrade.is_none()).then(|| {
        Box::new(PendingMirrorRequest {
            sender: Arc::clone(sender) as _,
            to,
            call: ProxyRequest::new(call.head.clone(), None),
            body: VecDeque::new(),
            bytes: 0,
        })
    });
    if body.is_end_stream() {
        observer.on_frame(None, &body);
    }
    ObservedBody { body, observer }
}

impl BodyObserver for Option<Box<PendingMirrorRequest>> {
    fn on_frame(&mut self, frame: Option<&BodyFrame>, body: &impl ReadBody) {
        let Some(copy) = self else { return };
        if let Some(frame) = frame {
            copy.bytes += frame.data_len();
            if copy.bytes > BODY_BYTES_MAX {
                copy.sender.mirror_stats().skipped.increment(1);
                *self = None;
                return;
            }
            copy.body.push_back(frame.clone());
        }
        if let Some(copy) = self.take_if(|_| frame.is_none() || body.is_end_stream()) {
            copy.send();
        }
    }
}

impl PendingMirrorRequest {
    fn send(self) {
        let copies = self.sender.mirror_stats();
        for target in self.to {
            if copies.in_flight.fetch_add(1, Ordering::Relaxed) >= IN_FLIGHT_MAX {
                copies.in_flight.fetch_sub(1, Ordering::Relaxed);
                copies.skipped.increment(1);
                continue;
            }
            copies.sent.increment(1);
            let call = ProxyRequest::new(self.call.head.clone(), None);
            Arc::clone(&self.sender).spawn(target, call, BufferedMirrorBody(self.body.clone()));
        }
    }
}

/// Decrements the in-flight mirror count when dropped.
struct InFlightMirrorGuard<'a>(&'a MirrorStats);

impl Drop for InFlightMirrorGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The buffered body of a mirrored request.
pub(crate) struct BufferedMirrorBody(pub(crate) VecDeque<BodyFrame>);

impl ReadBody for BufferedMirrorBody {
    fn poll_frame(&mut self, _cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        Poll::Ready(Ok(self.0.pop_front()))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }
}
