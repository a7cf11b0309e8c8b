//! A line in the log for each tunnel, for those who ask for the target `tunnel`. Others pay nothing for it.

use std::net::IpAddr;

use mesh::{
    identity::sni::{ALPN_FROM, Sni},
    model::{RegionId, View},
    net::{copy::End, hello::Hello},
    runtime::clock,
};
use tokio::time::Instant;
use tracing::{Level, debug, enabled};

/// What is known of a tunnel at its beginning.
pub(crate) struct Report {
    sni: Sni,
    /// As the client says; none where it names no region that is known.
    source: Option<RegionId>,
    hello_bytes: u64,
    began: Instant,
}

impl Report {
    /// None where nobody would read it.
    pub(crate) fn begin(sni: &Sni, hello: &Hello, hello_bytes: usize, view: &View) -> Option<Box<Self>> {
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

    pub(crate) fn end(&self, peer: IpAddr, end: &End, (bytes_in, bytes_out): (u64, u64)) {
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
