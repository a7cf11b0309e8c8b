//! Opens and closes the ports of the Gateway, and takes each connection up to its first request or its tunnel.

mod accept;
mod context;
mod handshake;
mod http;
mod limits;
mod mesh_tls;
mod metrics;
mod stream;

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error as _,
    io,
    sync::Arc,
    time::Duration,
};

use mesh::{
    net::listen::{BoundedAcceptor, ListenError, listen_tcp},
    runtime::{ExitPolicy, ReadinessGuard, Shutdown, handover::HANDOVER},
};
use tracing::{info, warn};

use self::{accept::PortAcceptor, context::ListenerContext, http::HttpRequestPools};
use super::{
    certificates::{CertificateLoader, SecretSource},
    health::OpenPorts,
    state::EdgeState,
};

/// How often a port that could not be opened is tried again.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often request tasks that have stayed idle are stopped.
const SHRINK_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the tasks that load the Gateway's certificates into `state.certificates` and serve its ports, until
/// `state.clients.accept` is triggered. Call it once the first Gateway is published. `ready` is dropped when its certificates are
/// loaded and its ports are open; one bad port does not hold back the others.
pub(super) fn start_listeners(
    state: &Arc<EdgeState>,
    secrets: Arc<dyn SecretSource>,
    open_ports: OpenPorts,
    ready: ReadinessGuard,
) {
    let ready = Arc::new(ready);
    let (certificates, metrics) = (state.certificates.clone(), &state.runtime.metrics);
    metrics.add_renderer(move |text| certificates.render_metrics(text));
    let loader = CertificateLoader::new(state.certificates.clone(), secrets);
    let reporter = Arc::clone(&state.runtime.usage);
    let loading = loader.run(state.gateway.subscribe(), Arc::clone(&ready), reporter);
    let ports = PortManager {
        context: Arc::new(ListenerContext::new(Arc::clone(state))),
        pools: HttpRequestPools::new(state),
        open: BTreeMap::new(),
        failed: BTreeSet::new(),
    };
    let tasks = &state.runtime.tasks;
    tasks.spawn_until_shutdown("edge-certificates", ExitPolicy::StopProcess, loading);
    tasks.spawn_until_shutdown("edge-ports", ExitPolicy::StopProcess, ports.run(open_ports, ready));
}

/// Keeps a socket open for each port of the Gateway. A change of a port's listeners keeps its socket.
struct PortManager {
    context: Arc<ListenerContext>,
    pools: HttpRequestPools,
    /// The signal that closes each port, and ends its HTTP connections after their requests.
    open: BTreeMap<u16, Shutdown>,
    failed: BTreeSet<u16>,
}

impl PortManager {
    async fn run(mut self, open_ports: OpenPorts, ready: Arc<ReadinessGuard>) {
        let mut gateways = self.context.state.gateway.subscribe();
        let mut shrink = tokio::time::interval(SHRINK_INTERVAL);
        let mut ready = Some(ready);
        loop {
            let wanted = gateways.borrow_and_update().ports().map(|port| port.number).collect();
            self.open_only(&wanted);
            open_ports.store(Arc::new(self.open.keys().copied().collect()));
            ready.take_if(|_| self.failed.is_empty() || !self.open.is_empty());
            tokio::select! {
                Ok(()) = gateways.changed() => {}
                () = tokio::time::sleep(BIND_RETRY_INTERVAL), if !self.failed.is_empty() => {}
                _ = shrink.tick() => self.pools.shrink(),
            }
        }
    }

    fn open_only(&mut self, wanted: &BTreeSet<u16>) {
        self.failed.retain(|port| wanted.contains(port));
        self.open.retain(|port, close| {
            if !wanted.contains(port) {
                info!(port, "port closed");
                close.trigger();
            }
            wanted.contains(port)
        });
        let may_open = !self.context.state.clients.accept.is_triggered() && !HANDOVER.replaced.is_triggered();
        for port in wanted {
            if !self.open.contains_key(port) && may_open {
                self.open_port(*port);
            }
        }
        self.context.metrics.unbound_ports.set(self.failed.len() as f64);
    }

    fn open_port(&mut self, port: u16) {
        let state = &self.context.state;
        let address = state.config.listen_address(port);
        let listener = match listen_tcp(address) {
            Ok(listener) => listener,
            Err(error) => {
                if self.failed.insert(port) {
                    warn!(port, %address, error = %describe_bind_failure(&error), "cannot open a port");
                }
                return;
            }
        };
        info!(port, %address, "port opened");
        let close = state.clients.accept.child();
        let acceptor = PortAcceptor {
            context: Arc::clone(&self.context),
            pools: self.pools.clone(),
            port,
            close: close.clone(),
        };
        let (tasks, metrics) = (&state.runtime.tasks, &state.runtime.metrics);
        let socket = BoundedAcceptor::new(listener, "ingress", state.config.connections_max, metrics);
        tasks.spawn("edge-accept", ExitPolicy::Ignore, acceptor.run(socket));
        self.failed.remove(&port);
        self.open.insert(port, close);
    }
}

/// Returns the operating system's error, with the fix for a missing privilege.
fn describe_bind_failure(error: &ListenError) -> String {
    match error.source().and_then(|cause| cause.downcast_ref::<io::Error>()) {
        Some(cause) if cause.kind() == io::ErrorKind::PermissionDenied => {
            format!("{cause}; a port below 1024 needs CAP_NET_BIND_SERVICE or ingress.port_offset")
        }
        Some(cause) => cause.to_string(),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn busy_port_is_not_reported_as_a_missing_privilege() {
        let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let text = describe_bind_failure(&listen_tcp(holder.local_addr().unwrap()).unwrap_err());
        assert!(text.contains("in use") && !text.contains("CAP_NET"), "{text}");
    }
}
