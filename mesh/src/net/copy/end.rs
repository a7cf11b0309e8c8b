//! Why a relay ends, and the checks for its idle, stall and silence timeouts.

use std::{io, sync::atomic::Ordering};

use tokio::net::TcpStream;

use super::{RelayPool, flow::RelayDirection, relays::GROUPS};

/// Why a relay ended.
#[derive(Debug)]
pub enum RelayOutcome {
    /// Both sides closed cleanly.
    Finished,
    /// The idle timeout expired.
    Idle,
    /// One side stopped reading for longer than the stall timeout.
    Stalled,
    /// One side failed, and the other was reset.
    Broken(io::Error),
    /// [`RelayPool::abort_all`] was called.
    Cut,
}

/// When a relay next checks that both sides respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SilenceTimer {
    Off,
    /// Started at this tick. A relay that ends within it makes no system calls for the check.
    New(u32),
    /// Due at this tick.
    Due(u32),
}

impl SilenceTimer {
    /// Checks the streams if that is due. Fails if one has been silent for too long.
    pub(super) fn check_streams(&mut self, relays: &RelayPool, streams: [&TcpStream; 2]) -> io::Result<()> {
        let (now, limit) = (relays.current_tick(), relays.shared.silence);
        match *self {
            Self::New(started) if started != now => streams.iter().for_each(|stream| limit.enable_keepalive(stream)),
            // Ticks wrap around.
            Self::Due(due) if now.wrapping_sub(due) < u32::MAX / 2 => {}
            _ => return Ok(()),
        }
        let [first, second] = streams.map(|stream| limit.check_connection(stream));
        let ticks = first?.next_in.min(second?.next_in).as_micros() / relays.shared.tick.as_micros();
        *self = Self::Due(now.wrapping_add(u32::try_from(ticks).unwrap_or(0)));
        Ok(())
    }
}

impl RelayPool {
    /// Returns the outcome if a pending relay has timed out or been aborted.
    pub(super) fn check_timeouts(&self, forth: &RelayDirection, back: &RelayDirection) -> Option<RelayOutcome> {
        let is_stalled = |flow: &RelayDirection| flow.is_stalled && self.is_past_stall_timeout(flow);
        if self.shared.is_aborted.load(Ordering::SeqCst) {
            Some(RelayOutcome::Cut)
        } else if is_stalled(forth) || is_stalled(back) {
            Some(RelayOutcome::Stalled)
        } else if self.idle_ticks(forth, back) > self.shared.idle_ticks {
            Some(RelayOutcome::Idle)
        } else {
            None
        }
    }

    pub(super) fn is_past_stall_timeout(&self, flow: &RelayDirection) -> bool {
        // Require strictly more ticks than the timeout, because the first tick was only a partial interval.
        self.ticks_since_progress(flow) > self.shared.stall_ticks
    }

    /// Whether the relay has gone idle since it was last woken.
    pub(super) fn is_newly_idle(&self, forth: &RelayDirection, back: &RelayDirection) -> bool {
        (1..=GROUPS as u32).contains(&self.idle_ticks(forth, back))
    }

    fn idle_ticks(&self, forth: &RelayDirection, back: &RelayDirection) -> u32 {
        self.ticks_since_progress(forth).min(self.ticks_since_progress(back))
    }

    fn ticks_since_progress(&self, flow: &RelayDirection) -> u32 {
        self.current_tick().wrapping_sub(flow.since)
    }
}
