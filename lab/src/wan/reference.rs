//! Judges a scenario against two references, which the simulation computes: no failover at all, and the best fixed
//! split in hindsight.

use super::{
    behavior::{Behavior, Hang},
    check::{Check, Metric},
    recording::Recording,
    scenario::{Event, Scenario},
    simulation::{FixedSplit, Routing, simulate, simulate_with_draws},
    topology::{Region, Replica},
};

/// How many points more of its requests a client may lose than without failover, and all clients than with the best split.
const POINTS_ABOVE_NO_FAILOVER: f64 = 1.0;
const POINTS_ABOVE_BEST_SPLIT: f64 = 2.0;
/// The time after each change in which the best split is not expected.
pub(super) const REACTION_SECONDS: u32 = 10;
/// The best split is searched among those that fill the best replicas to these fractions of their capacity.
const FILL_LEVELS: [f64; 3] = [0.8, 0.9, 1.0];

/// Returns the checks of a scenario. A healthy one must also stay in its region, run nothing twice, and be as fast as
/// without failover.
pub(super) fn reference_checks(scenario: &Scenario) -> anyhow::Result<Vec<Check>> {
    let no_failover = simulate_without_failover(scenario)?;
    let mut checks = Vec::new();
    for client in 0..scenario.clients.len() {
        let check = Metric::FailedPercent.at_most(0.0).of_client(client);
        let bar = check.measure(&no_failover) + POINTS_ABOVE_NO_FAILOVER;
        checks.extend(with_bar(check, bar, &no_failover));
    }
    let mut changes: Vec<_> = scenario.events.iter().map(|(second, _)| *second).collect();
    changes.dedup();
    if changes.is_empty() {
        for (client, spec) in scenario.clients.iter().enumerate().filter(|(_, spec)| spec.rate >= 5.0) {
            let p99 = Metric::P99.at_most(0.0).of_client(client).measure(&no_failover);
            checks.push(Metric::P99.at_most(p99 * 1.2).of_client(client));
            checks.push(Metric::PercentOutside(spec.region).at_most(1.0).of_client(client));
        }
        checks.push(Metric::Executions.at_most(1.0).of_all_clients());
        return Ok(checks);
    }
    let mut candidates = vec![no_failover];
    for fill in FILL_LEVELS {
        let splits: Vec<_> = changes
            .iter()
            .map(|second| best_split(scenario, *second, fill))
            .collect();
        candidates.push(simulate(scenario, Routing::Fixed(&splits))?);
    }
    for (change, end) in changes.iter().zip(changes[1..].iter().chain([&scenario.seconds])) {
        // Requests that are in flight at the next change belong to it.
        let (from, until) = (change + REACTION_SECONDS, end - u32::from(*end < scenario.seconds));
        let check = Metric::FailedPercent
            .at_most(0.0)
            .after(from)
            .until(until)
            .of_all_clients();
        let best = candidates
            .iter()
            .map(|it| check.measure(it))
            .fold(f64::INFINITY, f64::min);
        // A queue that has not reached the clients' timeout by the end of the phase only postpones its loss.
        let bar = best.max(excess_percent(scenario, *change)) + POINTS_ABOVE_BEST_SPLIT;
        checks.extend(with_bar(check, bar, &candidates[0]));
    }
    Ok(checks)
}

fn simulate_without_failover(scenario: &Scenario) -> anyhow::Result<Recording> {
    simulate(scenario, Routing::Fixed(&[own_region_split(scenario)]))
}

/// Runs a scenario without failover, as its reference did, but with other draws of the load balancers. If this run loses
/// more than the reference, that is chance.
///
/// # Errors
/// Fails if the scenario cannot be simulated.
pub fn simulate_control(scenario: &Scenario) -> anyhow::Result<Recording> {
    let draws = !u64::from(scenario.seed);
    simulate_with_draws(scenario, Routing::Fixed(&[own_region_split(scenario)]), draws)
}

fn own_region_split(scenario: &Scenario) -> FixedSplit {
    let own = Region::ALL.map(|region| scenario.replicas(region).into_iter().map(|it| (it, 1.0)).collect());
    (0, own)
}

/// The most points of its requests that any client loses more than without failover, over `runs` other timings of a
/// scenario. That tells a fault from chance, which in one run can cost a quiet client several points.
///
/// # Errors
/// Fails if the scenario cannot be simulated.
pub fn measure_added_loss(scenario: &Scenario, runs: u32) -> anyhow::Result<f64> {
    let mut clients = vec![(0.0, 0.0); scenario.clients.len()];
    for run in 1..=runs {
        let scenario = scenario.clone().reseeded(run);
        let (with, without) = (
            simulate(&scenario, Routing::Isthmus)?,
            simulate_without_failover(&scenario)?,
        );
        for (client, (added, requests)) in clients.iter_mut().enumerate() {
            let failed = Metric::FailedRequests.at_most(0.0).of_client(client);
            *added += failed.measure(&with) - failed.measure(&without);
            *requests += with.samples(client, &failed.window(&with)).len() as f64;
        }
    }
    let points = clients.iter().map(|(added, requests)| 100.0 * added / requests);
    Ok(points.fold(f64::NEG_INFINITY, f64::max))
}

/// Sets the bar of `check`. One request is allowed beyond that, which for a quiet
/// client is many points. Returns `None` if there are no requests.
fn with_bar(check: Check, percent: f64, reference: &Recording) -> Option<Check> {
    let requests = reference.samples(check.client, &check.window(reference)).len();
    let limit = percent + 100.0 / requests as f64;
    let bar = check.metric.at_most(limit).bar;
    (requests > 0).then_some(Check { bar, ..check })
}

/// What a replica does with the clients' requests from `second` on: the share that it loses, and its capacity.
fn describe_replica(scenario: &Scenario, replica: Replica, second: u32) -> (f64, f64) {
    let (mut behavior, mut is_listening) = (scenario.behaviors[replica.region.index()], true);
    for (_, event) in scenario.events.iter().filter(|(at, _)| *at <= second) {
        match event {
            Event::Behave(replicas, changed) if replicas.contains(replica) => behavior = *changed,
            Event::StopListening(replicas) if replicas.contains(replica) => is_listening = false,
            _ => {}
        }
    }
    let Behavior { hang, error_share, .. } = behavior;
    let client = scenario.clients[0];
    let hung = match hang {
        _ if !is_listening || u128::from(behavior.delay_ms) >= client.timeout.as_millis() => 1.0,
        Hang::Nothing => 0.0,
        Hang::Everything | Hang::Body => 1.0,
        Hang::Reports => client.report_share,
        Hang::Share(share) => share,
    };
    let needs_worker = behavior.report_delay_ms.map_or(1.0, |_| 1.0 - client.report_share);
    (
        1.0 - (1.0 - hung) * (1.0 - error_share),
        behavior.capacity().min(1e6) / needs_worker,
    )
}

/// The percentage of all requests from `second` on for which no working replica has capacity.
fn excess_percent(scenario: &Scenario, second: u32) -> f64 {
    let replicas = Region::ALL.map(|region| scenario.replicas(region)).concat();
    let described = replicas
        .iter()
        .map(|replica| describe_replica(scenario, *replica, second));
    let capacity: f64 = described.map(|(loss, capacity)| capacity * f64::from(loss < 1.0)).sum();
    let demand: f64 = (0..scenario.clients.len())
        .map(|client| scenario.rate_at(client, second.into()))
        .sum();
    100.0 * (1.0 - capacity / demand)
}

/// Fills the replicas that lose the fewest requests first. Among equal ones, a region's own clients go first.
fn best_split(scenario: &Scenario, second: u32, fill: f64) -> FixedSplit {
    let all = Region::ALL.map(|region| scenario.replicas(region)).concat();
    let mut replicas: Vec<_> = all
        .iter()
        .map(|it| (*it, describe_replica(scenario, *it, second)))
        .collect();
    replicas.sort_by(|one, other| one.1.0.total_cmp(&other.1.0));
    replicas.iter_mut().for_each(|(_, (_, room))| *room *= fill);
    let mut demands = [0.0; 3];
    for (client, spec) in scenario.clients.iter().enumerate() {
        demands[spec.region.index()] += scenario.rate_at(client, second.into());
    }
    let mut pairs: Vec<_> = Region::ALL
        .iter()
        .flat_map(|from| Region::ALL.map(|to| (*from, to)))
        .collect();
    pairs.sort_by_key(|(from, to)| from.round_trip(*to));
    let mut weights: [Vec<(Replica, f64)>; 3] = Default::default();
    for equals in replicas.chunk_by_mut(|one, other| one.1.0 == other.1.0) {
        for (from, to) in pairs
            .iter()
            .filter(|(from, to)| from == to || !scenario.denies_guests[to.index()])
        {
            let room: f64 = equals.iter().filter(|it| it.0.region == *to).map(|it| it.1.1).sum();
            let taken = demands[from.index()].min(room);
            for (replica, (_, left)) in equals.iter_mut().filter(|it| it.0.region == *to && taken > 1e-9) {
                weights[from.index()].push((*replica, taken * *left / room));
                *left *= 1.0 - taken / room;
            }
            demands[from.index()] -= taken;
        }
    }
    // What no replica has room for stays in its region.
    for region in Region::ALL.into_iter().filter(|region| demands[region.index()] > 1e-9) {
        let (own, weights) = (scenario.replicas(region), &mut weights[region.index()]);
        for replica in &own {
            let excess = demands[region.index()] / own.len() as f64;
            match weights.iter_mut().find(|it| it.0 == *replica) {
                Some((_, weight)) => *weight += excess,
                None => weights.push((*replica, excess)),
            }
        }
    }
    (second, weights)
}
