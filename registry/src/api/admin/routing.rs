//! Implements `isthmus resolve` and `isthmus why` with the same code that serves live traffic.

mod comparison;
mod host;
mod url;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh::{
    codes::CallVerdict,
    dns,
    model::{ClusterId, Endpoint, Locality, Namespace, RegionId, View, WorkloadId},
    route::{self, NoObservations, RouteQuery, RouteSource, SampleRequest, TargetError, TierKey, matcher},
    runtime::clock,
};
use proto::admin::v1 as pb;

use super::{
    AdminHandler,
    admission::{SimulatedCall, SimulatedCaller},
    source_view::{EjectionCounts, split_by_visibility},
};
use crate::{
    api::fields::{invalid_field, parse_optional},
    error::{RegistryApiError, check_parsed_field},
    node::context::ApiResult,
    store::catalog::CatalogState,
};

impl AdminHandler {
    pub(crate) async fn resolve(&self, request: pb::ResolveRequest) -> ApiResult<pb::ResolveReply> {
        let reading = self.read_catalog(request.read).await?;
        let view = self.context.views.load();
        let config = &self.context.config;
        let from = Locality {
            region: parse_optional("from_region", &request.from_region)?.unwrap_or_else(|| config.region.clone()),
            zone: parse_optional("from_zone", &request.from_zone)?.unwrap_or_else(|| config.node.zone.clone()),
        };
        let origin = dns::QueryContext {
            from: &from,
            now: clock::wall(),
            shuffle: 0,
            ttl: u32::try_from(config.dns.ttl.as_secs()).unwrap_or(u32::MAX),
            pods: None,
            search: None,
        };
        let resolved = dns::resolve_for_display(&view, &request.name, origin);
        let source = source_from_locality(&reading.state, from);
        let endpoints = resolve_target(&request.name, &view, &source.cluster)
            .map(|target| endpoints_by_preference(&view, &target, &source));
        Ok(pb::ResolveReply {
            code: resolved.code.to_owned(),
            records: resolved.records,
            // A name outside the mesh has no endpoints; the reply's `code` field says so.
            endpoints: endpoints.unwrap_or_default(),
            position: Some(reading.position),
        })
    }

    pub(crate) async fn why(&self, request: pb::WhyRequest) -> ApiResult<pb::WhyReply> {
        let reading = self.read_catalog(request.read).await?;
        let source = self.resolve_source(&reading.state, &request.source)?;
        if request.destination.contains("://") {
            let reply = self.explain_url(&reading.state, &request, source).await?;
            let position = Some(reading.position);
            return Ok(pb::WhyReply { position, ..reply });
        }
        let view = self.context.views.load();
        let not_found = || RegistryApiError::NotFound {
            what: "service",
            id: request.destination.clone(),
            hint: "isthmus services lists them",
        };
        let target = resolve_target(&request.destination, &view, &source.cluster);
        if matches!(
            target,
            Err(TargetError::Unknown(_) | TargetError::Name(_) | TargetError::Address(_))
        ) && let Some(reply) = Box::pin(self.explain_host(&reading.state, &request, &source)).await?
        {
            let position = Some(reading.position);
            return Ok(pb::WhyReply { position, ..reply });
        }
        let target = match target {
            Err(TargetError::Unknown(_) | TargetError::Address(_)) => return Err(not_found()),
            target => check_parsed_field("destination", target)?,
        };
        let (_, entry) = view.service(&target.service).ok_or_else(not_found)?;
        let headers = request.headers.iter().map(String::as_str);
        let question = SampleRequest::new(&request.destination, &request.method, &request.path, headers);
        let question = check_parsed_field("request", question)?;
        let (own, origin) = (&self.context.config.region, &source.locality.region);
        let (mut entry, mut hidden, mut ejected) = (entry.clone(), Vec::new(), EjectionCounts::default());
        if origin == own {
            ejected = self.collect_ejections(&reading.state, &request.source).await;
        } else {
            let (shown, others) = split_by_visibility(origin, own, &entry);
            (entry, hidden) = (Arc::new(shown), others);
        }
        let query = RouteQuery::for_target(&view, &entry, &target, &source, &[], clock::wall());
        let evidence = |target: &route::RouteTarget| ejected.for_route(&view, &source, target);
        let explanation = route::explain_routing(&query, &target, &question.routing_attributes(), None, evidence);
        let hidden = hidden.iter().map(|(endpoint, reason)| pb::Candidate {
            endpoint: Some(endpoint.as_ref().into()),
            reason: reason.clone(),
            ..pb::Candidate::default()
        });
        let mut verdict = explanation.verdict.clone();
        verdict.extend(ejected.describe_errors_everywhere(&explanation.rows));
        verdict += &comparison::describe_comparison(&view, &explanation.rows, &ejected.figures);
        verdict.extend(describe_partial_view(own, origin));
        let caller = self.resolve_caller(&reading.state, &request, &source)?;
        let client = source.client.placed_in(&source.locality, &source.cluster);
        let table = route::RouteTable::compile(&view, &entry, &target, &client);
        let targets = match table.decide_sample(target.protocol, &question.routing_attributes()) {
            route::RouteDecision::Rule(rule, _) => list_weighted_targets(rule),
            route::RouteDecision::Free => vec![&target],
            route::RouteDecision::Nobody => Vec::new(),
        };
        let is_backend = |endpoint: &&Endpoint| targets.iter().any(|it| it.service == endpoint.service);
        let reached = list_reached_endpoints(&view, &explanation.rows).filter(is_backend);
        let mut candidates = build_candidates(&view, &explanation.rows, &ejected);
        candidates.extend(hidden);
        let call = SimulatedCall {
            view: &view,
            target: &target,
            caller: &caller,
            from: origin,
            request: &request,
            sample: &question,
        };
        let mut admissions = call.authorize_per_endpoint(reached);
        authorize_fallbacks(&call, &targets, &source, &mut admissions);
        Ok(pb::WhyReply {
            admissions,
            caller: caller.display_name(),
            candidates,
            verdict,
            rule: explanation.rule.clone().unwrap_or_default(),
            position: Some(reading.position),
        })
    }

    /// The caller given in the request or, by default, the identity of the source workload.
    fn resolve_caller(
        &self,
        state: &CatalogState,
        request: &pb::WhyRequest,
        source: &RouteSource,
    ) -> ApiResult<SimulatedCaller> {
        let workload = WorkloadId::parse(&request.source).ok();
        if request.caller.is_empty()
            && let Some(hold) = workload.and_then(|id| state.workload(&id))
        {
            return Ok(SimulatedCaller::Known(hold.lease.identity.clone()));
        }
        let bundle = state.bundles().find(|it| *it.region() == source.locality.region);
        let domain = bundle.map_or(&self.context.trust_domain, |bundle| bundle.trust_domain());
        SimulatedCaller::parse(&request.caller, domain)
    }

    /// Resolves a local workload ID or `<region>[/<zone>]`.
    fn resolve_source(&self, state: &CatalogState, text: &str) -> ApiResult<RouteSource> {
        let workload = WorkloadId::parse(text).ok();
        if let Some(hold) = workload.as_ref().and_then(|id| state.workload(id)) {
            return Ok(RouteSource {
                locality: Locality {
                    region: self.context.config.region.clone(),
                    zone: hold.lease.zone.clone(),
                },
                cluster: hold.lease.cluster.clone(),
                client: route::ClientAttributes {
                    namespace: Some(hold.lease.namespace.clone()),
                    labels: hold.lease.labels.clone(),
                },
            });
        }
        let (region, zone) = text.split_once('/').unwrap_or((text, ""));
        if text.parse().is_ok_and(|name| state.service(&name).is_some()) {
            let reason = format!("{text} is a service; specify the client's region or a workload id");
            return Err(invalid_field("source", reason));
        }
        let region: RegionId = check_parsed_field("source", region.parse())?;
        if region != self.context.config.region && state.peer(&region).is_none() {
            return Err(RegistryApiError::NotFound {
                what: "workload or region",
                id: text.to_owned(),
                hint: "give a workload id of this region, or <region>[/<zone>]",
            });
        }
        let zone = parse_optional("source", zone)?.unwrap_or_else(|| self.context.config.node.zone.clone());
        Ok(source_from_locality(state, Locality { region, zone }))
    }
}

fn find_endpoint<'a>(view: &'a View, row: &'a route::ExplanationRow) -> Option<&'a Endpoint> {
    let own = view.service(&row.service)?.1.endpoints.get(&row.endpoint);
    // A standby that a role label hides is an endpoint of another service.
    let mut neighbors = view.services_in(row.service.namespace().as_str());
    let found = own.or_else(|| neighbors.find_map(|(_, it)| it.endpoints.get(&row.endpoint)));
    Some(found?.as_ref())
}

fn list_reached_endpoints<'a>(view: &'a View, rows: &'a [route::ExplanationRow]) -> impl Iterator<Item = &'a Endpoint> {
    let reached = rows.iter().filter(|row| row.tier.is_some());
    reached.filter_map(move |row| find_endpoint(view, row))
}

fn list_weighted_targets(entry: &route::RouteEntry) -> Vec<&route::RouteTarget> {
    let used = std::iter::zip(entry.rule.action.backends(), &entry.targets).filter(|(it, _)| it.weight > 0);
    used.filter_map(|(_, target)| target.as_ref()).collect()
}

/// Evaluates the policies of a rule's backends, and of their fallbacks.
fn authorize_backends(
    view: &View,
    targets: &[&route::RouteTarget],
    caller: &SimulatedCaller,
    source: &RouteSource,
    request: &pb::WhyRequest,
    rows: &[route::ExplanationRow],
) -> ApiResult<Vec<pb::Admission>> {
    let (mut admissions, mut seen) = (Vec::new(), BTreeSet::new());
    for &target in targets {
        let request = redirect_request(request, target);
        let headers = request.headers.iter().map(String::as_str);
        let sample = SampleRequest::new(&request.destination, &request.method, &request.path, headers);
        let call = SimulatedCall {
            view,
            target,
            caller,
            from: &source.locality.region,
            request: &request,
            sample: &check_parsed_field("request", sample)?,
        };
        if seen.insert((&target.service, target.port)) {
            let reached = list_reached_endpoints(view, rows).filter(|it| it.service == target.service);
            admissions.extend(call.authorize_per_endpoint(reached));
        }
        authorize_fallbacks(&call, &[target], source, &mut admissions);
    }
    Ok(admissions)
}

/// Adds the verdicts of the fallbacks, also while they are not in use: a denial should show before the outage.
fn authorize_fallbacks(
    call: &SimulatedCall<'_>,
    targets: &[&route::RouteTarget],
    source: &RouteSource,
    admissions: &mut Vec<pb::Admission>,
) {
    for fallback in targets
        .iter()
        .flat_map(|it| route::list_fallbacks(call.view, it, &source.client))
    {
        let Some(entry) = route::service_with_subset_endpoints(call.view, &fallback, &source.client) else {
            continue;
        };
        let request = redirect_request(call.request, &fallback);
        let call = SimulatedCall {
            target: &fallback,
            request: &request,
            ..*call
        };
        let judged: BTreeSet<String> = admissions.iter().flat_map(|it| &it.endpoints).cloned().collect();
        let endpoints = entry.endpoints.values().filter(|it| !judged.contains(it.id.as_str()));
        for mut admission in call.authorize_per_endpoint(endpoints.map(Arc::as_ref)) {
            // An empty text means that there are no policies.
            if !admission.text.is_empty() && admission.verdict != CallVerdict::Unknown {
                admission.text += &format!(" (fallback {})", fallback.service);
            }
            admissions.push(admission);
        }
    }
}

fn redirect_request(request: &pb::WhyRequest, to: &route::RouteTarget) -> pb::WhyRequest {
    pb::WhyRequest {
        destination: format!("{}:{}", to.service, to.port),
        ..request.clone()
    }
}

fn describe_partial_view(own: &RegionId, origin: &RegionId) -> Option<String> {
    (origin != own).then(|| {
        format!("; {own} has only a partial view of {origin}: run the command against that region's registry, too")
    })
}

fn build_candidates(view: &View, rows: &[route::ExplanationRow], ejected: &EjectionCounts) -> Vec<pb::Candidate> {
    let mut peers = BTreeMap::new();
    let is_report_only = |row: &route::ExplanationRow| {
        route::FailoverPolicies::for_service(view, &row.service)
            .evidence()
            .is_report_only
    };
    let candidate = |row: &route::ExplanationRow| pb::Candidate {
        endpoint: find_endpoint(view, row).map(Into::into),
        to: row.to.clone(),
        tier: row.tier.as_ref().map(|tier| number_tier(tier, &mut peers)),
        percent: row.percent,
        reason: ejected
            .reason(&row.endpoint, is_report_only(row))
            .unwrap_or_else(|| row.reason.clone()),
        via_gateway: match &row.via {
            Some(route::EndpointPath::Gateway(cluster)) => format_gateway_ids(view, cluster),
            Some(route::EndpointPath::Direct) | None => String::new(),
        },
    };
    rows.iter().map(candidate).collect()
}

/// Resolves a destination. Unqualified names use the `default` namespace, since an operator has none.
fn resolve_target(text: &str, view: &View, cluster: &ClusterId) -> Result<route::RouteTarget, TargetError> {
    let own = Namespace::parse("default").expect("a label");
    matcher::resolve_target(text, view, &own, cluster)
}

/// A client of which only the locality is known.
fn source_from_locality(state: &CatalogState, locality: Locality) -> RouteSource {
    RouteSource {
        cluster: guess_client_cluster(state, &locality).unwrap_or_else(|| placeholder_cluster(&locality.region)),
        locality,
        client: route::ClientAttributes::default(),
    }
}

fn endpoints_by_preference(
    view: &View,
    target: &route::RouteTarget,
    source: &RouteSource,
) -> Vec<proto::registry::v1::Endpoint> {
    let Some((_, entry)) = view.service(&target.service) else {
        return Vec::new();
    };
    let query = RouteQuery::for_target(view, entry, target, source, &[], clock::wall());
    let plan = route::build_plan(&query, &NoObservations);
    plan.candidates().map(|it| (&*it.endpoint).into()).collect()
}

/// Guesses a client's cluster from its locality: one with endpoints in the zone, else in the region, else with a
/// gateway there.
fn guess_client_cluster(state: &CatalogState, locality: &Locality) -> Option<ClusterId> {
    let in_region = || state.all_endpoints().filter(|it| it.locality.region == locality.region);
    let in_zone = in_region().find(|endpoint| endpoint.locality.zone == locality.zone);
    let cluster = in_zone.or_else(|| in_region().next()).map(|it| it.cluster.clone());
    let gateway = || state.gateways().find(|gateway| gateway.region == locality.region);
    cluster.or_else(|| Some(gateway()?.cluster.clone()))
}

/// A placeholder cluster with no endpoints, so that all traffic goes through gateways.
fn placeholder_cluster(region: &RegionId) -> ClusterId {
    let name: String = format!("outside-{region}").chars().take(63).collect();
    ClusterId::parse(name.trim_end_matches('-')).expect("a truncated prefix plus region ID is a valid label")
}

fn format_gateway_ids(view: &View, cluster: &ClusterId) -> String {
    let ids: Vec<_> = view.gateways_into(cluster).map(|gateway| gateway.id.as_str()).collect();
    ids.join(", ")
}

/// Numbers the peers from 2, in the order in which they first appear. `peers` collects them.
fn number_tier(tier: &TierKey, peers: &mut BTreeMap<RegionId, u32>) -> u32 {
    let next = u32::try_from(peers.len() + 2).unwrap_or(u32::MAX);
    match tier {
        TierKey::Zone => 0,
        TierKey::Region => 1,
        TierKey::Peer(region) => *peers.entry(region.clone()).or_insert(next),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_regions_get_locality_tiers_after_the_local_region() {
        let region = |name| RegionId::parse(name).expect("valid");
        let mut peers = BTreeMap::new();
        assert_eq!(number_tier(&TierKey::Peer(region("us")), &mut peers), 2);
        assert_eq!(number_tier(&TierKey::Zone, &mut peers), 0);
        assert_eq!(number_tier(&TierKey::Region, &mut peers), 1);
        assert_eq!(number_tier(&TierKey::Peer(region("ap")), &mut peers), 3);
    }

    #[test]
    fn placeholder_cluster_is_valid_for_long_region_id() {
        let region = RegionId::parse(&"a".repeat(63)).expect("valid");
        assert!(placeholder_cluster(&region).as_str().starts_with("outside-a"));
    }
}
