//! Models a server's proxy whose concurrency limit equals the application's number of workers.

use std::collections::VecDeque;

/// What happens to a request when it arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Started,
    Queued,
    /// Returned to the client's proxy unprocessed.
    Shed,
}

/// An attempt as the server's proxy sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) attempt: usize,
    /// Whether the client is in the server's region.
    pub(super) is_local: bool,
    /// Whether the client can send it elsewhere.
    pub(super) offers_spillover: bool,
}

#[derive(Debug, Default)]
pub(super) struct Server {
    limit: usize,
    in_flight: usize,
    local_queue: VecDeque<usize>,
    remote_queue: VecDeque<usize>,
}

impl Server {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    pub(super) fn admit(&mut self, arrival: Arrival) -> Admission {
        if !arrival.is_local && arrival.offers_spillover && self.in_flight * 4 >= self.limit * 3 {
            return Admission::Shed;
        }
        if self.in_flight < self.limit {
            self.in_flight += 1;
            return Admission::Started;
        }
        match arrival.is_local {
            true => self.local_queue.push_back(arrival.attempt),
            false => self.remote_queue.push_back(arrival.attempt),
        }
        Admission::Queued
    }

    /// Ends a request, and returns the queued attempt that its worker takes next.
    pub(super) fn release(&mut self) -> Option<usize> {
        let next = self.local_queue.pop_front().or_else(|| self.remote_queue.pop_front());
        self.in_flight -= usize::from(next.is_none());
        next
    }

    /// Removes an attempt from the queues, and returns whether it was still waiting.
    pub(super) fn dequeue(&mut self, attempt: usize) -> bool {
        [&mut self.local_queue, &mut self.remote_queue]
            .into_iter()
            .any(|queue| {
                let position = queue.iter().position(|queued| *queued == attempt);
                position.and_then(|position| queue.remove(position)).is_some()
            })
    }
}
