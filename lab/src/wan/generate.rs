//! Generates scenarios from a seed, and shrinks one that misses a bar.

use std::time::Duration;

use fastrand::Rng;

use super::{
    behavior::{Behavior, Hang, Overload},
    load::{Bursts, ClientSpec},
    reference::{REACTION_SECONDS, reference_checks},
    scenario::{Event, Replicas, Scenario},
    simulation::simulate_scenario,
    topology::{Protocol, Region},
};

/// The time between two changes, of which the second half is compared with the best split.
const PHASE_SECONDS: u32 = 2 * REACTION_SECONDS;
/// Tests name seeds up to this one, so their scenarios must not change.
const FIXED_SEED_MAX: u32 = 1_000;

fn pick<T: Copy>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())]
}

/// Generates the scenario of a seed. One in five is healthy; the others have two or three changes.
///
/// # Errors
/// Fails if the simulation cannot compute the references.
pub fn generate_scenario(seed: u32) -> anyhow::Result<Scenario> {
    let random = &mut Rng::with_seed(seed.into());
    let mut scenario = Scenario::new(format!("generated-{seed}").leak(), "", 2 * PHASE_SECONDS);
    (scenario.seed, scenario.warm_up_seconds, scenario.applies_to_envoy) = (seed, 6, false);
    scenario.protocol = pick(random, &[Protocol::Http, Protocol::Http, Protocol::Grpc]);
    scenario.zones = pick(random, &[1, 1, 2, 3]);
    scenario.relays = pick(random, &[0, 0, 0, 0, 1, 2]);
    scenario.replica_counts = [random.u8(2..=3), random.u8(2..=3), pick(random, &[0, 0, 2, 3])];
    generate_load(&mut scenario, random);
    if !seed.is_multiple_of(5) {
        generate_changes(&mut scenario, random);
    }
    if seed > FIXED_SEED_MAX && scenario.relays == 0 {
        generate_refusals(&mut scenario, random);
        if !scenario.events.is_empty() {
            generate_complication(&mut scenario, random);
        }
    }
    describe_and_judge(scenario)
}

/// Gives each region clients that use a random part of its capacity.
fn generate_load(scenario: &mut Scenario, random: &mut Rng) {
    let (report_share, report_delay_ms) = pick(
        random,
        &[(0.0, None), (0.4, None), (0.3, Some(300)), (0.05, Some(2_000))],
    );
    let behavior = Behavior {
        delay_ms: pick(random, &[50, 100, 200]),
        jitter: pick(random, &[0.0, 0.5]),
        report_delay_ms,
        overload: pick(
            random,
            &[Overload::Queue, Overload::Queue, Overload::Reject, Overload::RateLimit],
        ),
        ..Behavior::HEALTHY
    };
    let timeout_ms = pick(random, &[1_000, 3_000, 15_000]).max(2 * report_delay_ms.unwrap_or(0));
    let client = ClientSpec {
        is_random: true,
        write_share: pick(random, &[0.0, 0.5, 1.0]),
        timeout: Duration::from_millis(timeout_ms),
        report_share,
        ..ClientSpec::DEFAULT
    };
    scenario.clients.clear();
    for region in Region::ALL {
        // The clients are in the first zone, and use the others only when that is full.
        let replicas = f64::from(scenario.replica_counts[region.index()].div_ceil(scenario.zones));
        let rate = pick(random, &[15.0, 40.0, 80.0]);
        let workers = rate / (0.2 + 0.6 * random.f64()) * behavior.delay_ms as f64 / 1_000.0 / replicas.max(1.0);
        // An application that rejects at once needs spare workers for requests that arrive together.
        let spare = match behavior.overload {
            Overload::Queue => 0.0,
            Overload::Reject => 4.0 * workers.sqrt() + 2.0,
            Overload::RateLimit | Overload::FixedWindow => 10.0 * behavior.delay_ms as f64 / 1_000.0,
        };
        let workers = Some((workers + spare).ceil() as usize);
        scenario.behaviors[region.index()] = Behavior { workers, ..behavior };
        let rates = match random.u8(..4) {
            _ if replicas == 0.0 => vec![],
            0 if region == Region::Eu => vec![rate / 8.0; 8],
            1 if region == Region::Eu => vec![rate, 1.0, 0.2],
            0 => vec![],
            _ => vec![rate],
        };
        let clients = rates.into_iter().map(|rate| ClientSpec { region, rate, ..client });
        scenario.clients.extend(clients);
    }
    if report_delay_ms.is_some() && random.bool() {
        scenario.clients[0].bursts = Some(Bursts {
            requests: 30,
            every_seconds: 13,
        });
    }
}

/// A later change fails another region as well, or instead.
fn generate_changes(scenario: &mut Scenario, random: &mut Rng) {
    let phases = random.u32(2..=3);
    scenario.seconds = phases * PHASE_SECONDS;
    let mut failed = Vec::new();
    for second in (0..phases).map(|phase| phase * PHASE_SECONDS) {
        if random.bool() {
            let recoveries = failed.drain(..).map(|region: Region| {
                (
                    second,
                    Event::Behave(Replicas::In(region), scenario.behaviors[region.index()]),
                )
            });
            scenario.events.extend(recoveries);
        }
        let region = match second {
            0 => Region::Eu,
            _ => pick(random, &[Region::Eu, Region::Us, Region::Us, Region::Ap]),
        };
        let healthy = scenario.behaviors[region.index()];
        let event = match random.u8(..10) {
            0 => Event::Rate(scenario.clients[0].rate * (1.5 + 2.0 * random.f64())),
            1 if scenario.replica_counts[region.index()] > 0 => Event::StopListening(Replicas::First(1, region)),
            2 => Event::Behave(Replicas::First(1, region), generate_fault(healthy, random)),
            _ => Event::Behave(Replicas::In(region), generate_fault(healthy, random)),
        };
        failed.push(region);
        scenario.events.push((second, event));
    }
}

/// Adds client errors: a share that is usual everywhere, and standbys that have nothing else. A region with clients of
/// its own gets no such defect, because those cannot tell it from their own bad requests.
fn generate_refusals(scenario: &mut Scenario, random: &mut Rng) {
    let not_found_share = pick(random, &[0.0, 0.0, 0.02, 0.3]);
    let statuses = pick(random, &[(401, 16), (403, 7), (404, 5)]);
    let is_broken = Region::ALL.map(|region| scenario.clients.iter().all(|it| it.region != region) && random.bool());

    for (region, behavior) in all_behaviors(scenario) {
        behavior.not_found_share = not_found_share;
        if is_broken[region.index()] {
            (behavior.error_share, (behavior.http_status, behavior.grpc_status)) = (1.0, statuses);
        }
    }
}

/// Those at the start, then those of the events.
fn all_behaviors(scenario: &mut Scenario) -> impl Iterator<Item = (Region, &mut Behavior)> {
    let changed = scenario.events.iter_mut().filter_map(|(_, event)| match event {
        Event::Behave(Replicas::In(region) | Replicas::First(_, region), behavior) => Some((*region, behavior)),
        _ => None,
    });
    Region::ALL.into_iter().zip(&mut scenario.behaviors).chain(changed)
}

/// Adds one of these to half of the scenarios: a standby whose policy denies guests, caches that are cold after a change and
/// in a standby, requests that crash a replica, slow or paused proxies in one region, or TCP.
fn generate_complication(scenario: &mut Scenario, random: &mut Rng) {
    let is_idle = Region::ALL.map(|region| scenario.clients.iter().all(|it| it.region != region));
    let delay_ms = scenario.behaviors[0].delay_ms;
    match random.u8(..10) {
        0 => scenario.denies_guests[Region::Us.index()] = true,
        1 => {
            for (at, (region, behavior)) in all_behaviors(scenario).enumerate() {
                let is_cold = at >= Region::ALL.len() || is_idle[region.index()];
                behavior.cold_delay_ms = u64::from(is_cold) * delay_ms;
            }
        }
        2 => {
            let rate: f64 = scenario.clients.iter().map(|it| it.rate).sum();
            let share = 1.0 / (rate * f64::from(PHASE_SECONDS));
            all_behaviors(scenario).for_each(|(_, it)| it.crash_share = share);
        }
        3 => {
            let (paused, pause) = (
                pick(random, &[Region::Eu, Region::Us]),
                pick(random, &[(60, 100), (700, 4_000)]),
            );
            all_behaviors(scenario)
                .filter(|(region, _)| *region == paused)
                .for_each(|(_, it)| it.proxy_pause_ms = pause);
        }
        4 => {
            // A connection has neither a path nor a response in two parts.
            scenario.protocol = Protocol::Tcp;
            scenario
                .clients
                .iter_mut()
                .for_each(|it| (it.report_share, it.bursts) = (0.0, None));
            all_behaviors(scenario)
                .filter(|(_, it)| it.hang == Hang::Body)
                .for_each(|(_, it)| it.hang = Hang::Everything);
        }
        _ => {}
    }
}

fn generate_fault(healthy: Behavior, random: &mut Rng) -> Behavior {
    let share = pick(random, &[0.05, 0.2, 0.5, 1.0]);
    match random.u8(..8) {
        0..=2 => {
            let (http_status, grpc_status) = pick(random, &[(500, 13), (500, 13), (503, 14), (200, 0)]);
            Behavior {
                error_share: share,
                http_status,
                grpc_status,
                ..healthy
            }
        }
        3 => Behavior {
            delay_ms: healthy.delay_ms * pick(random, &[2, 4]),
            ..healthy
        },
        _ => Behavior {
            hang: pick(
                random,
                &[
                    Hang::Everything,
                    Hang::Everything,
                    Hang::Body,
                    Hang::Reports,
                    Hang::Share(share),
                ],
            ),
            ..healthy
        },
    }
}

fn describe_and_judge(mut scenario: Scenario) -> anyhow::Result<Scenario> {
    let Scenario {
        protocol,
        zones,
        relays,
        ..
    } = scenario;
    let (clients, changes) = (scenario.clients.len(), scenario.events.len());
    scenario.summary =
        format!("{protocol:?}, {zones} zones, {relays} relays, {clients} clients, {changes} events").leak();
    scenario.checks = reference_checks(&scenario)?;
    Ok(scenario)
}

/// Simplifies a generated scenario as long as it misses a bar in the simulation.
///
/// # Errors
/// Fails if the scenario cannot be simulated.
pub fn shrink_scenario(mut scenario: Scenario) -> anyhow::Result<Scenario> {
    'smaller: loop {
        for candidate in simplifications(&scenario) {
            let candidate = describe_and_judge(candidate)?;
            let recording = simulate_scenario(&candidate)?;
            if candidate
                .checks
                .iter()
                .any(|check| !check.passes(check.measure(&recording)))
            {
                scenario = candidate;
                continue 'smaller;
            }
        }
        return Ok(scenario);
    }
}

/// Each scenario that is one step simpler.
fn simplifications(scenario: &Scenario) -> Vec<Scenario> {
    let mut all = Vec::new();
    let mut add = |applies: bool, simplify: &dyn Fn(&mut Scenario)| {
        all.extend(applies.then(|| scenario.clone().with(simplify)));
    };
    let has_clients = |region| scenario.clients.iter().any(|client| client.region == region);
    add(scenario.relays > 0, &|s| s.relays = 0);
    add(scenario.zones > 1, &|s| s.zones = 1);
    add(scenario.protocol == Protocol::Grpc, &|s| s.protocol = Protocol::Http);
    add(scenario.clients[0].bursts.is_some(), &|s| s.clients[0].bursts = None);
    add(scenario.replica_counts[2] > 0 && !has_clients(Region::Ap), &|s| {
        s.replica_counts[2] = 0
    });
    for at in 0..scenario.events.len() {
        add(scenario.events.len() > 1, &|s| _ = s.events.remove(at));
    }
    for at in 1..scenario.clients.len() {
        add(true, &|s| _ = s.clients.remove(at));
    }
    all
}
