//! Tracks open tunnels per service and endpoint, and holds per-service metrics. Only tunnels write here, so view
//! updates never block them.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use mesh::{
    model::{EndpointId, ServiceName, View},
    net::keyed_counter::{KeyLimitReached, KeyedCounter},
    ops::MetricsRegistry,
};
use parking_lot::Mutex;

use crate::metrics::ServiceMetrics;

/// Once this many services are tracked, adding one first prunes those that are no longer in the view.
const PRUNE_THRESHOLD: usize = 256;

/// Tunnel counts for every service that has had a tunnel.
pub(crate) struct OpenTunnelTracker {
    /// Tunnel counts by service. The lock is held for a single lookup or insert.
    services: Mutex<HashMap<ServiceName, Arc<ServiceTunnelCounts>>>,
    metrics: MetricsRegistry,
    tunnels_max: u32,
}

/// Tunnel counts and metrics of one service.
pub(crate) struct ServiceTunnelCounts {
    pub(crate) metrics: ServiceMetrics,
    tunnels: AtomicU32,
    /// Tunnels per endpoint. The lock is held while an endpoint is chosen and counted.
    endpoints: Mutex<KeyedCounter<EndpointId>>,
}

impl OpenTunnelTracker {
    /// Creates a tracker that allows `tunnels_max` concurrent tunnels per service.
    pub(crate) fn new(tunnels_max: u32, metrics: &MetricsRegistry) -> Self {
        let limit = metrics.gauge(
            "isthmus_gateway_tunnels_limit",
            "limit on open tunnels per service",
            &[],
        );
        limit.set(tunnels_max);
        Self {
            services: Mutex::default(),
            metrics: metrics.clone(),
            tunnels_max,
        }
    }

    /// Reserves a tunnel for a service admitted under `view`. Fails if the service is at its limit.
    pub(crate) fn try_acquire(&self, service: &ServiceName, view: &View) -> Result<TunnelPermit, KeyLimitReached> {
        let load = {
            let mut services = self.services.lock();
            if let Some(load) = services.get(service) {
                Arc::clone(load)
            } else {
                if services.len() >= PRUNE_THRESHOLD {
                    services.retain(|name, load| view.service(name).is_some() || Arc::strong_count(load) > 1);
                }
                let load = Arc::new(ServiceTunnelCounts {
                    metrics: ServiceMetrics::new(&self.metrics, service),
                    tunnels: AtomicU32::new(0),
                    endpoints: Mutex::new(KeyedCounter::new(u32::MAX)),
                });
                services.insert(service.clone(), Arc::clone(&load));
                load
            }
        };
        let one_more = |tunnels| (tunnels < self.tunnels_max).then_some(tunnels + 1);
        load.tunnels
            .try_update(Ordering::Relaxed, Ordering::Relaxed, one_more)
            .map_err(|_| KeyLimitReached)?;
        load.metrics.active.increment(1.0);
        Ok(TunnelPermit { load, endpoint: None })
    }
}

/// Counts one tunnel against its service and, once chosen, its endpoint. Released on drop.
pub(crate) struct TunnelPermit {
    load: Arc<ServiceTunnelCounts>,
    endpoint: Option<EndpointId>,
}

impl TunnelPermit {
    pub(crate) fn metrics(&self) -> &ServiceMetrics {
        &self.load.metrics
    }

    /// Calls `choose` with the per-endpoint tunnel counts and moves this tunnel's count to the chosen endpoint. Both
    /// happen under one lock so that concurrent tunnels do not all pick the same endpoint.
    pub(crate) fn choose_endpoint<T, E>(
        &mut self,
        choose: impl FnOnce(&dyn Fn(&EndpointId) -> u32) -> Result<T, E>,
        id_of: impl FnOnce(&T) -> &EndpointId,
    ) -> Result<T, E> {
        let mut endpoints = self.load.endpoints.lock();
        if let Some(before) = self.endpoint.take() {
            endpoints.decrement(&before);
        }
        let chosen = choose(&|id| endpoints.count(id))?;
        let id = id_of(&chosen);
        // Incrementing cannot fail: there is no per-endpoint tunnel limit.
        let _ = endpoints.try_increment(id);
        self.endpoint = Some(id.clone());
        Ok(chosen)
    }
}

impl Drop for TunnelPermit {
    fn drop(&mut self) {
        self.load.tunnels.fetch_sub(1, Ordering::Relaxed);
        self.load.metrics.active.decrement(1.0);
        if let Some(endpoint) = &self.endpoint {
            self.load.endpoints.lock().decrement(endpoint);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_service_name(text: &str) -> ServiceName {
        ServiceName::parse(text).unwrap()
    }

    #[test]
    fn permit_counts_against_service_and_last_chosen_endpoint() {
        let loads = OpenTunnelTracker::new(2, &MetricsRegistry::default());
        let view = View::default();
        let mut first = loads.try_acquire(&parse_service_name("pay.shop"), &view).unwrap();
        let second = loads.try_acquire(&parse_service_name("pay.shop"), &view).unwrap();
        assert!(loads.try_acquire(&parse_service_name("pay.shop"), &view).is_err());
        loads.try_acquire(&parse_service_name("cart.shop"), &view).unwrap();
        for id in ["a", "b"] {
            let choose = |_: &dyn Fn(&EndpointId) -> u32| Ok::<_, ()>(EndpointId::parse(id).unwrap());
            first.choose_endpoint(choose, |id| id).unwrap();
        }
        let count = |permit: &TunnelPermit, id: &str| {
            let endpoints = permit.load.endpoints.lock();
            endpoints.count(&EndpointId::parse(id).unwrap())
        };
        assert_eq!((count(&second, "a"), count(&second, "b")), (0, 1));
        drop(first);
        assert_eq!(count(&second, "b"), 0);
        loads.try_acquire(&parse_service_name("pay.shop"), &view).unwrap();
    }

    #[test]
    fn removed_services_are_pruned() {
        let loads = OpenTunnelTracker::new(1, &MetricsRegistry::default());
        for at in 0..1_000 {
            loads
                .try_acquire(&parse_service_name(&format!("s{at}.shop")), &View::default())
                .unwrap();
        }
        assert!(loads.services.lock().len() <= PRUNE_THRESHOLD);
    }
}
