//! Builds the access report: for each service, its mTLS mode, allowed callers and rules, exceptions, and exports.
//! Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh::{
    identity::{SpiffeId, TrustDomain},
    model::{Labels, Namespace, ObjectId, Protocol, ServiceName, Timestamp, View},
    rules::{
        ParsedObject, Spec,
        access::{
            AccessRequest, EffectiveMtlsModes, MtlsMode, PolicyAction, PolicyWorkload, UnspecifiedMode,
            group_by_workload,
        },
    },
};
use proto::{
    admin::v1::ServiceRow,
    registry::v1::{Endpoint, Port},
};
use serde::Serialize;
use serde_json::Value;

use super::{
    callers::{self, CallerRequestCount},
    exceptions::ServicePolicies,
    guardrails::{self, GuardrailReport},
    index::SelectorIndex,
    personal_data::PersonalDataReport,
    words,
};
use crate::{
    cmd::{
        catalog::services::{format_export_targets, format_service_name},
        monitor::top::gather::RegionTraffic,
    },
    render::join_items,
};

/// Describes the allowed callers when no ALLOW policy restricts them. Scripts match this exact text in the JSON report.
pub(super) const EVERYBODY: &str = "everybody of this region, and of those that it is exported to";

/// The access report for all of a region's services.
#[derive(Debug, Default, Serialize)]
pub(super) struct AccessReport {
    pub(super) region: String,
    pub(super) services: Vec<ServiceAccessReport>,
    /// Start of the period that the request counts cover, in Unix milliseconds.
    pub(super) counted_since_ms: i64,
    /// Registry nodes that did not respond. Their proxies' counts are missing.
    pub(super) unanswered: Vec<String>,
    /// Access policies that select no running workload. A mistyped selector leaves its service unprotected.
    pub(super) without_effect: Vec<String>,
    pub(super) guardrails: Vec<GuardrailReport>,
    /// The processes that ignore policies. Checked only if there are guardrails.
    pub(super) not_enforced: Vec<String>,
    pub(super) personal_data: Vec<PersonalDataReport>,
}

/// One service's section of the report.
#[derive(Debug, Default, Serialize)]
pub(super) struct ServiceAccessReport {
    pub(super) name: String,
    /// How to query other regions that run this service. Their policies are not visible here.
    pub(super) ask: Option<String>,
    /// The mTLS mode; `None` if the service runs only in other regions.
    pub(super) mtls: Option<String>,
    pub(super) callers: Vec<PolicyRuleRow>,
    /// Observed callers, busiest first.
    pub(super) called: Vec<CallerRequestCount>,
    /// Opaque TCP ports. Their callers are unknown, because traffic is not counted by port.
    pub(super) uncounted: Vec<u32>,
    pub(super) exceptions: Vec<OverlyPermissivePolicy>,
    /// The regions that the service is exported to; empty if none.
    pub(super) exported_to: String,
    /// The trust domains outside the mesh that may connect. The rules apply to them too.
    pub(super) foreign_trust_domains: Vec<String>,
}

/// One policy rule: which callers it allows or denies.
#[derive(Clone, Debug, Serialize, PartialEq, Eq)]
pub(super) struct PolicyRuleRow {
    /// ALLOW, DENY, CUSTOM or AUDIT; `-` for a service without policies.
    pub(super) action: String,
    pub(super) who: String,
    pub(super) what: String,
    /// Names the policy and the rule within it that this row describes.
    pub(super) by: String,
    /// Allowed identities that made no call.
    pub(super) never_called: Vec<String>,
}

/// A policy that allows more than it appears to.
#[derive(Debug, Serialize, PartialEq, Eq)]
pub(super) struct OverlyPermissivePolicy {
    pub(super) what: String,
    pub(super) by: String,
    /// When the policy was last changed, in Unix milliseconds. It may have become too permissive before or after that.
    pub(super) changed_at_ms: i64,
}

/// Builds the access report. `changed` holds each object's last modification time.
pub(super) fn build_access_report(
    view: &View,
    changed: &BTreeMap<ObjectId, Timestamp>,
    services: &[(ServiceRow, Vec<Endpoint>)],
    traffic: &RegionTraffic,
    now: Timestamp,
) -> AccessReport {
    let (index, requests) = (SelectorIndex::new(view), callers::sum_caller_requests(&traffic.edges));
    let mut used = BTreeSet::new();
    let services = services.iter().filter_map(|(row, endpoints)| {
        let service = row.service.as_ref()?;
        // A region's policies apply only to its own workloads.
        let is_local = |endpoint: &&Endpoint| view.region().is_some_and(|own| own.as_str() == endpoint.region);
        let (own, others): (Vec<_>, Vec<_>) = endpoints.iter().partition(is_local);
        let name = format_service_name(service);
        let is_tcp = |port: &Port| port.protocol == Protocol::Tcp.as_str();
        let uncounted: Vec<_> = service.ports.iter().filter(|port| is_tcp(port)).collect();
        let domain = find_trust_domain(view, &own)?;
        let called = callers::ServiceCallers::for_service(&name, &requests, domain.clone());
        let mut entry = ServiceAccessReport {
            name,
            ask: format_other_regions_hint(&own, &others),
            called: called.list_busiest_first(),
            uncounted: uncounted.iter().map(|port| port.number).collect(),
            exported_to: row.export.as_ref().map(format_export_targets).unwrap_or_default(),
            ..ServiceAccessReport::default()
        };
        let own = report_direct_endpoints(&mut entry, own);
        if own.is_empty() && !endpoints.is_empty() {
            return Some(entry);
        }
        let workloads = build_policy_workloads(service.namespace.parse().ok()?, &domain, &own);
        let served = ServiceName::new(&service.name, service.namespace.parse().ok()?).ok();
        let mut about = index.find_selecting_objects(&workloads, served.as_slice());
        used.extend(about.iter().map(|parsed| parsed.object.id.clone()));
        about.retain(|parsed| !workloads.iter().all(|it| view.is_waived(parsed, &it.namespace)));
        // The code below scans a whole catalog view, so build a small one with only this service's policies.
        let objects = about.iter().map(|parsed| parsed.object.clone());
        let view = &super::build_catalog_view(view.region()?.as_str(), objects).ok()?;
        let known = uncounted.is_empty().then_some(&called);
        let rules = about.iter().flat_map(|parsed| build_rule_rows(parsed, known));
        entry.callers.extend(rules);
        entry.callers.extend(build_default_allow_row(&about, &own));
        entry.mtls.get_or_insert_with(|| effective_mtls_mode(view, &workloads));
        let guarded = ServicePolicies {
            view,
            selecting: &about,
            workloads: &workloads,
            ports: service.ports.iter().map(|port| !is_tcp(port)).collect(),
            local_domain: &domain,
        };
        let exception = |(what, by): (&str, &ObjectId)| OverlyPermissivePolicy {
            what: what.to_owned(),
            by: by.to_string(),
            changed_at_ms: changed.get(by).map_or(0, |at| at.0),
        };
        entry.exceptions = guarded.find_overly_permissive().into_iter().map(exception).collect();
        Some(entry)
    });
    let services = services.collect();
    AccessReport {
        region: view.region().map(ToString::to_string).unwrap_or_default(),
        services,
        counted_since_ms: now.minus(traffic.complete_window).0,
        unanswered: traffic.unanswered.clone(),
        without_effect: list_unused_policies(view, &used),
        guardrails: guardrails::list_guardrails(view),
        ..AccessReport::default()
    }
}

fn list_unused_policies(view: &View, used: &BTreeSet<ObjectId>) -> Vec<String> {
    let selectors = view.objects().filter(|parsed| parsed.rule.inbound_selector().is_some());
    let idle = selectors.filter(|parsed| !used.contains(&parsed.object.id));
    idle.map(|parsed| parsed.object.id.to_string()).collect()
}

/// Tells the user to query the other regions that run a service, because policies are not replicated.
fn format_other_regions_hint(own: &[&Endpoint], others: &[&Endpoint]) -> Option<String> {
    let regions: BTreeSet<_> = others.iter().map(|endpoint| endpoint.region.as_str()).collect();
    if regions.is_empty() {
        return None;
    }
    let command = |region| format!("isthmus --in {region} access report");
    let commands = join_items(regions.iter().map(command), "; ");
    let know = if regions.len() == 1 { "knows" } else { "know" };
    let regions = join_items(regions, " and ");
    let what = match own {
        [] => "",
        _ => " who may call the replicas there",
    };
    Some(format!("only {regions} {know}{what}: {commands}"))
}

/// A row for workloads that no ALLOW policy selects, and that therefore accept every caller not explicitly denied.
fn build_default_allow_row(about: &[&Arc<ParsedObject>], own: &[&Endpoint]) -> Option<PolicyRuleRow> {
    let allows = |parsed: &&&Arc<ParsedObject>| matches!(&parsed.rule, Spec::Policy(policy) if policy.action == PolicyAction::Allow && !policy.is_dry);
    let allowing = about.iter().filter(allows);
    let allowing: Vec<_> = allowing.filter_map(|parsed| parsed.rule.inbound_selector()).collect();
    let open = own.iter().filter(|endpoint| {
        let labels = collect_endpoint_labels(endpoint);
        !allowing.iter().any(|selector| labels.has_all(selector))
    });
    let by = match (open.count(), own.len()) {
        (0, all) if all > 0 || !allowing.is_empty() => return None,
        (open, all) if open == all => "no ALLOW policy applies to it".to_owned(),
        (open, all) => format!("no ALLOW policy applies to {open} of its {all} endpoints; compare their labels"),
    };
    Some(PolicyRuleRow {
        action: "-".to_owned(),
        who: EVERYBODY.to_owned(),
        what: "anything not denied".to_owned(),
        by,
        never_called: Vec::new(),
    })
}

/// Adds a row for the endpoints without a proxy, at which no policy is enforced. Returns the other endpoints.
fn report_direct_endpoints<'a>(report: &mut ServiceAccessReport, own: Vec<&'a Endpoint>) -> Vec<&'a Endpoint> {
    let all = own.len();
    let (direct, proxied): (Vec<_>, Vec<_>) = own.into_iter().partition(|it| it.direct.is_some());
    if !direct.is_empty() {
        report.mtls = Some(MtlsMode::Permissive.to_string());
        report.callers.push(PolicyRuleRow {
            action: "-".to_owned(),
            who: "anybody who can reach the address".to_owned(),
            what: "anything".to_owned(),
            by: format!("no proxy at {} of its {all} endpoints", direct.len()),
            never_called: Vec::new(),
        });
    }
    proxied
}

fn collect_endpoint_labels(endpoint: &Endpoint) -> Labels {
    let labels = endpoint.labels.iter();
    labels.map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

/// Builds the workloads to evaluate policies for: one per distinct label set of the endpoints, or one without labels if
/// there are no endpoints.
fn build_policy_workloads(namespace: Namespace, own: &TrustDomain, endpoints: &[&Endpoint]) -> Vec<PolicyWorkload> {
    let workload = |labels| PolicyWorkload {
        namespace: namespace.clone(),
        labels,
        mesh: vec![own.clone()],
    };
    let sets = group_by_workload(endpoints, |endpoint| workload(collect_endpoint_labels(endpoint)));
    if sets.is_empty() {
        return vec![workload(Labels::default())];
    }
    sets.into_iter().map(|(workload, _)| workload).collect()
}

/// The trust domain that `cluster.local` means for these endpoints. Defaults to the region's name.
fn find_trust_domain(view: &View, own: &[&Endpoint]) -> Option<TrustDomain> {
    match own.first().map(|endpoint| SpiffeId::parse(&endpoint.spiffe_id)) {
        Some(Ok(id)) => Some(id.trust_domain()),
        _ => TrustDomain::parse(view.region()?.as_str()).ok(),
    }
}

/// The service's mTLS mode, determined by its most permissive port.
fn effective_mtls_mode(view: &View, workloads: &[PolicyWorkload]) -> String {
    let plain = AccessRequest {
        unsaid: UnspecifiedMode::For,
        ..AccessRequest::default()
    };
    let is_strict = |modes: EffectiveMtlsModes| modes.plaintext_denial(&plain).is_some();
    let mut modes = workloads.iter().map(|one| EffectiveMtlsModes::compile(view, one));
    match modes.all(is_strict) {
        true => MtlsMode::Strict.to_string(),
        false => MtlsMode::Permissive.to_string(),
    }
}

/// One row per rule of a policy. `called` holds the observed callers, if known.
fn build_rule_rows(parsed: &ParsedObject, called: Option<&callers::ServiceCallers>) -> Vec<PolicyRuleRow> {
    let Spec::Policy(policy) = &parsed.rule else {
        return Vec::new();
    };
    let body: Value = serde_json::from_str(&parsed.object.body).unwrap_or_default();
    let spec = &body["spec"];
    let mut action = spec["action"].as_str().unwrap_or("ALLOW").to_owned();
    if policy.is_dry {
        action += " (dry run)";
    }
    let rules = spec["rules"].as_array().map_or(&[][..], Vec::as_slice);
    let one = |(at, rule): (usize, &Value)| PolicyRuleRow {
        action: action.clone(),
        who: words::describe_sources(rule),
        what: words::describe_operations(rule),
        by: format!("{}, rule {}", parsed.object.id, at + 1),
        never_called: called
            .filter(|_| action == "ALLOW")
            .map(|called| called.unused_identities(&parsed.object, rule))
            .unwrap_or_default(),
    };
    if rules.is_empty() {
        return vec![PolicyRuleRow {
            who: "nobody".to_owned(),
            what: "everything".to_owned(),
            by: parsed.object.id.to_string(),
            never_called: Vec::new(),
            action,
        }];
    }
    rules.iter().enumerate().map(one).collect()
}

#[cfg(test)]
mod tests;
