//! The order of the requests that wait for capacity: highest class first, then oldest first. It holds no capacity, so a
//! canceled request cannot leak any.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum waiting requests, each of which holds its headers and a stream. Beyond it, the last in order is shed.
const WAITING_MAX: usize = 1_024;

/// The class's percentage of the capacity, and the order of arrival.
type QueueKey = (Reverse<u32>, u64);

/// A leaf lock.
#[derive(Default)]
pub(super) struct PriorityQueue(Mutex<QueueState>);

#[derive(Default)]
struct QueueState {
    waiting: BTreeMap<QueueKey, Arc<Notify>>,
    arrivals: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum QueuePosition {
    First,
    Behind,
    Evicted,
}

/// A waiting request, which leaves the queue on drop.
pub(super) struct QueueEntry<'a> {
    queue: &'a PriorityQueue,
    key: QueueKey,
    /// Notified when the position or the free capacity may have changed.
    pub(super) changed: Arc<Notify>,
}

impl PriorityQueue {
    pub(super) fn push(&self, percent: u32) -> QueueEntry<'_> {
        let (mut state, changed) = (self.0.lock(), Arc::new(Notify::new()));
        state.arrivals += 1;
        let key = (Reverse(percent), state.arrivals);
        state.waiting.insert(key, Arc::clone(&changed));
        if state.waiting.len() > WAITING_MAX
            && let Some((_, evicted)) = state.waiting.pop_last()
        {
            evicted.notify_one();
        }
        QueueEntry {
            queue: self,
            key,
            changed,
        }
    }

    /// Whether a request of this class or a higher one is waiting.
    pub(super) fn has_precedence_over(&self, percent: u32) -> bool {
        self.0
            .lock()
            .waiting
            .keys()
            .next()
            .is_some_and(|(Reverse(first), _)| *first >= percent)
    }

    pub(super) fn wake_first(&self) {
        if let Some(first) = self.0.lock().waiting.values().next() {
            first.notify_one();
        }
    }
}

impl QueueEntry<'_> {
    pub(super) fn position(&self) -> QueuePosition {
        let state = self.queue.0.lock();
        if state.waiting.keys().next() == Some(&self.key) {
            QueuePosition::First
        } else if state.waiting.contains_key(&self.key) {
            QueuePosition::Behind
        } else {
            QueuePosition::Evicted
        }
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.queue.0.lock().waiting.remove(&self.key);
        self.queue.wake_first();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn higher_class_goes_first_and_evicts_the_newest_of_a_full_queue() {
        let queue = PriorityQueue::default();
        let low: Vec<_> = (0..WAITING_MAX).map(|_| queue.push(80)).collect();
        assert_eq!(queue.push(80).position(), QueuePosition::Evicted);
        assert!(queue.has_precedence_over(80) && !queue.has_precedence_over(100));
        let high = queue.push(100);
        assert_eq!(
            [&high, &low[0], &low[WAITING_MAX - 1]].map(|it| it.position()),
            [QueuePosition::First, QueuePosition::Behind, QueuePosition::Evicted]
        );
    }

    #[test]
    fn canceled_request_wakes_the_next() {
        let queue = PriorityQueue::default();
        let (first, second) = (queue.push(100), queue.push(100));
        drop(first);
        assert!(second.changed.notified().now_or_never().is_some());
        assert_eq!(second.position(), QueuePosition::First);
    }
}
