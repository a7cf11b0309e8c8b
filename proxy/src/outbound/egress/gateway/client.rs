//! Connects to an external host through an egress gateway. Never falls back to a direct connection.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use mesh::{
    model::{Protocol, ServiceName},
    route::{EGRESS_GATEWAY_PORT, EgressGatewayTarget},
};

use super::protocol::{ConnectRequest, parse_response, read_head, write_head};
use crate::{
    http::body::{BodyError, BodyFrame, ReadBody},
    outbound::{
        egress::connection::{DirectConnection, new_direct_stream},
        local_reply::OutboundError,
        policy::retry::RetryState,
        routing::{state::OutboundWorker, tunnel::TunnelConnector},
    },
};

/// Longer than the gateway can take to try the endpoints of a host.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a connection through a replica of `gateway`. `target` names the host in errors. `tls` is set if the gateway
/// must originate TLS.
pub(crate) async fn connect_through_gateway(
    local: &OutboundWorker,
    (gateway, wanted): &(ServiceName, EgressGatewayTarget),
    target: &str,
    tls: Option<Protocol>,
) -> Result<DirectConnection, OutboundError> {
    let request = ConnectRequest {
        target: wanted.clone(),
        tls,
    };
    let request = request.encode();
    let request = request.ok_or_else(|| OutboundError::bad_request("malformed host name"))?;
    let failed = |reason: String| OutboundError::external_failed(target, format!("egress gateway {gateway}: {reason}"));
    let opened = open_tunnel(local, gateway).await;
    let mut connection = opened.map_err(|error| failed(error.to_string()))?;
    let exchange = async {
        write_head(&mut connection.io, &request).await?;
        read_head(&mut connection.io).await
    };
    let head = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
    let head = head.map_err(|_| failed(format!("no response within {} s", RESPONSE_TIMEOUT.as_secs())))?;
    parse_response(&head.map_err(|error| failed(error.to_string()))?, target)?;
    local.shared.metrics.outside.increment(1);
    Ok(connection)
}

/// Load balances over the gateway's replicas like any TCP connection, but ignores route rules.
async fn open_tunnel(local: &OutboundWorker, gateway: &ServiceName) -> Result<DirectConnection, OutboundError> {
    let slot = local.find_route(&format!("{gateway}:{EGRESS_GATEWAY_PORT}")).await?;
    slot.record_request();
    let (route, mut attempts) = (slot.load(), RetryState::default());
    let mut connector = TunnelConnector::new(&local.shared, &route, &mut attempts)?;
    let dialed = connector.dial_next().await;
    let tunnel = dialed.inspect_err(|error| connector.record_result(Err(error.reason())))?;
    let tunnel = connector.confirm_tunnel(tunnel, &mut SilentClient).await?;
    let tunnel = tunnel.expect("a silent client does not disconnect");
    connector.record_result(Ok(()));
    Ok(DirectConnection {
        io: new_direct_stream(tunnel.stream),
        flow: Arc::clone(&local.shared.telemetry.external_host_metrics(true).flow),
        guard: Box::new(tunnel.in_flight),
    })
}

/// Sends nothing before a replica has accepted the tunnel, so that any failure can move it to another replica.
struct SilentClient;

impl ReadBody for SilentClient {
    fn poll_frame(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        false
    }
}
