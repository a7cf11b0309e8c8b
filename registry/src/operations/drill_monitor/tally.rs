//! Sums the reports of all regions into what a drill's guards and verdict need. Times are milliseconds since the start
//! of the drill. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use mesh::{
    route::what_if::list_pinned,
    traffic::{
        RequestStats,
        guard::{BASELINE_WINDOWS, DrillStats, FaultTargetStats, RECENT_WINDOW, REQUESTS_MIN, StatsByService},
        promotion::PromotionProgress,
        verdict::{EvacuationStep, StreamEvidence, TRANSITION},
    },
};
use proto::{
    admin::v1 as pb,
    federation::v1::{DrillTrafficAnswer, DrillTrafficReport, ServiceLoad},
};

use super::{
    attribution::fail_unusual_statuses,
    edge_gateway::EdgeGatewayTally,
    placement::{PlacementByService, PlacementContext, RegionShares, add_placements, add_region_shares, is_public_dns},
    series::DrillSeries,
    source::{SourceCounters, UNLISTED},
};
use crate::measurements::counts::CalleeCounts;

/// How often proxies report during a drill.
pub(super) const REPORT_INTERVAL_MS: u64 = 1_000;
/// A node or region that has not reported for this long is silent.
pub(super) const SILENCE_MS: u64 = 3_000;
/// Maximum counters per region. Each restart of a node adds one.
const SOURCES_MAX: usize = 32;
/// Traffic has shifted once this part of the last step has moved.
const SHIFTED_SHARE: f64 = 0.9;

/// What has been heard from one region.
#[derive(Default)]
pub(super) struct RegionTally {
    pub(super) sources: BTreeMap<u64, SourceCounters>,
    /// When it last reported, and when all its nodes last did.
    pub(super) heard_at_ms: Option<u64>,
    pub(super) complete_at_ms: Option<u64>,
    /// Whether the drill can affect its clients.
    pub(super) is_relevant: bool,
    /// The load of its services at the start.
    pub(super) loads: BTreeMap<String, ServiceLoad>,
    pub(super) has_loads: bool,
    pub(super) shares: RegionShares,
}

#[derive(Default)]
pub(super) struct DrillTally {
    pub(super) now_ms: u64,
    pub(super) regions: BTreeMap<String, RegionTally>,
    /// The services with ready endpoints in the scope of an evacuation.
    pub(super) scoped: BTreeSet<String>,
    /// Those of them whose endpoints are called by name, and so stay in use.
    pub(super) with_members: BTreeSet<String>,
    pub(super) edge_gateway: Option<EdgeGatewayTally>,
    pub(super) steps: Vec<PlacementByService>,
    pub(super) series: DrillSeries,
    pub(super) shift_ms: Option<u64>,
    /// Successful requests over a cut link, after the transition.
    pub(super) leaked: u64,
    /// The requests since the current step began, unless it is the first: its position, that time, and the counts.
    pub(super) step_counts: Option<(usize, u64, CalleeCounts)>,
    /// What each report of the last seconds added, with its arrival.
    recent: VecDeque<(u64, CalleeCounts, PlacementByService)>,
    /// The requests to the target of a fault since this node began to measure.
    fault: FaultTargetStats,
    /// The requests since the pause of a promotion. A leader that did not see the pause excuses nothing.
    after_pause: Option<CalleeCounts>,
    // The remaining fields are sums of the above; see `summarize`.
    pub(super) baseline: Vec<StatsByService>,
    pub(super) totals: CalleeCounts,
    /// All steps, including those that the drill has not reached.
    pub(super) evacuation: Vec<EvacuationStep>,
    pub(super) whole: DrillStats,
    pub(super) latest: DrillStats,
    /// The part of `whole` after the pause of a promotion.
    pub(super) resumed: Option<DrillStats>,
}

pub(super) fn evacuation_scope(run: &pb::DrillRun) -> Option<&pb::EndpointScope> {
    run.spec.as_ref()?.evacuate.as_ref()?.scope.as_ref()
}

pub(super) fn link_cut(run: &pb::DrillRun) -> Option<&pb::LinkCut> {
    run.spec.as_ref()?.cut_link.as_ref()
}

pub(super) fn injected_fault(run: &pb::DrillRun) -> Option<&pb::FaultInjection> {
    run.spec.as_ref()?.fault.as_ref()
}

/// Whether a promotion has begun, and the operator's test is not stable yet. The client limits that time.
pub(super) fn is_paused(run: &pb::DrillRun) -> bool {
    PromotionProgress::from_run(run).is_some_and(|it| it.pause_ms.is_none())
}

pub(super) fn since_start(run: &pb::DrillRun, at_ms: i64) -> u64 {
    u64::try_from(at_ms.saturating_sub(run.started_at_ms)).unwrap_or(0)
}

fn step_percents(run: &pb::DrillRun) -> &[u32] {
    let evacuation = run.spec.as_ref().and_then(|spec| spec.evacuate.as_ref());
    let steps = evacuation.map(|evacuation| evacuation.steps.as_slice());
    steps.filter(|steps| !steps.is_empty()).unwrap_or(&[100])
}

fn step_length_ms(run: &pb::DrillRun) -> u64 {
    (since_start(run, run.ends_at_ms) / step_percents(run).len() as u64).max(1)
}

/// The position of the step at a time, unless the drill has not reached that step yet.
fn step_at(run: &pb::DrillRun, at_ms: u64) -> usize {
    let reached = step_percents(run).iter().rposition(|percent| *percent <= run.percent);
    ((at_ms / step_length_ms(run)) as usize).min(reached.unwrap_or(0))
}

pub(super) fn merge_counts(sum: &mut CalleeCounts, more: &CalleeCounts) {
    for (callee, counts) in more {
        sum.entry(callee.clone()).or_default().merge(counts);
    }
}

/// Includes the requests that are still waiting, with their age.
pub(super) fn p99_ms(counts: &RequestStats) -> Option<f64> {
    let mut times = counts.times.clone();
    times.merge(&counts.waiting.ages);
    times.percentile(0.99).map(|p99| p99.as_secs_f64() * 1e3)
}

pub(super) fn sum_stats(counts: &CalleeCounts) -> RequestStats {
    let mut sum = RequestStats::default();
    counts.values().for_each(|stats| sum.merge(stats));
    sum
}

/// The successful requests of clients in `client` that another region served, if `is_counted` accepts the two regions.
pub(super) fn count_crossed(client: &str, counts: &CalleeCounts, is_counted: impl Fn([&str; 2]) -> bool) -> u64 {
    let crosses = |region: &str| !["", client].contains(&region) && is_counted([client, region]);
    let crossed = counts.iter().filter(|(callee, _)| crosses(&callee.region));
    crossed.map(|(_, stats)| stats.outcomes().succeeded).sum()
}

impl DrillTally {
    /// The present, or the end of the drill if that has passed.
    pub(super) fn horizon_ms(&self, run: &pb::DrillRun) -> u64 {
        match run.ended_at_ms {
            0 => self.now_ms,
            ended_at => since_start(run, ended_at),
        }
    }

    /// The requests that the guards and the verdict apply to.
    pub(super) fn guarded(&self) -> &DrillStats {
        self.resumed.as_ref().unwrap_or(&self.whole)
    }

    pub(super) fn iter_sources(&self) -> impl Iterator<Item = (&str, &SourceCounters)> {
        let regions = self.regions.iter();
        regions.flat_map(|(name, region)| region.sources.values().map(move |source| (name.as_str(), source)))
    }

    /// Whether the origin called or served a service before the drill.
    pub(super) fn was_called(&self, run: &pb::DrillRun, service: &str) -> bool {
        let load = self.regions.get(&run.origin).and_then(|own| own.loads.get(service));
        load.is_some_and(|it| it.requests_per_second > 0.0) || self.baseline.iter().any(|it| it.contains_key(service))
    }

    /// Adds one round of answers, by region.
    pub(super) fn add_answers(&mut self, run: &pb::DrillRun, now_ms: u64, answers: &[(String, DrillTrafficAnswer)]) {
        self.now_ms = now_ms;
        let step = step_at(run, now_ms);
        if step > self.step_counts.as_ref().map_or(0, |current| current.0) {
            self.step_counts = Some((step, now_ms, CalleeCounts::new()));
        }
        for (name, answer) in answers {
            let region = self.regions.entry(name.clone()).or_default();
            if answer.has_loads {
                region.set_loads(&answer.loads);
                region.has_loads = true;
            }
            if !answer.reports.is_empty() {
                region.heard_at_ms = Some(now_ms);
                region.complete_at_ms = (answer.silent_nodes == 0).then_some(now_ms).or(region.complete_at_ms);
            }
            for report in answer.reports.iter().take(SOURCES_MAX) {
                self.add_report(run, name, report);
            }
        }
        if is_paused(run) {
            self.after_pause = (run.ended_at_ms == 0).then(CalleeCounts::new);
            // The old primary takes connections until it is demoted.
            self.steps.retain(|_| run.ended_at_ms != 0);
        }
        self.summarize(run);
        if run.ended_at_ms == 0 {
            self.note_shift(run);
        }
    }

    fn add_report(&mut self, run: &pb::DrillRun, name: &str, report: &DrillTrafficReport) {
        let (now_ms, horizon_ms) = (self.now_ms, self.horizon_ms(run));
        let region = self.regions.entry(name.to_owned()).or_default();
        if region.sources.len() >= SOURCES_MAX && !region.sources.contains_key(&report.source) {
            region.sources.values_mut().for_each(|it| it.is_truncated = true);
            return;
        }
        let source = region.sources.entry(report.source).or_default();
        let previous_ms = source.heard_at_ms.max(now_ms.saturating_sub(report.age_ms));
        let was_restored = source.is_restored;
        let new = source.apply_report(report, now_ms);
        let is_current = now_ms.saturating_sub(previous_ms) <= SILENCE_MS;
        if !is_current {
            source.returned_at_ms = now_ms;
        }
        if !report.baseline.is_empty() {
            region.sum_shares(run);
        }
        // The new requests finished after this time. They count for the step of that time, which asks for the least.
        let earliest_ms = previous_ms.saturating_sub(REPORT_INTERVAL_MS);
        let end_ms = now_ms.saturating_sub(REPORT_INTERVAL_MS / 4).min(horizon_ms);
        let start_ms = (earliest_ms + REPORT_INTERVAL_MS / 4).min(end_ms.saturating_sub(REPORT_INTERVAL_MS));
        self.series.add_requests(&(start_ms..end_ms), &new.traffic);
        if was_restored {
            return;
        }
        if let Some(counts) = &mut self.after_pause {
            merge_counts(counts, &new.traffic);
        }
        let mut placed = PlacementByService::new();
        if let Some(scope) = evacuation_scope(run) {
            let step = step_at(run, earliest_ms);
            let (region, with_users) = (
                &self.regions[name],
                self.add_arrived_users(scope, name, step_percents(run)[step]),
            );
            let context = PlacementContext {
                scope,
                reporter: name,
                baseline: with_users.as_ref().unwrap_or(&region.shares),
                scoped: &self.scoped,
                untagged: &region.sources[&report.source].untagged,
                percent: step_percents(run)[step],
            };
            placed = context.place(&new);
            self.steps.resize_with(self.steps.len().max(step + 1), BTreeMap::new);
            add_placements(&mut self.steps[step], &placed);
        }
        // At the end, clients may return before the gateway learns of that.
        if let Some(edge) = self
            .edge_gateway
            .as_mut()
            .filter(|_| name == run.origin && now_ms < since_start(run, run.ends_at_ms))
        {
            edge.add(&new, now_ms);
        }
        if let Some(cut) = link_cut(run).filter(|cut| cut.data && earliest_ms >= TRANSITION.as_millis() as u64) {
            let is_cut = |ends: [&str; 2]| ends.contains(&run.origin.as_str()) && ends.contains(&cut.peer.as_str());
            // Near the end, some proxies already use the link again.
            if now_ms <= horizon_ms && now_ms < since_start(run, run.ends_at_ms) {
                self.leaked += count_crossed(name, &new.traffic, is_cut);
            }
        }
        if let Some(fault) = injected_fault(run).filter(|_| is_current) {
            // A fault has a prediction only if a rule keeps clients from leaving.
            let place = (run.origin.as_str(), run.prediction.is_none());
            let time = [earliest_ms, since_start(run, run.ends_at_ms)].map(Duration::from_millis);
            let counts = new
                .traffic
                .iter()
                .filter(|(it, _)| it.service.to_string() == fault.service);
            self.fault
                .record(place, time.into(), counts.map(|(it, counts)| (&*it.region, counts)));
        }
        if is_current {
            if let Some((_, _, counts)) = &mut self.step_counts {
                merge_counts(counts, &new.traffic);
            }
            self.recent.push_back((now_ms, new.traffic, placed));
        }
    }

    /// Recomputes the sums over all sources.
    pub(super) fn summarize(&mut self, run: &pb::DrillRun) {
        let (now_ms, horizon_ms) = (self.now_ms, self.horizon_ms(run));
        let window_ms = RECENT_WINDOW.as_millis() as u64;
        self.recent.retain(|(at_ms, ..)| at_ms + window_ms > horizon_ms);
        let (mut totals, mut latest) = (CalleeCounts::new(), CalleeCounts::new());
        let mut waiting = CalleeCounts::new();
        let mut baseline = vec![StatsByService::new(); BASELINE_WINDOWS.len()];
        for (_, source) in self.iter_sources() {
            merge_counts(&mut totals, &source.total.traffic);
            if source.heard_at_ms + SILENCE_MS >= horizon_ms {
                merge_counts(&mut waiting, &source.waiting);
            }
            // If a source returned after the end, its last requests are unknown, and its gauge would look like a stall.
            if source.heard_at_ms >= now_ms.min(horizon_ms) && source.returned_at_ms <= horizon_ms {
                merge_counts(&mut latest, &source.waiting);
            }
            for (sum, window) in baseline.iter_mut().zip(&source.baseline) {
                for (callee, counts) in window {
                    sum.entry(callee.service.to_string()).or_default().merge(counts);
                }
            }
        }
        for (_, counts, _) in &self.recent {
            merge_counts(&mut latest, counts);
        }
        merge_counts(&mut totals, &waiting);
        self.resumed = self.after_pause.clone().map(|mut counts| {
            merge_counts(&mut counts, &waiting);
            fail_unusual_statuses(&mut counts, &baseline);
            group_by_service(run, &counts, &self.fault)
        });
        fail_unusual_statuses(&mut totals, &baseline);
        fail_unusual_statuses(&mut latest, &baseline);

        let sum = sum_stats(&latest);
        let counted_at_ms = now_ms.saturating_sub(REPORT_INTERVAL_MS / 2).min(horizon_ms);
        self.series
            .record_gauges(counted_at_ms, sum.waiting.overdue.into(), p99_ms(&sum));
        (self.whole, self.latest) = [&totals, &latest]
            .map(|it| group_by_service(run, it, &self.fault))
            .into();
        (self.totals, self.baseline) = (totals, baseline);
        self.evacuation = self.build_steps(run);
    }

    /// The connections to the evacuated endpoints, unless a policy keeps their service there.
    pub(super) fn collect_streams(&self, run: &pb::DrillRun) -> StreamEvidence {
        let mut streams = StreamEvidence::default();
        let scope = evacuation_scope(run).or_else(|| self.edge_gateway.as_ref()?.scope.as_ref());
        let Some(scope) = scope.filter(|_| step_percents(run).last() == Some(&100)) else {
            return streams;
        };
        let evacuation = run.spec.as_ref().and_then(|spec| spec.evacuate.as_ref());
        let outage = run.spec.as_ref().and_then(|spec| spec.gateway.as_ref());
        streams.drain = evacuation.is_some_and(|it| it.drain) || outage.is_some_and(|it| it.drain);
        let pinned = BTreeSet::from_iter(list_pinned(run.prediction.as_ref()));
        for (callee, counts) in self.totals.iter().filter(|(it, _)| *it.region == *scope.region) {
            let service = callee.service.to_string();
            if pinned.contains(service.as_str()) || !["", service.as_str()].contains(&scope.service.as_str()) {
                continue;
            }
            streams.reopened += u64::from(counts.waiting.reopened_streams);
            if counts.waiting.open_streams > 0 {
                streams.open.insert(service, counts.waiting.open_streams.into());
            }
        }
        streams
    }

    /// The evacuated services of which no request is known to have moved and been served, or whose members stayed in use.
    pub(super) fn list_untested(&self, run: &pb::DrillRun) -> Vec<&str> {
        let pinned = BTreeSet::from_iter(list_pinned(run.prediction.as_ref()));
        // Traffic can leave a cluster or zone without leaving the region.
        let left = evacuation_scope(run).filter(|it| it.cluster.is_empty() && it.zone.is_empty());
        let elsewhere = self
            .totals
            .iter()
            .filter(|(it, _)| left.is_none_or(|left| *it.region != *left.region));
        let served = BTreeSet::from_iter(
            elsewhere
                .filter(|(_, it)| it.served() > 0)
                .map(|(it, _)| it.service.to_string()),
        );
        let is_tested = |service: &str| {
            let mut movements = self.evacuation.iter().filter_map(|step| step.services.get(service));
            movements.any(|it| it.affected > it.stayed)
                && served.contains(service)
                && !self.with_members.contains(service)
        };
        let evacuated = self.scoped.iter().map(String::as_str);
        evacuated
            .filter(|service| !pinned.contains(service) && !is_public_dns(service) && !is_tested(service))
            .collect()
    }

    fn note_shift(&mut self, run: &pb::DrillRun) {
        let last = step_percents(run).len() - 1;
        let asked = f64::from(step_percents(run)[last]);
        let moved = || self.recent_moved_percent(run);
        let is_due = self.shift_ms.is_none() && step_at(run, self.now_ms) == last;
        if is_due && moved().is_some_and(|moved| moved >= asked * SHIFTED_SHARE) {
            self.shift_ms = Some(self.now_ms);
        }
    }

    /// The share that moved in the last seconds, or in the current step if those had too few requests.
    pub(super) fn recent_moved_percent(&self, run: &pb::DrillRun) -> Option<f64> {
        let mut placed = PlacementByService::new();
        for (_, _, more) in &self.recent {
            add_placements(&mut placed, more);
        }
        let recent = self.build_step(run, step_at(run, self.now_ms), &placed).sum();
        match recent.affected >= REQUESTS_MIN as f64 {
            true => recent.moved_percent(),
            false => self.step_moved_percent(),
        }
    }

    /// The share that moved in the last step with affected requests.
    pub(super) fn step_moved_percent(&self) -> Option<f64> {
        self.evacuation.iter().rev().find_map(|step| step.sum().moved_percent())
    }

    fn build_steps(&self, run: &pb::DrillRun) -> Vec<EvacuationStep> {
        let (empty, positions) = (PlacementByService::new(), 0..step_percents(run).len());
        let steps = positions.map(|step| self.build_step(run, step, self.steps.get(step).unwrap_or(&empty)));
        steps.collect()
    }

    fn build_step(&self, run: &pb::DrillRun, step: usize, placed: &PlacementByService) -> EvacuationStep {
        let percent = step_percents(run)[step];
        let pinned = BTreeSet::from_iter(list_pinned(run.prediction.as_ref()));
        let movable = placed.iter().filter(|(service, _)| !pinned.contains(service.as_str()));
        let services = movable.filter_map(|(service, placement)| {
            let scope = evacuation_scope(run)?;
            let before = self.regions.get(&scope.region).and_then(|it| it.loads.get(service));
            Some((service.clone(), placement.to_movement(scope, percent, before)))
        });
        EvacuationStep {
            percent,
            length: Duration::from_millis(step_length_ms(run)),
            services: services.collect(),
        }
    }
}

impl RegionTally {
    pub(super) fn set_loads(&mut self, loads: &[ServiceLoad]) {
        self.loads = loads.iter().map(|it| (it.service.clone(), it.clone())).collect();
    }

    /// Uses the short baseline window for a service if that has enough requests, because it is the more current one.
    fn sum_shares(&mut self, run: &pb::DrillRun) {
        let Some(scope) = evacuation_scope(run) else { return };
        self.shares.clear();
        for window in 0..BASELINE_WINDOWS.len() {
            let mut shares = RegionShares::new();
            for counts in self.sources.values().filter_map(|it| it.baseline.get(window)) {
                add_region_shares(&mut shares, counts, &scope.region);
            }
            shares.retain(|_, (_, total)| window == 0 || *total >= 5 * REQUESTS_MIN);
            self.shares.extend(shares);
        }
    }
}

fn group_by_service(run: &pb::DrillRun, counts: &CalleeCounts, fault: &FaultTargetStats) -> DrillStats {
    let mut stats = run.spec.as_ref().map(DrillStats::for_drill).unwrap_or_default();
    stats.fault = fault.clone();
    for (callee, counts) in counts {
        let service = callee.service.to_string();
        if service != UNLISTED {
            stats.add(&service, &callee.region, counts);
        }
    }
    stats
}
