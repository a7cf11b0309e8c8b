//! Merges the FailoverPolicies that apply to a service. For each preference the most
//! specific object wins, and exclusions add up. Deterministic, no I/O.

use super::EvidenceKinds;
use crate::{
    model::{Namespace, ObjectId, RegionId, ServiceName},
    rules::{
        BasisPoints, EvidenceMode, FailoverPolicySpec, ParsedObject, RouteDestination, Spec, access::ROOT_NAMESPACES,
    },
    view::View,
};

/// The FailoverPolicies of a view's region that apply to one service.
#[derive(Clone, Debug, Default)]
pub struct FailoverPolicies<'a> {
    /// The service's, the namespace's, then the region's; the oldest first among equals.
    ranked: Vec<(&'a ObjectId, &'a FailoverPolicySpec)>,
}

impl<'a> FailoverPolicies<'a> {
    /// Finds the policies of a service.
    #[must_use]
    pub fn for_service(view: &'a View, service: &ServiceName) -> Self {
        if !view.has_failover_policies() {
            return Self::default();
        }
        let own = service.namespace();
        let roots = ROOT_NAMESPACES.iter().filter_map(|root| Namespace::parse(root).ok());
        let namespaces = roots.filter(|root| root != own).chain([own.clone()]);
        let objects = namespaces.flat_map(|namespace| view.failover_policies.get(&namespace));
        let applicable = |parsed: &'a ParsedObject| match &parsed.rule {
            Spec::Failover(spec) if spec.service.as_ref().is_none_or(|name| name == service) => Some((parsed, &**spec)),
            _ => None,
        };
        let mut found: Vec<_> = objects.filter_map(applicable).collect();
        found.sort_by_key(|(parsed, spec)| {
            let is_regional = parsed.object.id.namespace() != own;
            (spec.service.is_none(), is_regional, parsed.creation_order())
        });
        let ranked = found.into_iter().map(|(parsed, spec)| (&parsed.object.id, spec));
        Self {
            ranked: ranked.collect(),
        }
    }

    /// Returns the most specific policy that forbids `region` to serve the service.
    #[must_use]
    pub fn excluded_by(&self, region: &RegionId) -> Option<&'a ObjectId> {
        let found = self.ranked.iter().find(|(id, spec)| spec.excludes(region, id.region()));
        found.map(|(id, _)| *id)
    }

    /// Returns the most specific policy that allows no region but `region`.
    pub(super) fn pinned_by(&self, region: &RegionId) -> Option<&'a ObjectId> {
        let found = self.ranked.iter().find(|(id, spec)| {
            let allowed = spec.allowed_regions.as_ref();
            let allows_one = spec.is_local_only || allowed.is_some_and(|allowed| allowed.len() == 1);
            allows_one && !spec.excludes(region, id.region())
        });
        found.map(|(id, _)| *id)
    }

    /// Whether a peer that no policy names is excluded.
    #[must_use]
    pub fn excludes_unlisted_regions(&self) -> bool {
        self.ranked
            .iter()
            .any(|(_, spec)| spec.is_local_only || spec.allowed_regions.is_some())
    }

    /// Whether any policy can exclude a region.
    #[must_use]
    pub fn has_exclusions(&self) -> bool {
        self.ranked.iter().any(|(_, spec)| spec.has_exclusions())
    }

    /// Whether each of `others` that can exclude a region is also one of these.
    pub(super) fn has_exclusions_of(&self, others: &Self) -> bool {
        others
            .ranked
            .iter()
            .all(|it| !it.1.has_exclusions() || self.ranked.contains(it))
    }

    /// Returns the peer regions that are tried first, in order.
    #[must_use]
    pub fn order(&self) -> &'a [RegionId] {
        self.most_specific(|spec| spec.order.as_deref()).unwrap_or_default()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn fallback(&self) -> &'a [RouteDestination] {
        self.most_specific(|spec| Some(&spec.fallback[..]).filter(|it| !it.is_empty()))
            .unwrap_or_default()
    }

    /// Returns the fraction of requests that may leave the region while it has a healthy endpoint.
    #[must_use]
    pub fn leave_max(&self) -> f64 {
        let share = self.most_specific(|spec| spec.remote_max).unwrap_or(BasisPoints::ALL);
        f64::from(share.0) / f64::from(BasisPoints::ALL.0)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn evidence(&self) -> EvidenceKinds {
        let mode = self.most_specific(|spec| spec.evidence_mode).unwrap_or_default();
        EvidenceKinds {
            errors: mode != EvidenceMode::Ignore && self.most_specific(|spec| spec.use_errors).unwrap_or(true),
            latency: mode != EvidenceMode::Ignore && self.most_specific(|spec| spec.use_latency).unwrap_or(true),
            capacity: mode == EvidenceMode::Follow && self.most_specific(|spec| spec.use_capacity).unwrap_or(true),
            is_report_only: mode == EvidenceMode::Report,
        }
    }

    fn most_specific<T>(&self, field: impl Fn(&'a FailoverPolicySpec) -> Option<T>) -> Option<T> {
        self.ranked.iter().find_map(|(_, spec)| field(spec))
    }

    /// Like `most_specific`, with a DestinationRule's value ranked between the service's policies and the others.
    pub(super) fn with_rule<T>(
        &self,
        of_rule: Option<T>,
        field: impl Fn(&'a FailoverPolicySpec) -> Option<T>,
    ) -> Option<T> {
        let of_service = self.most_specific(|spec| spec.service.as_ref().and_then(|_| field(spec)));
        of_service.or(of_rule).or_else(|| self.most_specific(field))
    }
}

#[cfg(test)]
pub(super) mod fixture;
#[cfg(test)]
mod kubernetes_names;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
