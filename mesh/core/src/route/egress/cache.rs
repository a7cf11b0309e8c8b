//! Caches one client's compiled egress routes until its labels or the view's configuration objects change.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use super::EgressRoutes;
use crate::{
    route::{ClientAttributes, LiveClient},
    view::View,
};

/// A cache of `EgressRoutes`. Recompiles on first use after a change, so that DNS and the data path agree.
#[derive(Debug)]
pub struct EgressRoutesCache {
    client: LiveClient,
    compiled: ArcSwapOption<CompiledRoutes>,
}

/// Routes and what they were compiled from.
#[derive(Debug)]
struct CompiledRoutes {
    view: Arc<View>,
    client: Arc<ClientAttributes>,
    routes: Arc<EgressRoutes>,
}

impl EgressRoutesCache {
    /// Creates an empty egress route cache for one client.
    #[must_use]
    pub fn new(client: impl Into<LiveClient>) -> Self {
        let (client, compiled) = (client.into(), ArcSwapOption::empty());
        Self { client, compiled }
    }

    /// Returns the egress routes for `view`, compiling them if needed.
    #[must_use]
    pub fn load(&self, view: &Arc<View>) -> Arc<EgressRoutes> {
        let (client, last) = (self.client.load(), self.compiled.load());
        let routes = match last.as_deref().filter(|last| Arc::ptr_eq(&last.client, &client)) {
            Some(last) if Arc::ptr_eq(&last.view, view) => return Arc::clone(&last.routes),
            Some(last) if last.view.has_same_mesh_objects(view) => Arc::clone(&last.routes),
            _ => Arc::new(EgressRoutes::compile(view, &client)),
        };
        let compiled = CompiledRoutes {
            view: Arc::clone(view),
            client,
            routes: Arc::clone(&routes),
        };
        self.compiled.store(Some(Arc::new(compiled)));
        routes
    }
}
