//! Measures a drill on the leader: collects what the clients of all regions experience, evaluates the guards, and gives
//! the verdict. It neither starts nor ends a drill.

mod attribution;
mod checkpoint;
mod collect;
mod edge_gateway;
mod measurements;
mod placement;
mod series;
mod source;
mod tally;
mod users;

use std::time::Duration;

use futures_util::future::join_all;
use mesh::{
    codes::VerdictCause,
    model::{EndpointState, RegionId, ServiceName},
    route::{
        scope_contains,
        what_if::{is_member, list_pinned},
    },
    rules::drill_effect::exported_with,
    traffic::{
        TrafficCaller,
        guard::{BASELINE_WINDOWS, DrillGuard, DrillStats, GuardBreach, NO_DATA_TIMEOUT, build_flag_guards},
        verdict::{
            DrillEvidence, EffectEvidence, SUCCEEDED, describe_pinned as name_first_services, find_harm, judge_drill,
        },
    },
};
use proto::{
    admin::v1 as pb,
    federation::v1::{DrillTrafficAnswer, DrillTrafficQuery},
};

pub(crate) use self::collect::serve_peer_query;
use self::{
    collect::SharedServices,
    edge_gateway::EdgeGatewayTally,
    tally::{
        DrillTally, REPORT_INTERVAL_MS, count_crossed, evacuation_scope, injected_fault, is_paused, link_cut,
        since_start,
    },
};
use crate::{node::context::NodeContext, store::catalog::CatalogState};

/// When endpoint loads are fetched as a baseline: after proxies have reported what came before the drill, and before
/// the drill itself dominates them.
const LOAD_BASELINE_MS: std::ops::Range<u64> = 300..3_000;

/// The state of the link that a drill cuts.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct LinkHistory {
    #[prost(bool, tag = "1")]
    was_up_before: bool,
    #[prost(bool, tag = "2")]
    went_down: bool,
    #[prost(bool, tag = "3")]
    came_back: bool,
}

/// The measurements of one drill.
#[derive(Default)]
pub(crate) struct DrillMonitor {
    tally: DrillTally,
    /// `None` after `resume`, until the next poll.
    guards: Option<Vec<DrillGuard>>,
    /// The breach that ended the drill.
    breach: Option<GuardBreach>,
    link: LinkHistory,
    /// When this node began to poll, or a proxy of this region was last heard.
    proxies_heard_at_ms: Option<u64>,
}

impl DrillMonitor {
    /// Call this before the effect starts. Each node takes the baseline of its own clients when it learns of the drill.
    pub(crate) async fn prepare(context: &NodeContext, run: &pb::DrillRun) -> Self {
        let mut monitor = Self::default();
        monitor.load_catalog(context, run);
        monitor.link.was_up_before = is_cut_link_up(context, run);
        let own = context.config.region.to_string();
        let loads = collect::fetch_loads(context, &monitor.build_query(run, &own, 0)).await;
        monitor.tally.regions.entry(own).or_default().set_loads(&loads);
        monitor
    }

    /// Collects new counts, within a second. Returns a verdict if the drill must end now, as failed.
    pub(crate) async fn poll(&mut self, context: &NodeContext, run: &pb::DrillRun) -> Option<pb::DrillVerdict> {
        if self.guards.is_none() {
            self.load_catalog(context, run);
        }
        let (state, own) = (context.replica.state(), context.config.region.to_string());
        let now_ms = since_start(run, context.now().0);
        if run.ended_at_ms == 0 {
            let is_up = is_cut_link_up(context, run);
            let is_ending = now_ms + REPORT_INTERVAL_MS >= since_start(run, run.ends_at_ms);
            self.link.came_back |= self.link.went_down && is_up && !is_ending;
            self.link.went_down |= !is_up;
        }
        self.tally
            .edge_gateway
            .iter_mut()
            .for_each(|it| it.add_replicas(&state));
        let mut peers = Vec::new();
        for peer in state.peers().map(|peer| &peer.record.region) {
            let shared = SharedServices::with_peer(&state, peer);
            let is_relevant = self.is_peer_relevant(context, run, peer, &shared);
            let receives = run.spec.as_ref().is_some_and(|it| receives_effect(&state, it, peer));
            // The clients of a peer feel a fault without learning of it.
            let is_faulted = is_relevant && injected_fault(run).is_some();
            if receives || is_faulted {
                self.tally.regions.entry(peer.to_string()).or_default().is_relevant = is_relevant;
            }
            if receives {
                peers.push((peer, shared, self.build_query(run, peer.as_str(), now_ms)));
            }
        }
        self.tally.regions.entry(own.clone()).or_default().is_relevant = true;
        let from_peers = join_all(peers.into_iter().map(|(peer, shared, query)| async move {
            (
                peer.to_string(),
                collect::fetch_peer(context, peer, &shared, query).await,
            )
        }));
        let query = self.build_query(run, &own, now_ms);
        let (own_answer, mut answers) = tokio::join!(Box::pin(collect::fetch_own_region(context, &query)), from_peers);
        let has_heartbeats = own_answer.reports.iter().any(|report| report.has_heartbeats);
        let is_measured = has_heartbeats || state.workloads().next().is_none();
        answers.push((own, own_answer));
        self.add_answers(run, since_start(run, context.now().0), &answers, is_measured)
    }

    /// For a drill that ran to its planned end: its outcome, and why.
    pub(crate) fn verdict(&self, run: &pb::DrillRun) -> (&'static str, pb::DrillVerdict) {
        let mut missing = self.list_missing(run).into_iter();
        let (outcome, mut verdict) = judge_drill(&DrillEvidence {
            guards: self.guards(),
            baseline: &self.tally.baseline,
            stats: self.tally.guarded(),
            latest: &self.tally.latest,
            pinned: &list_pinned(run.prediction.as_ref()),
            effect: self.collect_effect_evidence(run),
            streams: self.tally.collect_streams(run),
            unmeasured: missing.find(|missing| missing.is_decisive).map(|missing| missing.text),
        });

        if let Some(resumed) = &self.tally.resumed {
            let count_failed = |stats: &DrillStats| stats.all.values().map(|it| it.slo_misses(None)).sum::<u64>();
            let excused = count_failed(&self.tally.whole).saturating_sub(count_failed(resumed));
            verdict.text += &format!("; not counted: the promotion, during which {excused} requests failed");
        }

        let untested = self.tally.list_untested(run);
        if let (SUCCEEDED, Some(&first)) = (outcome, untested.first()) {
            verdict.text += &format!("; not tested: {}", name_first_services(&untested));
            first.clone_into(&mut verdict.service);
        }
        (outcome, verdict)
    }

    /// Whether the verdict needs the counts of a peer that the drill disconnected, and they have not arrived yet.
    pub(crate) fn is_awaiting_peer(&self, run: &pb::DrillRun) -> bool {
        let peer = link_cut(run).and_then(|cut| self.tally.regions.get(&cut.peer));
        peer.is_some_and(|peer| peer.is_relevant && peer.complete_at_ms < Some(self.tally.horizon_ms(run)))
    }

    fn guards(&self) -> &[DrillGuard] {
        self.guards.as_deref().unwrap_or_default()
    }

    fn load_catalog(&mut self, context: &NodeContext, run: &pb::DrillRun) {
        let flags = run.spec.as_ref().and_then(|spec| spec.guards.as_ref());
        let mut guards = flags.map(build_flag_guards).unwrap_or_default();
        let objectives = context
            .objectives
            .list(&context.views.load(), context.now(), &context.traffic);
        guards.extend(objectives.iter().map(DrillGuard::from));
        self.guards = Some(guards);
        self.tally.edge_gateway = EdgeGatewayTally::new(&context.replica.state(), run);
        if let Some(scope) = evacuation_scope(run) {
            let state = context.replica.state();
            let ready = state.all_endpoints().filter(|it| it.state == EndpointState::Ready);
            let (scoped, view) = (
                Vec::from_iter(ready.filter(|it| scope_contains(scope, it))),
                context.views.load(),
            );
            self.tally.scoped = scoped.iter().map(|it| it.service.to_string()).collect();
            let members = scoped.iter().filter(|it| is_member(&view, it));
            self.tally.with_members = members.map(|it| it.service.to_string()).collect();
        }
    }

    fn build_query(&self, run: &pb::DrillRun, region: &str, now_ms: u64) -> DrillTrafficQuery {
        let known = self.tally.regions.get(region);
        let sources = known.into_iter().flat_map(|known| &known.sources);
        let sources = sources.filter(|(_, source)| !source.is_restored);
        let scope = evacuation_scope(run).filter(|scope| scope.region == region);
        let scope = scope.cloned().unwrap_or_default();
        DrillTrafficQuery {
            drill: run.id.clone(),
            origin: run.origin.clone(),
            cursors: sources.map(|(id, source)| (*id, source.cursor)).collect(),
            wants_loads: LOAD_BASELINE_MS.contains(&now_ms) && !known.is_some_and(|known| known.has_loads),
            cluster: scope.cluster,
            zone: scope.zone,
        }
    }

    /// Whether the drill can change what the clients of a service experience.
    fn is_affected(&self, run: &pb::DrillRun, service: &str) -> bool {
        match injected_fault(run) {
            Some(fault) => fault.service == service,
            None => evacuation_scope(run).is_none() || self.tally.scoped.contains(service),
        }
    }

    /// Whether a verdict needs the counts of a peer.
    fn is_peer_relevant(
        &self,
        context: &NodeContext,
        run: &pb::DrillRun,
        peer: &RegionId,
        shared: &SharedServices,
    ) -> bool {
        // Peers never learn of a fault, so only those whose clients call the service count as unmeasured.
        if let Some(fault) = injected_fault(run) {
            return has_called(context, peer, &fault.service);
        }
        match link_cut(run).filter(|cut| cut.peer == peer.as_str()) {
            // A checkpoint may lack the service that made the peer relevant.
            Some(cut) => {
                let was_relevant = self.tally.regions.get(&cut.peer).is_some_and(|it| it.is_relevant);
                cut.data && (was_relevant || shared.iter().any(|service| self.tally.was_called(run, service)))
            }
            None => shared.iter().any(|service| self.is_affected(run, service)),
        }
    }

    /// The deterministic part of a poll. `is_measured` says whether a proxy of this region was heard.
    fn add_answers(
        &mut self,
        run: &pb::DrillRun,
        now_ms: u64,
        answers: &[(String, DrillTrafficAnswer)],
        is_measured: bool,
    ) -> Option<pb::DrillVerdict> {
        self.tally.add_answers(run, now_ms, answers);
        let heard_at_ms = self.proxies_heard_at_ms.filter(|_| !is_measured).unwrap_or(now_ms);
        self.proxies_heard_at_ms = Some(heard_at_ms);
        let flags = run.spec.as_ref().and_then(|spec| spec.guards.as_ref());
        if run.ended_at_ms != 0 || is_paused(run) || flags.is_some_and(|flags| flags.disabled) {
            return None;
        }
        let (stats, elapsed) = (
            [self.tally.guarded(), &self.tally.latest],
            Duration::from_millis(now_ms),
        );
        if let Some(breach) = find_harm(self.guards(), &self.tally.baseline, stats, elapsed) {
            let cause = if breach.guard.is_empty() {
                VerdictCause::NotServed
            } else {
                VerdictCause::Breach
            };
            return Some(self.breach.insert(breach).to_verdict(cause.code()));
        }
        let is_blind = Duration::from_millis(now_ms.saturating_sub(heard_at_ms)) > NO_DATA_TIMEOUT;
        (is_blind && !self.guards().is_empty()).then(|| pb::DrillVerdict {
            cause: VerdictCause::NoMeasurements.into(),
            text: format!(
                "no measurements from the proxies of {} for {} s, so the guards cannot be checked",
                run.origin,
                NO_DATA_TIMEOUT.as_secs()
            ),
            ..pb::DrillVerdict::default()
        })
    }

    fn collect_effect_evidence(&self, run: &pb::DrillRun) -> EffectEvidence {
        let (spec, tally) = (run.spec.clone().unwrap_or_default(), &self.tally);
        if let Some(cut) = spec.cut_link {
            EffectEvidence::LinkCut {
                peer: cut.peer,
                was_cut: self.link.was_up_before && self.link.went_down && !self.link.came_back,
                leaked: tally.leaked,
            }
        } else if let Some(fault) = spec.fault {
            let own = tally.iter_sources().filter(|(region, _)| *region == run.origin);
            let rows = own.flat_map(|(_, source)| &source.total.inbound);
            let faults = rows.filter(|(key, _)| key.0 == fault.service).map(|(_, it)| it.1);
            EffectEvidence::Fault {
                injected: faults.fold(0, u64::saturating_add),
                service: fault.service,
            }
        } else if let Some(edge) = &tally.edge_gateway {
            edge.evidence(tally.horizon_ms(run))
        } else if spec.gateway.is_some() {
            let crossed = tally.iter_sources().map(|(region, source)| {
                count_crossed(region, &source.total.traffic, |[_, server]| server == run.origin)
            });
            EffectEvidence::GatewayOutage { crossed: crossed.sum() }
        } else {
            EffectEvidence::Evacuation(tally.evacuation.clone())
        }
    }
}

/// Whether a drill's effect or override is sent to a peer. Other peers have nothing to report.
fn receives_effect(state: &CatalogState, spec: &pb::DrillSpec, peer: &RegionId) -> bool {
    let is_exported = |service: &ServiceName| state.export_audience(service).includes(peer);
    spec.fault.is_none() && exported_with(spec).iter().all(is_exported)
}

/// Whether a peer has reported requests to this region's endpoints of a service in the last minute.
fn has_called(context: &NodeContext, peer: &RegionId, service: &str) -> bool {
    let state = context.replica.state();
    let (Some(peer), Ok(service)) = (state.peer(peer), ServiceName::parse(service)) else {
        return false;
    };
    let (_, edges) = context.traffic.counts_by_edge(BASELINE_WINDOWS[0], Some(&service));
    let domain = peer.record.bundle.trust_domain();
    let is_peer = |caller: &TrafficCaller| matches!(caller, TrafficCaller::Foreign(id) if id.trust_domain() == *domain);
    edges.iter().any(|(edge, _)| is_peer(&edge.caller))
}

/// False for drills of other kinds.
fn is_cut_link_up(context: &NodeContext, run: &pb::DrillRun) -> bool {
    let peer = link_cut(run).and_then(|cut| cut.peer.parse().ok());
    peer.is_some_and(|peer| context.federation.status(&peer).connected)
}

#[cfg(test)]
mod tests;
