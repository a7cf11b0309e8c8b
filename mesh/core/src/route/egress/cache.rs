//! Caches one client's compiled egress routes until its labels or the view's configuration objects change.

use std::{collections::HashMap, sync::Arc};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;

use super::EgressRoutes;
use crate::{
    model::{ClusterId, Locality, Protocol},
    route::{ClientAttributes, LiveClient, RouteTable},
    view::View,
};

/// Clients choose the hosts, so a full cache of route tables is cleared.
const TABLES_MAX: usize = 1_024;

type HostPort = (Box<str>, u16, Protocol);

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
    /// These also depend on services, so they last only as long as `view`.
    tables: Mutex<HashMap<HostPort, Arc<RouteTable>>>,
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
        Arc::clone(&self.compile(view).routes)
    }

    /// Returns the rules for a port of a host that is not a registered service. The client's place must not change.
    #[doc(hidden)]
    pub fn load_table(
        &self,
        view: &Arc<View>,
        (host, port, protocol): (&str, u16, Protocol),
        locality: &Locality,
        cluster: &ClusterId,
    ) -> Arc<RouteTable> {
        let compiled = self.compile(view);
        let mut tables = compiled.tables.lock();
        if tables.len() >= TABLES_MAX {
            tables.clear();
        }
        let compile = || {
            Arc::new(compiled.routes.compile_table(
                view,
                (host, port, protocol),
                &compiled.client.placed_in(locality, cluster),
            ))
        };
        Arc::clone(tables.entry((host.into(), port, protocol)).or_insert_with(compile))
    }

    fn compile(&self, view: &Arc<View>) -> Arc<CompiledRoutes> {
        let (client, last) = (self.client.load(), self.compiled.load());
        let routes = match last.as_ref().filter(|last| Arc::ptr_eq(&last.client, &client)) {
            Some(last) if Arc::ptr_eq(&last.view, view) => return Arc::clone(last),
            Some(last) if last.view.has_same_mesh_objects(view) && last.view.has_same_tenants(view) => {
                Arc::clone(&last.routes)
            }
            _ => Arc::new(EgressRoutes::compile(view, &client)),
        };
        let compiled = Arc::new(CompiledRoutes {
            view: Arc::clone(view),
            client,
            routes,
            tables: Mutex::default(),
        });
        self.compiled.store(Some(Arc::clone(&compiled)));
        compiled
    }
}
