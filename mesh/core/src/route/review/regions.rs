//! Finds mistakes in failover settings: names that match nothing, and exclusions that leave a service without
//! endpoints. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::ObjectReviewer;
use crate::{
    model::{RegionId, ServiceName},
    route::FailoverPolicies,
    rules::{
        DestinationRuleSpec, FailoverPolicySpec, FieldFinding, ParsedObject, RuleHost, Spec, access::is_root_namespace,
    },
    view::View,
};

impl ObjectReviewer<'_> {
    pub(super) fn check_failover_policy(
        &self,
        parsed: &ParsedObject,
        policy: &FailoverPolicySpec,
    ) -> Vec<FieldFinding> {
        let host = policy.service.clone().map(RuleHost::Service);
        let service = host.and_then(|host| self.check_host_registered(&host, "spec.service"));
        let mut findings = Vec::from_iter(service);
        for (at, to) in policy.fallback.iter().enumerate() {
            let text = self.describe_missing_service(&parsed.object.id, to, "this fallback is skipped");
            findings.extend(text.map(|text| FieldFinding::warning(&format!("spec.fallback[{at}]"), text)));
        }
        // A view of files knows no regions.
        if self.has_services {
            findings.extend(find_unknown_regions(self.view, parsed));
        }
        findings.extend(find_excluded_services(self.view, parsed));
        findings
    }

    pub(super) fn check_destination_rule(&self, rule: &DestinationRuleSpec) -> Vec<FieldFinding> {
        let policies = rule.all_policies();
        let settings = policies.filter_map(|policy| policy.balance.as_ref()?.locality.as_ref());
        let names: BTreeSet<_> = settings.flat_map(|settings| settings.named_regions()).collect();
        let unknown = names.into_iter().filter_map(|name| self.describe_unknown_region(name));
        let regions = unknown.map(|text| FieldFinding::warning("spec", format!("localityLbSetting: {text}")));
        let host = self
            .check_host_registered(&rule.host, "spec.host")
            .filter(|_| !rule.has_tls());
        host.into_iter().chain(regions).collect()
    }

    /// Returns `None` for a known region, and for a view of files, which knows no regions.
    fn describe_unknown_region(&self, name: &str) -> Option<String> {
        let is_unknown = self.has_services && !is_known_region(self.view, name);
        is_unknown.then(|| format!("{name} is not this region or a peer; check the name with `isthmus peer list`"))
    }
}

fn is_known_region(view: &View, name: &str) -> bool {
    let mut known = view.regions().map(|peer| &peer.region).chain(view.region());
    known.any(|region| region.as_str() == name)
}

/// Warns about each region in a FailoverPolicy that is neither the view's region nor a peer. Returns nothing for other
/// kinds, and for an unreadable policy, whose region names are guesses.
#[must_use]
pub fn find_unknown_regions(view: &View, parsed: &ParsedObject) -> Vec<FieldFinding> {
    let (Spec::Failover(policy), None) = (&parsed.rule, parsed.unreadable()) else {
        return Vec::new();
    };
    let unknown = policy.named_regions().filter(|(_, name)| !is_known_region(view, name));
    let warning = |(key, name): (&str, &str)| {
        let effect = match key {
            "deniedRegions" => "excludes nothing",
            "allowedRegions" => "allows nothing",
            _ => "has no effect",
        };
        let text = format!(
            "{name} is not this region or a peer, so the entry {effect}; correct or remove the name: \
             `isthmus peer list` shows the peers"
        );
        FieldFinding::warning(&format!("spec.{key}"), text)
    };
    unknown.map(warning).collect()
}

/// Warns about each field of a FailoverPolicy that, alone or with other policies, excludes every region where a service
/// has endpoints. Returns nothing for other kinds. `view` must hold the endpoints.
#[must_use]
pub fn find_excluded_services(view: &View, parsed: &ParsedObject) -> Vec<FieldFinding> {
    let (id, Spec::Failover(policy)) = (&parsed.object.id, &parsed.rule) else {
        return Vec::new();
    };
    let is_in_scope = |name: &&ServiceName| name.namespace() == id.namespace() || is_root_namespace(id.namespace());
    let services: Vec<_> = match &policy.service {
        Some(service) => vec![service],
        None => view.services().map(|(name, _)| name).collect(),
    };
    let mut by_field: BTreeMap<&str, BTreeMap<&ServiceName, Vec<&str>>> = BTreeMap::new();
    for service in services.into_iter().filter(is_in_scope) {
        for region in regions_if_all_excluded(view, service) {
            if let Some(key) = policy.excluding_field(region, id.region()) {
                let regions = by_field.entry(key).or_default().entry(service).or_default();
                regions.push(region.as_str());
            }
        }
    }
    let warnings = by_field.into_iter().filter_map(|(key, services)| {
        let (service, regions) = services.first_key_value()?;
        let others = match services.len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} more)"),
        };
        let text = format!(
            "excludes {}, so no region with endpoints may serve {service}{others} and all requests fail; \
             allow a region that has endpoints, or run the service in an allowed region",
            regions.join(", ")
        );
        Some(FieldFinding::warning(&format!("spec.{key}"), text))
    });
    warnings.collect()
}

/// Returns the regions where a service has endpoints if policies exclude all of them, and otherwise an empty set.
fn regions_if_all_excluded<'a>(view: &'a View, service: &ServiceName) -> BTreeSet<&'a RegionId> {
    let policies = FailoverPolicies::for_service(view, service);
    let endpoints = view
        .entry_of(service)
        .into_iter()
        .flat_map(|entry| entry.endpoints.values());
    let regions = endpoints.map(|endpoint| &endpoint.locality.region);
    let excluded = regions.map(|region| policies.excluded_by(region).map(|_| region));
    excluded.collect::<Option<_>>().unwrap_or_default()
}
