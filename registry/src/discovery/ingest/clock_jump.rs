//! Notices a jump of the clock, for lease expiry. A node with a wrong clock fails new TLS handshakes, so an agent that
//! does not reconnect may well be alive. Deterministic, no I/O.

use std::time::{Duration, Instant};

use mesh::model::Timestamp;

/// Certificates tolerate a smaller difference between clocks.
const JUMP_MIN: Duration = Duration::from_secs(60);

/// Both clocks at one moment, and the latest epoch of any lease on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockReading {
    pub(super) wall: Timestamp,
    pub(super) at: Instant,
    pub(super) latest_epoch: u64,
}

/// A jump counts until it is undone, or until an agent has attached in spite of it.
#[derive(Debug, Default)]
pub(super) struct ClockJumpDetector {
    previous: Option<ClockReading>,
    before_last_attach: Option<ClockReading>,
    jumped_at: Option<Instant>,
}

impl ClockJumpDetector {
    pub(super) fn observe(&mut self, reading: ClockReading) {
        let previous = self.previous.replace(reading).unwrap_or(reading);
        let trusted = self.before_last_attach.get_or_insert(reading);
        let has_jumped_since = |earlier: ClockReading| {
            let expected = earlier.wall.plus(reading.at - earlier.at);
            Duration::from_millis(expected.0.abs_diff(reading.wall.0)) > JUMP_MIN
        };
        if reading.latest_epoch > previous.latest_epoch {
            // The clock may have jumped just after the attach, or have been corrected just before it.
            *trusted = if has_jumped_since(*trusted) { previous } else { reading };
        }
        if has_jumped_since(*trusted) {
            self.jumped_at = Some(reading.at);
        }
    }

    /// Whether a jump counts now, or did within `time`.
    pub(super) fn has_jumped_within(&self, time: Duration, now: Instant) -> bool {
        self.jumped_at.is_some_and(|at| now < at + time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_counts_until_it_is_undone_or_an_agent_attaches() {
        let (mut detector, start) = (ClockJumpDetector::default(), mesh::runtime::clock::now().into_std());
        let steps = [
            (0, 1, false, "no jump"),
            (48, 2, true, "the attach may have come first"),
            (48, 2, true, "the jump lasts"),
            (0, 2, false, "it is undone"),
            (-2, 2, true, "a jump back"),
            (-2, 3, false, "an agent has attached"),
            (48, 3, true, "another jump"),
            (-2, 4, false, "it is undone, and an agent has attached at once"),
        ];
        for (hour, (error_hours, latest_epoch, expected, case)) in (0_u32..).zip(steps) {
            let at = start + Duration::from_secs(3_600) * hour;
            let wall = Timestamp((i64::from(hour) + error_hours) * 3_600_000);
            detector.observe(ClockReading { wall, at, latest_epoch });
            assert_eq!(detector.has_jumped_within(JUMP_MIN, at), expected, "{case}");
        }
    }
}
