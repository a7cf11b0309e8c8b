//! Relays a tunnel's bytes and counts them per service. Sees only ciphertext.

use std::task::{Context, Poll, ready};

use mesh::net::copy::TcpRelay;
use tokio::net::TcpStream;

use crate::{load::TunnelPermit, report::TunnelLogEntry, state::ConnectionPermit};

/// A connection to an endpoint that has received the ClientHello.
pub(crate) struct DialedEndpoint {
    pub(crate) stream: TcpStream,
    pub(crate) permit: TunnelPermit,
    /// The size of the ClientHello, which is not yet counted as forwarded.
    pub(crate) hello_bytes: usize,
    /// Whether the client offered HTTP, whose pings detect a dead path.
    pub(crate) carries_http: bool,
    pub(crate) report: Option<Box<TunnelLogEntry>>,
}

/// An open tunnel. Kept small because thousands are idle at any time.
pub(crate) struct OpenTunnel {
    /// Boxed so that the task fits in 256 bytes; the allocator's next size class is 512.
    relay: Box<TcpRelay>,
    service_permit: TunnelPermit,
    connection_permit: ConnectionPermit,
    report: Option<Box<TunnelLogEntry>>,
}

impl OpenTunnel {
    pub(crate) fn new(client: TcpStream, connection_permit: ConnectionPermit, endpoint: DialedEndpoint) -> Self {
        let (service, relays) = (endpoint.permit.metrics(), &connection_permit.gateway.relays);
        service.tunnels.increment(1);
        service.meters.forth.increment(endpoint.hello_bytes as u64);
        let mut relay = Box::new(TcpRelay::new(client, endpoint.stream, relays));
        if !endpoint.carries_http {
            relay.check_silence(relays);
        }
        Self {
            relay,
            service_permit: endpoint.permit,
            connection_permit,
            report: endpoint.report,
        }
    }

    /// Relays data. Returns `Ready` when the tunnel has closed.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (gateway, meters) = (&self.connection_permit.gateway, &self.service_permit.metrics().meters);
        let end = ready!(self.relay.poll(cx, &gateway.relays, meters));
        gateway.metrics.record_tunnel_end(&end);
        if let Some(report) = &self.report {
            let peer = *self.connection_permit.source.key();
            report.log_end(peer, &end, &self.relay);
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_tunnel_stays_small() {
        // An idle tunnel also costs 152 bytes for its Tokio task, and 256 bytes in the reactor for each of its two
        // sockets.
        assert!(size_of::<OpenTunnel>() <= 104, "{}", size_of::<OpenTunnel>());
        assert!(size_of::<TcpRelay>() <= 168, "{}", size_of::<TcpRelay>());
    }
}
