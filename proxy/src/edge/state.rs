//! What the listeners and request handlers of an ingress share. One task writes the compiled Gateway: see `routes`.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use mesh::edge::CompiledGateway;
use tokio::sync::watch;

use super::{certificates::CertificateStore, config::EdgeConfig};
use crate::{
    app::{running::ListenerShutdown, startup::WorkloadRuntime},
    http::memory::MemoryBudget,
    outbound::OutboundProxy,
};

/// State shared by all connections of an ingress.
pub(crate) struct EdgeState {
    pub(crate) config: EdgeConfig,
    pub(crate) gateway: PublishedGateway,
    pub(crate) certificates: CertificateStore,
    pub(crate) filter: super::filter::EdgeFilter,
    /// Forwards requests and connections: see [`OutboundProxy::worker`]. It has no listener of its own.
    pub(crate) outbound: OutboundProxy,
    pub(crate) runtime: WorkloadRuntime,
    /// Limits the memory buffered for clients' connections.
    pub(crate) memory: MemoryBudget,
    /// Set from the start of a drain, while the ports are still open. HTTP/1 clients are then told to reconnect.
    pub(crate) is_draining: Arc<AtomicBool>,
    /// How long a request may go on after its route is gone.
    pub(crate) route_grace: Duration,
    pub(crate) clients: ListenerShutdown,
}

/// The least time between two checks of a route that is in use. Every change of the catalog publishes a Gateway.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The compiled Gateway in force. Readers take no lock.
pub(crate) struct PublishedGateway {
    current: ArcSwap<CompiledGateway>,
    changes: watch::Sender<Arc<CompiledGateway>>,
}

impl PublishedGateway {
    pub(crate) fn new(gateway: Arc<CompiledGateway>) -> Self {
        Self {
            current: ArcSwap::new(Arc::clone(&gateway)),
            changes: watch::Sender::new(gateway),
        }
    }

    /// The current Gateway. Clone the `Arc` inside to keep it across an `await`.
    pub(crate) fn load(&self) -> Guard<Arc<CompiledGateway>> {
        self.current.load()
    }

    /// Follows the Gateway, for the tasks that open its ports and load its certificates.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<CompiledGateway>> {
        self.changes.subscribe()
    }

    /// Completes when `is_routed` has failed, and fails again after `grace`.
    pub(super) async fn wait_until_unrouted(&self, grace: Duration, is_routed: impl Fn(&CompiledGateway) -> bool) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let mut gateways = self.subscribe();
            if is_routed(&self.load()) {
                // Cannot fail: `self` has the sender.
                let _ = gateways.changed().await;
                continue;
            }
            tokio::time::sleep(grace).await;
            if !is_routed(&self.load()) {
                return;
            }
        }
    }

    pub(super) fn publish(&self, gateway: Arc<CompiledGateway>) {
        self.current.store(Arc::clone(&gateway));
        self.changes.send_replace(gateway);
    }
}
