//! Relays opaque bytes between two TCP connections until both directions close. Short exchanges are copied; bulk
//! transfers use `splice` where available. An idle relay holds no buffer, timer or per-direction task.

mod end;
mod flow;
#[cfg(target_os = "linux")]
mod pipes;
mod relays;
#[cfg(target_os = "linux")]
mod splice;

use std::{
    io,
    task::{Context, Poll},
};

use end::SilenceTimer;
use flow::RelayDirection;
use metrics::Counter;
use relays::WakerRegistration;
use socket2::SockRef;
use tokio::net::TcpStream;

use super::{
    close::is_fin_pending,
    listen::{reset_on_close, set_socket_options},
};

pub use end::RelayOutcome;
pub use relays::{RelayPool, RelayTimeouts};

#[doc(hidden)]
pub use crate::compat::net_copy::*;

/// Byte counters of one relay, updated while it runs so that long tunnels are visible.
#[derive(Clone)]
pub struct RelayMetrics {
    /// Bytes from the first connection to the second.
    pub forth: Counter,
    /// Bytes from the second connection to the first.
    pub back: Counter,
}

impl RelayMetrics {
    /// Returns counters that record nothing.
    #[must_use]
    pub fn noop() -> Self {
        Self {
            forth: Counter::noop(),
            back: Counter::noop(),
        }
    }
}

/// A bidirectional relay between two TCP connections. A half-close is forwarded and leaves the other direction open.
/// Dropping the relay closes both sockets; unless it finished cleanly they are reset, so that a truncated stream is not
/// mistaken for a complete one.
#[derive(Debug)]
pub struct TcpRelay {
    first: TcpStream,
    second: TcpStream,
    forward: RelayDirection,
    back: RelayDirection,
    registration: Option<WakerRegistration>,
    silence: SilenceTimer,
}

impl TcpRelay {
    /// Creates a relay. No data is transferred until it is polled.
    #[must_use]
    pub fn new(first: TcpStream, second: TcpStream, relays: &RelayPool) -> Self {
        Self {
            first,
            second,
            forward: RelayDirection::new(relays),
            back: RelayDirection::new(relays),
            registration: None,
            silence: SilenceTimer::Off,
        }
    }

    /// Makes the relay fail if either side is silent for [`RelayTimeouts::silence`]. For protocols without their own pings.
    pub fn check_silence(&mut self, relays: &RelayPool) {
        self.silence = SilenceTimer::New(relays.current_tick());
    }

    /// Bytes from the first connection to the second, and back.
    #[must_use]
    pub fn bytes_transferred(&self) -> (u64, u64) {
        (self.forward.bytes_transferred, self.back.bytes_transferred)
    }

    /// Transfers available data. Ready when both directions have closed, one has failed or a timeout has expired. Must
    /// not be polled after that.
    pub fn poll(&mut self, cx: &mut Context<'_>, relays: &RelayPool, metrics: &RelayMetrics) -> Poll<RelayOutcome> {
        let end = match self.poll_transfer(cx, relays, metrics) {
            Poll::Ready(Ok(())) => return Poll::Ready(RelayOutcome::Finished),
            Poll::Ready(Err(error)) => RelayOutcome::Broken(error),
            Poll::Pending => {
                let registration = self.registration.as_ref();
                if !registration.is_some_and(|registration| registration.will_wake(cx.waker())) {
                    self.registration = Some(WakerRegistration::register(relays, cx.waker()));
                }
                let silent = self.silence.check_streams(relays, [&self.first, &self.second]);
                let broken = silent.err().or_else(|| self.check_closed_target(relays));
                let broken = broken.map(RelayOutcome::Broken);
                let Some(end) = relays.check_timeouts(&self.forward, &self.back).or(broken) else {
                    if self.silence == SilenceTimer::Off && relays.is_newly_idle(&self.forward, &self.back) {
                        self.enable_keepalive();
                    }
                    return Poll::Pending;
                };
                end
            }
        };
        reset_on_close(&self.first);
        reset_on_close(&self.second);
        Poll::Ready(end)
    }

    /// Fails a side that keeps sending to a closed socket, once it has received that socket's last data or stalled.
    fn check_closed_target(&self, relays: &RelayPool) -> Option<io::Error> {
        let is_due = |sent: &RelayDirection, received: &RelayDirection, sender| {
            sent.is_discarding
                && received.is_finished
                && (!is_fin_pending(sender) || relays.is_past_stall_timeout(received))
        };
        let is_broken =
            is_due(&self.forward, &self.back, &self.first) || is_due(&self.back, &self.forward, &self.second);
        is_broken.then(|| io::ErrorKind::BrokenPipe.into())
    }

    /// Enables TCP keepalive. Deferred until the relay first goes idle, which saves the system calls for most relays.
    fn enable_keepalive(&self) {
        for stream in [&self.first, &self.second] {
            // An already closed peer is detected by the next read.
            let _ = set_socket_options(&SockRef::from(stream));
        }
    }

    fn poll_transfer(
        &mut self,
        cx: &mut Context<'_>,
        relays: &RelayPool,
        metrics: &RelayMetrics,
    ) -> Poll<io::Result<()>> {
        let before = (self.forward.is_finished, self.back.is_finished);
        let (mut first_rx, mut first_tx) = self.first.split();
        let (mut second_rx, mut second_tx) = self.second.split();
        let (forward, back) = (&mut self.forward, &mut self.back);
        let forth = forward.poll(cx, &mut first_rx, &mut second_tx, relays, &metrics.forth)?;
        let back = back.poll(cx, &mut second_rx, &mut first_tx, relays, &metrics.back)?;
        let target = match (forth, back) {
            // Dropping the sockets sends the remaining FIN.
            (Poll::Ready(()), Poll::Ready(())) => return Poll::Ready(Ok(())),
            (Poll::Ready(()), Poll::Pending) if !before.0 => &self.second,
            (Poll::Pending, Poll::Ready(())) if !before.1 => &self.first,
            _ => return Poll::Pending,
        };
        // Ignore the result: the shutdown fails only if the target has already closed.
        let _ = SockRef::from(target).shutdown(std::net::Shutdown::Write);
        Poll::Pending
    }
}

#[cfg(test)]
mod tests;
