//! Per-tunnel access log, written at debug level to the `tunnel` target. Costs nothing when that target is disabled.

use std::net::IpAddr;

use mesh::{
    identity::sni::{ALPN_FROM, MeshSni},
    model::{RegionId, View},
    net::{
        copy::{RelayOutcome, TcpRelay},
        hello::ClientHelloInfo,
    },
    runtime::clock,
};
use tokio::time::Instant;
use tracing::{Level, debug, enabled};

/// Access log fields captured when a tunnel opens.
pub(crate) struct TunnelLogEntry {
    sni: MeshSni,
    /// The source region claimed by the client, or `None` if it is unknown.
    source: Option<RegionId>,
    hello_bytes: u64,
    began: Instant,
}

impl TunnelLogEntry {
    /// Returns `None` if the `tunnel` log target is disabled.
    pub(crate) fn begin(sni: &MeshSni, hello: &ClientHelloInfo, hello_bytes: usize, view: &View) -> Option<Box<Self>> {
        if !enabled!(target: "tunnel", Level::DEBUG) {
            return None;
        }
        let domain = hello.alpn.iter().find_map(|token| token.strip_prefix(ALPN_FROM));
        let source = view
            .regions()
            .find(|status| domain == Some(status.trust_domain.as_str().as_bytes()));
        Some(Box::new(Self {
            sni: sni.clone(),
            source: source.map(|status| status.region.clone()),
            hello_bytes: hello_bytes as u64,
            began: clock::now(),
        }))
    }

    pub(crate) fn log_end(&self, peer: IpAddr, end: &RelayOutcome, relay: &TcpRelay) {
        let (bytes_in, bytes_out) = relay.bytes_transferred();
        debug!(
            target: "tunnel",
            service = %self.sni.service,
            port = self.sni.port,
            source_region = %self.source.as_ref().map_or("unknown", RegionId::as_str),
            %peer,
            bytes_in = bytes_in + self.hello_bytes,
            bytes_out,
            duration_ms = self.began.elapsed().as_millis() as u64,
            ?end,
            "tunnel ended"
        );
    }
}
