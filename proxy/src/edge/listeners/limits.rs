//! Limits the open connections of all ports together, and those of each client address.

use std::{net::IpAddr, sync::Arc};

use mesh::net::{
    keyed_counter::{KeyedLimiter, KeyedPermit},
    pending_handshakes::client_source_key,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::metrics::ConnectionRefusal;

pub(super) struct ConnectionLimits {
    total: Arc<Semaphore>,
    sources: KeyedLimiter<IpAddr>,
}

/// A connection's share of the limits, released on drop.
pub(super) struct ConnectionPermit {
    _total: OwnedSemaphorePermit,
    _source: Option<KeyedPermit<IpAddr>>,
}

impl ConnectionLimits {
    pub(super) fn new(total_max: usize, source_max: u32) -> Self {
        Self {
            total: Arc::new(Semaphore::new(total_max.min(Semaphore::MAX_PERMITS))),
            sources: KeyedLimiter::new(source_max),
        }
    }

    pub(super) fn try_acquire(&self) -> Result<ConnectionPermit, ConnectionRefusal> {
        let total = Arc::clone(&self.total).try_acquire_owned();
        Ok(ConnectionPermit {
            _total: total.map_err(|_| ConnectionRefusal::ConnectionsMax)?,
            _source: None,
        })
    }

    /// Also counts a connection against its client, once the client's address is known.
    pub(super) fn charge_source(&self, permit: &mut ConnectionPermit, client: IpAddr) -> Result<(), ConnectionRefusal> {
        let source = self.sources.try_acquire(client_source_key(client));
        permit._source = Some(source.ok_or(ConnectionRefusal::ConnectionsPerSource)?);
        Ok(())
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
            limits
                .charge_source(&mut permit, client.parse().unwrap())
                .map(|()| permit)
        };
        let (first, _second) = (open("2001:db8::1").unwrap(), open("2001:db8::2").unwrap());
        assert_eq!(open("2001:db8::3").err(), Some(ConnectionRefusal::ConnectionsPerSource));
        let _third = open("192.0.2.1").unwrap();
        assert_eq!(open("192.0.2.2").err(), Some(ConnectionRefusal::ConnectionsMax));
        drop(first);
        assert!(open("2001:db8::3").is_ok());
    }
}
