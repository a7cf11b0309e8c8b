//! Counts the requests that a new one would wait behind. Long polls and requests that hang are in flight too, but later
//! ones pass them, so they must not make an application look full. Deterministic, no I/O.

use std::{collections::VecDeque, time::Duration};

/// A request stops counting once this many responses in a row have overtaken it.
const OVERTAKING_RESPONSES: u32 = 8;
/// To overtake a request, another must start at least this much later, and at least its own latency later.
const OVERTAKING_LEAD_MIN: Duration = Duration::from_millis(50);
/// Bounds the memory if an old request stays while later ones end without a response.
const TRACKED_MAX: usize = 1 << 16;

/// The requests in flight at one application port that have not been overtaken.
#[derive(Debug, Default)]
pub(super) struct Occupancy {
    /// When each request started and whether it is a guest, in order; `None` once it has ended.
    starts: VecDeque<Option<(Duration, bool)>>,
    /// The number of the first of them.
    first: u64,
    /// The other requests, and the guests.
    counts: [u32; 2],
    /// The latest responses, and the time before which all of them have overtaken a request.
    overtaking: Option<(u32, Duration)>,
}

impl Occupancy {
    pub(super) fn count(&self) -> u32 {
        self.counts.iter().sum()
    }

    pub(super) fn guests(&self) -> u32 {
        self.counts[1]
    }

    /// Adds a request, and returns its number.
    pub(super) fn begin(&mut self, is_guest: bool, now: Duration) -> u64 {
        self.counts[usize::from(is_guest)] += 1;
        self.starts.push_back(Some((now, is_guest)));
        self.first + self.starts.len() as u64 - 1
    }

    /// Removes a request. Returns `false` if it had been overtaken.
    pub(super) fn end(&mut self, number: u64) -> bool {
        let index = number.checked_sub(self.first).and_then(|it| usize::try_from(it).ok());
        let Some((_, is_guest)) = index.and_then(|index| self.starts.get_mut(index)?.take()) else {
            return false;
        };
        self.counts[usize::from(is_guest)] -= 1;
        self.drop_before(Duration::ZERO);
        true
    }

    pub(super) fn record_response(&mut self, started: Duration, now: Duration) {
        let passed = started.saturating_sub(now.saturating_sub(started).max(OVERTAKING_LEAD_MIN));
        let (responses, before) = self.overtaking.take().unwrap_or((0, passed));
        match responses + 1 {
            OVERTAKING_RESPONSES => self.drop_before(before.min(passed)),
            responses => self.overtaking = Some((responses, before.min(passed))),
        }
    }

    fn drop_before(&mut self, time: Duration) {
        while let Some(start) = self.starts.front()
            && (start.is_none_or(|(start, _)| start < time) || self.starts.len() > TRACKED_MAX)
        {
            if let Some((_, is_guest)) = start {
                self.counts[usize::from(*is_guest)] -= 1;
            }
            self.first += 1;
            self.starts.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs requests one after another from `start_ms`, each taking `latency_ms`.
    fn serve(occupancy: &mut Occupancy, requests: u64, start_ms: u64, latency_ms: u64) {
        for started in (0..requests).map(|index| Duration::from_millis(start_ms + index * latency_ms)) {
            let number = occupancy.begin(false, started);
            assert!(occupancy.end(number));
            occupancy.record_response(started, started + Duration::from_millis(latency_ms));
        }
    }

    #[test]
    fn request_stops_counting_once_many_later_ones_have_overtaken_it() {
        let mut occupancy = Occupancy::default();
        let long_poll = occupancy.begin(true, Duration::ZERO);
        serve(&mut occupancy, 7, 100, 10);
        assert_eq!((occupancy.count(), occupancy.guests()), (1, 1));
        serve(&mut occupancy, 1, 200, 10);
        assert_eq!((occupancy.count(), occupancy.guests()), (0, 0));
        assert!(!occupancy.end(long_poll));
    }

    #[test]
    fn request_that_is_only_a_little_slower_keeps_counting() {
        let mut occupancy = Occupancy::default();
        let slower = occupancy.begin(false, Duration::ZERO);
        serve(&mut occupancy, 8, 100, 200);
        assert!(occupancy.end(slower));
    }
}
