//! Drives rollouts on the leader. Each state change is one commit, so a new leader resumes where the old one stopped.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh::{
    model::{EndpointState, Labels, ObjectId, RegionId, ServiceName, View},
    route,
    rules::{
        ParsedObject, Spec,
        rollout::{RolloutPhase, RolloutProgress, RolloutSpec},
    },
    traffic::{RequestStats, TrafficEdge},
};
use proto::admin::v1::TrafficRequest;
use tracing::{info, warn};

use super::decide::{OperatorCommand, RECENT_WINDOW, RolloutInputs, RolloutObservations, next_rollout_state};
use crate::{
    measurements::traffic::HEALTH_WINDOW,
    node::{
        cluster_rpc::NodeClients,
        context::{ApiResult, NodeContext},
        environment::delayed_interval,
    },
    store::catalog::{CatalogCommand, CatalogState, ObjectChange, ObjectHistory},
};

const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// No other version serves in a step of 100 %, so its callers are those that were served this long before it.
const CALLER_LOOK_BACK: Duration = Duration::from_secs(3600);
/// The author name under which the rollout controller's writes appear in an object's history.
const AUTHOR: &str = "rollout";

/// Reconciles the region's rollouts until it is dropped.
pub(crate) async fn run_rollouts(context: Arc<NodeContext>) {
    let (node_clients, mut tick) = (NodeClients::default(), delayed_interval(RECONCILE_INTERVAL));
    let mut controller = RolloutController { context, node_clients };
    loop {
        tick.tick().await;
        if controller.context.replica.clock_guard().plausible_time().is_some()
            && let Err(error) = controller.reconcile_all().await
        {
            warn!(%error, "cannot reconcile rollouts; retrying");
        }
    }
}

struct RolloutController {
    context: Arc<NodeContext>,
    node_clients: NodeClients,
}

/// Looks up one rollout's Rollout, RolloutState and RolloutOrder objects.
struct RolloutObjects<'a> {
    state: &'a CatalogState,
    /// ID of the Rollout object.
    id: &'a ObjectId,
}

impl RolloutObjects<'_> {
    fn id_for_kind(&self, kind: &str) -> ObjectId {
        let (namespace, region) = (self.id.namespace().clone(), self.id.region().clone());
        ObjectId::new(kind, namespace, self.id.name(), region).expect("only the kind differs, and it is valid")
    }

    /// Whether an object of this kind exists, even if this version cannot parse it.
    fn has_kind(&self, kind: &str) -> bool {
        let hold = self.state.object_history(&self.id_for_kind(kind));
        hold.is_some_and(|hold| hold.newest().body.is_some())
    }

    /// The stored object of this kind and its parsed spec.
    fn parsed_object(&self, kind: &str) -> Option<(&ObjectHistory, Spec)> {
        let id = self.id_for_kind(kind);
        let hold = self.state.object_history(&id)?;
        Some((hold, ParsedObject::parse(hold.object(&id)?).rule))
    }

    fn operator_command(&self) -> Option<OperatorCommand> {
        let (hold, Spec::Order(order)) = self.parsed_object("RolloutOrder")? else {
            return None;
        };
        let newest = hold.newest();
        Some(OperatorCommand {
            number: newest.number,
            order,
            by: newest.by.clone(),
        })
    }
}

impl RolloutController {
    async fn fetch_edges(&mut self, service: &ServiceName, span: Duration) -> Vec<(TrafficEdge, RequestStats)> {
        let request = TrafficRequest {
            // Use at least 1 ms, because a zero window selects the default of one minute.
            within_ms: u64::try_from(span.as_millis()).unwrap_or(u64::MAX).max(1),
            service: service.to_string(),
            ..TrafficRequest::default()
        };
        let responses = self
            .node_clients
            .query_traffic_with_client_errors(&self.context, &request)
            .await;
        let (_, mut edges) = self.context.traffic.counts_by_edge(span, Some(service));
        let reported = responses.iter().flat_map(|reply| &reply.traffic);
        edges.extend(reported.filter_map(|message| TrafficEdge::from_proto(message).ok()));
        edges
    }

    /// Applies [`count_new_denials`] to the last `span`.
    async fn fetch_denials(&mut self, state: &RolloutProgress, version: &str, span: Duration) -> u64 {
        let edges = self.fetch_edges(&state.service, span).await;
        let mut earlier = Vec::new();
        if state.weight == 100 && edges.iter().any(|(_, counts)| counts.outcomes().denied > 0) {
            let age = self.context.now().since(state.since);
            earlier = self.fetch_edges(&state.service, age + CALLER_LOOK_BACK).await;
        }
        count_new_denials(&edges, &earlier, version)
    }

    /// Counts the region's requests to one version of a service over `span`, grouped by serving region. Client errors
    /// count as failures as far as they exceed those of the other versions in their region.
    async fn fetch_request_counts(
        &mut self,
        RolloutProgress { service, weight, .. }: &RolloutProgress,
        version: &str,
        span: Duration,
    ) -> BTreeMap<Box<str>, RequestStats> {
        let mut edges = self.fetch_edges(service, span).await;
        let (mut sums, mut others) = (BTreeMap::<_, RequestStats>::new(), BTreeMap::new());
        for (edge, counts) in &mut edges {
            counts.take_refusals();
            let sums = if *edge.callee.version == *version {
                &mut sums
            } else {
                &mut others
            };
            sums.entry(edge.callee.region.clone()).or_default().merge(counts);
        }

        // Requests that a header selects are not like the others.
        for (region, counts) in sums.iter_mut().filter(|_| *weight > 0) {
            if let Some(part) = counts.excess_client_errors(others.get(region).into_iter()) {
                counts.fail_client_errors(part);
            }
        }
        sums
    }

    async fn reconcile_all(&mut self) -> ApiResult<()> {
        let replica = &self.context.replica;
        let is_of_rollouts =
            |id: &ObjectId| id.kind().starts_with("Rollout") && *id.region() == self.context.config.region;
        if !replica.position().is_leader || !replica.state().object_histories().any(|(id, _)| is_of_rollouts(id)) {
            return Ok(());
        }
        // A new leader may not have applied all of its predecessor's commits yet.
        replica.linearize().await?;
        let state = replica.state();
        let ids = state.object_histories().filter(|(id, _)| is_of_rollouts(id));
        let ids = ids.filter(|(_, hold)| hold.newest().body.is_some());
        let ids: Vec<_> = ids.map(|(id, _)| id.clone()).collect();
        self.node_clients.retry_unresponsive_nodes();
        for id in ids {
            let objects = RolloutObjects { state: &state, id: &id };
            let done = match id.kind() {
                "Rollout" => self.reconcile_rollout(&objects).await,
                // The Rollout was deleted; remove its leftover objects.
                _ if !objects.has_kind("Rollout") => self.write_if_unchanged(&state, id.clone(), None).await,
                _ => Ok(()),
            };
            if let Err(error) = done {
                warn!(object = %id, %error, "cannot reconcile rollout; retrying");
            }
        }
        Ok(())
    }

    async fn reconcile_rollout(&mut self, objects: &RolloutObjects<'_>) -> ApiResult<()> {
        let Some((hold, Spec::Rollout(plan))) = objects.parsed_object("Rollout") else {
            return Ok(());
        };
        let before = match objects.parsed_object("RolloutState") {
            Some((_, Spec::Split(split))) => Some(split.progress.clone()),
            _ => None,
        };
        let ordered = objects.operator_command();
        let seen = self.collect_observations(objects, &plan, before.as_ref()).await;
        let next = next_rollout_state(&RolloutInputs {
            plan: &plan,
            generation: hold.newest().number,
            state: before.as_ref(),
            command: ordered.as_ref(),
            observed: &seen,
            now: self.context.now(),
        });
        if before.as_ref() == Some(&next) {
            return Ok(());
        }
        let id = objects.id_for_kind("RolloutState");
        self.write_if_unchanged(objects.state, id, Some(&next)).await?;
        info!(rollout = %objects.id, phase = next.phase.as_str(), weight = next.weight, reason = next.reason, "rollout");
        Ok(())
    }

    /// Writes or deletes an object, unless it has changed since `seen`.
    async fn write_if_unchanged(
        &self,
        seen: &CatalogState,
        id: ObjectId,
        state: Option<&RolloutProgress>,
    ) -> ApiResult<()> {
        let expected = seen.object_history(&id).map_or(0, |hold| hold.newest().number);
        let change = ObjectChange {
            about: state.iter().map(|it| it.service.clone()).collect(),
            body: state.map(|it| it.to_object(id.namespace(), id.name()).to_string().into()),
            id,
            by: AUTHOR.to_owned(),
            expected: Some(expected),
        };
        let command = CatalogCommand::ChangeObject(Box::new(change));
        self.context.propose(command).await.map(drop)
    }

    async fn collect_observations(
        &mut self,
        objects: &RolloutObjects<'_>,
        plan: &RolloutSpec,
        before: Option<&RolloutProgress>,
    ) -> RolloutObservations {
        let context = Arc::clone(&self.context);
        let view = context.views.load();
        let labels = |name: &str| -> Labels {
            let entry = view.entry_of(&plan.service);
            let (own, anybody) = (Some(&context.config.region), route::ClientAttributes::default());
            let subset = entry.and_then(|entry| route::find_subset(entry, own, &plan.service, &anybody, name));
            let by_version = || [("version", name)].into_iter().collect();
            subset.map_or_else(by_version, |subset| subset.labels.clone())
        };
        let (from, to) = (labels(&plan.from), labels(&plan.to));
        // In a region-by-region rollout, only local endpoints of the new version count.
        let own = (!plan.regions.is_empty()).then_some(&context.config.region);
        let count_ready = |labels: &Labels, region: Option<&RegionId>| {
            let endpoints = objects.state.endpoints(&plan.service);
            let ready = endpoints.filter(|it| it.state == EndpointState::Ready && it.labels.has_all(labels));
            ready
                .filter(|it| region.is_none_or(|id| it.locality.region == *id))
                .count()
        };
        let mut seen = RolloutObservations {
            preceding_region: preceding_region_progress(&view, plan, &context.config.region),
            blocked: route::explain_blocked_rollout(&view, &plan.service, objects.id),
            ready: (count_ready(&from, None), count_ready(&to, own)),
            ..RolloutObservations::default()
        };
        let Some(version) = to.get("version").filter(|version| from.get("version") != Some(version)) else {
            seen.blocked = Some(format!(
                "subsets {} and {} do not differ in the label version, so their requests cannot be distinguished",
                plan.from, plan.to
            ));
            return seen;
        };
        let is_measured = |state: &&RolloutProgress| {
            state.step > 0 && matches!(state.phase, RolloutPhase::Progressing | RolloutPhase::Paused)
        };
        if let Some(state) = before.filter(is_measured) {
            let span = context.now().since(state.since);
            seen.by_region = self.fetch_request_counts(state, version, span).await;
            seen.by_region.values().for_each(|counts| seen.step.merge(counts));
            if let Some(step) = plan.steps.get(state.step - 1).filter(|it| span >= it.hold) {
                // A few requests that passed early in the step must not hold it forever.
                let window = match seen.step.requests() {
                    0 => span,
                    _ => step.hold.max(span / 2),
                };
                seen.denied = self.fetch_denials(state, version, window).await;
            }
            if span > RECENT_WINDOW {
                seen.by_region = self.fetch_request_counts(state, version, RECENT_WINDOW).await;
            }
            seen.by_region.values().for_each(|counts| seen.recent.merge(counts));
            if seen.recent.waiting.overdue > 0 {
                seen.latest_by_region = self.fetch_request_counts(state, version, HEALTH_WINDOW).await;
            }
        }
        seen
    }
}

/// Counts the requests that `version` denied, if none passed, to callers that are served in `edges` or `earlier`. A caller
/// that is denied everywhere must not be able to stop a rollout.
fn count_new_denials(
    edges: &[(TrafficEdge, RequestStats)],
    earlier: &[(TrafficEdge, RequestStats)],
    version: &str,
) -> u64 {
    let new = edges.iter().filter(|(edge, _)| *edge.callee.version == *version);
    let mut passed = RequestStats::default();
    new.clone().for_each(|(_, counts)| passed.merge(counts));
    passed.take_refusals();
    if passed.requests() > 0 {
        return 0;
    }
    let served = edges.iter().chain(earlier).filter(|(_, counts)| counts.served() > 0);
    let callers: BTreeSet<_> = served.map(|(edge, _)| &edge.caller).collect();
    let known = new.filter(|(edge, _)| callers.contains(&edge.caller));
    known.map(|(_, counts)| counts.outcomes().denied).sum()
}

/// Returns the region that precedes this one in the rollout plan, and its progress as exported to this region. A region
/// that the plan does not list goes last.
fn preceding_region_progress(
    view: &View,
    plan: &RolloutSpec,
    own: &RegionId,
) -> Option<(RegionId, Option<RolloutProgress>)> {
    let region = plan.regions.iter().take_while(|region| *region != own).last()?;
    let entry = view.entry_of(&plan.service);
    let mut rulings = entry.into_iter().flat_map(|entry| entry.rulings.values());
    let state = rulings.find_map(|ruling| match &ruling.rule {
        Spec::Split(split) if ruling.object.id.region() == region => Some(split.progress.clone()),
        _ => None,
    });
    Some((region.clone(), state))
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{TrafficCallee, TrafficCaller};

    use super::*;

    #[test]
    fn denials_count_only_for_callers_that_are_or_were_served() {
        let rows = [("web", "v1", 0), ("web", "v2", 5), ("job", "v1", 5), ("job", "v2", 5)];
        let edges = rows.map(|(account, version, denied)| {
            let callee = TrafficCallee::new("pay.shop".parse().unwrap(), version, "eu");
            let caller = TrafficCaller::Account("shop".parse().unwrap(), account.parse().unwrap());
            let mut counts = RequestStats::default();
            counts.times.add_to_bucket(1, 5);
            counts.failed.insert("denied".into(), denied);
            (TrafficEdge { callee, caller }, counts)
        });
        assert_eq!(count_new_denials(&edges, &[], "v2"), 5);
        assert_eq!(count_new_denials(&edges[1..2], &edges, "v2"), 5, "at 100 %");
        assert_eq!(count_new_denials(&edges[3..], &edges, "v2"), 0, "never served");
        let mut mixed = edges;
        mixed[1].1.times.add_to_bucket(1, 1);
        assert_eq!(count_new_denials(&mixed, &[], "v2"), 0, "one request passed");
    }
}
