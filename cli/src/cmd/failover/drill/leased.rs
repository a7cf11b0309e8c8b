//! Evacuates a region through a registry that cannot run drills yet. That registry only holds a leased override, so
//! this command measures the traffic and judges it, with the registry's rules.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use mesh::{
    codes::VerdictCause,
    runtime::clock,
    traffic::{
        RequestStats,
        guard::{self, BASELINE_WINDOWS, DrillGuard, DrillStats, GuardWindow, NO_DATA_TIMEOUT, StatsByService},
        verdict::{
            DrillEvidence, DrillJudgment, EffectEvidence, EvacuationStep, INCONCLUSIVE, Movement, StreamEvidence,
            judge_drill,
        },
    },
};
use proto::admin::v1 as pb;
use tokio::time::Instant;

use super::{
    FAILED, INTERRUPTED, RUNNING, build_verdict,
    follow::{DrillSource, ReconnectingRegistry},
    set_verdict,
};
use crate::{
    cmd::{
        CommandContext,
        monitor::top::{
            gather::{RegionTraffic, build_per_callee_query, fetch_traffic},
            latency_percentile_ms,
        },
    },
    connect::{RegistryAdminClient, rpc},
    failure::{CliExitCode, CliResult},
    render::format_missing_node,
};

const NOT_REPORTED: &str = "clients in other regions, and requests that hang or are rejected in older proxies";
/// How far from the planned end the registry's clock may end the drill.
const END_TOLERANCE: Duration = Duration::from_secs(1);

/// Returns `None` unless the drill evacuates a whole region in one step.
pub(super) fn build_request(spec: &pb::DrillSpec) -> Option<pb::StartDrillRequest> {
    let evacuation = spec.evacuate.as_ref().filter(|it| !it.drain && it.steps.len() <= 1)?;
    let scope = evacuation.scope.as_ref()?;
    let is_whole = scope.cluster.is_empty() && scope.zone.is_empty() && scope.service.is_empty();
    is_whole.then(|| pb::StartDrillRequest {
        region: scope.region.clone(),
        percent: evacuation.steps.first().copied().unwrap_or(100),
        for_seconds: spec.for_seconds,
        reason: spec.reason.clone(),
        force: spec.force,
    })
}

pub(super) struct LeasedDrill<'a> {
    pub(super) registry: ReconnectingRegistry<'a>,
    judge: LeasedDrillJudge,
    started: pb::DrillRun,
    begun: Instant,
    renewed: Cell<Instant>,
    measured: Cell<Instant>,
    /// When the override was found to be gone.
    ended: Cell<Option<Instant>>,
}

impl<'a> LeasedDrill<'a> {
    pub(super) async fn start(
        context: &'a CommandContext,
        client: RegistryAdminClient,
        request: pb::StartDrillRequest,
        spec: pb::DrillSpec,
    ) -> CliResult<(Self, pb::DrillRun)> {
        let listed = rpc!(client.list_objectives(pb::ListObjectivesRequest { whole_region: false }));
        let [long, short] = BASELINE_WINDOWS.map(|span| fetch_traffic(&client, build_per_callee_query(span)));
        let flags = spec.guards.unwrap_or_default();
        let (listed, long, short) = match tokio::try_join!(listed, long, short) {
            // A registry of release 0.1.0 has neither objectives nor traffic statistics.
            Err(_) if flags.disabled => Default::default(),
            loaded => {
                loaded.map_err(|error| error.context("cannot set up the guards (--no-guards starts without them)"))?
            }
        };
        let mut guards = guard::build_flag_guards(&flags);
        guards.extend(listed.objectives.iter().map(DrillGuard::from));
        let drill = rpc!(client.start_drill(request.clone())).await?;
        let started = pb::DrillRun {
            id: drill.id,
            spec: Some(spec.clone()),
            origin: long.region.clone(),
            outcome: RUNNING.to_owned(),
            started_at_ms: clock::wall().0,
            ends_at_ms: clock::wall().plus(Duration::from_secs(spec.for_seconds)).0,
            percent: drill.percent,
            lease_ms: drill.lease_ms,
            ..pb::DrillRun::default()
        };
        let drill = Self {
            registry: ReconnectingRegistry::new(context, client, &started.id),
            judge: LeasedDrillJudge::new(spec, request, guards, [long, short]),
            started: started.clone(),
            begun: clock::now(),
            renewed: Cell::new(clock::now()),
            measured: Cell::new(clock::now()),
            ended: Cell::new(None),
        };
        Ok((drill, started))
    }

    /// Updates the measurements, and returns the verdict once there is one.
    async fn judge(&self, run: &mut pb::DrillRun) -> Option<DrillJudgment> {
        let (length, elapsed) = (Duration::from_secs(self.judge.spec.for_seconds), self.begun.elapsed());
        let whole = self.registry.fetch_recent_traffic(elapsed).await.ok();
        run.measurements = whole.as_ref().map(sum_traffic);
        let ended = self.ended.get();
        if ended.unwrap_or_else(clock::now) > self.renewed.get() + Duration::from_millis(run.lease_ms) {
            return Some((
                FAILED,
                build_verdict(VerdictCause::LeaseExpired, "the drill could not be renewed in time"),
            ));
        }
        if ended.is_some_and(|ended| ended + END_TOLERANCE < self.begun + length) {
            return Some((
                INTERRUPTED,
                build_verdict(VerdictCause::Ended, "an operator ended the drill"),
            ));
        }
        let unmeasured = build_verdict(VerdictCause::NoMeasurements, "the registry does not report requests");
        let Some(whole) = whole else {
            let is_blind = self.judge.is_guarded() && self.measured.get().elapsed() > NO_DATA_TIMEOUT;
            return (is_blind || elapsed >= length)
                .then_some((if is_blind { FAILED } else { INCONCLUSIVE }, unmeasured));
        };
        self.measured.set(clock::now());
        if elapsed < length {
            return self.judge.find_breach(&whole);
        }
        // The first reports of a drill include requests from before it.
        let Ok(second_half) = self.registry.fetch_recent_traffic(elapsed / 2).await else {
            return Some((INCONCLUSIVE, unmeasured));
        };
        let step = self.judge.measure_step(&second_half);
        run.measurements.as_mut()?.moved_percent = step.sum().moved_percent();
        Some(self.judge.decide(&whole, step))
    }
}

impl DrillSource for LeasedDrill<'_> {
    async fn fetch(&self) -> CliResult<pb::DrillRun> {
        let mut run = self.started.clone();
        if let Some((outcome, verdict)) = Box::pin(self.judge(&mut run)).await {
            // If this fails, the lease expires.
            let _ = self.registry.end().await;
            set_verdict(&mut run, outcome, verdict);
        }
        Ok(run)
    }

    async fn renew(&self) -> CliResult {
        let renewed = self.registry.renew().await;
        match &renewed {
            Ok(()) => self.renewed.set(clock::now()),
            Err(error) if error.exit != CliExitCode::NotFound => {}
            Err(_) => self.ended.set(self.ended.get().or(Some(clock::now()))),
        }
        renewed
    }

    async fn end(&self) -> CliResult {
        self.ended.set(self.ended.get().or(Some(clock::now())));
        self.registry.end().await
    }
}

/// Judges the traffic that an older registry reports. Deterministic, no I/O.
struct LeasedDrillJudge {
    spec: pb::DrillSpec,
    request: pb::StartDrillRequest,
    guards: Vec<DrillGuard>,
    baseline: Vec<StatsByService>,
    before: RegionTraffic,
}

impl LeasedDrillJudge {
    fn new(
        spec: pb::DrillSpec,
        request: pb::StartDrillRequest,
        guards: Vec<DrillGuard>,
        before: [RegionTraffic; 2],
    ) -> Self {
        let baseline = before.iter().map(|span| collect_stats(&spec, span).all).collect();
        let [before, _] = before;
        Self {
            spec,
            request,
            guards,
            baseline,
            before,
        }
    }

    fn is_guarded(&self) -> bool {
        !self.guards.is_empty() && !self.spec.guards.is_some_and(|guards| guards.disabled)
    }

    fn find_breach(&self, traffic: &RegionTraffic) -> Option<DrillJudgment> {
        let stats = self.is_guarded().then(|| collect_stats(&self.spec, traffic))?;
        let breach = guard::find_breach_in(&self.guards, &self.baseline, &stats, GuardWindow::Whole)?;
        Some((FAILED, breach.to_verdict(VerdictCause::Breach.code())))
    }

    /// Each service's requests, and those that the evacuated region served.
    fn count_requests(&self, traffic: &RegionTraffic) -> BTreeMap<String, (f64, f64)> {
        let mut services = BTreeMap::<_, (f64, f64)>::new();
        for (edge, measured) in &traffic.edges {
            let (total, here) = services.entry(edge.callee.service.to_string()).or_default();
            let requests = measured.counts.requests() as f64;
            *total += requests;
            *here += if *edge.callee.region == *self.request.region {
                requests
            } else {
                0.0
            };
        }
        services
    }

    fn measure_step(&self, during: &RegionTraffic) -> EvacuationStep {
        let before = self.count_requests(&self.before);
        let services = self
            .count_requests(during)
            .into_iter()
            .map(|(service, (total, stayed))| {
                let known = before.get(&service).filter(|(total, _)| *total > 0.0);
                // Without a baseline, only the requests that stayed are known to be affected.
                let affected = known.map_or(stayed, |(all, here)| total * here / all);
                let deviation = known.map_or(0.0, |(all, here)| total * (here * (all - here) / all).sqrt() / all);
                (
                    service,
                    Movement {
                        total,
                        affected,
                        margin: 2.0 * deviation,
                        stayed,
                    },
                )
            });
        EvacuationStep {
            percent: self.request.percent,
            length: during.window,
            services: services.collect(),
        }
    }

    fn decide(&self, whole: &RegionTraffic, step: EvacuationStep) -> DrillJudgment {
        // Older proxies do not report waiting requests, so a service that hangs only seems to have less traffic.
        let during = whole.by_service();
        let stalled = self.before.by_service().into_iter().find(|(service, before)| {
            let is_busy = before.rate * whole.window.as_secs_f64() >= guard::REQUESTS_MIN as f64;
            is_busy && during.get(service).map_or(0.0, |during| during.rate) < before.rate / 2.0
        });
        let stalled =
            stalled.map(|(service, _)| format!("{service} completed under half of its usual requests; they may hang"));
        judge_drill(&DrillEvidence {
            guards: &self.guards,
            baseline: &self.baseline,
            stats: &collect_stats(&self.spec, whole),
            latest: &DrillStats::default(),
            effect: EffectEvidence::Evacuation(vec![step]),
            streams: StreamEvidence::default(),
            pinned: &[],
            unmeasured: whole
                .unanswered
                .first()
                .map(|node| format_missing_node(node))
                .or(stalled),
        })
    }
}

fn collect_stats(spec: &pb::DrillSpec, traffic: &RegionTraffic) -> DrillStats {
    let mut stats = DrillStats::for_drill(spec);
    for (edge, measured) in &traffic.edges {
        stats.add(&edge.callee.service.to_string(), &edge.callee.region, &measured.counts);
    }
    stats
}

fn sum_traffic(traffic: &RegionTraffic) -> pb::DrillMeasurements {
    let mut sum = RequestStats::default();
    let by_region = traffic.sum_by(|callee| callee.region.to_string());
    by_region.values().for_each(|measured| sum.merge(&measured.counts));
    let nodes = traffic.unanswered.iter().map(|node| format_missing_node(node));
    pb::DrillMeasurements {
        outcomes: Some(sum.outcomes()),
        failed: sum
            .failed
            .iter()
            .map(|(reason, count)| (reason.to_string(), u64::from(*count)))
            .collect(),
        regions: by_region
            .into_iter()
            .map(|(region, measured)| (region, measured.counts.requests()))
            .collect(),
        p99_ms: latency_percentile_ms(&sum, 0.99),
        missing: nodes.chain([NOT_REPORTED.to_owned()]).collect(),
        ..pb::DrillMeasurements::default()
    }
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{TrafficCallee, TrafficEdge, encode_report};

    use super::{
        super::{SUCCEEDED, testing::build_failed_run},
        *,
    };
    use crate::cmd::monitor::top::gather::TrafficStats;

    /// A minute of `pay.shop`: the region, its requests, and how many of them failed.
    fn build_traffic(regions: &[(&str, u32, u32)]) -> RegionTraffic {
        let edges = regions.iter().map(|&(region, requests, failed)| {
            let mut counts = RequestStats::default();
            counts.times.add_to_bucket(0, requests);
            counts.failed.extend((failed > 0).then(|| ("500".into(), failed)));
            let mut message = encode_report(&TrafficCallee::new("pay.shop".parse().unwrap(), "v1", region), &counts);
            message.caller = "shop/web".into();
            let (edge, counts) = TrafficEdge::from_proto(&message).unwrap();
            (
                edge,
                TrafficStats {
                    counts,
                    rate: f64::from(requests) / 60.0,
                },
            )
        });
        RegionTraffic {
            window: Duration::from_secs(60),
            edges: edges.collect(),
            ..RegionTraffic::default()
        }
    }

    #[test]
    fn succeeds_only_if_the_traffic_moved_and_was_served() {
        let (spec, before) = (build_failed_run().spec.unwrap(), build_traffic(&[("eu", 1_000, 0)]));
        let request = build_request(&spec).unwrap();
        let judge = LeasedDrillJudge::new(spec, request, Vec::new(), [before.clone(), before]);
        for (during, outcome) in [
            (build_traffic(&[("us", 1_000, 0)]), SUCCEEDED),
            (build_traffic(&[("us", 220, 0), ("eu", 780, 0)]), FAILED),
            (build_traffic(&[("us", 1_000, 300)]), FAILED),
            (build_traffic(&[("us", 100, 0)]), INCONCLUSIVE),
            (build_traffic(&[]), INCONCLUSIVE),
        ] {
            let (found, verdict) = judge.decide(&during, judge.measure_step(&during));
            assert_eq!(found, outcome, "{verdict:?}");
        }
    }

    #[test]
    fn narrower_evacuation_is_not_widened_to_the_region() {
        let mut spec = build_failed_run().spec.unwrap();
        spec.evacuate.as_mut().unwrap().scope.as_mut().unwrap().zone = "a".into();
        assert_eq!(build_request(&spec), None);
    }
}
