//! Decides when a peer's stream status is worth committing to Raft: on significant changes, and rarely otherwise.
//! Deterministic, no I/O.

use std::time::Duration;

use mesh::model::{RegionStatus, Timestamp};

#[doc(hidden)]
pub use crate::compat::federation_freshness::*;

/// Disconnects shorter than this are not committed.
const DISCONNECT_GRACE: Duration = Duration::from_secs(2);
/// A peer sends a ping each second, so after this long two are missing. Public DNS cannot wait for the stream's timeout.
const SILENCE_MAX: Duration = Duration::from_millis(2200);
/// Minimum interval between commits of a changed round-trip time.
const ROUND_TRIP_COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// An unchanged status is still committed this often, so that every node can report its age.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Smaller round-trip changes are not worth reordering regions for.
const ROUND_TRIP_NOISE: Duration = Duration::from_millis(5);

/// A peer stream's status as the leader currently observes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedPeerStatus {
    pub connected: bool,
    /// The shortest round trip of about the last 30 s.
    pub round_trip: Option<Duration>,
    /// False while there are so few samples that all of them may have met a stall.
    pub is_round_trip_settled: bool,
    /// When the peer's last message arrived, if any.
    pub heard_at: Option<Timestamp>,
}

impl ObservedPeerStatus {
    /// Counts a stream that is open but silent as disconnected.
    pub(super) fn without_silent_stream(self, now: Timestamp) -> Self {
        let connected = self.connected && self.heard_at.is_none_or(|at| now.since(at) < SILENCE_MAX);
        Self { connected, ..self }
    }
}

/// Whether the observed status should replace the recorded one in the catalog.
#[must_use]
pub fn should_commit(recorded: &RegionStatus, seen: &ObservedPeerStatus, now: Timestamp) -> bool {
    if seen.connected != recorded.connected {
        return seen.connected || now.since(seen.heard_at.unwrap_or(recorded.heard_at)) >= DISCONNECT_GRACE;
    }
    if !seen.connected {
        return false;
    }
    let age = now.since(recorded.heard_at);
    let has_changed = round_trip_to_commit(recorded.round_trip, seen) != recorded.round_trip;
    has_changed && (recorded.round_trip.is_none() || age >= ROUND_TRIP_COMMIT_INTERVAL) || age >= REFRESH_INTERVAL
}

/// Returns the round-trip time that a commit carries. It orders the regions for failover, so it stays at the recorded
/// value unless the observed one differs by more than a quarter.
pub(super) fn round_trip_to_commit(recorded: Option<Duration>, seen: &ObservedPeerStatus) -> Option<Duration> {
    let (Some(before), Some(after)) = (recorded, seen.round_trip) else {
        return recorded.or(seen.round_trip);
    };
    let is_significant = before.abs_diff(after) > (before.min(after) / 4).max(ROUND_TRIP_NOISE);
    let is_certain = after < before || seen.is_round_trip_settled;
    Some(if is_significant && is_certain { after } else { before })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::testing::{parse_region, region_trust_domain};

    #[test]
    fn silent_stream_counts_as_disconnected() {
        let seen = ObservedPeerStatus {
            connected: true,
            round_trip: None,
            is_round_trip_settled: true,
            heard_at: Some(Timestamp(1_000)),
        };
        let is_connected = |now| seen.without_silent_stream(Timestamp(now)).connected;
        assert_eq!([0, 3_199, 3_200].map(is_connected), [true, true, false]);
    }

    #[test]
    fn only_significant_changes_are_committed() {
        let ms = Duration::from_millis;
        // Each case: the recorded and the observed status (connected, round trip, last message), now, and whether to commit.
        let cases = [
            ((true, Some(80), 1_000), (true, Some(81), Some(9_000)), 9_000, false),
            ((true, Some(80), 1_000), (true, Some(120), Some(9_000)), 9_000, true),
            ((true, Some(80), 1_000), (true, Some(120), Some(3_000)), 3_000, false),
            ((true, Some(1), 1_000), (true, Some(2), Some(9_000)), 9_000, false),
            ((true, None, 1_000), (true, Some(80), Some(1_100)), 1_100, true),
            ((true, Some(80), 1_000), (true, Some(80), Some(31_000)), 31_000, true),
            ((false, None, 1_000), (true, None, Some(1_100)), 1_100, true),
            ((true, Some(80), 1_000), (false, Some(80), Some(8_000)), 9_000, false),
            ((true, Some(80), 1_000), (false, Some(80), Some(7_000)), 9_000, true),
            ((true, Some(80), 1_000), (false, None, None), 3_000, true),
            ((false, Some(80), 1_000), (false, None, None), 99_000, false),
        ];
        for (recorded, seen, now, due) in cases {
            let (status, view) = (
                RegionStatus {
                    region: parse_region("us"),
                    trust_domain: region_trust_domain("us"),
                    round_trip: recorded.1.map(ms),
                    heard_at: Timestamp(recorded.2),
                    connected: recorded.0,
                },
                ObservedPeerStatus {
                    connected: seen.0,
                    round_trip: seen.1.map(ms),
                    is_round_trip_settled: true,
                    heard_at: seen.2.map(Timestamp),
                },
            );
            assert_eq!(
                should_commit(&status, &view, Timestamp(now)),
                due,
                "{recorded:?} {seen:?} {now}"
            );
        }
    }
}
