//! Tracks the open connections to external hosts, to close those that a guardrail no longer allows.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use futures_util::task::AtomicWaker;
use mesh::{
    route::{EgressRoutes, ExternalRoute},
    runtime::clock,
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tracing::warn;

use super::connection::{DirectStream, new_direct_stream};
use crate::http::relay::RelayStream;

#[derive(Default)]
pub(super) struct OpenExternalConnections(Mutex<Vec<Weak<TrackedConnection>>>);

struct TrackedConnection {
    route: ExternalRoute,
    is_denied: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl OpenExternalConnections {
    /// Returns a stream that fails once [`Self::close_denied`] has found its route denied.
    pub(super) fn track(&self, inner: DirectStream, route: &ExternalRoute) -> DirectStream {
        let state = Arc::new(TrackedConnection {
            route: route.clone(),
            is_denied: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            writer: AtomicWaker::new(),
        });
        self.0.lock().push(Arc::downgrade(&state));
        new_direct_stream(TrackedStream { inner, state })
    }

    /// Also drops the entries of connections that have ended, so it must be called periodically.
    pub(super) fn close_denied(&self, rules: &EgressRoutes) {
        let (now, mut closed) = (clock::wall(), BTreeMap::<_, usize>::new());
        // New connections must not wait for the checks.
        let mut open = std::mem::take(&mut *self.0.lock());
        open.retain(|state| {
            let Some(state) = state.upgrade() else { return false };
            let Err(guardrail) = rules.check_guardrails(&state.route, now) else {
                return true;
            };
            *closed.entry(guardrail).or_default() += 1;
            state.is_denied.store(true, Ordering::Release);
            state.reader.wake();
            state.writer.wake();
            false
        });
        self.0.lock().append(&mut open);
        for (guardrail, connections) in closed {
            warn!(%guardrail, connections, "closed connections to external hosts that a guardrail denies");
        }
    }
}

impl TrackedConnection {
    /// Fails if the connection is denied, and otherwise has `waker` wake the task when it is.
    fn check(&self, waker: &AtomicWaker, cx: &Context<'_>) -> io::Result<()> {
        waker.register(cx.waker());
        if self.is_denied.load(Ordering::Acquire) {
            let reason = "an egress guardrail no longer allows the connection";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        Ok(())
    }
}

struct TrackedStream {
    inner: DirectStream,
    state: Arc<TrackedConnection>,
}

impl AsyncRead for TrackedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.state.check(&self.state.reader, cx)?;
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.state.check(&self.state.writer, cx)?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.state.check(&self.state.writer, cx)?;
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl RelayStream for TrackedStream {
    fn socket(&self) -> Option<&TcpStream> {
        self.inner.socket()
    }

    fn is_clean_close(&self, error: &io::Error) -> bool {
        self.inner.is_clean_close(error)
    }
}
