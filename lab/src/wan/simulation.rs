//! Runs a scenario in virtual time, thousands of times faster than the lab. The plan, the controller, the pool of
//! outcomes, outlier detection, load balancing, retries and the servers' limits are the product's own code. The network and the
//! request path around them are models.

mod proxy;
mod request;
mod server;
mod view;

use std::{cmp::Reverse, collections::BinaryHeap, collections::HashMap, time::Duration};

use anyhow::bail;
use fastrand::Rng;
use mesh::{model::View, route::outcome::OutcomePool};

use self::{
    proxy::ClientProxy,
    request::{Attempt, Call, Response},
    server::Server,
};
use super::{
    behavior::Reply,
    load::PlannedCall,
    recording::Recording,
    scenario::{Event, Scenario},
    topology::{Region, Replica},
};

const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// The weight of each replica of `pay` for the clients of each region, from some second on.
pub(super) type FixedSplit = (u32, [Vec<(Replica, f64)>; 3]);

/// Who decides where requests go.
#[derive(Clone, Copy)]
pub(super) enum Routing<'a> {
    Isthmus,
    /// Requests are balanced and retried as usual, but only by these weights.
    Fixed(&'a [FixedSplit]),
}

/// Something that happens at a point in virtual time.
#[derive(Clone, Copy, Debug)]
enum Step {
    Change(Event),
    Tick { proxy: usize },
    Send { client: usize, planned: PlannedCall },
    ClientTimeout { call: usize },
    Arrive { attempt: usize },
    QueueTimeout { attempt: usize },
    Cancel { attempt: usize },
    Processed { attempt: usize, reply: Reply },
    Headers { attempt: usize },
    Respond { attempt: usize, response: Response },
}

/// Runs a scenario in the simulation.
///
/// # Errors
/// Fails if the scenario needs something that is not simulated: rules, policies, impaired links or an operator.
pub fn simulate_scenario(scenario: &Scenario) -> anyhow::Result<Recording> {
    simulate(scenario, Routing::Isthmus)
}

pub(super) fn simulate(scenario: &Scenario, routing: Routing<'_>) -> anyhow::Result<Recording> {
    simulate_with_draws(scenario, routing, scenario.seed.into())
}

/// `draws` seeds the proxies' random choices. The requests, and which of them fail, do not depend on it.
pub(super) fn simulate_with_draws(scenario: &Scenario, routing: Routing<'_>, draws: u64) -> anyhow::Result<Recording> {
    if !scenario.can_be_simulated() {
        bail!("scenario {} runs only in the lab", scenario.name);
    }
    // The load balancers draw from it.
    fastrand::seed(!draws);
    let mut world = World::new(scenario, routing, draws)?;
    while let Some(Reverse((now, step))) = world.queue.pop() {
        world.now = now;
        world.handle(world.steps[step]);
    }
    for sample in world.recording.clients.iter_mut().flatten() {
        sample.executions = world.executions.get(&sample.call).copied().unwrap_or(0);
    }
    Ok(world.recording)
}

impl Scenario {
    /// Whether [`simulate_scenario`] can run it.
    #[must_use]
    pub fn can_be_simulated(&self) -> bool {
        let is_simulated =
            |event: &Event| matches!(event, Event::Behave(..) | Event::StopListening(_) | Event::Rate(_));
        self.events.iter().all(|(_, event)| is_simulated(event))
            && self
                .clients
                .iter()
                .all(|client| !client.is_direct && client.long_lived_connections.is_none())
            && self.rule.is_none()
            && !self.has_policy
            && self.declared_capacity == [0; 3]
            && self.operations.is_empty()
    }
}

struct World<'a> {
    scenario: &'a Scenario,
    routing: Routing<'a>,
    random: Rng,
    /// Since the start of the warm-up.
    now: Duration,
    /// The due time and position of each step that has not happened yet.
    queue: BinaryHeap<Reverse<(Duration, usize)>>,
    steps: Vec<Step>,
    /// By region.
    views: Vec<View>,
    /// By region and hop.
    pools: HashMap<(usize, u8), OutcomePool>,
    /// Those of the clients, then those of the relays.
    proxies: Vec<ClientProxy>,
    servers: Vec<Server>,
    calls: Vec<Call>,
    attempts: Vec<Attempt>,
    /// The reads that wait for their response headers.
    waiting_reads: Vec<usize>,
    executions: HashMap<u64, u8>,
    recording: Recording,
}

impl<'a> World<'a> {
    fn new(scenario: &'a Scenario, routing: Routing<'a>, draws: u64) -> anyhow::Result<Self> {
        let of_region = |region| [scenario.replicas(region), scenario.relay_replicas(region)].concat();
        let replicas = Region::ALL.map(of_region).concat();
        let mut callers: Vec<_> = scenario.clients.iter().map(|it| (it.region, scenario.relays)).collect();
        let mut servers = Vec::new();
        for replica in &replicas {
            let relay_proxy = (replica.hop > 0).then_some(callers.len());
            callers.extend(replica.hop.checked_sub(1).map(|hop| (replica.region, hop)));
            servers.push(Server::new(
                *replica,
                scenario.behaviors[replica.region.index()],
                relay_proxy,
            ));
        }
        let proxies = callers.into_iter().enumerate();
        let proxies = proxies.map(|(number, (region, hop))| ClientProxy::new(number, region, hop, &replicas));
        let views = Region::ALL.map(|region| view::build_view(scenario, region, &replicas));
        let mut world = Self {
            scenario,
            routing,
            random: Rng::with_seed(draws),
            now: Duration::ZERO,
            queue: BinaryHeap::new(),
            steps: Vec::new(),
            views: views.into_iter().collect::<Result<_, _>>()?,
            pools: HashMap::new(),
            proxies: proxies.collect::<Result<_, _>>()?,
            servers,
            calls: Vec::new(),
            attempts: Vec::new(),
            waiting_reads: Vec::new(),
            executions: HashMap::new(),
            recording: Recording {
                clients: vec![Vec::new(); scenario.clients.len()],
                start: -f64::from(scenario.warm_up_seconds),
                end: f64::from(scenario.seconds),
                ..Recording::default()
            },
        };
        let since_start = |time: f64| Duration::from_secs_f64(time + f64::from(scenario.warm_up_seconds));
        for (second, event) in &scenario.events {
            world.schedule(since_start(f64::from(*second)), Step::Change(*event));
        }
        for client in 0..scenario.clients.len() {
            for planned in scenario.plan_calls(client) {
                world.schedule(since_start(planned.due), Step::Send { client, planned });
            }
        }
        for proxy in (0..world.proxies.len()).filter(|_| matches!(routing, Routing::Isthmus)) {
            let offset = TICK_INTERVAL.mul_f64(world.random.f64());
            world.schedule(offset, Step::Tick { proxy });
        }
        Ok(world)
    }

    /// The scenario's time, which is negative during the warm-up.
    fn seconds(&self) -> f64 {
        self.now.as_secs_f64() + self.recording.start
    }

    fn schedule(&mut self, delay: Duration, step: Step) {
        self.queue.push(Reverse((self.now + delay, self.steps.len())));
        self.steps.push(step);
    }

    fn handle(&mut self, step: Step) {
        if let Step::Arrive { attempt }
        | Step::QueueTimeout { attempt }
        | Step::Cancel { attempt }
        | Step::Processed { attempt, .. } = step
            && let Some(left) = self.servers[self.attempts[attempt].server]
                .behavior
                .pause_left(self.now)
        {
            // They keep their order.
            let into_millisecond = Duration::from_nanos((self.now.subsec_nanos() % 1_000_000).into());
            return self.schedule(left - into_millisecond, step);
        }

        match step {
            Step::Change(event) => self.apply_event(event),
            Step::Tick { proxy } => self.tick(proxy),
            Step::Send { client, planned } => {
                let call = self.start_call(client, planned, None);
                self.schedule(self.scenario.clients[client].timeout, Step::ClientTimeout { call });
            }
            Step::ClientTimeout { call } => self.abandon_call(call),
            Step::Arrive { attempt } => self.arrive(attempt),
            Step::QueueTimeout { attempt } => self.check_queued(attempt),
            Step::Cancel { attempt } => self.cancel(attempt),
            Step::Processed { attempt, reply } => self.reply(attempt, reply, false),
            Step::Headers { attempt } => self.receive_headers(attempt),
            Step::Respond { attempt, response } => self.receive_response(attempt, response),
        }
    }

    fn tick(&mut self, at: usize) {
        let proxy = &mut self.proxies[at];
        let pool = self.pools.entry((proxy.region.index(), proxy.hop)).or_default();
        let is_listening = |server: usize| self.now >= self.servers[server].down_until;
        proxy.tick(&self.views[proxy.region.index()], pool, is_listening, self.now);
        self.move_stalled_reads(at);
        if self.seconds() < self.recording.end + 5.0 {
            self.schedule(TICK_INTERVAL, Step::Tick { proxy: at });
        }
    }
}
