//! Loopback ports that stand in for virtual addresses, for clients whose traffic is not captured.

use std::{
    collections::HashMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use mesh::{
    consul::{AddressMode, LoopbackForwarder},
    model::{Endpoint, View},
    net::listen::{BoundedAcceptor, listen_tcp},
    ops::LogThrottle,
    runtime::{
        ExitPolicy, Shutdown,
        handover::{HANDOVER, carry_state},
    },
};
use parking_lot::Mutex;
use tracing::warn;

use super::{ConsulDeps, store::save_file};
use crate::config::Config;

/// A small part of the ephemeral port range.
const LISTENERS_MAX: usize = 2048;
/// Name of the file in `data_dir`.
const FILE_NAME: &str = "consul/ports.json";

/// A target, one of its endpoints, and the port that forwards to it.
type OpenPort = (SocketAddr, Arc<Endpoint>, u16);

struct LoopbackListener {
    address: SocketAddr,
    endpoint: Arc<Endpoint>,
    stop: Shutdown,
}

impl LoopbackListener {
    fn is_obsolete(&self, target: SocketAddr, view: &View) -> bool {
        let name = &self.endpoint.service;
        view.service(name).is_none_or(|(service, entry)| {
            let is_gone = view.holds_endpoints_of(name) && !entry.endpoints.contains_key(&self.endpoint.id);
            match service.virtual_ips.contains(&target.ip()) {
                true => service.port(target.port()).is_none(),
                false => is_gone,
            }
        })
    }
}

impl Drop for LoopbackListener {
    fn drop(&mut self) {
        self.stop.trigger();
    }
}

/// One listener for each address that a client was given.
pub(super) struct LoopbackListeners {
    /// By target. A leaf lock.
    listeners: Mutex<HashMap<SocketAddr, LoopbackListener>>,
    /// The ports in the file, by target. Held while it is written.
    saved: tokio::sync::Mutex<HashMap<SocketAddr, u16>>,
    warnings: LogThrottle,
    connections_max: usize,
    deps: ConsulDeps,
}

impl LoopbackListeners {
    /// Clients keep the addresses that they were given, so the ports survive a hot restart.
    pub(super) fn new(deps: &ConsulDeps, connections_max: usize) -> Arc<Self> {
        let listeners = Arc::new(Self {
            listeners: Mutex::default(),
            saved: tokio::sync::Mutex::default(),
            warnings: LogThrottle::new(Duration::from_secs(300), 2),
            connections_max,
            deps: deps.clone(),
        });
        let (old, new) = (Arc::clone(&listeners), Arc::clone(&listeners));
        carry_state(
            "consul-loopback",
            move || old.list_ports(None),
            move |ports| new.reopen(ports),
        );
        listeners
    }

    /// With a view, omits the ports that are obsolete in it.
    fn list_ports(&self, view: Option<&View>) -> Vec<OpenPort> {
        let open = self.listeners.lock();
        open.iter()
            .filter(|(target, it)| view.is_none_or(|view| !it.is_obsolete(**target, view)))
            .map(|(target, it)| (*target, Arc::clone(&it.endpoint), it.address.port()))
            .collect()
    }

    fn reopen(&self, ports: Vec<OpenPort>) {
        for (target, endpoint, port) in ports {
            if let Err(error) = self.open(target, &endpoint, port) {
                warn!(%error, "cannot take over a loopback port");
            }
        }
    }

    /// Keeps the ports over any restart, for Eureka's clients, which take a minute to notice a new one.
    pub(super) async fn save(&self, config: &Config) {
        let mut saved = self.saved.lock().await;
        let ports = self.list_ports(Some(&*self.deps.demand.views().load()));
        let numbers: HashMap<_, _> = ports.iter().map(|(target, _, port)| (*target, *port)).collect();
        if numbers != *saved {
            match save_file(config.data_dir.join(FILE_NAME), ports).await {
                Ok(()) => *saved = numbers,
                Err(_) if !self.warnings.admit() => {}
                Err(error) => warn!(%error, "cannot save {FILE_NAME} in data_dir; a restart will change the ports"),
            }
        }
    }

    /// Opens the saved ports. Without a readable file, clients get new ones with their next list.
    pub(super) async fn restore(&self, config: &Config) {
        if config
            .consul
            .as_ref()
            .is_some_and(|it| it.addresses == AddressMode::Loopback)
            && let Ok(bytes) = tokio::fs::read(config.data_dir.join(FILE_NAME)).await
        {
            let ports: Vec<OpenPort> = serde_json::from_slice(&bytes).unwrap_or_default();
            let mut saved = self.saved.lock().await;
            saved.extend(ports.iter().map(|(target, _, port)| (*target, *port)));
            self.reopen(ports);
        }
    }

    fn open(&self, target: SocketAddr, endpoint: &Arc<Endpoint>, port: u16) -> io::Result<SocketAddr> {
        let (deps, mut listeners) = (&self.deps, self.listeners.lock());
        if let Some(listener) = listeners.get(&target) {
            return Ok(listener.address);
        }
        if HANDOVER.replaced.is_triggered() {
            return Err(io::Error::other("the proxy has restarted; try again"));
        }
        // Obsolete ports stay open as long as possible, so that a client with an old result reaches no other service.
        if listeners.len() >= LISTENERS_MAX {
            let view = deps.demand.views().load();
            listeners.retain(|target, listener| !listener.is_obsolete(*target, &view));
        }
        if listeners.len() >= LISTENERS_MAX {
            let error = format!("{LISTENERS_MAX} are open; use traffic capture and consul.addresses = \"virtual\"");
            if self.warnings.admit() {
                warn!(service = %endpoint.service, %error, "cannot open a loopback port");
            }
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, error));
        }
        let socket = listen_tcp((Ipv4Addr::LOCALHOST, port).into()).map_err(io::Error::other)?;
        let (address, stop) = (socket.local_addr()?, deps.tasks.shutdown().child());
        let mut acceptor = BoundedAcceptor::new(socket, "consul-loopback", self.connections_max, &deps.metrics);
        let (outbound, stopped) = (deps.outbound.clone(), stop.clone());
        deps.tasks.spawn("consul-loopback", ExitPolicy::Ignore, async move {
            while let Some(accepted) = stopped.run_until_triggered(acceptor.accept()).await {
                outbound.serve_as_captured(accepted, target);
            }
        });
        listeners.insert(
            target,
            LoopbackListener {
                address,
                endpoint: Arc::clone(endpoint),
                stop,
            },
        );
        Ok(address)
    }
}

impl LoopbackForwarder for LoopbackListeners {
    fn forward(&self, target: SocketAddr, endpoint: &Arc<Endpoint>) -> io::Result<SocketAddr> {
        self.open(target, endpoint, 0)
    }
}
