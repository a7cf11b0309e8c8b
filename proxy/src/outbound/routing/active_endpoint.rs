//! The active endpoint of a single-active service's route. Outlives route rebuilds, so that new connections can wait
//! for it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mesh::model::{EndpointState, ServiceEntry};
use tokio::sync::{Semaphore, watch};
use tracing::info;

use crate::outbound::upstream::{endpoint::RouteEndpoint, open_connections::OpenConnections};

/// How long a connection or request waits for an active endpoint. Longer than a planned switchover, and about a driver's
/// connect timeout.
pub(crate) const ACTIVE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Connections that may wait for one service port. Enough for the pools of one workload.
pub(super) const WAITING_MAX: usize = 1_000;

pub(crate) struct ActiveEndpoint {
    pub(super) current: watch::Sender<Option<Arc<RouteEndpoint>>>,
    pub(super) waiting: Semaphore,
    /// The route was rebuilt since the open connections were last checked.
    is_rebuilt: AtomicBool,
}

impl ActiveEndpoint {
    /// A service stays single-active while it has no endpoints, as when an operator moves a role label between pods.
    /// `is_declared` tells a client that has seen none yet.
    pub(super) fn for_route(
        previous: Option<&Arc<Self>>,
        entry: &ServiceEntry,
        endpoint: Option<&Arc<RouteEndpoint>>,
        is_declared: bool,
    ) -> Option<Arc<Self>> {
        let active = match previous {
            _ if !entry.is_single_active() && !entry.endpoints.is_empty() => return None,
            Some(previous) => Arc::clone(previous),
            None if entry.endpoints.is_empty() && !is_declared => return None,
            None => Arc::new(Self {
                current: watch::Sender::new(None),
                waiting: Semaphore::new(WAITING_MAX),
                is_rebuilt: AtomicBool::new(false),
            }),
        };
        // Waiting connections wake only for another endpoint.
        active.current.send_if_modified(|current| {
            let id = |it: &Arc<RouteEndpoint>| it.upstream.endpoint.id.clone();
            std::mem::replace(current, endpoint.cloned()).as_ref().map(id) != endpoint.map(id)
        });
        active.is_rebuilt.store(true, Ordering::Release);
        Some(active)
    }

    /// Closes the connections to other endpoints. Their own proxies do so too, but may be unreachable. While none is active,
    /// an endpoint that is only draining or has lost its lease keeps its connections.
    pub(crate) fn close_other_connections(&self, entry: &ServiceEntry, connections: &OpenConnections) {
        let Some(service) = entry
            .service
            .as_ref()
            .filter(|_| self.is_rebuilt.swap(false, Ordering::AcqRel))
        else {
            return;
        };
        let active = self.current.borrow().clone();
        let mut closed = 0_usize;
        for connection in connections.list() {
            let endpoint = &connection.path.endpoint;
            if connection.path.port.is_none() || endpoint.service != service.name {
                continue;
            }
            let is_inactive = match (&active, entry.endpoints.get(&endpoint.id)) {
                (Some(active), _) => {
                    let active = &active.upstream.endpoint;
                    active.id != endpoint.id && !active.is_fronted_by(endpoint) && !endpoint.is_fronted_by(active)
                }
                (None, Some(now)) => matches!(now.state, EndpointState::Unhealthy | EndpointState::Maintenance),
                (None, None) => endpoint.is_direct(),
            };
            if let Some(status) = connection.status.upgrade().filter(|it| is_inactive && !it.is_closed()) {
                status.abort();
                closed += 1;
            }
        }
        if closed > 0 {
            info!(service = %service.name, closed, "connections closed: their endpoint is no longer active");
        }
    }
}
