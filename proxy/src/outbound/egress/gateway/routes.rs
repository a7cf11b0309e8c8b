//! Caches an egress gateway's compiled rules for each client namespace until the configuration objects change.

use std::{collections::HashMap, sync::Arc};

use mesh::{
    model::{Namespace, View},
    ops::MetricsRegistry,
    route::EgressGatewayRoutes,
};
use parking_lot::Mutex;

/// Maximum namespaces with compiled rules. A full table is cleared.
const NAMESPACES_MAX: usize = 1_024;

type RoutesByNamespace = HashMap<Namespace, Arc<EgressGatewayRoutes>>;

pub(super) struct NamespaceRoutesCache {
    /// The rules, and a view with the objects that they were compiled from.
    compiled: Mutex<(Arc<View>, RoutesByNamespace)>,
    overflows: metrics::Counter,
}

impl NamespaceRoutesCache {
    pub(super) fn new(metrics: &MetricsRegistry) -> Self {
        let help = "times that the egress gateway's cache of rules was cleared because it held too many namespaces";
        Self {
            compiled: Mutex::default(),
            overflows: metrics.counter("isthmus_egress_gateway_cache_overflows_total", help, &[]),
        }
    }

    pub(super) fn load(&self, view: &Arc<View>, namespace: &Namespace) -> Arc<EgressGatewayRoutes> {
        {
            let (known, routes) = &*self.compiled.lock();
            if let Some(routes) = routes.get(namespace).filter(|_| known.has_same_mesh_objects(view)) {
                return Arc::clone(routes);
            }
        }
        let compiled = Arc::new(EgressGatewayRoutes::compile(view, namespace));
        let (known, routes) = &mut *self.compiled.lock();
        let is_full = routes.len() >= NAMESPACES_MAX;
        self.overflows.increment(is_full.into());
        if is_full || !known.has_same_mesh_objects(view) {
            routes.clear();
            *known = Arc::clone(view);
        }
        routes.insert(namespace.clone(), Arc::clone(&compiled));
        compiled
    }
}
