//! Presents a drill's measurements for its live display and its report. Deterministic, no I/O.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesh::{
    codes::GuardState,
    traffic::{
        guard::{DrillGuard, GuardWindow},
        verdict::{find_unmoved, find_unserved},
    },
};
use prost::Message;
use proto::admin::v1 as pb;

use super::{
    DrillMonitor,
    tally::{REPORT_INTERVAL_MS, SILENCE_MS, evacuation_scope, p99_ms, sum_stats},
};

/// Size limit for the encoded measurements, and for a checkpoint. Both are stored in the catalog.
pub(super) const STORED_BYTES_MAX: usize = 48 * 1024;
const SERVICES_MAX: usize = 50;
const GUARDS_MAX: usize = 20;
const MISSING_MAX: usize = 20;

/// Requests that were not measured.
pub(super) struct MissingClients {
    pub(super) text: String,
    /// Whether the drill cannot succeed without them.
    pub(super) is_decisive: bool,
}

impl DrillMonitor {
    /// At most 48 KiB when encoded.
    pub(crate) fn measurements(&self, run: &pb::DrillRun) -> pb::DrillMeasurements {
        let (tally, has_ended) = (&self.tally, run.ended_at_ms != 0);
        let sum = sum_stats(&tally.totals);
        let mut regions = BTreeMap::<String, u64>::new();
        for (callee, counts) in tally.totals.iter().filter(|(_, counts)| counts.requests() > 0) {
            *regions.entry(callee.region.to_string()).or_default() += counts.requests();
        }
        let failed = sum.failed.iter().filter(|(_, count)| **count > 0);
        let (guards, missing) = (self.list_guard_states(has_ended), self.list_missing(run).into_iter());
        // Reports for the last moments are still on their way.
        let lag_ms = if has_ended { 0 } else { REPORT_INTERVAL_MS };
        let (mut series, until_ms) = (tally.series.clone(), tally.horizon_ms(run).saturating_sub(lag_ms));
        let mut measured = pb::DrillMeasurements {
            outcomes: Some(sum.outcomes()),
            failed: failed
                .map(|(reason, it)| (reason.to_string(), u64::from(*it)))
                .collect(),
            regions,
            p99_ms: p99_ms(&sum),
            moved_percent: match has_ended {
                true => tally.step_moved_percent(),
                false => tally.recent_moved_percent(run),
            },
            shift_ms: tally.shift_ms,
            services: self.list_services(run),
            services_omitted: 0,
            guards,
            series: series.list_samples(until_ms, has_ended),
            missing: missing.take(MISSING_MAX).map(|missing| missing.text).collect(),
        };
        while measured.encoded_len() > STORED_BYTES_MAX - 8 {
            if measured.series.len() > measured.services.len().max(1) {
                series.halve();
                measured.series = series.list_samples(until_ms, has_ended);
            } else if measured.services.pop().is_none() {
                break;
            }
        }
        measured.services_omitted = tally.whole.all.len().saturating_sub(measured.services.len()) as u32;
        measured
    }

    /// Decisive entries come first.
    pub(super) fn list_missing(&self, run: &pb::DrillRun) -> Vec<MissingClients> {
        let horizon_ms = self.tally.horizon_ms(run);
        let is_starting = run.ended_at_ms == 0 && horizon_ms < SILENCE_MS;
        let is_silent = |at_ms: Option<u64>| at_ms.map_or(!is_starting, |at_ms| at_ms + SILENCE_MS < horizon_ms);
        let mut missing = Vec::new();
        let mut add = |text: String, is_decisive: bool| missing.push(MissingClients { text, is_decisive });
        for (name, region) in &self.tally.regions {
            let sources = || region.sources.values();
            let spec = run.spec.as_ref().filter(|_| *name != run.origin);
            let cut = spec.and_then(|spec| spec.cut_link.as_ref());
            let is_cut = cut.is_some_and(|cut| cut.peer == *name);
            if is_silent(region.heard_at_ms) || is_cut && run.ended_at_ms != 0 && self.is_awaiting_peer(run) {
                let reason = if spec.is_some_and(|spec| spec.fault.is_some()) {
                    "peers take no part in a fault drill"
                } else if is_cut {
                    "the link was cut"
                } else {
                    "its registry did not report, or is of an older release"
                };
                add(format!("the clients in {name}: {reason}"), region.is_relevant);
            } else if is_silent(region.complete_at_ms) {
                let text = format!("some clients in {name}: a registry node did not report, or is of an older release");
                add(text, region.is_relevant);
            } else if sources().any(|source| is_silent(Some(source.heard_at_ms))) {
                add(
                    format!("the last requests that a stopped registry node in {name} counted"),
                    false,
                );
            }
            let untagged: BTreeSet<_> = sources().flat_map(|source| &source.untagged).collect();
            let affected = untagged.iter().find(|service| self.is_affected(run, service));
            if let Some(service) = affected.or(untagged.first()) {
                let text = format!(
                    "waiting, rejected and moved requests of some clients of {service} in {name}: their proxies are \
                     of an older release, or did not learn of the drill"
                );
                add(text, affected.is_some());
            }
            if sources().any(|source| source.is_truncated) {
                add(
                    format!("some requests in {name}: there are too many to track"),
                    region.is_relevant,
                );
            }
        }
        if let Some(scope) = evacuation_scope(run).filter(|it| it.region != run.origin && it.service.is_empty()) {
            let (region, origin) = (&scope.region, &run.origin);
            let text = format!(
                "the services that {region} does not share with {origin}; only a drill run in {region} proves it"
            );
            add(text, false);
        }
        let streams = self.tally.collect_streams(run);
        if let Some(text) = streams.describe_open().filter(|_| run.ended_at_ms != 0) {
            add(text, false);
        }
        for service in self
            .tally
            .list_untested(run)
            .into_iter()
            .filter(|_| run.ended_at_ms != 0)
        {
            add(
                match self.tally.with_members.contains(service) {
                    true => format!("{service}: its members stayed in use, so their loss is untested"),
                    false => format!("{service}: no request moved and was served, so its standby is untested"),
                },
                false,
            );
        }
        missing.sort_by_key(|missing| !missing.is_decisive);
        missing
    }

    /// Each service with the reason that it counts against the drill, if any: those with one first, then the busiest.
    pub(super) fn rank_services(&self) -> Vec<(&String, String)> {
        let mut problems = find_unmoved(&self.tally.evacuation);
        let unserved = find_unserved(
            self.guards(),
            &self.tally.baseline,
            self.tally.guarded(),
            &self.tally.latest,
        );
        for breach in unserved.values().chain(&self.breach) {
            problems.insert(breach.service.clone(), breach.measured.clone());
        }
        let mut services: Vec<_> = self.tally.whole.all.iter().collect();
        services.sort_by_cached_key(|(name, it)| (!problems.contains_key(*name), Reverse(it.slo_total(None))));
        let names = services.into_iter().map(|(name, _)| name);
        names
            .map(|name| (name, problems.remove(name).unwrap_or_default()))
            .collect()
    }

    fn list_services(&self, run: &pb::DrillRun) -> Vec<pb::DrillService> {
        let (tally, steps) = (&self.tally, &self.tally.evacuation);
        let (since_ms, counts) = match &tally.step_counts {
            Some((_, since_ms, counts)) => (*since_ms, counts),
            None => (0, &tally.totals),
        };
        // Requests arrive half a report interval late, on average.
        let lag_ms = if run.ended_at_ms == 0 {
            0
        } else {
            REPORT_INTERVAL_MS / 2
        };
        let period_ms = (tally.horizon_ms(run) + lag_ms).saturating_sub(since_ms.max(REPORT_INTERVAL_MS / 2));
        let seconds = period_ms.max(REPORT_INTERVAL_MS) as f64 / 1e3;
        let mut served = BTreeMap::<String, Vec<(&str, u64)>>::new();
        for (callee, stats) in counts.iter().filter(|(_, stats)| stats.requests() > 0) {
            let regions = served.entry(callee.service.to_string()).or_default();
            regions.push((&callee.region, stats.requests()));
        }
        let ranked = self.rank_services().into_iter().take(SERVICES_MAX);
        let rows = ranked.map(|(service, problem)| {
            let mut regions = served.remove(service).unwrap_or_default();
            regions.sort_by_key(|(_, requests)| Reverse(*requests));
            let total: u64 = regions.iter().map(|(_, requests)| requests).sum();
            let loads = regions.into_iter().map(|(region, requests)| {
                let (capacity_rps, source) = self.find_capacity(run, service, region).unzip();
                pb::PredictedLoad {
                    region: region.to_owned(),
                    requests_per_second: requests as f64 / seconds,
                    percent: 100.0 * requests as f64 / total as f64,
                    capacity_rps,
                    capacity_source: source.unwrap_or_default(),
                }
            });
            let stats = &tally.whole.all[service];
            pb::DrillService {
                service: service.clone(),
                outcomes: Some(stats.outcomes()),
                p99_ms: p99_ms(stats),
                moved_percent: steps
                    .iter()
                    .rev()
                    .find_map(|it| it.services.get(service)?.moved_percent()),
                regions: loads.collect(),
                problem,
            }
        });
        rows.collect()
    }

    /// A region's capacity for a service, and whether it is declared or learned.
    fn find_capacity(&self, run: &pb::DrillRun, service: &str, region: &str) -> Option<(f64, String)> {
        let services = run.prediction.iter().flat_map(|prediction| &prediction.services);
        let mut loads = services.filter(|it| it.service == service).flat_map(|it| &it.regions);
        let predicted = loads.find(|load| load.region == region);
        let predicted = predicted.and_then(|load| Some((load.capacity_rps?, load.capacity_source.clone())));
        predicted.or_else(|| {
            let load = self.tally.regions.get(region)?.loads.get(service)?;
            let source = if load.is_declared { "declared" } else { "learned" };
            (load.capacity_rps > 0.0).then(|| (load.capacity_rps, source.to_owned()))
        })
    }

    /// Breached guards come first.
    fn list_guard_states(&self, has_ended: bool) -> Vec<pb::DrillGuardStatus> {
        let (baseline, stats) = (&self.tally.baseline, self.tally.guarded());
        // The verdict counts a few misses that would not have ended the drill.
        let unserved = has_ended.then(|| find_unserved(self.guards(), baseline, stats, &self.tally.latest));
        let describe = |guard: &DrillGuard| {
            let limit_ms = guard.promise.limit.map(|limit| limit.as_millis());
            let mut known = self.breach.iter().chain(unserved.iter().flat_map(BTreeMap::values));
            let breach = known
                .find(|it| it.guard == guard.name && it.limit_ms == limit_ms)
                .cloned();
            let breach = breach.or_else(|| guard.find_breaches(baseline, stats, GuardWindow::Whole).next());
            let (state, text) = match (breach, guard.describe_worst(stats)) {
                (Some(breach), _) => (GuardState::Breached, format!("{}: {}", breach.service, breach.measured)),
                (None, Some(text)) if guard.find_doubt(baseline, stats, |_| true).is_some() => {
                    (GuardState::NoData, text)
                }
                (None, Some(text)) => (GuardState::Ok, text),
                (None, None) => (GuardState::NoData, String::new()),
            };
            pb::DrillGuardStatus {
                name: guard.name.clone(),
                state: state.into(),
                text,
            }
        };
        let mut states: Vec<_> = self.guards().iter().map(describe).collect();
        states.sort_by_key(|status| (status.state != GuardState::Breached, status.state != GuardState::Ok));
        states.truncate(GUARDS_MAX);
        states
    }
}
