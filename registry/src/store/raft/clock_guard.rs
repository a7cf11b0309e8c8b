//! Notices jumps of the wall clock, so that nothing is deleted or rotated by a time that turns out to be wrong.
//!
//! Checks of credentials do not use this: they follow the wall clock, which may have jumped to the correct time.

use std::time::Duration;

use mesh::{
    model::Timestamp,
    runtime::{WallClock, clock},
};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;

use super::storage::HintFile;

/// A jump is accepted once it has lasted this long, which is several polls of an NTP client.
const SETTLE_TIME: Duration = Duration::from_secs(600);
/// Above the skew that certificates tolerate.
const SMALL_JUMP: Duration = Duration::from_secs(120);
/// Longer than a machine is usually off or suspended, which the monotonic clock does not count.
const LARGE_JUMP: Duration = Duration::from_secs(30 * 24 * 3600);

fn distance(one: Timestamp, other: Timestamp) -> Duration {
    Duration::from_millis(one.0.abs_diff(other.0))
}

/// The last accepted reading of the wall clock.
struct AcceptedTime {
    wall: Timestamp,
    at: Instant,
    jumped_at: Option<Instant>,
}

impl AcceptedTime {
    fn new(wall: Timestamp) -> Self {
        let (at, jumped_at) = (clock::now(), None);
        Self { wall, at, jumped_at }
    }

    /// Returns `wall` if it is accepted, and otherwise the time without the jump.
    fn advance(&mut self, wall: Timestamp, tolerance: Duration) -> Timestamp {
        let expected = self.wall.plus(self.at.elapsed());
        if distance(wall, expected) > tolerance && self.jumped_at.get_or_insert_with(clock::now).elapsed() < SETTLE_TIME
        {
            return expected;
        }
        *self = Self::new(wall);
        wall
    }
}

/// Compares the wall clock with the monotonic one and, at startup, with the time that was last accepted.
pub(crate) struct ClockGuard {
    clock: WallClock,
    /// The readings under the small and the large tolerance. Leaf locks.
    strict: Mutex<AcceptedTime>,
    loose: Mutex<AcceptedTime>,
    /// Log entries cannot take its place, because they also carry times that were never accepted.
    file: HintFile,
}

impl ClockGuard {
    pub(super) fn new(clock: WallClock, file: HintFile) -> Self {
        let wall = clock.wall();
        let mut loose = AcceptedTime::new(file.read().unwrap_or(wall));
        Self {
            strict: Mutex::new(AcceptedTime::new(loose.advance(wall, LARGE_JUMP))),
            loose: Mutex::new(loose),
            clock,
            file,
        }
    }

    /// A time that has passed whether or not a recent jump was right.
    pub(crate) fn earliest(&self) -> Timestamp {
        let wall = self.clock.wall();
        self.strict.lock().advance(wall, SMALL_JUMP).min(wall)
    }

    /// Whether the clock has not jumped recently.
    pub(crate) fn is_steady(&self) -> bool {
        let wall = self.clock.wall();
        self.strict.lock().advance(wall, SMALL_JUMP) == wall
    }

    /// The wall clock's time, unless it has recently jumped by more than an absence explains.
    pub(crate) fn plausible_time(&self) -> Option<Timestamp> {
        let wall = self.clock.wall();
        (self.loose.lock().advance(wall, LARGE_JUMP) == wall).then_some(wall)
    }

    /// Logs jumps and saves the accepted time, until it is dropped.
    pub(super) async fn watch(&self) {
        let (mut saved, mut was_steady) = (Timestamp::default(), true);
        loop {
            let is_steady = self.is_steady();
            if std::mem::replace(&mut was_steady, is_steady) && !is_steady {
                warn!("the clock has jumped; nothing is deleted by the new time for {SETTLE_TIME:?}. Check NTP");
            }
            if let Some(wall) = self.plausible_time().filter(|wall| distance(*wall, saved) > SMALL_JUMP) {
                self.file.write(&wall);
                saved = wall;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::raft::storage::DataDirectory;

    #[tokio::test(start_paused = true)]
    async fn jump_is_accepted_only_once_it_has_lasted_even_across_restarts() {
        const HOUR_MS: i64 = 3_600_000;
        let directory = tempfile::tempdir().unwrap();
        let files = DataDirectory::new(directory.path().to_owned());
        let wall = WallClock::simulated(clock::now(), Timestamp(500_000 * HOUR_MS));
        let start = || ClockGuard::new(wall.clone(), HintFile::open(&files, "clock").unwrap());
        let run = async |guard: &ClockGuard, time| tokio::time::timeout(time, guard.watch()).await.unwrap_err();
        let guard = start();
        run(&guard, SMALL_JUMP).await;

        let correct = wall.wall();
        for (hours, is_plausible) in [
            (2, true),
            (-2, true),
            (0, true),
            (96_000, false),
            (-96_000, false),
            (0, true),
        ] {
            wall.set_skew_ms(hours * HOUR_MS);
            assert_eq!(guard.is_steady(), hours == 0);
            assert_eq!(guard.plausible_time().is_some(), is_plausible);
            assert_eq!(guard.earliest(), correct.min(wall.wall()));
        }

        wall.set_skew_ms(96_000 * HOUR_MS);
        run(&start(), SETTLE_TIME / 2).await;
        let guard = start();
        assert!(!guard.is_steady() && guard.plausible_time().is_none());
        run(&guard, SETTLE_TIME + SMALL_JUMP).await;
        assert!(guard.is_steady() && start().plausible_time().is_some());
    }
}
