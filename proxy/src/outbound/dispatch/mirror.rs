//! Request mirroring: sends copies of requests to other hosts and discards the responses. The client never waits for
//! them. A copy is sent once the request body has been read, and is skipped if too many are in flight or the body is
//! too large.

use std::{
    collections::VecDeque,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use mesh::route::{Destination, ExternalTarget, RouteEntry, RouteTarget};
use tokio::time::timeout;

use super::Dispatcher;
use crate::http::{
    body::{BodyError, BodyFrame, BodyObserver, CollectedResponse, ObservedBody, ReadBody},
    call::ProxyRequest,
};
use crate::outbound::{
    egress::connect::EgressState,
    routing::{own_request::send_without_rules, state::OutboundWorker},
};

/// Maximum mirrored requests in flight; at most 16 MiB of bodies.
pub(crate) const IN_FLIGHT_MAX: usize = 256;
/// Requests with a larger body are not mirrored.
const BODY_BYTES_MAX: usize = 64 * 1024;
const MIRROR_TIMEOUT: Duration = Duration::from_secs(30);

enum MirrorTarget {
    Service(RouteTarget),
    External(ExternalTarget),
}

/// A request being buffered for its mirror targets.
pub(crate) struct PendingMirrorRequest {
    local: Arc<OutboundWorker>,
    egress: Arc<EgressState>,
    to: Vec<MirrorTarget>,
    call: ProxyRequest,
    body: VecDeque<BodyFrame>,
    bytes: usize,
}

/// Wraps a request body and buffers it for mirroring as it is read. If no rule mirrors this request, the body passes through unbuffered.
pub(crate) fn mirror_body<B: ReadBody>(
    Dispatcher { local, egress, .. }: Dispatcher<'_>,
    entry: Option<&RouteEntry>,
    call: &ProxyRequest,
    body: B,
) -> ObservedBody<B, Option<Box<PendingMirrorRequest>>> {
    let Some(entry) = entry.filter(|entry| !entry.mirrors.is_empty()) else {
        return ObservedBody::new(body);
    };
    let mirrors = entry.rule.mirrors.iter().zip(entry.targets.len()..);
    let drawn = mirrors.filter(|(mirror, _)| mirror.percent.includes(fastrand::f64()));
    let to = Vec::from_iter(drawn.filter_map(|(_, at)| entry.destination(at)).map(|to| match to {
        Destination::Service(target) => MirrorTarget::Service(target.clone()),
        Destination::External(target) => MirrorTarget::External(target.clone()),
    }));
    let mut observer = (!to.is_empty() && call.upgrade.is_none()).then(|| {
        Box::new(PendingMirrorRequest {
            local: Arc::clone(local),
            egress: Arc::clone(egress),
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
                copy.local.shared.metrics.mirrors_skipped.increment(1);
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
        let (shared, at) = (&self.local.shared, self.local.upstream.at);
        for target in self.to {
            let Ok(permit) = Arc::clone(&shared.mirror_permits).try_acquire_owned() else {
                shared.metrics.mirrors_skipped.increment(1);
                continue;
            };
            shared.metrics.mirrors_sent.increment(1);
            let mut call = ProxyRequest::new(self.call.head.clone(), None);
            let (local, body) = (Arc::clone(&self.local), BufferedMirrorBody(self.body.clone()));
            let egress = Arc::clone(&self.egress);
            shared.workers.spawn_on(at, "outbound-mirror", || async move {
                let (_permit, discard) = (permit, &mut CollectedResponse::default());
                let (local, egress) = (&local, &egress);
                let send = async {
                    match &target {
                        MirrorTarget::Service(to) => send_without_rules(local, to, &mut call, body, discard).await,
                        MirrorTarget::External(to) => {
                            let dispatcher = Dispatcher {
                                local,
                                egress,
                                dialed: None,
                            };
                            Box::pin(dispatcher.send_external(to, (None, None), &mut call, body, discard)).await
                        }
                    }
                };
                // The result is ignored; failures still count toward the endpoint's health.
                let _ = timeout(MIRROR_TIMEOUT, send).await;
            });
        }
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
