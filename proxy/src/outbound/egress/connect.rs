//! Egress: the compiled rules for hosts outside the mesh, and connections to such hosts, with TLS where a DestinationRule asks for it.

use std::{collections::HashMap, sync::Arc, time::Duration};

use mesh::{
    input::format_host_port,
    model::{Protocol, View},
    net::dial::{connect_any_address, dial_tcp},
    ops::format_error_chain,
    quota::RetryBudget,
    route::{EgressAddressFilter, EgressRoutes, EgressRoutesCache, ExternalRoute, ExternalTarget, RouteTable},
    rules::ClientTlsSettings,
    runtime::clock,
};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    connection::{DirectConnection, new_direct_stream},
    failures::ConnectFailures,
    gateway::client::connect_through_gateway,
    http2_connections::ClientHttp2Connections,
    loop_detection::PassthroughConnections,
    open_connections::OpenExternalConnections,
    pod_address::PodAddressDialer,
    pods::PodDirectory,
};
use crate::{
    outbound::{
        local_reply::{DENIED_BY_RANGES, OutboundError},
        policy::traffic_policy::TrafficPolicyState,
        routing::state::{OutboundState, OutboundWorker},
        upstream::{backend_tls::apply_rule_verification, direct::list_alpn_protocols},
    },
    roots,
};

/// Timeout for DNS plus TCP, and separately for TLS. Longer than in the mesh, since hosts are on the internet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum endpoints of one host to try for one connection.
const ENDPOINT_ATTEMPTS_MAX: usize = 16;
/// After this time no further endpoint is tried. Leaves room for three that do not respond.
const NEXT_ENDPOINT_DEADLINE: Duration = Duration::from_secs(30);
/// Maximum hosts with a retry budget. A full table is cleared.
const BUDGETS_MAX: usize = 1_024;
/// With this many circuit breakers, the idle ones are dropped.
const POLICIES_MAX: usize = 1_024;

/// The index of an attempt's endpoint in its route, or `None` if no connection was opened.
pub(crate) type TriedEndpoint = Option<usize>;

type TlsConfigs = HashMap<(ClientTlsSettings, Protocol), Arc<ClientConfig>>;

/// Caches the egress rules and the TLS configurations for hosts outside the mesh.
pub(crate) struct EgressState {
    pub(crate) shared: Arc<OutboundState>,
    pub(crate) passing: PassthroughConnections,
    pub(crate) pods: PodDirectory,
    /// `None` outside Kubernetes.
    pub(crate) pod_dialer: Option<PodAddressDialer>,
    /// The retry budget of each `host:port` that has a retry policy.
    budgets: Mutex<HashMap<Box<str>, Arc<RetryBudget>>>,
    /// The connections to the hosts that rules lead to. Cleared when configuration objects change.
    http2: Mutex<HashMap<ExternalTarget, Arc<ClientHttp2Connections>>>,
    /// The circuit breaker of each port of a host or subset that has limits.
    policies: Mutex<HashMap<String, Arc<TrafficPolicyState>>>,
    pub(super) failures: ConnectFailures,
    open: OpenExternalConnections,
    /// Finds the routes to egress gateways.
    gateway_routes: Arc<OutboundWorker>,
    rules: EgressRoutesCache,
    /// TLS configurations built from certificate files. Cleared when configuration objects change.
    configs: Mutex<TlsConfigs>,
}

impl EgressState {
    pub(crate) fn new(shared: Arc<OutboundState>, pods: PodDirectory, pod_dialer: Option<PodAddressDialer>) -> Self {
        Self {
            rules: EgressRoutesCache::new(shared.routes.builder.client.clone()),
            gateway_routes: OutboundWorker::new(Arc::clone(&shared), 0),
            shared,
            passing: PassthroughConnections::default(),
            pods,
            pod_dialer,
            budgets: Mutex::default(),
            http2: Mutex::default(),
            policies: Mutex::default(),
            failures: ConnectFailures::default(),
            open: OpenExternalConnections::default(),
            configs: Mutex::default(),
        }
    }

    /// Refreshes the cached egress rules and TLS configurations after configuration objects have changed.
    pub(crate) fn update(&self, view: &Arc<View>) {
        // This also compiles the egress rules, so that requests rarely have to wait for that.
        self.close_denied_connections(view);
        self.configs.lock().clear();
        self.http2.lock().clear();
        if let Some(credentials) = &self.shared.pool.dialer.direct_tls.credentials {
            credentials.remove_unused();
        }
    }

    /// Closes the open connections that a guardrail denies.
    pub(crate) fn close_denied_connections(&self, view: &Arc<View>) {
        self.open.close_denied(&self.rules(view));
    }

    pub(crate) fn rules(&self, view: &Arc<View>) -> Arc<EgressRoutes> {
        self.rules.load(view)
    }

    /// The rules for a port of a host that is no service.
    pub(crate) fn route_table(&self, host: &str, port: u16, protocol: Protocol) -> Arc<RouteTable> {
        let own = &self.shared.routes.builder;
        self.rules.load_table(
            &self.shared.views.load(),
            (host, port, protocol),
            &own.locality,
            &own.cluster,
        )
    }

    /// Whether rules take all requests or all connections of a port, so that the host need not exist.
    pub(crate) fn is_replaced(&self, host: &str, port: u16) -> bool {
        [Protocol::Http, Protocol::Tcp]
            .into_iter()
            .any(|it| self.route_table(host, port, it).replaces_host())
    }

    /// Under a wildcard, clients choose the requested host, so its connections are not kept.
    pub(crate) fn http2_connections(&self, to: &ExternalTarget) -> Arc<ClientHttp2Connections> {
        match to.requested_port {
            Some(_) => Arc::default(),
            None => Arc::clone(self.http2.lock().entry(to.clone()).or_default()),
        }
    }

    pub(crate) fn retry_budget(&self, target: &str) -> Arc<RetryBudget> {
        let mut budgets = self.budgets.lock();
        if let Some(budget) = budgets.get(target) {
            return Arc::clone(budget);
        }
        if budgets.len() >= BUDGETS_MAX {
            budgets.clear();
        }
        let budget = Arc::new(RetryBudget::new(self.shared.routes.builder.retry_ratio));
        budgets.insert(target.into(), Arc::clone(&budget));
        budget
    }

    pub(super) fn traffic_policy(&self, route: &ExternalRoute) -> Option<Arc<TrafficPolicyState>> {
        let (key, policy) = route.limits.as_deref()?;
        let mut policies = self.policies.lock();
        if let Some(state) = policies.get(key).filter(|state| state.policy == *policy) {
            return Some(Arc::clone(state));
        }
        if policies.len() >= POLICIES_MAX {
            policies.retain(|_, state| Arc::strong_count(state) > 1);
        }
        let state = Arc::new(TrafficPolicyState::new(policy.clone()));
        policies.insert(key.clone(), Arc::clone(&state));
        Some(state)
    }

    async fn originate_tls(
        &self,
        stream: TcpStream,
        tls: &ClientTlsSettings,
        alpn: Protocol,
        timeout: Duration,
    ) -> Result<TlsStream<TcpStream>, String> {
        if let Some(credential) = tls.credential.as_deref()
            && let Some(secrets) = &self.shared.pool.dialer.direct_tls.credentials
        {
            let handshake = Box::pin(secrets.connect(stream, (tls, credential), list_alpn_protocols(alpn)));
            let handshake = tokio::time::timeout(timeout, handshake).await;
            let handshake = handshake.map_err(|_| format!("no Secret or no TLS handshake within {timeout:?}"))?;
            return handshake.map_err(|error| format!("TLS: {}", format_error_chain(&error)));
        }
        let name = tls.server_name.as_deref().unwrap_or_default().to_owned();
        let name = ServerName::try_from(name).map_err(|error| error.to_string())?;
        let key = build_config_key(tls, alpn);
        let cached = self.configs.lock().get(&key).cloned();
        let config = match cached {
            Some(config) => config,
            None => Arc::new(build_tls_config(tls, alpn)?),
        };
        self.configs.lock().insert(key, Arc::clone(&config));
        let handshake = tokio::time::timeout(timeout, TlsConnector::from(config).connect(name, stream)).await;
        let handshake = handshake.map_err(|_| format!("no TLS handshake within {timeout:?}"))?;
        handshake.map_err(|error| format!("TLS: {}", format_error_chain(&error)))
    }
}

/// Connects to one endpoint of a route. `target` names the host in errors.
pub(crate) async fn connect_external_host(
    egress: &EgressState,
    target: &str,
    route: &ExternalRoute,
) -> Result<DirectConnection, OutboundError> {
    let policy = egress.traffic_policy(route);
    let permit = policy.as_ref().map(|it| it.breaker.try_acquire_tunnel()).transpose();
    let permit = permit.map_err(|full| OutboundError::circuit_breaker_overflow(target, full))?;
    let (mut connection, _) = connect_any_endpoint(egress, target, route, Protocol::Tcp, &[]).await?;
    if let Some(permit) = permit.flatten() {
        connection.guard = Box::new((connection.guard, permit, policy));
    }
    Ok(connection)
}

/// Connects through the route's egress gateway if it has one, and otherwise like [`dial_any_endpoint`].
pub(crate) async fn connect_any_endpoint(
    egress: &EgressState,
    target: &str,
    route: &ExternalRoute,
    alpn: Protocol,
    tried: &[TriedEndpoint],
) -> Result<(DirectConnection, usize), OutboundError> {
    let (mut connection, endpoint) = if let Some(gateway) = &route.gateway {
        let tls = route.tls.is_some().then_some(alpn);
        let connect = Box::pin(connect_through_gateway(&egress.gateway_routes, gateway, target, tls));
        (connect.await?, 0)
    } else {
        dial_any_endpoint(egress, target, (route, None), alpn, tried).await?
    };
    connection.io = egress.open.track(connection.io, route);
    Ok((connection, endpoint))
}

/// A route, and in an egress gateway the addresses that it may lead to.
type FilteredRoute<'a> = (&'a ExternalRoute, Option<&'a EgressAddressFilter>);

/// Tries the endpoints of a route by weight until one connects, and also returns its index. Prefers those that are not
/// in `tried`.
pub(super) async fn dial_any_endpoint(
    egress: &EgressState,
    target: &str,
    (route, filter): FilteredRoute<'_>,
    alpn: Protocol,
    tried: &[TriedEndpoint],
) -> Result<(DirectConnection, usize), OutboundError> {
    if let [only] = &route.endpoints[..] {
        return Ok((connect_endpoint(egress, target, only, (route, filter), alpn).await?, 0));
    }
    let mut order = route.order_endpoints(fastrand::f64);
    egress.failures.sort_endpoints(&mut order, &route.endpoints, tried);
    let (began, mut last) = (clock::now(), OutboundError::external_failed(target, String::new()));
    for at in order.into_iter().take(ENDPOINT_ATTEMPTS_MAX) {
        let pending = egress.failures.begin_connect(&route.endpoints[at]);
        let connected = connect_endpoint(egress, target, &route.endpoints[at], (route, filter), alpn).await;
        pending.finish(&connected);
        match connected {
            Ok(connection) => return Ok((connection, at)),
            Err(error) => last = error,
        }
        if began.elapsed() >= NEXT_ENDPOINT_DEADLINE {
            break;
        }
    }
    Err(last)
}

/// Resolves a name once and connects only to the addresses that pass `filter`, so that a second answer cannot differ.
async fn dial_filtered(
    target: &str,
    authority: &str,
    filter: &EgressAddressFilter,
    timeout: Duration,
) -> Result<TcpStream, OutboundError> {
    let failed = |reason| OutboundError::external_failed(target, reason);
    let dial = async {
        let resolved = lookup_host(authority).await;
        let resolved = resolved.map_err(|error| failed(format!("cannot resolve {authority}: {error}")))?;
        let allowed: Vec<_> = resolved.filter(|address| filter.allows(address.ip())).collect();
        if allowed.is_empty() {
            return Err(OutboundError::egress_denied(target, DENIED_BY_RANGES));
        }
        let connected = connect_any_address(allowed).await;
        connected.map_err(|error| failed(format!("cannot connect to {authority}: {error}")))
    };
    let dialed = tokio::time::timeout(timeout, dial).await;
    dialed.map_err(|_| failed(format!("no response from {authority} within {timeout:?}")))?
}

async fn connect_endpoint(
    egress: &EgressState,
    target: &str,
    (host, port): &(String, u16),
    (route, filter): FilteredRoute<'_>,
    alpn: Protocol,
) -> Result<DirectConnection, OutboundError> {
    let failed = |reason| OutboundError::external_failed(target, reason);
    let authority = format_host_port(host, *port);
    let of_rule = route.limits.as_ref().and_then(|it| it.1.pool.as_ref()?.connect_timeout);
    let timeout = of_rule.unwrap_or(CONNECT_TIMEOUT);
    let stream = match filter {
        Some(filter) => Box::pin(dial_filtered(target, &authority, filter, timeout)).await?,
        None => (dial_tcp(&authority, timeout).await).map_err(|error| failed(format_error_chain(&error)))?,
    };
    let guard = Box::new(egress.passing.register(&stream));
    egress.shared.metrics.outside.increment(1);
    let io = match &route.tls {
        None => new_direct_stream(stream),
        Some(tls) => new_direct_stream(egress.originate_tls(stream, tls, alpn, timeout).await.map_err(failed)?),
    };
    let flow = Arc::clone(&egress.shared.telemetry.external_host_metrics(true).flow);
    Ok(DirectConnection { io, flow, guard })
}

/// Leaves out the server name. Under a wildcard rule clients choose it, so the cache would have no bound.
fn build_config_key(tls: &ClientTlsSettings, alpn: Protocol) -> (ClientTlsSettings, Protocol) {
    let mut shared = tls.clone();
    shared.server_name = None;
    (shared, alpn)
}

fn build_tls_config(tls: &ClientTlsSettings, alpn: Protocol) -> Result<ClientConfig, String> {
    let builder = roots::client_config_builder(tls.roots.as_deref())?;
    let mut config = match &tls.client {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let unreadable = |file: &str, error: &dyn std::error::Error| {
                format!("cannot read {file}: {}", format_error_chain(error))
            };
            let read = |file: &str| mesh::input::read_credential(file).map_err(|error| unreadable(file, &error));
            let certificates: Result<_, _> = CertificateDer::pem_slice_iter(read(certificate)?.as_bytes()).collect();
            let certificates = certificates.map_err(|error| unreadable(certificate, &error))?;
            let private = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes());
            let config = builder.with_client_auth_cert(certificates, private.map_err(|error| unreadable(key, &error))?);
            config.map_err(|error| error.to_string())?
        }
    };
    apply_rule_verification(&mut config, tls)?;
    config.alpn_protocols = list_alpn_protocols(alpn);
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_with_the_same_certificate_files_share_a_tls_configuration() {
        let key = |name: &str, roots: &str| {
            let tls = ClientTlsSettings {
                server_name: Some(name.into()),
                roots: Some(roots.into()),
                ..ClientTlsSettings::default()
            };
            build_config_key(&tls, Protocol::Http)
        };
        assert_eq!(key("a.example.com", "ca.pem"), key("b.example.com", "ca.pem"));
        assert_ne!(key("a.example.com", "ca.pem"), key("a.example.com", "other.pem"));
    }
}
