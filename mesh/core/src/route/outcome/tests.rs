//! Runs one client's controller against simulated tiers, in steps of 10 ms.

mod guests;
mod scenarios;

use std::time::Duration;

use super::*;
use crate::{
    model::{EndpointId, RegionId},
    route::{EvidenceKinds, RampConfig, TierKey, TierSteering},
};

const SEEDS: u64 = 4;
const ROUND_TRIPS_MS: [u64; 3] = [0, 40, 80];
const ENDPOINTS: usize = 3;
/// When the scenarios' failures begin.
const ONSET_MS: u64 = 10_000;
const TIMEOUT_MS: u64 = 3_000;
const HANG: SimResponse = (u64::MAX / 2, AttemptOutcome::Succeeded);
const FAST: SimResponse = (5, AttemptOutcome::Succeeded);
const ERROR: SimResponse = (1, AttemptOutcome::Failed);

/// An application's latency in milliseconds and its outcome.
type SimResponse = (u64, AttemptOutcome);

#[derive(Clone, Copy)]
struct SimRequest {
    ms: u64,
    tier: usize,
    endpoint: usize,
    random: f64,
}

#[derive(Default)]
struct SimRun {
    requests: Vec<(SimRequest, AttemptOutcome)>,
    events: Vec<(u64, OutcomeEvent)>,
    controller: OutcomeController,
}

impl SimRun {
    /// The fraction of the requests since `from_ms` for which `matches` is true.
    fn share(&self, from_ms: u64, matches: impl Fn(usize, AttemptOutcome) -> bool) -> f64 {
        let requests = self.requests.iter().filter(|(request, _)| request.ms >= from_ms);
        let matching = requests
            .clone()
            .filter(|(request, outcome)| matches(request.tier, *outcome));
        matching.count() as f64 / requests.count() as f64
    }

    fn failed(&self, from_ms: u64) -> f64 {
        self.share(from_ms, |_, outcome| outcome != AttemptOutcome::Succeeded)
    }

    fn moved(&self, from_ms: u64) -> f64 {
        self.share(from_ms, |tier, _| tier > 0)
    }

    fn diversions_of_home(&self) -> Vec<u64> {
        let is_home = |event: &OutcomeEvent| matches!(event, OutcomeEvent::Diverted(TierKey::Zone, _));
        self.events
            .iter()
            .filter(|(_, event)| is_home(event))
            .map(|(ms, _)| *ms)
            .collect()
    }
}

fn tier_key(tier: usize) -> TierKey {
    match tier {
        0 => TierKey::Zone,
        _ => TierKey::Peer(RegionId::parse(&format!("r{tier}")).unwrap()),
    }
}

fn endpoint_id(tier: usize, endpoint: usize) -> EndpointId {
    EndpointId::parse(&format!("ep-{tier}-{endpoint}")).unwrap()
}

fn pick_tier(controller: &OutcomeController, random: &mut fastrand::Rng) -> usize {
    let steering = [0, 1, 2].map(|tier| controller.steering(&tier_key(tier)));
    let mut find = |share: fn(&TierSteering) -> f64| {
        let mut draw = random.f64();
        steering.iter().position(|tier| {
            draw -= share(tier);
            draw < 0.0
        })
    };
    find(|tier| tier.trial_share)
        .or_else(|| find(|tier| tier.keep))
        .unwrap_or(0)
}

fn plan_tiers(controller: &OutcomeController) -> Vec<PlannedTier> {
    let mut left = 1.0;
    let plan = |tier: usize| {
        let share = f64::min(left, controller.steering(&tier_key(tier)).keep);
        left -= share;
        PlannedTier {
            key: tier_key(tier),
            round_trip: Duration::from_millis(ROUND_TRIPS_MS[tier]),
            is_available: true,
            share,
            endpoints: (0..ENDPOINTS).map(|at| (endpoint_id(tier, at), None)).collect(),
        }
    };
    (0..3).map(plan).collect()
}

fn simulate(
    seed: u64,
    rate: f64,
    seconds: u64,
    timeout_ms: u64,
    respond: impl Fn(SimRequest) -> SimResponse,
) -> SimRun {
    let (mut random, mut controller, mut run) = (
        fastrand::Rng::with_seed(seed),
        OutcomeController::default(),
        SimRun::default(),
    );
    let mut windows: [[OutcomeWindow; ENDPOINTS]; 3] = Default::default();
    let mut pending: Vec<(u64, SimRequest, SampleId, AttemptOutcome)> = Vec::new();
    for ms in (0..seconds * 1_000).step_by(10) {
        for (due, request, id, outcome) in pending.extract_if(.., |(due, ..)| *due <= ms) {
            windows[request.tier][request.endpoint].finish(id, outcome, Duration::from_millis(due));
        }
        let now = Duration::from_millis(ms);
        let mut next_tier = (random.f64() < rate / 100.0).then(|| pick_tier(&controller, &mut random));
        while let Some(tier) = next_tier {
            let endpoint = random.usize(..ENDPOINTS);
            let request = SimRequest {
                ms,
                tier,
                endpoint,
                random: random.f64(),
            };
            let (latency, outcome) = match respond(request) {
                (latency, _) if latency > timeout_ms => (timeout_ms, AttemptOutcome::Abandoned),
                (latency, outcome) => (latency + ROUND_TRIPS_MS[tier], outcome),
            };
            pending.push((
                ms + latency,
                request,
                windows[tier][endpoint].begin_kind(RequestKind::default(), now),
                outcome,
            ));
            run.requests.push((request, outcome));
            let mut takes_spillover = |farther: &usize| {
                let steering = controller.steering(&tier_key(*farther));
                steering.diverted.is_none() || random.f64() < steering.keep
            };
            next_tier = (tier + 1..3).find(|farther| outcome == AttemptOutcome::Shed && takes_spillover(farther));
        }
        if ms % 250 == 0 {
            controller.set_tiers(plan_tiers(&controller), EvidenceKinds::default());
            for (tier, windows) in windows.iter_mut().enumerate() {
                for (at, window) in windows.iter_mut().enumerate() {
                    controller.observe(&endpoint_id(tier, at), window, now);
                }
            }
            let events = controller.decide(&EndpointHistories::default(), rate, &RampConfig::default(), now);
            run.events.extend(events.into_iter().map(|event| (ms, event)));
        }
    }
    SimRun { controller, ..run }
}

/// Runs 40 s at 100 requests/s with each seed. All tiers are healthy until the onset.
fn each_run(respond: impl Fn(SimRequest) -> SimResponse, check: impl Fn(&SimRun)) {
    for seed in 0..SEEDS {
        let run = simulate(seed, 100.0, 40, TIMEOUT_MS, |request| {
            if request.ms < ONSET_MS { FAST } else { respond(request) }
        });
        eprintln!("seed {seed}: {:?}", run.events);
        check(&run);
    }
}

#[test]
fn hung_tier_is_in_doubt_before_a_quiet_client_diverts_it_and_its_standbys_never_are() {
    let respond = |request: SimRequest| match request.tier {
        0 if request.ms >= ONSET_MS => HANG,
        _ => FAST,
    };
    let mut undiverted = 0;
    for (seed, seconds) in (0..SEEDS).flat_map(|seed| (11..30).map(move |seconds| (seed, seconds))) {
        let controller = simulate(seed, 1.0, seconds, TIMEOUT_MS, respond).controller;
        let doubted = [0, 1, 2].map(|tier| controller.is_in_doubt(&tier_key(tier)));
        if !controller.is_settled() {
            assert_eq!(doubted, [true, false, false], "seed {seed}, {seconds} s");
            undiverted += u32::from(controller.steering(&TierKey::Zone).diverted.is_none());
        }
    }
    assert!(undiverted > 0);
}

fn with_errors(share: f64, request: SimRequest) -> SimResponse {
    if request.random < share { ERROR } else { FAST }
}
