//! Opens a TLS connection to a selected endpoint: directly within the cluster, or through a gateway of the endpoint's
//! cluster, which sees only the SNI. Distinguishes gateway failures from endpoint failures.

mod gateways;

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use mesh::{
    identity::{ALPN_H2, ALPN_HTTP_CLIENT, ALPN_MUX, Alpn, ExpectedPeer, LocalIdentity, sni::MeshSni},
    model::{Endpoint, Gateway, ServiceName, View},
    net::{
        dial::dial_address,
        probe::{ProbeRequest, send_gateway_probe},
    },
    ops::format_error_chain,
    route::eject::{FailureKind, MonotonicTime},
    runtime::clock,
    subscribe::ViewReader,
};
use parking_lot::Mutex;
use rustls::AlertDescription;
use rustls_pki_types::ServerName;
use thiserror::Error;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    direct::{DirectTlsConfigs, DirectUpstream},
    health::{EndpointStats, HealthTracker},
    open_connections::ConnectionPath,
    outlier_detection::OutlierDetector,
};
use crate::http::{
    http2::ReadAheadSocket, multiplexed::NegotiatedProtocol, mux::MuxVersion, trust_watch::ServerTrustWatch,
    tunnel::TunnelTransport,
};

/// In connect timeouts. By default, that is as long as the server's proxy waits for the handshake.
const LAST_RESORT_PATIENCE: u32 = 5;

/// A gateway with this proxy's health and connection state for it.
#[derive(Clone)]
pub(crate) struct TrackedGateway {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) stats: Arc<EndpointStats>,
    pub(crate) usage: Arc<GatewayUsage>,
}

/// This proxy's use of one gateway.
#[derive(Debug, Default)]
pub(crate) struct GatewayUsage {
    /// Open connections through the gateway.
    connections: AtomicI64,
    /// Endpoints ejected for timeouts through this gateway. Restored if the gateway fails its own probe.
    timed_out_endpoints: Mutex<Vec<Arc<EndpointStats>>>,
}

impl TrackedGateway {
    /// The number of connections that this proxy has open through the gateway.
    pub(crate) fn connections(&self) -> i64 {
        self.usage.connections.load(Ordering::Relaxed)
    }

    /// Adjusts the connection count: 1 on open, -1 on close.
    pub(crate) fn add_connections(&self, delta: i64) {
        self.usage.connections.fetch_add(delta, Ordering::Relaxed);
    }

    /// Handles a probe result. If the gateway failed, the endpoints that timed out behind it are restored.
    pub(crate) fn on_probe_result(&self, is_healthy: bool) {
        let timed_out = std::mem::take(&mut *self.usage.timed_out_endpoints.lock());
        if !is_healthy {
            timed_out.iter().for_each(|stats| stats.uneject());
        }
    }

    fn is_ejected_or_suspect(&self) -> bool {
        self.stats.is_ejected() || self.stats.is_suspect()
    }
}

/// An endpoint with its health state, policy and the gateways that lead to it.
pub(crate) struct UpstreamEndpoint {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) stats: Arc<EndpointStats>,
    /// Empty if the endpoint is in this cluster.
    pub(crate) gateways: Arc<[TrackedGateway]>,
    /// Whether other endpoints could take this endpoint's traffic if it were ejected.
    pub(crate) has_others: bool,
    /// Whether another endpoint of the service with the same identity may stand in, if this one's ID is unknown at the
    /// other end. False for a subset and for a single pod.
    pub(crate) allows_fallback: bool,
    /// Set if the address is a cluster IP: the identities of the Service's pods, which replace the endpoint's.
    pub(crate) cluster_ip_peers: Option<ExpectedPeer>,
    /// `connectTimeout` of the service's DestinationRule.
    pub(crate) connect_timeout: Option<Duration>,
    /// `maxRequestsPerConnection` of the service's DestinationRule. Never 0.
    pub(crate) connection_requests_max: Option<u32>,
    /// `outlierDetection` of the service's DestinationRule.
    pub(crate) outliers: Option<Arc<OutlierDetector>>,
}

impl UpstreamEndpoint {
    /// Describes a connection to this endpoint. `port` is `None` if the client asked for this pod.
    pub(crate) fn path_via(&self, gateway: Option<&TrackedGateway>, port: Option<u16>) -> ConnectionPath {
        ConnectionPath {
            endpoint: Arc::clone(&self.endpoint),
            gateway: gateway.map(|tracked| Arc::clone(&tracked.gateway)),
            port,
        }
    }

    /// Whether the endpoint is ejected, or all its gateways are.
    pub(crate) fn is_ejected(&self) -> bool {
        let is_ignored = || self.outliers.as_ref().is_some_and(|outliers| outliers.is_panic_mode);
        self.stats.is_ejected() && !is_ignored() || self.are_gateways_ejected()
    }

    fn are_gateways_ejected(&self) -> bool {
        !self.gateways.is_empty() && self.gateways.iter().all(|gateway| gateway.stats.is_ejected())
    }
}

/// Why a connection could not be established. Nothing was sent, so the request can be retried elsewhere.
#[derive(Clone, Debug, Error)]
pub(crate) enum UpstreamDialError {
    /// No gateway of the endpoint's cluster accepted a connection. The endpoint itself may be healthy.
    #[error("cannot reach any gateway of its cluster: {0}")]
    Gateway(String),
    /// The endpoint refused the connection or failed the TLS handshake.
    #[error("endpoint {0}")]
    Endpoint(String),
    /// The other end does not know the endpoint, and no other was allowed to stand in.
    #[error("{0}")]
    Replaced(String),
    /// The TLS handshake timed out, and would get more time if the endpoint were dialed again.
    #[error("endpoint {0}")]
    Slow(String),
    /// The endpoint's connection pool is full.
    #[error("endpoint {0}: too many requests in flight")]
    Full(String),
}

/// Why the TCP or TLS handshake failed.
enum HandshakeError {
    GatewayUnreachable(String),
    /// The connection ended without a TLS alert.
    Closed(String),
    /// With the gateway that the connection went through.
    TimedOut(Option<TrackedGateway>, Duration),
    /// The gateway or the inbound proxy does not know the name in the SNI.
    UnrecognizedName,
    Other(String),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::AlertReceived(AlertDescription::UnrecognisedName)) => Self::UnrecognizedName,
            Some(_) => Self::Other(format!("TLS: {}", format_error_chain(&error))),
            None => Self::Closed(format!("TLS: {}", format_error_chain(&error))),
        }
    }
}

/// An established TLS connection to an endpoint.
pub(crate) struct UpstreamTlsConnection {
    pub(crate) stream: TlsStream<ReadAheadSocket>,
    pub(crate) protocol: NegotiatedProtocol,
    /// The gateway that the connection goes through, if any.
    pub(crate) gateway: Option<TrackedGateway>,
    /// The round-trip time, estimated from the TLS handshake.
    pub(crate) round_trip: Duration,
    /// Whether the connection leads to any endpoint of the service, because the selected one was unknown.
    pub(crate) is_fallback: bool,
}

/// Opens mutual TLS connections to endpoints and records their failures.
#[derive(Clone)]
pub(crate) struct UpstreamDialer {
    pub(crate) identity: LocalIdentity,
    pub(crate) views: ViewReader,
    /// The default connect timeout, applied to TCP and to the TLS handshake.
    pub(crate) timeout: Duration,
    pub(crate) health: Arc<HealthTracker>,
    /// Whether failures count toward the ejection of endpoints and gateways.
    pub(crate) records_failures: bool,
    pub(crate) direct_tls: Arc<DirectTlsConfigs>,
}

impl UpstreamDialer {
    /// A dialer for connections that no request needs yet. Its failures leave no trace in any health state.
    pub(super) fn without_health_records(&self) -> Self {
        Self {
            records_failures: false,
            ..self.clone()
        }
    }

    /// Connects to the service port at an endpoint. Failures count toward its ejection.
    pub(crate) async fn open(
        &self,
        upstream: &UpstreamEndpoint,
        service: &ServiceName,
        port: u16,
        alpn: Alpn,
    ) -> Result<UpstreamTlsConnection, UpstreamDialError> {
        let id = &upstream.endpoint.id;
        // The view may be stale. Without an ID in the SNI, the other end picks the endpoint.
        let exact = upstream.cluster_ip_peers.is_none().then(|| Some(id.clone()));
        let subsets = exact.into_iter().chain(upstream.allows_fallback.then_some(None));
        for subset in subsets {
            let began = self.health.started.elapsed();
            let sni = MeshSni::new(service.clone(), port, subset);
            let sni = sni.map_err(|error| self.record_connect_failure(upstream, &error.to_string()))?;
            let opened = match upstream.gateways.is_empty() {
                true => self.handshake_in_cluster(upstream, &sni, alpn).await,
                false => self.handshake_through_gateways(upstream, &sni, alpn).await,
            };
            match opened {
                Ok(opened) => return Ok(opened),
                Err(HandshakeError::UnrecognizedName) => {}
                Err(HandshakeError::GatewayUnreachable(reason)) => return Err(UpstreamDialError::Gateway(reason)),
                Err(HandshakeError::Closed(reason) | HandshakeError::Other(reason)) => {
                    return Err(self.record_connect_failure(upstream, &reason));
                }
                Err(HandshakeError::TimedOut(gateway, limit)) => {
                    self.report_unresponsive(upstream, gateway.as_ref(), FailureKind::Connect, began);
                    let reason = format!("{id}: no TLS handshake within {limit:?}");
                    return Err(match self.handshake_timeout(upstream) > limit {
                        true => UpstreamDialError::Slow(reason),
                        false => UpstreamDialError::Endpoint(reason),
                    });
                }
            }
        }
        let reason = "TLS: unrecognized name; the endpoint was replaced, or its service is not exported";
        let error = self.record_connect_failure(upstream, reason);
        Err(match upstream.allows_fallback {
            true => error,
            false => UpstreamDialError::Replaced(error.to_string()),
        })
    }

    /// Like [`Self::open`], for an endpoint without a proxy.
    pub(crate) async fn open_direct(
        &self,
        upstream: &UpstreamEndpoint,
        direct: &DirectUpstream,
    ) -> Result<TunnelTransport, UpstreamDialError> {
        let connected = direct.connect(&self.direct_tls, self.timeout(upstream)).await;
        connected.map_err(|error| self.record_connect_failure(upstream, &format_error_chain(&error)))
    }

    /// Counts a failed connection attempt against the endpoint and returns its error.
    pub(super) fn record_connect_failure(&self, upstream: &UpstreamEndpoint, reason: &str) -> UpstreamDialError {
        if self.records_failures {
            self.health
                .record_failure(&upstream.stats, FailureKind::Connect, upstream.has_others);
        }
        UpstreamDialError::Endpoint(format!("{}: {reason}", upstream.endpoint.id))
    }

    pub(super) fn timeout(&self, upstream: &UpstreamEndpoint) -> Duration {
        upstream.connect_timeout.unwrap_or(self.timeout)
    }

    /// A proxy whose machine has accepted the connection may only be starved. Where the request has no better endpoint,
    /// waiting for it beats an error, unless the path to it is known to be down.
    fn handshake_timeout(&self, upstream: &UpstreamEndpoint) -> Duration {
        let is_last_resort = !upstream.has_others || upstream.stats.is_ejected();
        let is_worth_waiting = is_last_resort && !upstream.are_gateways_ejected();
        let factor = if is_worth_waiting { LAST_RESORT_PATIENCE } else { 1 };
        upstream.connect_timeout.unwrap_or(self.timeout * factor)
    }

    async fn handshake_in_cluster(
        &self,
        upstream: &UpstreamEndpoint,
        sni: &MeshSni,
        alpn: Alpn,
    ) -> Result<UpstreamTlsConnection, HandshakeError> {
        let address = SocketAddr::new(upstream.endpoint.address, upstream.endpoint.inbound_port);
        let tcp = dial_address(address, self.timeout(upstream)).await;
        let tcp = tcp.map_err(|error| HandshakeError::Other(format_error_chain(&error)))?;
        self.tls_handshake(upstream, sni, alpn, tcp, None).await
    }

    /// Completes the handshake with another proxy. The stream fails when that proxy is no longer trusted.
    pub(crate) async fn connect_mutual_tls(
        &self,
        tcp: TcpStream,
        name: ServerName<'static>,
        server: &ExpectedPeer,
        alpn: Alpn,
    ) -> io::Result<TlsStream<ReadAheadSocket>> {
        let changes = self.identity.changed();
        let connector = TlsConnector::from(self.identity.client_config(server, alpn));
        let mut stream = connector.connect(name, ReadAheadSocket::new(tcp)).await?;
        let (socket, session) = stream.get_mut();
        let chain = session.peer_certificates().unwrap_or_default();
        socket.server_trust = Some(Box::new(ServerTrustWatch::new(self.identity.clone(), chain, changes)));
        Ok(stream)
    }

    async fn tls_handshake(
        &self,
        upstream: &UpstreamEndpoint,
        sni: &MeshSni,
        alpn: Alpn,
        tcp: TcpStream,
        gateway: Option<&TrackedGateway>,
    ) -> Result<UpstreamTlsConnection, HandshakeError> {
        let endpoint = &upstream.endpoint;
        let name = sni
            .server_name()
            .map_err(|error| HandshakeError::Other(error.to_string()))?;
        let began = clock::now();
        let server = upstream.cluster_ip_peers.clone();
        let server = server.unwrap_or_else(|| ExpectedPeer::id(endpoint.identity.clone()));
        let limit = self.handshake_timeout(upstream);
        let stream = tokio::time::timeout(limit, self.connect_mutual_tls(tcp, name, &server, alpn)).await;
        let stream = stream.map_err(|_| HandshakeError::TimedOut(gateway.cloned(), limit))??;
        if let Some(gateway) = gateway {
            gateway.stats.record_activity(self.health.started.elapsed());
        }
        let session = stream.get_ref().1;
        let negotiated = session.alpn_protocol();
        if alpn == ALPN_HTTP_CLIENT && !ALPN_H2.iter().chain(ALPN_MUX).any(|token| negotiated == Some(token)) {
            return Err(HandshakeError::Other(
                "speaks neither HTTP/2 nor the Isthmus protocol".to_owned(),
            ));
        }
        Ok(UpstreamTlsConnection {
            protocol: MuxVersion::from_alpn(negotiated).map_or(NegotiatedProtocol::Http2, NegotiatedProtocol::Mux),
            gateway: gateway.cloned(),
            round_trip: began.elapsed(),
            is_fallback: sni.subset.is_none(),
            stream,
        })
    }

    /// Records that an endpoint has not responded since `silent_since`. The cause may be the gateway in between, so the
    /// gateway is probed, and the endpoint is restored if that probe fails.
    pub(crate) fn report_unresponsive(
        &self,
        upstream: &UpstreamEndpoint,
        gateway: Option<&TrackedGateway>,
        fault: FailureKind,
        silent_since: MonotonicTime,
    ) {
        if !self.records_failures {
            return;
        }
        upstream.stats.record_silence(self.health.started.elapsed());
        self.health.record_failure(&upstream.stats, fault, upstream.has_others);
        if let Some(gateway) = gateway.filter(|gateway| !gateway.stats.has_responded_since(silent_since)) {
            let mut timed_out = gateway.usage.timed_out_endpoints.lock();
            if !timed_out.iter().any(|stats| Arc::ptr_eq(stats, &upstream.stats)) {
                timed_out.push(Arc::clone(&upstream.stats));
            }
            drop(timed_out);
            self.health.request_probe(&gateway.stats);
        }
    }

    /// Sends a health probe to a gateway. A TCP connect is not enough, since the kernel accepts connections for a hung
    /// process.
    pub(crate) async fn probe_gateway(&self, gateway: &TrackedGateway) -> bool {
        let known = &gateway.gateway;
        let trust_domain = |view: &View| Some(view.region_status(&known.region)?.trust_domain.clone());
        let domain = trust_domain(&self.views.load()).unwrap_or_else(|| self.identity.trust_domain());
        let (address, cluster, request) = (&known.address, &known.cluster, ProbeRequest::default());
        let probed = send_gateway_probe(address, &self.identity, cluster, &domain, &request, self.timeout).await;
        if let Err(error) = &probed {
            tracing::debug!(gateway = %known.id, error = format_error_chain(error), "gateway probe failed");
        }
        probed.is_ok()
    }
}
