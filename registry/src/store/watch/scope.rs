//! Watch scopes: what each subscriber may see, and the snapshots and deltas that bring it up to date.
//! Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::model::{
    CatalogResource, CatalogUpdate, ClusterId, Cursor, ExportAudience, RegionId, ResourceKey, Revision, ServiceName,
    Timestamp,
};

use super::CatalogVersion;
use crate::store::catalog::CatalogState;

/// The subset of the catalog that a subscriber watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchScope {
    /// Every resource that is visible in the region.
    Everything,
    /// The listed services, plus all gateways, bundles, tenants, overrides and regions.
    Services(BTreeSet<ServiceName>),
    /// Everything visible in the region, but endpoints only for the listed services. Proxies use this, because service
    /// names are small while endpoints are numerous and change often.
    Names(BTreeSet<ServiceName>),
    /// What the gateways of a cluster need: the cluster's endpoints of exported services.
    ExportedByCluster(ClusterId),
    /// What a peer region may see: this region's own records only, as far as they are exported to it.
    ExportedTo(RegionId),
}

/// Which records a watch scope may see. Scopes with the same visibility get identical upserts and removals for the keys
/// that both watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ScopeVisibility {
    /// A subscriber inside the region, whatever subset it watches.
    Inside,
    /// A subscriber inside the region that did not ask for endpoints without a proxy.
    InsideWithoutDirect,
    /// The gateways of a cluster.
    Cluster(ClusterId),
    /// A peer region.
    Peer(RegionId),
}

/// Identifies a change by its revision and its index within the entry.
pub(super) type ChangeId = (Revision, usize);

/// The first change of a key that a subscriber has missed.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissedChange<'a> {
    pub(super) id: ChangeId,
    key: &'a ResourceKey,
    /// The peer regions that the record was exported to before the change.
    before: &'a ExportAudience,
    at: Timestamp,
}

impl WatchScope {
    pub(super) fn visibility(&self) -> ScopeVisibility {
        match self {
            Self::Everything | Self::Services(_) | Self::Names(_) => ScopeVisibility::Inside,
            Self::ExportedByCluster(cluster) => ScopeVisibility::Cluster(cluster.clone()),
            Self::ExportedTo(peer) => ScopeVisibility::Peer(peer.clone()),
        }
    }

    /// A resource as this scope shows it; `None` if it does not exist or is not visible.
    #[must_use]
    pub fn resource(&self, state: &CatalogState, key: &ResourceKey) -> Option<CatalogResource> {
        match self {
            Self::Everything | Self::Services(_) | Self::Names(_) if !self.may_include_key(key) => None,
            Self::Everything | Self::Services(_) | Self::Names(_) => state.resource(key),
            Self::ExportedByCluster(cluster) => state.resource_for_gateway(cluster, key),
            Self::ExportedTo(peer) => state.resource_for_peer(peer, key),
        }
    }

    /// Cheap prefilter: false if the key alone shows that it is out of scope.
    fn may_include_key(&self, key: &ResourceKey) -> bool {
        match (self, key) {
            (Self::Services(names), ResourceKey::Service(name) | ResourceKey::Endpoint(name, _))
            | (Self::Names(names), ResourceKey::Endpoint(name, _)) => names.contains(name),
            _ => true,
        }
    }

    /// Whether the subscriber may be told that a key was removed, given where the record was exported before.
    fn may_see_removal(&self, key: &ResourceKey, before: &ExportAudience) -> bool {
        match self {
            Self::Everything | Self::Services(_) | Self::Names(_) => self.may_include_key(key),
            Self::ExportedByCluster(_) => {
                *before != ExportAudience::Nobody
                    || matches!(key, ResourceKey::Bundle(_) | ResourceKey::Region(_))
                    || matches!(key, ResourceKey::Object(id) if CatalogState::is_for_gateways(id))
            }
            Self::ExportedTo(peer) => before.includes(peer),
        }
    }

    /// The catalog keys that this scope may show, possibly with some that it does not.
    fn keys(&self, state: &CatalogState) -> Vec<ResourceKey> {
        let mut keys = Vec::new();
        match self {
            Self::Everything => return state.keys().collect(),
            Self::Services(names) => names.iter().for_each(|name| keys.extend(state.service_keys(name))),
            Self::Names(names) => {
                keys.extend(state.service_definition_keys());
                names.iter().for_each(|name| keys.extend(endpoint_keys(state, name)));
            }
            Self::ExportedByCluster(_) | Self::ExportedTo(_) => {
                for export in state.exports() {
                    keys.extend(state.service_keys(&export.service));
                }
            }
        }
        keys.extend(state.common_keys());
        keys
    }

    /// A full update with everything visible in this scope.
    #[must_use]
    pub fn snapshot(&self, version: &CatalogVersion) -> Option<CatalogUpdate> {
        let state = &version.state;
        let keys = self.keys(state);
        let upserts = keys.iter().filter_map(|key| self.resource(state, key));
        Some(CatalogUpdate {
            region: state.region()?.clone(),
            held: version.cursor(),
            full: true,
            upserts: upserts.collect(),
            removed: Vec::new(),
            committed_at: None,
        })
    }

    /// What changed since `held`, each key once in its newest state; `None` if a snapshot is required.
    #[must_use]
    pub fn delta(&self, version: &CatalogVersion, held: Cursor) -> Option<CatalogUpdate> {
        self.build_delta(version, &self.missed_changes(version, held)?)
    }

    /// The keys that changed since `held` and may concern this scope, in order; `None` if the history is too short.
    pub(super) fn missed_changes<'a>(&self, to: &'a CatalogVersion, held: Cursor) -> Option<Vec<MissedChange<'a>>> {
        if held.incarnation != to.state.incarnation() || held.revision > to.revision {
            return None;
        }
        let mut missed = Vec::new();
        for entry in to.history.since(held.revision)? {
            // Filter early, so unwatched keys cost only this check.
            let changes = entry.changes.iter().enumerate();
            let changes = changes.filter(|(_, change)| self.may_include_key(&change.key));
            missed.extend(changes.map(|(place, change)| MissedChange {
                id: (entry.revision, place),
                key: &change.key,
                before: &change.audience_before,
                at: entry.at,
            }));
        }
        // Keep each key's first change, which records where it was exported when the subscriber was last updated.
        missed.sort_by_key(|touch| touch.key);
        missed.dedup_by_key(|touch| touch.key);
        Some(missed)
    }

    /// Builds the delta for these changes. It depends only on them and on the scope's visibility, so it can be shared.
    pub(super) fn build_delta(&self, version: &CatalogVersion, missed: &[MissedChange<'_>]) -> Option<CatalogUpdate> {
        let state = &version.state;
        let (mut upserts, mut removed, mut committed_at) = (Vec::new(), Vec::new(), None::<Timestamp>);
        for change in missed {
            if let Some(resource) = self.resource(state, change.key) {
                upserts.push(resource);
            } else if self.may_see_removal(change.key, change.before) {
                removed.push(change.key.clone());
            } else {
                continue;
            }
            committed_at = Some(committed_at.map_or(change.at, |oldest| oldest.min(change.at)));
        }
        Some(CatalogUpdate {
            region: state.region()?.clone(),
            held: version.cursor(),
            full: false,
            upserts,
            removed,
            committed_at,
        })
    }

    /// Extends a delta for a scope change from `old`: adds newly visible resources and removes hidden ones. `shown` is
    /// the state the subscriber last saw. Returns false if that is needed but unknown, in which case a snapshot is
    /// required.
    ///
    /// Between two `Names` scopes only additions are sent; the subscriber drops endpoints itself.
    #[must_use]
    pub fn apply_scope_change(
        &self,
        update: &mut CatalogUpdate,
        old: &Self,
        shown: Option<&CatalogState>,
        now: &CatalogState,
    ) -> bool {
        if let (Self::Names(after), Self::Names(before)) = (self, old) {
            let added: BTreeSet<&ServiceName> = after.difference(before).collect();
            let is_resent =
                |resource: &_| matches!(resource, CatalogResource::Endpoint(one) if added.contains(&one.service));
            update.upserts.retain(|resource| !is_resent(resource));
            let is_added = |key: &_| matches!(key, ResourceKey::Endpoint(service, _) if added.contains(service));
            update.removed.retain(|key| !is_added(key));
            let keys = added.into_iter().flat_map(|name| endpoint_keys(now, name));
            update.upserts.extend(keys.filter_map(|key| self.resource(now, &key)));
            return true;
        }
        let Some(shown) = shown else {
            return false;
        };
        let visible = |scope: &Self, state: &CatalogState| -> BTreeSet<ResourceKey> {
            let keys = scope.keys(state).into_iter();
            keys.filter(|key| scope.resource(state, key).is_some()).collect()
        };
        let (before, after) = (visible(old, shown), visible(self, now));
        let named: BTreeSet<ResourceKey> = update.upserts.iter().map(CatalogResource::key).collect();
        let added = after.difference(&before).filter(|key| !named.contains(*key));
        update.upserts.extend(added.filter_map(|key| self.resource(now, key)));
        update.removed.extend(before.difference(&after).cloned());
        update.removed.sort();
        update.removed.dedup();
        true
    }
}

/// Rewrites an update for a subscriber that cannot use endpoints without a proxy. It must not learn of a service that
/// has no others either, or it would fail the requests that it passes on to their original address otherwise.
pub(super) fn hide_direct_endpoints(mut update: CatalogUpdate, state: &CatalogState) -> CatalogUpdate {
    update.upserts.retain(|resource| match resource {
        CatalogResource::Endpoint(endpoint) => !endpoint.is_direct(),
        CatalogResource::Service(service) if state.is_direct_only(&service.name) => {
            update.removed.extend((!update.full).then(|| resource.key()));
            false
        }
        _ => true,
    });
    update
}

fn endpoint_keys<'a>(state: &'a CatalogState, name: &'a ServiceName) -> impl Iterator<Item = ResourceKey> + 'a {
    let keys = state.service_keys(name);
    keys.filter(|key| matches!(key, ResourceKey::Endpoint(..)))
}
