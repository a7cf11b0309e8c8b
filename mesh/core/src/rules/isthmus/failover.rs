//! FailoverPolicy, an Isthmus kind that defines which regions serve a service, and in which order and proportions.
//! Deterministic, no I/O.

use std::collections::BTreeSet;

use super::rollout::read_service;
use crate::{
    model::{RegionId, ServiceName},
    rules::{
        BasisPoints, LocalityPattern, LocalityWeights, ObjectMetadata, RouteDestination, RuleHost, SpecField,
        TrafficDistribution, read_host,
    },
};

/// Maximum regions in one list. It keeps planning cheap, and is far above the size of any mesh.
const REGIONS_MAX: usize = 256;
const FALLBACKS_MAX: usize = 8;
const WEIGHT_MAX: u32 = 10_000;

/// What errors, latency and learned capacity do to traffic. Dead endpoints are avoided in every mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum EvidenceMode {
    #[default]
    Follow,
    Report,
    Ignore,
}

/// A parsed FailoverPolicy. Unset preferences are inherited from a less specific policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailoverPolicySpec {
    /// `None` for all services of the namespace or, in a root namespace, of the region.
    pub service: Option<ServiceName>,
    /// From `mode` or `weights`.
    pub distribution: Option<TrafficDistribution>,
    /// Peer regions in order of preference.
    pub order: Option<Vec<RegionId>>,
    /// The only regions that may serve the service. `None` allows all.
    pub allowed_regions: Option<BTreeSet<RegionId>>,
    pub denied_regions: BTreeSet<RegionId>,
    /// Whether only the region of the policy may serve the service.
    pub is_local_only: bool,
    /// The share of requests that may leave the region while it has a healthy endpoint.
    pub remote_max: Option<BasisPoints>,
    pub(crate) evidence_mode: Option<EvidenceMode>,
    /// Whether error responses move traffic.
    pub use_errors: Option<bool>,
    /// Whether slow and unanswered requests move traffic.
    pub use_latency: Option<bool>,
    /// Whether learned concurrency limits move traffic.
    pub use_capacity: Option<bool>,
    /// The services that take the requests, in order, while no region can serve `service`.
    #[doc(hidden)]
    pub fallback: Vec<RouteDestination>,
}

impl FailoverPolicySpec {
    /// Whether `region` must never serve the service. `own` is the region of the policy.
    #[must_use]
    pub fn excludes(&self, region: &RegionId, own: &RegionId) -> bool {
        self.excluding_field(region, own).is_some()
    }

    /// Returns the key of the first field that excludes `region`. `own` is the region of the policy.
    pub(crate) fn excluding_field(&self, region: &RegionId, own: &RegionId) -> Option<&'static str> {
        if self.is_local_only && region != own {
            return Some("localOnly");
        }
        if self.denied_regions.contains(region) {
            return Some("deniedRegions");
        }
        let allowed = self.allowed_regions.as_ref()?;
        (!allowed.contains(region)).then_some("allowedRegions")
    }

    /// Whether the policy can exclude any region.
    #[must_use]
    pub fn has_exclusions(&self) -> bool {
        self.is_local_only || self.allowed_regions.is_some() || !self.denied_regions.is_empty()
    }

    /// Iterates over the region names in the policy, each with the key of its field.
    pub fn named_regions(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let order = self.order.iter().flatten().map(|region| ("order", region));
        let allowed = self.allowed_regions.iter().flatten();
        let listed = order
            .chain(allowed.map(|region| ("allowedRegions", region)))
            .chain(self.denied_regions.iter().map(|region| ("deniedRegions", region)));
        let weighted = match &self.distribution {
            Some(TrafficDistribution::Weighted(weights)) => Some(weights.regions()),
            _ => None,
        };
        let weighted = weighted.into_iter().flatten().map(|region| ("weights", region));
        listed.map(|(key, region)| (key, region.as_str())).chain(weighted)
    }
}

/// Parses a FailoverPolicy's `spec`.
pub(in crate::rules) fn read_failover_policy(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> FailoverPolicySpec {
    spec.reject_if_absent("is missing; write for example {service: pay, deniedRegions: [us]}");
    let (service, allowed, evidence) = (spec.get("service"), spec.get("allowedRegions"), spec.get("evidence"));
    if allowed.is_empty() {
        allowed.warn_keep_checking("is empty, so no region may serve requests; list the regions, or remove the field");
    }
    let percent = spec.get("maxRemotePercent").integer_in(0..=100_u32);
    let policy = FailoverPolicySpec {
        service: service.optional(|service| read_service(service, metadata)).flatten(),
        fallback: read_fallback(spec, metadata),
        distribution: read_distribution(spec),
        order: spec.get("order").optional(read_regions),
        allowed_regions: allowed.optional(read_regions).map(BTreeSet::from_iter),
        denied_regions: BTreeSet::from_iter(read_regions(&spec.get("deniedRegions"))),
        is_local_only: spec.get("localOnly").flag(),
        remote_max: percent.map(|percent| BasisPoints(percent * 100)),
        evidence_mode: evidence.get("mode").optional(read_evidence_mode),
        use_errors: evidence.get("errors").optional(SpecField::flag),
        use_latency: evidence.get("latency").optional(SpecField::flag),
        use_capacity: evidence.get("capacity").optional(SpecField::flag),
    };
    warn_about_excluded_preferences(spec, &policy);
    policy
}

fn read_fallback(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> Vec<RouteDestination> {
    let (field, own) = (spec.get("fallback"), spec.get("service"));
    if !own.is_some() {
        field.reject_if_present("needs spec.service; write a policy for each service");
    }
    let read = |item: &SpecField<'_>| {
        let (service, subset, port) = (item.get("service"), item.get("subset").text(), item.get("port").port());
        if !service.is_some() && subset.is_none() {
            return item.reject_as_none("names nothing; give it a service or a subset");
        }
        match read_host(if service.is_some() { &service } else { &own }, &metadata.namespace)? {
            host @ RuleHost::Service(_) => Some(RouteDestination {
                host,
                port,
                subset: subset.map(Into::into),
            }),
            _ => service.reject_as_none("is not a mesh service; write <name> or <name>.<namespace>"),
        }
    };
    field.items_up_to(FALLBACKS_MAX).iter().filter_map(read).collect()
}

fn read_evidence_mode(field: &SpecField<'_>) -> EvidenceMode {
    match field.one_of(&["follow", "report", "ignore"]) {
        Some("report") => EvidenceMode::Report,
        Some("ignore") => EvidenceMode::Ignore,
        _ => EvidenceMode::Follow,
    }
}

fn read_distribution(spec: &SpecField<'_>) -> Option<TrafficDistribution> {
    let (mode, weights) = (spec.get("mode"), spec.get("weights"));
    let is_spread = mode.one_of(&["nearest", "spread"]) == Some("spread");
    if weights.is_some() {
        if is_spread {
            weights.reject("cannot be combined with mode spread; choose one");
        }
        return Some(TrafficDistribution::Weighted(read_weights(&weights)));
    }
    mode.optional(|_| match is_spread {
        true => TrafficDistribution::Spread,
        false => TrafficDistribution::Nearest,
    })
}

fn read_weights(field: &SpecField<'_>) -> LocalityWeights {
    let entries = field.entries();
    if field.is_empty() || entries.len() > REGIONS_MAX {
        field.reject(format!(
            "must have 1 to {REGIONS_MAX} regions; write for example {{eu: 70, us: 30}}"
        ));
    }
    let weights = entries.iter().filter_map(|(name, weight)| {
        let region = weight.ok_or_reject(RegionId::parse(name))?;
        Some((LocalityPattern::region(&region), weight.integer_in(1..=WEIGHT_MAX)?))
    });
    weights.collect()
}

fn read_regions(field: &SpecField<'_>) -> Vec<RegionId> {
    let mut regions = Vec::new();
    for item in field.items_up_to(REGIONS_MAX) {
        match item.parse::<RegionId>() {
            Some(region) if regions.contains(&region) => item.warn_keep_checking(format!("{region} is listed twice")),
            region => regions.extend(region),
        }
    }
    regions
}

fn warn_about_excluded_preferences(spec: &SpecField<'_>, policy: &FailoverPolicySpec) {
    for (key, name) in policy.named_regions().filter(|(key, _)| *key != "deniedRegions") {
        // `localOnly` depends on the region that stores the policy, which is not known here.
        if RegionId::parse(name).is_ok_and(|region| policy.excludes(&region, &region)) {
            spec.get(key)
                .warn_keep_checking(format!("has no effect on {name}, which this policy excludes"));
        }
    }
}

#[cfg(test)]
mod tests;
