//! Decides which Services are in the mesh, and which of them the registry must be told about next. Other Services are
//! left to kube-proxy. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use mesh::{
    model::{ExportAudience, ServiceName, View},
    rules::{
        Spec,
        access::{EffectiveMtlsModes, MtlsMode, PolicyWorkload},
    },
};
use proto::admin::v1 as pb;
use tracing::warn;

use super::declare::{DirectService, has_sidecar_endpoint};
use crate::{
    controller::cluster::to_mesh_service,
    discovery::{DiscoveryChanges, DiscoveryIndex, ObjectName},
};

/// How long a Service stays in the mesh without a reason, such as after its last sidecar. Longer than a redeployment.
pub(super) const RETENTION: Duration = Duration::from_secs(600);
/// How many unchanged Services each resync sends again. The registry may have other endpoints than those last sent, for
/// example after a late call of the previous leader. Far below the registry's limit of calls per second.
const RESENT_PER_RESYNC: usize = 200;

/// What the catalog says about a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CatalogInterest {
    /// This region exports it.
    is_shared: bool,
    /// A peer exports the name.
    is_imported: bool,
    is_named_by_rule: bool,
    /// Sidecars route its requests themselves. Not a reason to stay, since publishing causes it.
    is_defined: bool,
}

/// A Service for which the registry has endpoints from this cluster.
#[derive(Debug, Default)]
struct PublishedService {
    /// `None` if not known, as after a change of leader.
    sent: Option<DirectService>,
    /// The planner's `confirmations` when it was last sent.
    sent_order: u64,
    has_other_endpoints: bool,
    /// Whether its last reason was only a rule or a peer that names it.
    is_only_named: bool,
    unneeded_since: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct DirectEndpointPlanner {
    view: Arc<View>,
    interests: BTreeMap<ServiceName, CatalogInterest>,
    /// The Services that an ingress routes to. Each counts as named by a rule.
    gateway_backends: BTreeSet<ServiceName>,
    published: BTreeMap<ServiceName, PublishedService>,
    /// Services to check, by priority.
    changed: BTreeSet<ServiceName>,
    unchecked: BTreeSet<ServiceName>,
    /// Services that stay out of the mesh until the next resync, because the registry refused their endpoints.
    refused: BTreeSet<ServiceName>,
    confirmations: u64,
    is_resync_due: bool,
}

impl DirectEndpointPlanner {
    /// Adopts the registry's list of published services, and schedules a check of every Service.
    pub(super) fn resync(&mut self, listed: &[pb::DirectService]) {
        let mut before = mem::take(&mut self.published);
        for row in listed {
            let Ok(name) = row.service.parse::<ServiceName>() else {
                continue;
            };
            let mut published = before.remove(&name).unwrap_or_default();
            // Other endpoints may have defined the service's ports differently.
            if mem::replace(&mut published.has_other_endpoints, row.has_other_endpoints) != row.has_other_endpoints {
                published.sent = None;
            }
            self.published.insert(name, published);
        }
        let mut oldest: Vec<_> = self.published.values_mut().collect();
        oldest.sort_by_key(|published| published.sent_order);
        for published in oldest.into_iter().take(RESENT_PER_RESYNC) {
            published.sent = None;
        }
        self.refused.clear();
        self.is_resync_due = true;
    }

    pub(super) fn record_changes(&mut self, changes: DiscoveryChanges) {
        self.is_resync_due |= changes.is_everything;
        let names = changes.services.into_iter().filter_map(|name| to_mesh_service(&name));
        self.changed.extend(names);
    }

    pub(super) fn set_gateway_backends(&mut self, backends: &BTreeSet<ServiceName>) {
        self.changed
            .extend(backends.difference(&self.gateway_backends).cloned());
        self.gateway_backends.clone_from(backends);
    }

    pub(super) fn set_view(&mut self, view: Arc<View>) {
        let before = mem::replace(&mut self.interests, collect_interests(&view));
        // A lost reason takes effect only after the retention period, so the next resync is soon enough.
        let new = self
            .interests
            .iter()
            .filter(|(name, now)| before.get(*name) != Some(*now));
        self.changed.extend(new.map(|(name, _)| name.clone()));
        // A registry that was restored from a snapshot has the endpoints of that time.
        let is_restored = view.cursor().incarnation != self.view.cursor().incarnation;
        let has_new_rules = !view.has_same_objects(&self.view);
        for (name, published) in &mut self.published {
            if is_restored {
                published.sent = None;
            }
            if is_restored || has_new_rules && published.is_only_named {
                self.unchecked.insert(name.clone());
            }
        }
        self.view = view;
    }

    /// The next Service whose endpoints differ from those last sent. `None` until the cluster and the catalog are known,
    /// since missing objects would look deleted.
    pub(super) fn next_change(&mut self, index: &DiscoveryIndex, now: Instant) -> Option<(ServiceName, DirectService)> {
        if !index.is_synced() || self.view.region().is_none() {
            return None;
        }
        if mem::take(&mut self.is_resync_due) {
            let all = index.services().filter_map(|service| to_mesh_service(&service.name));
            self.unchecked.extend(all.chain(self.published.keys().cloned()));
        }
        while let Some(name) = self.changed.pop_first().or_else(|| self.unchecked.pop_first()) {
            let declared = self.declare(index, &name, now);
            let is_new = match self.published.get_mut(&name) {
                // Until it is confirmed, the registry may have either state.
                Some(published) if published.sent.as_ref() != Some(&declared) => {
                    published.sent = None;
                    true
                }
                Some(_) => false,
                None => !declared.endpoints.is_empty(),
            };
            if is_new {
                return Some((name, declared));
            }
        }
        None
    }

    /// Records that the registry has stored a change.
    pub(super) fn confirm(&mut self, name: ServiceName, declared: DirectService) {
        if declared.endpoints.is_empty() {
            self.published.remove(&name);
        } else {
            self.confirmations += 1;
            let published = self.published.entry(name).or_default();
            (published.sent, published.sent_order) = (Some(declared), self.confirmations);
        }
    }

    /// Records that the registry has refused a change. The Service leaves the mesh, since other pods may get the
    /// addresses that the registry still has.
    pub(super) fn withdraw(&mut self, name: ServiceName) {
        // If the withdrawal is refused too, it waits for the next resync.
        if self.refused.insert(name.clone()) {
            self.changed.insert(name);
        }
    }

    fn declare(&mut self, index: &DiscoveryIndex, name: &ServiceName, now: Instant) -> DirectService {
        let service = index.service(&ObjectName::from_service(name));
        let Some(service) = service.filter(|service| !service.ports.is_empty() && !self.refused.contains(name)) else {
            return DirectService::default();
        };
        if let Err(error) = &service.direct_tls {
            warn!(service = %name, "endpoints without a sidecar are not published: {error}");
        }
        let declared = DirectService::from_index(index, service);
        let interest = self.interests.get(name).copied().unwrap_or_default();
        let has_own_reason =
            interest.is_shared || service.direct_tls != Ok(None) || has_sidecar_endpoint(index, service);
        let is_named = interest.is_named_by_rule || interest.is_imported || self.gateway_backends.contains(name);
        let is_only_named = !has_own_reason && is_named;
        // A rule or a peer must not cut off a Service that sidecars can reach only through kube-proxy.
        let is_cut_off = is_only_named && self.requires_mtls(name, &declared);
        let is_needed = has_own_reason || is_only_named && !is_cut_off;
        let is_in_mesh = match self.published.get_mut(name) {
            None => is_needed || interest.is_defined,
            Some(published) if is_needed || published.has_other_endpoints => {
                published.unneeded_since = None;
                published.is_only_named = is_only_named && !published.has_other_endpoints;
                true
            }
            // It has no sidecars that could return, so retention would only prolong the outage.
            Some(published) if is_cut_off && published.is_only_named => false,
            Some(published) => now < *published.unneeded_since.get_or_insert(now) + RETENTION,
        };
        if is_in_mesh { declared } else { DirectService::default() }
    }

    /// Whether a STRICT PeerAuthentication applies to a port of the Service's first endpoint.
    fn requires_mtls(&self, name: &ServiceName, declared: &DirectService) -> bool {
        declared.endpoints.first().is_some_and(|endpoint| {
            let workload = PolicyWorkload {
                namespace: name.namespace().clone(),
                labels: endpoint.labels.clone(),
                mesh: Vec::new(),
            };
            let modes = EffectiveMtlsModes::compile(&self.view, &workload);
            let mut ports = endpoint.target.ports.values();
            ports.any(|port| matches!(modes.for_port(*port), Some((MtlsMode::Strict, _))))
        })
    }
}

fn collect_interests(view: &View) -> BTreeMap<ServiceName, CatalogInterest> {
    let mut interests = BTreeMap::<_, CatalogInterest>::new();
    for service in view.services().filter_map(|(_, entry)| entry.service.as_ref()) {
        let has_peer = service.origins.iter().any(|origin| Some(origin) != view.region());
        let interest = interests.entry(service.name.clone()).or_default();
        interest.is_defined = !service.is_only_imported(view.region());
        interest.is_imported = has_peer;
        interest.is_shared = service.exported_to != ExportAudience::Nobody;
    }
    for parsed in view.objects().filter(|it| !matches!(it.rule, Spec::Selector(_))) {
        let is_export = matches!(parsed.rule, Spec::Exported(_));
        let destinations = parsed.rule.required_exports().unwrap_or_default();
        for name in parsed.rule.services().into_iter().cloned().chain(destinations) {
            let interest = interests.entry(name).or_default();
            interest.is_shared |= is_export && Some(parsed.object.id.region()) == view.region();
            interest.is_named_by_rule |= !is_export;
        }
    }
    interests
}
