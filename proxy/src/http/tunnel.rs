//! The connection between two proxies that carries one TCP connection: the status byte of `isthmus-tcp/1`, and a stream
//! that fails when its path is dead.

mod first_response;
mod transport;

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use mesh::{
    identity::Alpn,
    net::{close::deliver_on_close, listen::reset_on_close, silence::SilenceLimit},
    route::balance::Fallback,
    runtime::clock,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::mpsc,
    time::Sleep,
};
use tokio_rustls::TlsStream;

use self::first_response::TunnelActivity;
pub(crate) use self::{
    first_response::{FIRST_MESSAGE_TIME, FirstResponse, FirstResponseWatch, TunnelEnd},
    transport::TunnelTransport,
};
use super::{
    http2::ReadAheadSocket,
    keepalive::ConnectionStatus,
    relay::{RelayStream, idle_timeout_error},
};

/// Opaque TCP in which the server's first byte is a [`TunnelStatus`].
pub(crate) const ALPN_TUNNEL: Alpn = &[b"isthmus-tcp/1"];
/// Offered by a client that can read the status. Gateways require `istio`.
pub(crate) const ALPN_TUNNEL_CLIENT: Alpn = &[b"istio", ALPN_TUNNEL[0]];

/// When a client lets the server's proxy return its connection unread. It says so with ALPN tokens that are never selected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReturnConditions {
    /// If the application has no room. Without a fallback, the connection passes no gate.
    pub(crate) fallback: Option<Fallback>,
    /// If the application is frozen.
    pub(crate) is_suspect: bool,
}

impl ReturnConditions {
    const SUSPECT: &[u8] = b"isthmus-suspect";

    /// [`ALPN_TUNNEL_CLIENT`], and a token for each condition.
    pub(crate) fn alpn(self) -> Alpn {
        const TUNNEL: &[u8] = ALPN_TUNNEL[0];
        let all: Alpn = match self.fallback {
            None => &[b"istio", TUNNEL, Self::SUSPECT],
            Some(Fallback::Nearby) => &[b"istio", TUNNEL, b"isthmus-spillover/nearby", Self::SUSPECT],
            Some(Fallback::Healthy) => &[b"istio", TUNNEL, b"isthmus-spillover/healthy", Self::SUSPECT],
            Some(Fallback::Degraded) => &[b"istio", TUNNEL, b"isthmus-spillover/degraded", Self::SUSPECT],
            Some(Fallback::None) => &[b"istio", TUNNEL, b"isthmus-spillover/none", Self::SUSPECT],
        };
        if self.is_suspect { all } else { &all[..all.len() - 1] }
    }

    /// The inverse of [`Self::alpn`].
    pub(crate) fn from_hello(hello: &rustls::server::ClientHello<'_>) -> Self {
        let is_offered = |token: &&[u8]| hello.alpn().into_iter().flatten().any(|it| it == *token);
        let is_suspect = is_offered(&Self::SUSPECT);
        let fallbacks = [Fallback::Nearby, Fallback::Healthy, Fallback::Degraded, Fallback::None];
        let candidates = fallbacks.map(Some).into_iter().chain([None]);
        let mut candidates = candidates.map(|fallback| Self { fallback, is_suspect });
        candidates
            .find(|it| it.alpn().iter().all(is_offered))
            .unwrap_or_default()
    }
}

/// The server's answer to a new tunnel. Unless it is `Accepted`, none of the client's bytes reach the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TunnelStatus {
    /// The application has accepted the connection.
    Accepted = 0,
    /// Connecting to the application failed.
    ApplicationDown = 1,
    /// The client may not use the service.
    Denied = 2,
    /// The endpoint is healthy, but takes no more connections from this client.
    Busy = 3,
    /// The application has no room.
    OverCapacity = 4,
    /// It has a short queue, and the client has another zone.
    Redirected = 5,
    /// It does not react to a new connection.
    ApplicationFrozen = 6,
}

impl TunnelStatus {
    /// A status of a later release counts as `Busy`: the client tries elsewhere and ejects nothing.
    pub(crate) fn from_byte(byte: u8) -> Self {
        let known = [
            Self::Accepted,
            Self::ApplicationDown,
            Self::Denied,
            Self::OverCapacity,
            Self::Redirected,
            Self::ApplicationFrozen,
        ];
        let found = known.into_iter().find(|status| *status as u8 == byte);
        found.unwrap_or(Self::Busy)
    }
}

/// A connection with unacknowledged data is checked at least this often per silence limit, so that a stall is reported
/// long before the connection fails.
const CHECKS_PER_LIMIT: u32 = 8;

/// Called with `true` when a stream's data goes unacknowledged, and with `false` when it flows again.
type StallObserver = Box<dyn FnMut(bool) + Send + Sync>;

/// A stream to another proxy or an endpoint that fails once the other end has been silent for its limit. An idle stream has no
/// timer: TCP keepalive watches it.
pub(crate) struct TunnelStream {
    io: TunnelTransport,
    limit: SilenceLimit,
    /// Set from a write until all data is acknowledged.
    next_check: Option<Pin<Box<Sleep>>>,
    /// How long data has been queued without a read or write. The checks wake the relay, which may count them as
    /// activity, so the stream enforces `idle` itself in that state.
    stalled_for: Duration,
    idle: Duration,
    /// A check has failed, so queued data will never arrive.
    has_failed: bool,
    /// Set if another task may abort the stream.
    status: Option<Arc<ConnectionStatus>>,
    on_stall: Option<StallObserver>,
    is_stalled: bool,
    on_activity: Option<mpsc::Sender<TunnelActivity>>,
}

impl TunnelStream {
    pub(crate) fn new(tls: impl Into<TlsStream<ReadAheadSocket>>, limit: SilenceLimit, idle: Duration) -> Self {
        Self::with_transport(TunnelTransport::Mesh(tls.into()), limit, idle)
    }

    pub(crate) fn with_transport(io: TunnelTransport, limit: SilenceLimit, idle: Duration) -> Self {
        let mut stream = Self {
            io,
            limit,
            next_check: None,
            stalled_for: Duration::ZERO,
            idle,
            has_failed: false,
            status: None,
            on_stall: None,
            is_stalled: false,
            on_activity: None,
        };
        limit.enable_keepalive(stream.io.tcp());
        // The end of the handshake may be unacknowledged.
        stream.start_checks();
        stream
    }

    /// Returns a handle that fails the stream as a dead path would.
    pub(crate) fn abort_handle(&mut self) -> &Arc<ConnectionStatus> {
        self.status.get_or_insert_default()
    }

    /// Calls `observer` whenever the path stalls (`true`) or recovers (`false`).
    pub(crate) fn observe_stalls(&mut self, observer: impl FnMut(bool) + Send + Sync + 'static) {
        self.on_stall = Some(Box::new(observer));
    }

    pub(crate) fn watch_first_response(&mut self, end: TunnelEnd) -> FirstResponseWatch {
        let (sender, watch) = FirstResponseWatch::new(end);
        self.on_activity = Some(sender);
        watch
    }

    fn record_activity(&mut self, activity: TunnelActivity) {
        self.stalled_for = Duration::ZERO;
        self.on_activity.take_if(|sender| sender.try_send(activity).is_err());
    }

    /// Whether the server's first byte is a [`TunnelStatus`]. Proxies of earlier releases send none.
    pub(crate) fn has_status(&self) -> bool {
        self.io.mesh_protocol() == Some(ALPN_TUNNEL[0])
    }

    fn start_checks(&mut self) {
        // The path may have been dead for a while already.
        let first_in = self.limit.duration() / CHECKS_PER_LIMIT;
        self.next_check
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(first_in)));
    }

    fn check_path(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.run_due_check(cx).inspect_err(|_| {
            self.has_failed = true;
            // A reset also frees the data that the kernel would keep retransmitting.
            reset_on_close(self.io.tcp());
        })
    }

    /// Runs the check if it is due, and schedules a wakeup for the next one.
    fn run_due_check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.status.as_ref().is_some_and(|status| status.register_task(cx)) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "closed by a drill or a switchover",
            ));
        }
        while let Some(timer) = &mut self.next_check
            && timer.as_mut().poll(cx).is_ready()
        {
            let check = self.limit.check_connection(self.io.tcp())?;
            if std::mem::replace(&mut self.is_stalled, check.is_stalled) != check.is_stalled
                && let Some(observer) = &mut self.on_stall
            {
                observer(check.is_stalled);
            }
            if !check.has_queued_data && !self.io.has_unsent_data() {
                self.next_check = None;
            } else if self.stalled_for >= self.idle {
                return Err(idle_timeout_error());
            } else {
                let next_in = check.next_in.min(self.limit.duration() / CHECKS_PER_LIMIT);
                self.stalled_for += next_in;
                timer.as_mut().reset(clock::now() + next_in);
            }
        }
        Ok(())
    }
}

impl RelayStream for TunnelStream {
    fn socket(&self) -> Option<&TcpStream> {
        (!self.has_failed).then(|| self.io.tcp())
    }

    fn is_clean_close(&self, error: &io::Error) -> bool {
        self.io.is_clean_close(error)
    }
}

impl AsyncRead for TunnelStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_path(cx)?;
        let room = into.remaining();
        let read = ready!(Pin::new(&mut this.io).poll_read(cx, into));
        this.record_activity(match into.remaining() < room {
            true => TunnelActivity::Read,
            false if read.is_ok() => TunnelActivity::ReadEnd,
            false => TunnelActivity::ReadError,
        });
        Poll::Ready(read)
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.start_checks();
        this.check_path(cx)?;
        let written = ready!(Pin::new(&mut this.io).poll_write_vectored(cx, parts));
        this.record_activity(TunnelActivity::Wrote);
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_path(cx)?;
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.start_checks();
        this.check_path(cx)?;
        this.on_activity = None;
        ready!(Pin::new(&mut this.io).poll_shutdown(cx))?;
        // The data is complete, so the kernel must deliver the rest even if this process exits.
        deliver_on_close(this.io.tcp());
        Poll::Ready(Ok(()))
    }
}
