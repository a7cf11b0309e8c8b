//! The deadline of a connection that has no request in flight.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use mesh::runtime::clock;
use tokio::{
    io::{AsyncRead, ReadBuf},
    time::Instant,
};

use super::ClientTimeout;
use crate::http::rarely_ready::RarelyReady;

/// What the client of one connection is doing. Only the tasks of one thread use it.
#[derive(Debug, Default)]
pub(crate) struct ConnectionActivity {
    started: AtomicU64,
    finished: AtomicU64,
    /// Whether bytes have arrived since the last request ended.
    has_input: AtomicBool,
}

impl ConnectionActivity {
    /// Counts a request as in flight until the guard is dropped.
    pub(crate) fn begin_request(&self) -> ActiveRequest<'_> {
        self.started.fetch_add(1, Ordering::Relaxed);
        ActiveRequest(self)
    }
}

pub(crate) struct ActiveRequest<'a>(&'a ConnectionActivity);

impl Drop for ActiveRequest<'_> {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Ordering::Relaxed);
        self.0.has_input.store(false, Ordering::Relaxed);
    }
}

/// Records in a [`ConnectionActivity`] that bytes have arrived.
pub(crate) struct ActivityReader<'a, R> {
    pub(crate) io: R,
    pub(crate) activity: &'a ConnectionActivity,
}

impl<R: AsyncRead + Unpin> AsyncRead for ActivityReader<'_, R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.io).poll_read(cx, into))?;
        self.activity.has_input.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

/// Limits the time that a connection spends without a request.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionDeadline<'a> {
    pub(crate) activity: &'a ConnectionActivity,
    /// When the headers of the first request must be complete.
    pub(crate) first_head: Instant,
    pub(crate) head: Duration,
    pub(crate) idle: Duration,
    /// Whether any input begins a request. In HTTP/2 it may be a ping, so there it restarts nothing.
    pub(crate) input_begins_request: bool,
}

impl ConnectionDeadline<'_> {
    /// The deadline that applies now, and the number of requests before it. `None` while a request is in flight.
    fn current_phase(&self) -> Option<(ClientTimeout, u64)> {
        let finished = self.activity.finished.load(Ordering::Relaxed);
        let has_begun = self.input_begins_request && self.activity.has_input.load(Ordering::Relaxed);
        let timeout = if finished == 0 || has_begun {
            ClientTimeout::Head
        } else {
            ClientTimeout::Idle
        };
        (self.activity.started.load(Ordering::Relaxed) == finished).then_some((timeout, finished))
    }

    /// Drives `server` until it ends or the client misses a deadline. The server can be driven further afterward.
    pub(crate) async fn run<F: Future>(self, mut server: Pin<&mut F>) -> Result<F::Output, ClientTimeout> {
        // A request only moves `deadline`. The timer follows when it fires, so a busy connection rarely touches it.
        let mut deadline = self.first_head;
        let mut wakeup = deadline;
        let mut phase = None;
        loop {
            let timer = pin!(tokio::time::sleep_until(wakeup));
            let mut timer = RarelyReady::new(timer);
            let ended = poll_fn(|cx| {
                if let Poll::Ready(output) = server.as_mut().poll(cx) {
                    return Poll::Ready(Some(output));
                }
                let current = self.current_phase();
                if std::mem::replace(&mut phase, current) != current
                    && let Some((timeout, 1..)) = current
                {
                    let is_idle = timeout == ClientTimeout::Idle;
                    deadline = clock::now() + if is_idle { self.idle } else { self.head };
                    if deadline < wakeup {
                        return Poll::Ready(None);
                    }
                }
                Pin::new(&mut timer).poll(cx).map(|()| None)
            });
            if let Some(output) = ended.await {
                return Ok(output);
            }
            let now = clock::now();
            wakeup = match phase {
                Some((timeout, _)) if deadline <= now => return Err(timeout),
                Some(_) => deadline,
                // An HTTP/2 request runs in another task, which may end without waking this one.
                None => now + self.idle,
            };
        }
    }
}
