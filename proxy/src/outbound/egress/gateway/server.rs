//! Serves the tunnels of an egress gateway: applies the EgressPolicy of the client's namespace, resolves the host,
//! connects, relays, and logs one line for each connection.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use mesh::{
    identity::SpiffeId,
    input::format_host_port,
    model::{Protocol, ServiceName},
    route::{EgressAddressFilter, EgressGatewayTarget},
    runtime::clock,
    telemetry::ConnectionEnd,
};
use tokio::{
    io::AsyncWriteExt,
    time::{Instant, timeout},
};
use tracing::info;

use super::{
    protocol::{ConnectRequest, encode_response, read_head, write_head},
    routes::NamespaceRoutesCache,
};
use crate::{
    http::{
        relay::{RelayStream, TcpTrafficCounters, relay_streams},
        tunnel::TunnelStream,
    },
    inbound::{BuiltinService, TunnelClient},
    outbound::{
        egress::{
            connect::{EgressState, dial_any_endpoint},
            connection::{DirectConnection, DirectStream, new_direct_stream},
        },
        local_reply::OutboundError,
    },
};

/// Time allowed for a client to send its request, and to take a refusal.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The `[egress_gateway]` table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressGatewayConfig {
    /// `egress_gateway.service`: the gateway's name in the workload's namespace. Default `egress-gateway`.
    pub service: ServiceName,
    /// `egress_gateway.internal_ranges` and `egress_gateway.allowed_ranges`. Both are empty by default.
    pub addresses: EgressAddressFilter,
}

/// The service that an egress gateway provides in place of an application.
pub(crate) struct EgressGatewayService {
    config: EgressGatewayConfig,
    egress: Arc<EgressState>,
    routes: NamespaceRoutesCache,
}

impl BuiltinService for EgressGatewayService {
    fn name(&self) -> &ServiceName {
        &self.config.service
    }

    fn serve<'a>(&'a self, stream: TunnelStream, client: TunnelClient<'a>) -> BoxFuture<'a, ()> {
        Box::pin(self.serve_tunnel(new_direct_stream(stream), client))
    }
}

impl EgressGatewayService {
    pub(crate) fn new(config: EgressGatewayConfig, egress: Arc<EgressState>) -> Self {
        let routes = NamespaceRoutesCache::new(&egress.shared.metrics.metrics);
        Self { config, egress, routes }
    }

    async fn serve_tunnel(&self, mut stream: DirectStream, client: TunnelClient<'_>) {
        let head = match timeout(CLIENT_TIMEOUT, read_head(&mut stream)).await {
            Ok(Ok(head)) => head,
            // A client that probes an ejected replica closes without a request.
            Ok(Err(_)) | Err(_) => return,
        };
        let request = ConnectRequest::parse(&head);
        if let Some(ConnectRequest { target, .. }) = &request {
            client.log.update(|record| {
                record.service = format_host_port(&target.host, target.port);
                record.server_name.clone_from(&target.server_name);
            });
        }
        let mut log = EgressLogEntry {
            target: request.as_ref().map(|request| &request.target),
            address: None,
            result: "canceled",
            error: None,
            flow: TcpTrafficCounters::default(),
            began: clock::now(),
            client,
        };
        let connected = match &request {
            Some(request) => self.connect(log.client.caller, request).await,
            None => Err(OutboundError::bad_request("malformed CONNECT request")),
        };
        log.result = match &connected {
            Ok(_) => "connected",
            Err(OutboundError::EgressDenied { .. }) => "denied",
            Err(_) => "failed",
        };
        self.count_connection(log.result);
        let response = encode_response(connected.as_ref().err());
        let DirectConnection { io, guard: _guard, .. } = match connected {
            Ok(connection) => connection,
            Err(error) => {
                log.client.log.refuse(error.reason().code(), &error);
                log.error = Some(error.to_string());
                drop(log);
                let refuse = async {
                    write_head(&mut stream, &response).await?;
                    stream.shutdown().await
                };
                // The connection closes either way.
                let _ = timeout(CLIENT_TIMEOUT, refuse).await;
                return;
            }
        };
        log.address = io.socket().and_then(|socket| socket.peer_addr().ok());
        let idle = self.egress.shared.settings.load().tunnel_idle;
        // The client may be gone before the relay starts.
        log.client.log.set_end(ConnectionEnd::Broken);
        let relay = async {
            write_head(&mut stream, &response).await?;
            relay_streams(stream, io, idle, &log.flow, log.client.log).await
        };
        let ended = relay.await;
        log.error = ended.err().map(|error| error.to_string());
    }

    async fn connect(&self, caller: &SpiffeId, request: &ConnectRequest) -> Result<DirectConnection, OutboundError> {
        let (shared, wanted) = (&self.egress.shared, &request.target);
        let target = format_host_port(wanted.server_name.as_ref().unwrap_or(&wanted.host), wanted.port);
        let denied = |by: String| OutboundError::egress_denied(&target, by);
        // EgressPolicies do not cross regions, so nothing is known about a peer's namespace of the same name.
        let is_local = caller.trust_domain() == shared.pool.dialer.identity.trust_domain();
        let Some((namespace, _)) = caller.workload().filter(|_| is_local) else {
            return Err(denied("the egress gateway of another region".to_owned()));
        };
        let routes = self.routes.load(&shared.views.load(), &namespace);
        let route = routes.route(&self.config.service, wanted, request.tls.is_some(), clock::wall());
        let route = route.map_err(|by| denied(by.to_string()))?;
        let (alpn, filter) = (request.tls.unwrap_or(Protocol::Tcp), Some(&self.config.addresses));
        let (connection, _) = dial_any_endpoint(&self.egress, &target, (&route, filter), alpn, &[]).await?;
        Ok(connection)
    }

    fn count_connection(&self, result: &str) {
        let (name, label) = ("isthmus_egress_gateway_connections_total", [("result", result)]);
        let help = "connections that clients asked the egress gateway for";
        let metrics = &self.egress.shared.metrics.metrics;
        metrics.counter(name, help, &label).increment(1);
    }
}

/// Logs a connection when dropped, so also one that shutdown or a revocation cuts.
struct EgressLogEntry<'a> {
    client: TunnelClient<'a>,
    /// `None` if the request is malformed.
    target: Option<&'a EgressGatewayTarget>,
    address: Option<SocketAddr>,
    result: &'static str,
    error: Option<String>,
    flow: TcpTrafficCounters,
    began: Instant,
}

impl Drop for EgressLogEntry<'_> {
    fn drop(&mut self) {
        let [received, sent] = [&self.flow.received, &self.flow.sent].map(|bytes| bytes.load(Ordering::Relaxed));
        self.client.counters.record_connection(received, sent);
        info!(
            target: "egress",
            client = self.client.caller.as_str(),
            source = self.client.from.as_ref().map(IpAddr::to_string),
            host = self.target.map(|target| target.server_name.as_ref().unwrap_or(&target.host).as_str()),
            port = self.target.map(|target| target.port),
            address = self.address.as_ref().map(SocketAddr::to_string),
            result = self.result,
            error = self.error.as_deref(),
            bytes_received = received,
            bytes_sent = sent,
            duration_ms = self.began.elapsed().as_millis() as u64,
            "egress connection"
        );
    }
}
