//! Limits the open connections of all ports together, and those of each client address.

use std::{net::IpAddr, sync::Arc};

use mesh::net::{keyed_counter::KeyedCounter, pending_handshakes::client_source_key};
use parking_lot::Mutex;

use super::metrics::ConnectionRefusal;

/// Shared handle to the connection counts. They are locked only when a connection opens or closes.
#[derive(Clone)]
pub(super) struct ConnectionLimits(Arc<Mutex<ConnectionCounts>>);

struct ConnectionCounts {
    /// How many more connections may open.
    available: usize,
    /// Has at most one entry per open connection.
    sources: KeyedCounter<IpAddr>,
}

impl ConnectionLimits {
    pub(super) fn new(total_max: usize, source_max: u32) -> Self {
        Self(Arc::new(Mutex::new(ConnectionCounts {
            available: total_max,
            sources: KeyedCounter::new(source_max),
        })))
    }

    pub(super) fn try_acquire(&self) -> Result<ConnectionPermit, ConnectionRefusal> {
        let mut counts = self.0.lock();
        counts.available = counts
            .available
            .checked_sub(1)
            .ok_or(ConnectionRefusal::ConnectionsMax)?;
        Ok(ConnectionPermit {
            limits: self.clone(),
            source: None,
        })
    }
}

/// A connection's share of the limits, released on drop.
pub(super) struct ConnectionPermit {
    limits: ConnectionLimits,
    source: Option<IpAddr>,
}

impl ConnectionPermit {
    /// Also counts the connection against its client. Call it once, when the client's address is known.
    pub(super) fn charge_source(&mut self, client: IpAddr) -> Result<(), ConnectionRefusal> {
        let source = client_source_key(client);
        let counted = self.limits.0.lock().sources.try_increment(&source);
        counted.map_err(|_| ConnectionRefusal::ConnectionsPerSource)?;
        self.source = Some(source);
        Ok(())
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limits.0.lock();
        counts.available += 1;
        if let Some(source) = &self.source {
            counts.sources.decrement(source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_source_leaves_room_for_others_until_the_total_is_reached() {
        let limits = ConnectionLimits::new(3, 2);
        let open = |client: &str| {
            let mut permit = limits.try_acquire()?;
            permit.charge_source(client.parse().unwrap()).map(|()| permit)
        };
        let (first, _second) = (open("2001:db8::1").unwrap(), open("2001:db8::2").unwrap());
        assert_eq!(open("2001:db8::3").err(), Some(ConnectionRefusal::ConnectionsPerSource));
        let _third = open("192.0.2.1").unwrap();
        assert_eq!(open("192.0.2.2").err(), Some(ConnectionRefusal::ConnectionsMax));
        drop(first);
        assert!(open("2001:db8::3").is_ok());
    }
}
