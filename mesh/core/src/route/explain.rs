//! Explains a routing decision endpoint by endpoint, for `isthmus why`. Deterministic, no I/O.

pub(super) mod sample_request;

use std::collections::BTreeSet;

use serde::Serialize;

use super::{
    ClientAttributes, Destination, EgressRoutes, EndpointPath, ExternalTarget, FailoverPlan, HealthObservations,
    PlanAvailability, RankReason, RouteDecision, RouteEntry, RouteQuery, RouteSource, RouteTable, RouteTarget, TierKey,
    build_plan, find_subset, list_fallbacks, plan::is_stand_in,
};
use crate::{
    model::{ClusterId, Endpoint, EndpointId, EndpointState, Protocol, RegionId, ServiceName, Timestamp, Zone},
    phrases::FALLBACK_SERVES,
    rules::{RequestAttributes, RouteBackend},
    view::{ServiceEntry, View},
};

/// The routing outcome for one endpoint.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ExplanationRow {
    /// The rule's destination that selected this endpoint, such as `pay.shop v2`. Empty without a rule.
    pub to: String,
    pub service: ServiceName,
    pub endpoint: EndpointId,
    pub region: RegionId,
    pub zone: Zone,
    pub cluster: ClusterId,
    /// `address:port` of the endpoint's inbound proxy, inside its cluster's network.
    pub address: String,
    /// The state that the endpoint reports.
    pub state: EndpointState,
    /// The locality tier, or `None` if the endpoint is excluded.
    pub tier: Option<TierKey>,
    /// How the endpoint is reached, or `None` if it is excluded.
    pub via: Option<EndpointPath>,
    /// The percentage of all requests that the endpoint gets.
    pub percent: f64,
    /// Why the endpoint was selected or excluded.
    pub reason: String,
}

/// Describes where a request would be routed and why.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RouteExplanation {
    pub service: ServiceName,
    pub port: u16,
    /// Whether healthy, only last-resort, or no endpoints are available.
    pub level: PlanAvailability,
    /// The matching rule, if any.
    pub rule: Option<String>,
    /// Human-readable summary, with one extra line per destination of a rule.
    pub verdict: String,
    /// Endpoints in the order in which they are tried, excluded ones last.
    pub rows: Vec<ExplanationRow>,
}

/// The part of a [`RouteExplanation`] that follows from the matching rule.
#[derive(Clone, Debug, PartialEq)]
pub struct RuleExplanation {
    pub level: PlanAvailability,
    pub verdict: String,
    pub rows: Vec<ExplanationRow>,
}

/// Explains how a request to `target` would be routed. `evidence` returns the client's health observations for a
/// target. `last` is the route table that a proxy currently uses for `target`, if any.
#[must_use]
pub fn explain_routing<E: HealthObservations>(
    query: &RouteQuery<'_>,
    target: &RouteTarget,
    request: &RequestAttributes<'_>,
    last: Option<&RouteTable>,
    evidence: impl Fn(&RouteTarget) -> E,
) -> RouteExplanation {
    let client = query
        .source
        .client
        .placed_in(&query.source.locality, &query.source.cluster);
    let newest = RouteTable::compile(query.view, query.entry, target, &client);
    let kept = last.filter(|last| newest.should_keep_previous(last, query.view, &query.source.client));
    let table = kept.unwrap_or(&newest);
    let is_http = target.protocol.is_http();
    let decision = table.decide_sample(target.protocol, request);
    let (mut rule, mut explanation) = (None, RuleExplanation::new());
    match decision {
        RouteDecision::Free => explanation.verdict = explanation.add_with_fallbacks(query, target, "", 1.0, &evidence),
        RouteDecision::Nobody if is_http => {
            "no rule matches this request: the response is 404".clone_into(&mut explanation.verdict);
        }
        RouteDecision::Nobody => {
            let host = request.host_without_port();
            explanation.verdict = format!(
                "no rule matches TLS for {host}: the connection is refused; one without TLS goes to all endpoints"
            );
        }
        RouteDecision::Rule(entry, _) => {
            rule = Some(entry.name.to_string());
            explanation = explain_rule(query.view, query.source, query.prefer, query.now, entry, evidence);
        }
    }
    if let Some((entry, to)) = newest.undefined_subset() {
        let meanwhile = match kept {
            Some(_) => "this proxy keeps its previous rules",
            None => "proxies that were already calling keep their previous rules, if those still work",
        };
        let rule = &entry.name;
        explanation.verdict += &format!("\n{rule} waits for a DestinationRule that defines {to}; {meanwhile}");
    }
    for note in table.skipped_delegations() {
        explanation.verdict += &format!("\n{note}");
    }
    RouteExplanation {
        service: target.service.clone(),
        port: query.port,
        level: explanation.level,
        rule,
        verdict: explanation.verdict,
        rows: explanation.rows,
    }
}

/// Explains where a rule of a service or of a Gateway sends the requests that it matches. The other arguments are those
/// of a [`RouteQuery`].
#[must_use]
pub fn explain_rule<E: HealthObservations>(
    view: &View,
    source: &RouteSource,
    prefer: &[RegionId],
    now: Timestamp,
    entry: &RouteEntry,
    evidence: impl Fn(&RouteTarget) -> E,
) -> RuleExplanation {
    let (mut explanation, mut verdicts) = (RuleExplanation::new(), vec![entry.describe_action()]);
    for (at, backend) in entry
        .rule
        .action
        .backends()
        .iter()
        .enumerate()
        .filter(|(_, it)| it.weight > 0)
    {
        match entry.destination(at) {
            None => explanation.level = PlanAvailability::Nobody,
            Some(Destination::External(target)) => {
                let verdict = explanation.add_external(view, &source.client, target, now);
                verdicts.push(format!("{}: {verdict}", backend.to));
            }
            Some(Destination::Service(_)) => {}
        }
    }
    for (share, backend, target) in compute_backend_shares(entry) {
        let Some(target) = target else { continue };
        let Some(part) = service_with_subset_endpoints(view, target, &source.client) else {
            continue;
        };
        let query = RouteQuery::for_target(view, &part, target, source, prefer, now);
        let to = backend.to.to_string();
        let verdict = explanation.add_with_fallbacks(&query, target, &to, share, &evidence);
        verdicts.push(format!("{to}: {verdict}"));
    }
    explanation.verdict = verdicts.join("\n");
    explanation
}

/// Returns the backends with a nonzero weight and their traffic share (0 to 1).
pub(super) fn compute_backend_shares(
    entry: &RouteEntry,
) -> impl Iterator<Item = (f64, &RouteBackend, Option<&RouteTarget>)> {
    let backends = entry.rule.action.backends();
    let sum = entry.rule.action.total_weight();
    let used = std::iter::zip(backends, &entry.targets).filter(|(backend, _)| backend.weight > 0);
    used.map(move |(backend, target)| (f64::from(backend.weight) / sum, backend, target.as_ref()))
}

/// Returns the target service with only the endpoints of the target's subset.
#[must_use]
pub fn service_with_subset_endpoints(
    view: &View,
    target: &RouteTarget,
    client: &ClientAttributes,
) -> Option<ServiceEntry> {
    let (_, entry) = view.service(&target.service)?;
    match target.subset.as_deref() {
        Some(name) => {
            let subset = find_subset(entry, view, &target.service, client, name)?;
            Some(entry.subset(&subset.labels))
        }
        None => Some(ServiceEntry::clone(entry)),
    }
}

impl RouteTable {
    /// Decides a request or, for an opaque protocol, a connection to the request's host.
    #[doc(hidden)]
    #[must_use]
    pub fn decide_sample(&self, protocol: Protocol, request: &RequestAttributes<'_>) -> RouteDecision<'_> {
        match protocol.is_http() {
            true => self.match_request(request),
            // Assume TLS, since SNI rules do not apply to other connections.
            false => self.decide_connection(Some(request.host_without_port())),
        }
    }
}

impl RuleExplanation {
    fn new() -> Self {
        Self {
            level: PlanAvailability::Healthy,
            verdict: String::new(),
            rows: Vec::new(),
        }
    }

    fn add_external(
        &mut self,
        view: &View,
        client: &ClientAttributes,
        target: &ExternalTarget,
        now: Timestamp,
    ) -> String {
        match EgressRoutes::compile(view, client).route_to(&target.host, None, target.port, Some(target), now) {
            Ok(route) if route.endpoints.is_empty() => {
                self.level = PlanAvailability::Nobody;
                "outside the mesh, and its subset has no usable endpoint".to_owned()
            }
            Ok(route) if route.tls.is_some() => "outside the mesh, with TLS".to_owned(),
            Ok(_) => "outside the mesh, without TLS".to_owned(),
            Err(policy) => {
                self.level = PlanAvailability::Nobody;
                format!("outside the mesh, and {policy} does not allow it")
            }
        }
    }

    /// Like [`Self::add_destination`], but the share goes to the first fallback that is up while the target is down.
    fn add_with_fallbacks<E: HealthObservations>(
        &mut self,
        query: &RouteQuery<'_>,
        target: &RouteTarget,
        to: &str,
        share: f64,
        evidence: impl Fn(&RouteTarget) -> E,
    ) -> String {
        let fallbacks = list_fallbacks(query.view, target, &query.source.client);
        let is_down = !fallbacks.is_empty() && build_plan(query, &evidence(target)).is_down();
        let mut notes = String::new();
        for fallback in &fallbacks {
            let Some(entry) = service_with_subset_endpoints(query.view, fallback, &query.source.client) else {
                continue;
            };
            let (other, name) = (fallback.as_query(query, &entry), fallback.describe());
            if build_plan(&other, &evidence(fallback)).is_down() {
                notes += &format!("; its fallback {name} has no usable endpoint");
            } else if is_down {
                let level = self.level.max(PlanAvailability::LastResort);
                let verdict = self.add_destination(&other, fallback, &name, share, &evidence(fallback));
                self.add_destination(query, target, to, 0.0, &evidence(target));
                self.level = level;
                return format!("{} {FALLBACK_SERVES} {name} serves: {verdict}", target.describe());
            } else {
                notes += &format!("; its fallback {name} is ready");
            }
        }
        self.add_destination(query, target, to, share, &evidence(target)) + &notes
    }

    /// Adds a row per endpoint for one route destination, which gets `share` of the requests. Returns a summary line.
    fn add_destination(
        &mut self,
        query: &RouteQuery<'_>,
        target: &RouteTarget,
        to: &str,
        share: f64,
        evidence: &dyn HealthObservations,
    ) -> String {
        let all = query.view.add_standbys(query.entry).filter(|_| query.subset.is_none());
        let entry = all.as_ref().unwrap_or(query.entry);
        let plan = build_plan(&RouteQuery { entry, ..*query }, evidence);
        self.level = self.level.max(plan.level);
        for candidate in plan.candidates() {
            let mut row = build_unused_endpoint_row(to, &candidate.endpoint, &candidate.reason);
            (row.tier, row.via) = (Some(candidate.tier.clone()), Some(candidate.via.clone()));
            row.percent = candidate.percent * share;
            if is_stand_in(query, &candidate.endpoint) {
                let version = candidate.endpoint.labels.get("version").unwrap_or("unknown");
                row.reason += &format!("; stands in with version {version}");
            }
            self.rows.push(row);
        }
        let excluded = plan
            .excluded
            .iter()
            .map(|out| build_unused_endpoint_row(to, &out.endpoint, &out.reason));
        self.rows.extend(excluded);
        summarize_plan(target, query, &plan) + &describe_policy_limits(&plan)
    }
}

/// Builds a row for an endpoint that receives no traffic.
fn build_unused_endpoint_row(to: &str, endpoint: &Endpoint, reason: &RankReason) -> ExplanationRow {
    ExplanationRow {
        to: to.to_owned(),
        service: endpoint.service.clone(),
        endpoint: endpoint.id.clone(),
        region: endpoint.locality.region.clone(),
        zone: endpoint.locality.zone.clone(),
        cluster: endpoint.cluster.clone(),
        address: std::net::SocketAddr::new(endpoint.address, endpoint.inbound_port).to_string(),
        state: endpoint.state,
        tier: None,
        via: None,
        percent: 0.0,
        reason: reason.to_string(),
    }
}

fn summarize_plan(target: &RouteTarget, query: &RouteQuery<'_>, plan: &FailoverPlan) -> String {
    let (service, from) = (&target.service, &query.source.locality);
    let (endpoints, port) = (query.entry.endpoints.len(), query.port);
    let single = query.single_active_entry().map(ServiceEntry::active_endpoint);
    match (plan.level, &target.subset) {
        (PlanAvailability::Nobody, _) if single == Some(None) => {
            format!(
                "{service} is single-active, and no endpoint is active. Before you promote one, look for a primary \
                 that is in maintenance, is not exported or fails its check"
            )
        }
        (PlanAvailability::Healthy, _) if single.is_some() => {
            let active = plan
                .candidates()
                .map(|it| format!("{} in {}", it.endpoint.id, it.endpoint.locality.region));
            format!(
                "{service} is single-active: all traffic goes to {}",
                active.collect::<String>()
            )
        }
        (PlanAvailability::LastResort, _) if single.is_some() => {
            format!(
                "{service} is single-active, and its active endpoint is unreachable; repair it or promote a standby"
            )
        }
        (PlanAvailability::Nobody, _) if endpoints > 0 => {
            format!("none of the {endpoints} endpoints of {service} can be used")
        }
        (PlanAvailability::Nobody, Some(subset)) => {
            format!("no endpoint of {service} has the labels of subset {subset}; check the labels of its proxies")
        }
        (PlanAvailability::Nobody, None) => format!(
            "{service} has no endpoints; check that its proxies are running, and that it is exported to this region"
        ),
        (PlanAvailability::LastResort, _) => {
            let first = plan.candidates().next();
            let reason = first.map(|first| first.reason.to_string()).unwrap_or_default();
            format!("no healthy endpoint serves {service}:{port}; trying the nearest remaining one: {reason}")
        }
        (PlanAvailability::Healthy, _) => {
            let share_of = |key: &TierKey| -> f64 {
                let tiers = plan.tiers.iter().filter(|tier| tier.key == *key);
                tiers.map(|tier| tier.share).sum()
            };
            let active_tiers = plan.order.iter().filter(|key| share_of(key) > 0.0);
            let shares: Vec<_> = active_tiers
                .map(|key| format!("{key} {:.0} %", share_of(key) * 100.0))
                .collect();
            let mut text = format!("from {from}: {}", shares.join(", "));
            let first_of = |key: &TierKey| plan.tiers.iter().find(|tier| tier.key == *key);
            for tier in plan.order.iter().filter_map(first_of) {
                if tier.keep < 1.0 {
                    let moved = (1.0 - tier.keep) * 100.0;
                    text.push_str(&format!("; a drill moves {moved:.0} % away from {}", tier.key));
                } else if let Some(cause) = tier.steering.diverted {
                    text.push_str(&format!("; {} {cause} and gets only probes", tier.key));
                } else if tier.steering.keep < 1.0 {
                    text.push_str(&format!("; {} has recovered and is ramping back", tier.key));
                } else if tier.share > tier.planned_share {
                    text.push_str(&format!("; trial requests test whether {} does better", tier.key));
                } else if tier.health < 0.999 {
                    text.push_str(&format!("; {} is {:.0} % healthy", tier.key, tier.health * 100.0));
                }
            }
            for tier in &plan.tiers {
                if first_of(&tier.key).is_some_and(|first| tier.keep < first.keep) {
                    let (moved, key) = ((1.0 - tier.keep) * 100.0, &tier.key);
                    text.push_str(&format!("; a drill moves {moved:.0} % away from a part of {key}"));
                }
            }
            if plan.tiers.iter().all(|tier| matches!(tier.key, TierKey::Peer(_))) && query.region.is_none() {
                text.push_str("; no healthy endpoint in the local region");
            }
            text
        }
    }
}

impl FailoverPlan {
    /// Describes each region whose endpoints a FailoverPolicy excludes, with the name of the policy.
    #[must_use]
    pub fn policy_exclusions(&self) -> BTreeSet<String> {
        let reasons = self.excluded.iter().map(|excluded| &excluded.reason);
        let by_policy = reasons.filter(|reason| matches!(reason, RankReason::RegionExcluded(..)));
        by_policy.map(ToString::to_string).collect()
    }

    /// Describes why endpoints are excluded for having no proxy, being on another node or failing their check.
    #[must_use]
    pub fn endpoint_exclusions(&self) -> BTreeSet<String> {
        let reasons = self.excluded.iter().map(|excluded| &excluded.reason);
        let by_rule = reasons.filter(|it| {
            matches!(
                it,
                RankReason::MutualTlsRequired(_) | RankReason::OtherNode | RankReason::Unhealthy
            )
        });
        by_rule.map(|reason| format!("excluded: {reason}")).collect()
    }

    /// Describes each region and cluster that a drill has made unreachable.
    #[must_use]
    pub fn drill_exclusions(&self) -> BTreeSet<String> {
        let reasons = self.excluded.iter().map(|excluded| &excluded.reason);
        let by_drill = reasons.filter(|reason| matches!(reason, RankReason::GatewayOutage(_) | RankReason::LinkCut(_)));
        by_drill.map(ToString::to_string).collect()
    }
}

/// Describes how FailoverPolicies and drills restrict a plan, as clauses to append to its summary.
fn describe_policy_limits(plan: &FailoverPlan) -> String {
    let exclusions = plan.policy_exclusions().into_iter().chain(plan.drill_exclusions());
    let clauses = exclusions.map(|reason| format!("; {reason}"));
    let limit =
        (plan.leave_max < 1.0).then(|| format!("; at most {:.0} % may leave the region", plan.leave_max * 100.0));
    clauses.chain(limit).collect()
}
