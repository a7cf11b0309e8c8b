//! The response body of a watch. Each update is built only when the connection polls for it, with no task or queue in
//! between, so a slow subscriber receives coalesced changes.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker, ready},
};

use bytes::Bytes;
use futures_util::{Stream, future::BoxFuture, task::AtomicWaker};
use http::HeaderMap;
use http_body::{Body, Frame};
use mesh::{
    identity::SystemRole,
    model::{Cursor, ServiceName, Timestamp},
    runtime::{Shutdown, clock},
};
use proto::registry::v1::{self as pb, watch_request::Kind};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status, Streaming};

use super::{parse_watch_scope, readers::ReaderProgress};
use crate::{
    api::send_limit::LargeResponsePermits,
    store::{
        legacy::{ClientVersion, roots},
        watch::{SharedUpdate, SidecarSubscriber, SubscriberRegistration, WatchScope, WatchSubscriber},
    },
};

/// Maximum client requests processed per poll.
const REQUESTS_PER_POLL: usize = 32;

pub(super) struct WatchResponseBody {
    pub(super) subscriber: Subscriber,
    pub(super) ticket: SubscriberRegistration,
    pub(super) role: Option<SystemRole>,
    pub(super) release: ClientVersion,
    pub(super) has_root_limit: bool,
    /// Sequence number of the subscriber's current interest (the services that it watches).
    pub(super) sequence: u64,
    pub(super) progress: Arc<ReaderProgress>,
    pub(super) first_update_permit: FirstUpdatePermit,
    pub(super) requests: WatchRequestStream,
    /// The update being sent.
    pub(super) sending: Option<InFlightUpdate>,
    pub(super) is_finished: bool,
}

pub(super) enum Subscriber {
    Sidecar(SidecarSubscriber),
    General(Box<WatchSubscriber>),
}

pub(super) fn loaded_services(scope: &WatchScope) -> Result<&BTreeSet<ServiceName>, Status> {
    match scope {
        WatchScope::Names(services) => Ok(services),
        _ => Err(Status::invalid_argument(
            "interest: set names together with sidecar_namespace",
        )),
    }
}

pub(super) struct InFlightUpdate {
    messages: Box<dyn Iterator<Item = Bytes> + Send>,
    held: Cursor,
    committed_at: Option<Timestamp>,
}

impl WatchResponseBody {
    /// Polls for the next message; `None` once the subscriber has closed its side.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if let Some(message) = self.continue_update() {
            return Poll::Ready(Ok(Some(message)));
        }
        if let Poll::Ready(ended) = self.poll_requests(cx) {
            return Poll::Ready(ended.map(|()| None));
        }
        ready!(self.first_update_permit.poll(cx));
        self.sending = Some(match &mut self.subscriber {
            Subscriber::Sidecar(subscriber) => {
                let mut update = ready!(subscriber.poll_next(cx));
                if self.has_root_limit {
                    update.own = roots::remove_excess_roots(update.own);
                }
                InFlightUpdate {
                    held: update.own.held,
                    committed_at: update.own.committed_at,
                    messages: Box::new(update.encode(self.sequence)),
                }
            }
            Subscriber::General(subscriber) => {
                let mut update = ready!(subscriber.poll_next(cx)).ok_or_else(shutting_down_status)?;
                if self.has_root_limit && roots::has_foreign_domain(update.update()) {
                    update = SharedUpdate::unshared(roots::remove_excess_roots(update.into_update()));
                }
                InFlightUpdate {
                    held: update.cursor(),
                    committed_at: update.committed_at(),
                    messages: Box::new(update.into_messages_for_version(self.release, self.sequence)),
                }
            }
        });
        self.progress.update_started();
        // An update has at least one message.
        Poll::Ready(Ok(self.continue_update()))
    }

    /// Returns the next message of the current update. Being polled implies that the previous message was consumed.
    fn continue_update(&mut self) -> Option<Bytes> {
        let sending = self.sending.as_mut()?;
        if let Some(message) = sending.messages.next() {
            return Some(message);
        }
        self.ticket
            .record_sent(sending.held, clock::wall(), sending.committed_at);
        self.progress.update_finished();
        self.first_update_permit.permit = None;
        self.sending = None;
        None
    }

    /// Processes client requests. Ready only when the stream should end.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.requests.wake_flag.task.register(cx.waker());
        if !self.requests.wake_flag.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        for _ in 0..REQUESTS_PER_POLL {
            match ready!(self.requests.poll_next())? {
                Some(request) => self.handle_request(request)?,
                None => return Poll::Ready(Ok(())),
            }
        }
        // Yield to other tasks, and poll again for the remaining requests.
        self.requests.wake_flag.wake_by_ref();
        Poll::Pending
    }

    fn handle_request(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        match request.kind {
            Some(Kind::Interest(interest)) => {
                self.sequence = interest.sequence;
                let scope = parse_watch_scope(interest, self.role)?;
                match &mut self.subscriber {
                    Subscriber::Sidecar(subscriber) => subscriber.set_services(loaded_services(&scope)?),
                    Subscriber::General(subscriber) => subscriber.set_scope(scope),
                }
            }
            Some(Kind::Ack(ack)) => {
                let held = ack.held.unwrap_or_default();
                self.ticket.record_ack(held.into(), Timestamp(ack.applied_at_ms));
            }
            Some(Kind::Start(_)) => return Err(Status::invalid_argument("the stream has already started")),
            // Ignore unknown messages from newer clients.
            None => {}
        }
        Ok(())
    }
}

fn shutting_down_status() -> Status {
    Status::unavailable("this node is stopping; use another one")
}

impl Body for WatchResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let updates = self.get_mut();
        if updates.is_finished {
            return Poll::Ready(None);
        }
        let status = match ready!(updates.poll_message(cx)) {
            Ok(Some(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
            Ok(None) => Status::new(Code::Ok, ""),
            Err(status) => status,
        };
        updates.is_finished = true;
        let mut trailers = HeaderMap::new();
        // Cannot fail: our status messages are valid header values.
        let _ = status.add_header(&mut trailers);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

/// A per-caller permit held while the first update, usually a large snapshot, is built and sent.
pub(super) struct FirstUpdatePermit {
    /// Keeps the caller's semaphore registered.
    _permits: LargeResponsePermits,
    acquiring: Option<BoxFuture<'static, Option<OwnedSemaphorePermit>>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl FirstUpdatePermit {
    pub(super) fn new(permits: LargeResponsePermits) -> Self {
        Self {
            acquiring: Some(Box::pin(permits.acquire())),
            permit: None,
            _permits: permits,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(acquiring) = &mut self.acquiring {
            self.permit = ready!(acquiring.as_mut().poll(cx));
            self.acquiring = None;
        }
        Poll::Ready(())
    }
}

/// The subscriber's request stream and the shutdown signal. Both fire rarely, so they are polled only after their own
/// waker was called.
pub(super) struct WatchRequestStream {
    incoming: Streaming<pb::WatchRequest>,
    stop: BoxFuture<'static, ()>,
    wake_flag: Arc<FlagWaker>,
    waker: Waker,
}

impl WatchRequestStream {
    pub(super) fn new(incoming: Streaming<pb::WatchRequest>, stop: Shutdown) -> Self {
        let wake_flag = Arc::new(FlagWaker {
            is_woken: AtomicBool::new(true),
            task: AtomicWaker::new(),
        });
        Self {
            incoming,
            stop: Box::pin(async move { stop.triggered().await }),
            waker: Arc::clone(&wake_flag).into(),
            wake_flag,
        }
    }

    fn poll_next(&mut self) -> Poll<Result<Option<pb::WatchRequest>, Status>> {
        let mut cx = Context::from_waker(&self.waker);
        if self.stop.as_mut().poll(&mut cx).is_ready() {
            return Poll::Ready(Err(shutting_down_status()));
        }
        Pin::new(&mut self.incoming).poll_next(&mut cx).map(Option::transpose)
    }
}

/// A waker that sets a flag before waking the task.
struct FlagWaker {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for FlagWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}
