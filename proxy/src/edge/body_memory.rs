//! Shares out the memory for bodies that are read ahead for external authorization.

use std::{
    collections::{HashMap, hash_map::Entry},
    net::IpAddr,
    sync::Arc,
};

use mesh::net::pending_handshakes::client_source_key;
use parking_lot::Mutex;

/// A client must leave this many times what it holds free. One gets a fifth of the memory, and each further one less, so
/// that small bodies still fit when a fixed share would have run out.
const FREE_PER_HELD: usize = 4;

/// Shared handle to the byte counts. Only requests whose body is read ahead lock them.
#[derive(Clone)]
pub(super) struct BodyMemory(Arc<Mutex<BodyMemoryCounts>>);

struct BodyMemoryCounts {
    free: usize,
    /// Has at most one entry per request.
    held: HashMap<IpAddr, usize>,
}

impl BodyMemory {
    pub(super) fn new(free: usize) -> Self {
        let held = HashMap::new();
        Self(Arc::new(Mutex::new(BodyMemoryCounts { free, held })))
    }

    /// Starts an empty reservation for a request of `client`.
    pub(super) fn reserve_for(&self, client: IpAddr) -> BodyReservation {
        BodyReservation {
            memory: self.clone(),
            source: client_source_key(client),
            bytes: 0,
        }
    }
}

/// The memory of one body, released on drop.
pub(super) struct BodyReservation {
    memory: BodyMemory,
    source: IpAddr,
    bytes: usize,
}

impl BodyReservation {
    /// Returns `false` if the client would exceed its share.
    pub(super) fn try_grow(&mut self, bytes: usize) -> bool {
        let mut counts = self.memory.0.lock();
        let held = counts.held.get(&self.source).unwrap_or(&0) + bytes;
        if held * FREE_PER_HELD + bytes > counts.free {
            return false;
        }
        counts.held.insert(self.source, held);
        counts.free -= bytes;
        self.bytes += bytes;
        true
    }
}

impl Drop for BodyReservation {
    fn drop(&mut self) {
        let mut counts = self.memory.0.lock();
        counts.free += self.bytes;
        if let Entry::Occupied(mut held) = counts.held.entry(self.source) {
            *held.get_mut() -= self.bytes;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_leaves_memory_for_the_next() {
        let memory = BodyMemory::new(1000);
        let reservations = ["2001:db8::1", "2001:db8::2", "192.0.2.1", "192.0.2.2"].map(|client| {
            let mut reservation = memory.reserve_for(client.parse().unwrap());
            while reservation.try_grow(1) {}
            reservation
        });
        assert_eq!(reservations.each_ref().map(|it| it.bytes), [200, 0, 160, 128]);
        drop(reservations);
        let counts = memory.0.lock();
        assert_eq!((counts.free, counts.held.len()), (1000, 0));
    }
}
