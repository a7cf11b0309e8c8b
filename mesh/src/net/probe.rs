//! Gateway health probes: one request and response over mTLS to the gateway's own server name. The client lists the
//! services that it cares about, which keeps responses small and reveals no other names.

use std::{collections::BTreeMap, io, time::Duration};

use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use super::{dial::DialError, hedged_dial::dial_peer_hedged};
#[doc(hidden)]
pub use crate::compat::net_probe::*;
use crate::{
    identity::{Alpn, ExpectedPeer, LocalIdentity, SystemRole, TrustDomain},
    model::{ClusterId, EndpointState, RegionId, ServiceName},
};

/// The ALPN token of probes. Workloads never offer it.
pub const ALPN_PROBE: Alpn = &[b"isthmus-probe"];
pub const REQUEST_BYTES_MAX: usize = 64 * 1024;
pub const RESPONSE_BYTES_MAX: usize = 128 * 1024;

/// Returns the SNI that a cluster's gateways terminate themselves: `probe.<cluster>.gateway.isthmus`.
#[must_use]
pub fn probe_server_name(cluster: &ClusterId) -> String {
    format!("probe.{cluster}.gateway.isthmus")
}

/// A gateway probe request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// The services to report on. Those that the cluster does not export are omitted from the response.
    pub services: Vec<ServiceName>,
}

/// A gateway's response to a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayHealth {
    /// The cluster that the gateway forwards into.
    pub cluster: ClusterId,
    pub region: RegionId,
    /// Whether the gateway is ready or draining.
    pub state: EndpointState,
    /// Health of each requested service that is exported.
    pub services: BTreeMap<ServiceName, ServiceHealth>,
}

/// Endpoint counts of a service in one cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceHealth {
    /// Ready endpoints.
    pub ready: u32,
    /// Endpoints in any state.
    pub total: u32,
}

/// A failed gateway probe.
#[derive(Debug, Error)]
pub enum ProbeError {
    /// The TCP connection failed.
    #[error("gateway is not reachable")]
    Dial(#[from] DialError),
    /// The handshake, request or response failed.
    #[error("connection to the gateway at {address} failed")]
    Talk { address: String, source: io::Error },
    /// The response is invalid.
    #[error("unexpected response from the gateway at {address}: {fault}")]
    Answer { address: String, fault: String },
    /// The gateway accepted the connection but did not respond in time.
    #[error("no response from the gateway at {address} within {waited:?}")]
    TimedOut { address: String, waited: Duration },
}

/// Probes the gateway at `address` (`host:port`), which must serve `cluster` and belong to `domain`. `timeout` applies
/// separately to connecting and to the exchange.
pub async fn send_gateway_probe(
    address: &str,
    identity: &LocalIdentity,
    cluster: &ClusterId,
    domain: &TrustDomain,
    request: &ProbeRequest,
    timeout: Duration,
) -> Result<GatewayHealth, ProbeError> {
    let stream = dial_peer_hedged(address, timeout).await?;
    let failed = |source| ProbeError::Talk {
        address: address.to_owned(),
        source,
    };
    let invalid_response = |fault: String| ProbeError::Answer {
        address: address.to_owned(),
        fault,
    };
    let exchange = async {
        let name = ServerName::try_from(probe_server_name(cluster)).map_err(io::Error::other)?;
        let expect = ExpectedPeer::System(SystemRole::Gateway, domain.clone());
        let connector = TlsConnector::from(identity.client_config(&expect, ALPN_PROBE));
        let mut stream = connector.connect(name, stream).await?;
        let mut request = serde_json::to_vec(request)?;
        // End with a newline instead of a half-close, which load balancers may not forward.
        request.push(b'\n');
        stream.write_all(&request).await?;
        stream.flush().await?;
        let mut response = Vec::new();
        let bound = RESPONSE_BYTES_MAX as u64 + 1;
        stream.take(bound).read_to_end(&mut response).await?;
        Ok::<_, io::Error>(response)
    };
    let timely = tokio::time::timeout(timeout, Box::pin(exchange)).await;
    let timed_out = |_| ProbeError::TimedOut {
        address: address.to_owned(),
        waited: timeout,
    };
    let response = timely.map_err(timed_out)?.map_err(failed)?;
    if response.len() > RESPONSE_BYTES_MAX {
        return Err(invalid_response(format!("more than {RESPONSE_BYTES_MAX} bytes")));
    }
    match serde_json::from_slice::<GatewayHealth>(&response) {
        Ok(health) if health.cluster == *cluster => Ok(health),
        Ok(GatewayHealth { cluster: other, .. }) => {
            Err(invalid_response(format!("for cluster {other}, expected {cluster}")))
        }
        Err(error) => Err(invalid_response(format!("malformed: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_cluster_id_yields_valid_server_name() {
        let cluster = ClusterId::parse(&"c".repeat(63)).unwrap();
        ServerName::try_from(probe_server_name(&cluster)).unwrap();
        assert_eq!(
            probe_server_name(&ClusterId::parse("eu-1").unwrap()),
            "probe.eu-1.gateway.isthmus"
        );
    }
}
