//! Tells whether a Gateway's backends exist, in this cluster or anywhere in the mesh, and when that changes.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    edge::{ClusterFacts, NamespacedName},
    model::ServiceName,
    subscribe::ViewReader,
};

use super::references::ReferencedObjects;
use crate::discovery::{ClusterDiscovery, DiscoveryIndex, DiscoverySubscription, ObjectName};

pub(super) struct BackendExistence {
    discovery: ClusterDiscovery,
    changes: DiscoverySubscription,
    views: ViewReader,
    /// Whether each backend existed at the last plan.
    planned: BTreeMap<ServiceName, bool>,
    was_synced: bool,
}

impl BackendExistence {
    pub(super) fn new(discovery: &ClusterDiscovery, views: &ViewReader) -> Self {
        Self {
            discovery: discovery.clone(),
            changes: discovery.subscribe(),
            views: views.clone(),
            planned: BTreeMap::new(),
            was_synced: false,
        }
    }

    /// Whether the cluster's Services were known at the last call of [`Self::follow`].
    pub(super) fn is_synced(&self) -> bool {
        self.was_synced
    }

    /// Sets the backends whose changes are reported.
    pub(super) fn follow(&mut self, backends: &BTreeSet<ServiceName>) {
        self.was_synced = self.discovery.read(DiscoveryIndex::is_synced);
        self.planned = backends.iter().map(|name| (name.clone(), self.exists(name))).collect();
    }

    /// Waits until a backend has appeared or disappeared. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        loop {
            tokio::select! {
                _ = self.changes.next_changes() => {}
                Ok(_) = self.views.changed() => {}
            }
            let is_synced = self.discovery.read(DiscoveryIndex::is_synced);
            if is_synced != self.was_synced || self.planned.iter().any(|(name, was)| self.exists(name) != *was) {
                return;
            }
        }
    }

    fn exists(&self, service: &ServiceName) -> bool {
        let name = ObjectName::from_service(service);
        self.discovery.read(|index| index.service(&name).is_some()) || self.views.load().service(service).is_some()
    }
}

pub(super) struct KnownFacts<'a> {
    pub(super) services: &'a BackendExistence,
    pub(super) secrets: &'a ReferencedObjects<()>,
}

impl ClusterFacts for KnownFacts<'_> {
    fn is_valid_secret(&self, secret: &NamespacedName) -> bool {
        self.secrets
            .is_valid(&ObjectName::new(secret.namespace.as_str(), &secret.name))
    }

    fn has_service(&self, service: &ServiceName) -> bool {
        self.services.exists(service)
    }
}
