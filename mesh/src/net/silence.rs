//! Detects that the other end of a TCP connection has stopped responding. TCP keepalive covers an idle connection, and
//! the kernel's `TCP_INFO` one that has data to send.
//!
//! `TCP_USER_TIMEOUT` is not used: Linux also applies it to a zero window, so it closes the connection of a slow reader
//! whose host answers every probe.

use std::{io, time::Duration};

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use crate::ops::ConfigValue;

/// Keepalive counts in whole seconds, and needs an idle time and two probes.
const LIMIT_MIN: Duration = Duration::from_secs(3);
const LIMIT_MAX: Duration = Duration::from_secs(3600);
/// Unanswered probes that show a dead path. Probes of a zero window are up to 2 min apart, so silence alone does not,
/// and the last probe may still be on its way.
const PROBES_MIN: u8 = 3;
/// Retransmission timeouts in a row that packet loss rarely explains. They take at least 1.4 s.
const STALL_RETRANSMITS_MIN: u8 = 3;

/// How long the other end of a connection may leave data and probes unanswered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilenceLimit(Duration);

/// The state of a connection that is within its [`SilenceLimit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilenceCheck {
    /// The time until the next check is due.
    pub next_in: Duration,
    /// Whether data is unsent or unacknowledged. If not, keepalive watches the connection until the next write.
    pub has_queued_data: bool,
    /// Whether sent data has stayed unacknowledged for so long that the path is probably dead.
    pub is_stalled: bool,
}

impl SilenceLimit {
    /// 15 s: outlasts a route change, and is shorter than the timeouts of most applications.
    pub const DEFAULT: Self = Self(Duration::from_secs(15));
    /// The shortest limit.
    pub const MIN: Self = Self(LIMIT_MIN);

    #[must_use]
    pub fn duration(self) -> Duration {
        self.0
    }

    /// Makes the kernel fail the connection if it is idle and silent for the limit. Probing starts after a third of it.
    pub fn enable_keepalive(self, stream: &TcpStream) {
        let (idle, interval, probes) = self.keepalive_schedule();
        let keepalive = TcpKeepalive::new()
            .with_time(Duration::from_secs(idle))
            .with_interval(Duration::from_secs(interval))
            .with_retries(u32::try_from(probes).unwrap_or(u32::MAX));
        // An already closed connection is detected by the next read.
        let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    }

    /// The idle time and the probe interval in seconds, and the number of probes.
    fn keepalive_schedule(self) -> (u64, u64, u64) {
        let limit = self.0.as_secs();
        let idle = limit / 3;
        let interval = ((limit - idle) / 5).max(1);
        (idle, interval, (limit - idle).div_ceil(interval))
    }

    /// Checks the connection with one system call.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::TimedOut`] if the other end has been silent for the limit.
    pub fn check_connection(self, stream: &TcpStream) -> io::Result<SilenceCheck> {
        // Without `TCP_INFO`, as in some sandboxes, keepalive and the kernel's retransmission limit remain.
        let check = self.evaluate(&TcpProgress::read(stream).unwrap_or_default());
        check.ok_or_else(|| {
            let text = format!("no response from the other end for {} s", self.0.as_secs());
            io::Error::new(io::ErrorKind::TimedOut, text)
        })
    }

    /// Returns `None` if the path is dead.
    fn evaluate(self, progress: &TcpProgress) -> Option<SilenceCheck> {
        let is_unanswered = progress.retransmits > 0 || progress.probes >= PROBES_MIN;
        let left = self.0.saturating_sub(progress.silence);
        (!is_unanswered || !left.is_zero()).then(|| SilenceCheck {
            next_in: left.max(self.0 / 16),
            has_queued_data: progress.has_queued_data,
            is_stalled: progress.retransmits >= STALL_RETRANSMITS_MIN,
        })
    }
}

impl ConfigValue for SilenceLimit {
    fn read(value: &toml::Value) -> Result<Self, String> {
        let limit = Duration::read(value)?;
        match (LIMIT_MIN..=LIMIT_MAX).contains(&limit) {
            true => Ok(Self(limit)),
            false => Err("is not between 3s and 1h; write for example \"15s\"".to_owned()),
        }
    }
}

/// The connection's state as Linux numbers it, or `None` where `TCP_INFO` is not available.
pub(super) fn read_tcp_state(stream: &TcpStream) -> Option<u8> {
    Some(TcpProgress::read(stream)?.state)
}

/// The parts of Linux's `struct tcp_info` that show whether the other end responds.
#[derive(Debug, Default)]
struct TcpProgress {
    state: u8,
    /// The time since the last data or acknowledgment arrived.
    silence: Duration,
    /// Retransmission timeouts since data was last acknowledged.
    retransmits: u8,
    /// Unanswered keepalive or zero window probes.
    probes: u8,
    has_queued_data: bool,
}

impl TcpProgress {
    #[cfg(target_os = "linux")]
    fn read(stream: &TcpStream) -> Option<Self> {
        use std::os::fd::AsRawFd;

        // Read as words, because the C libraries define the structure up to different fields. The kernel only appends.
        let mut info = [0_u32; 37];
        let mut length = libc::socklen_t::try_from(size_of_val(&info)).ok()?;
        let (socket, buffer) = (stream.as_raw_fd(), info.as_mut_ptr().cast());
        // SAFETY: `stream` keeps the descriptor open, and the kernel writes at most `length` bytes, the size of `info`.
        #[expect(unsafe_code, reason = "neither socket2 nor rustix offers TCP_INFO")]
        let status = unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut length) };
        let [state, _congestion_state, retransmits, probes] = info[0].to_ne_bytes();
        let [unacked, last_data_recv_ms, last_ack_recv_ms, notsent_bytes] = [6, 13, 14, 36].map(|at| info[at]);
        (status == 0).then(|| Self {
            state,
            silence: Duration::from_millis(last_data_recv_ms.min(last_ack_recv_ms).into()),
            retransmits,
            probes,
            has_queued_data: unacked > 0 || notsent_bytes > 0,
        })
    }

    #[cfg(not(target_os = "linux"))]
    fn read(_stream: &TcpStream) -> Option<Self> {
        None
    }
}

/// Makes a test's socket drop every packet that arrives, so that the other end sees a dead path.
///
/// # Errors
/// Fails if the kernel has no socket filters.
#[cfg(all(target_os = "linux", any(test, feature = "testing")))]
pub fn drop_incoming_packets(stream: &TcpStream) -> io::Result<()> {
    // The classic BPF instruction `ret #0`.
    SockRef::from(stream).attach_filter(&[socket2::SockFilter::new(0x06, 0, 0, 0)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_dead_only_if_silent_and_unanswered() {
        for (case, silence, retransmits, probes, next_in_ms) in [
            ("healthy", 0, 0, 0, Some(15_000)),
            ("packet loss", 14, 5, 0, Some(1_000)),
            ("unacknowledged data", 15, 1, 0, None),
            ("zero window", 100, 0, 0, Some(937)),
            ("zero window with a lost probe and one on its way", 100, 0, 2, Some(937)),
            ("unanswered probes", 15, 0, 3, None),
        ] {
            let check = SilenceLimit::DEFAULT.evaluate(&TcpProgress {
                silence: Duration::from_secs(silence),
                retransmits,
                probes,
                has_queued_data: true,
                ..TcpProgress::default()
            });
            assert_eq!(check.map(|check| check.next_in.as_millis()), next_in_ms, "{case}");
        }
    }

    #[test]
    fn keepalive_gives_up_at_the_limit() {
        assert_eq!(SilenceLimit::DEFAULT.keepalive_schedule(), (5, 2, 5));
        for limit in LIMIT_MIN.as_secs()..=LIMIT_MAX.as_secs() {
            let (idle, interval, probes) = SilenceLimit(Duration::from_secs(limit)).keepalive_schedule();
            assert!(idle > 0 && probes >= 2, "{limit}");
            assert!(
                (limit..=limit + limit / 4).contains(&(idle + interval * probes)),
                "{limit}"
            );
        }
    }

    #[test]
    fn limit_outside_its_range_is_rejected() {
        let read = |text: &str| SilenceLimit::read(&text.into());
        assert_eq!(read("15s"), Ok(SilenceLimit::DEFAULT));
        for text in ["0s", "2s", "61m"] {
            assert!(read(text).unwrap_err().contains("between 3s and 1h"), "{text}");
        }
    }
}
