//! The event loop: carries requests between clients and servers, and starts and ends the faults.

use std::{collections::BTreeMap, iter, thread, time::Duration};

use fastrand::Rng;
use parking_lot::Mutex;

use super::{
    client::{AttemptResult, ClientProxy},
    report::{Phase, Report},
    scenario::{
        ClientLoad, FAULTS_END_MS, Fault, PROXIES, REGIONS, REPLICAS, SERVICE_TIME_MS, STEADY_START_MS, Scenario,
        WARMUP_MS,
    },
    server::{Admission, Arrival, Server},
};
use crate::{
    route::{
        balance::{AttemptFailure, AttemptSequence, testing::SimulatedEndpoint},
        outcome::{OutcomeEvent, SampleId},
    },
    traffic::{Reason, RequestResult},
    view::View,
};

/// Each proxy evaluates its outcomes every 250 ms. They do so in groups, so that they do not all decide at once.
const TICK_MS: u64 = 50;
const TICK_GROUPS: usize = 5;
const CLIENT_TIMEOUT_MS: u64 = 3_000;
/// How long a local request that can go elsewhere waits for a worker.
const QUEUE_WAIT_MS: u64 = 100;
/// The proxy's default.
const ATTEMPTS_MAX: usize = 3;
/// A region has recovered once its clients have sent nothing to other regions for this long.
const RECOVERED_AFTER_MS: u64 = 5_000;
/// Probes are drawn at random, and a proxy with 10 requests per second sends one every 33 s on average.
pub(super) const RECOVERY_MAX_MS: u64 = 600_000;
const GLOBAL_FAULT_MS: u64 = 20_000;

#[derive(Clone, Copy, Debug)]
enum Event {
    Tick,
    Send { proxy: usize },
    Arrive { attempt: usize },
    QueueTimeout { attempt: usize },
    Release { endpoint: usize },
    Respond { attempt: usize, result: AttemptResult },
    ClientTimeout { request: usize },
}

struct Request {
    proxy: usize,
    /// The phase in which it started.
    phase: Phase,
    attempts: AttemptSequence<SimulatedEndpoint>,
    /// The attempt in flight; `None` once the request has ended.
    attempt: Option<usize>,
}

#[derive(Clone, Copy)]
struct Attempt {
    request: usize,
    endpoint: usize,
    sample: SampleId,
    began: Duration,
    round_trip_ms: u64,
    offers_spillover: bool,
}

pub(super) struct World<'a> {
    scenario: &'a Scenario,
    random: Rng,
    now_ms: u64,
    /// By due time, then in the order of scheduling.
    events: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    phase: Phase,
    phase_started_ms: u64,
    /// By region, like `views` and `last_away_ms`.
    faults: Vec<Option<Fault>>,
    views: Vec<View>,
    /// When a busy client last sent, or planned to send, requests to another region.
    last_away_ms: Vec<u64>,
    proxies: Vec<ClientProxy>,
    servers: Vec<Server>,
    requests: Vec<Request>,
    attempts: Vec<Attempt>,
    report: Report,
}

impl<'a> World<'a> {
    pub(super) fn new(scenario: &'a Scenario) -> Self {
        let faults = vec![None; REGIONS];
        let server = |endpoint: usize| Server::new(scenario.regions[endpoint / REPLICAS].workers);
        Self {
            scenario,
            random: scenario.random.clone(),
            now_ms: 0,
            events: BTreeMap::new(),
            scheduled: 0,
            phase: Phase::Settling,
            phase_started_ms: 0,
            views: (0..REGIONS).map(|at| scenario.build_view(at, &faults)).collect(),
            faults,
            last_away_ms: vec![FAULTS_END_MS; REGIONS],
            proxies: (0..PROXIES).map(|proxy| ClientProxy::new(proxy % REGIONS)).collect(),
            servers: (0..REGIONS * REPLICAS).map(server).collect(),
            requests: Vec::new(),
            attempts: Vec::new(),
            report: Report::default(),
        }
    }

    pub(super) fn run(mut self) -> Report {
        fastrand::seed(self.random.u64(..));
        self.schedule(0, Event::Tick);
        for (proxy, load) in self.scenario.loads.iter().enumerate() {
            match *load {
                ClientLoad::Busy(_) => self.schedule(0, Event::Send { proxy }),
                ClientLoad::Sporadic { at_ms, requests } => {
                    (0..requests).for_each(|at| self.schedule(at_ms + at * 100, Event::Send { proxy }));
                }
            }
        }
        while let Some(((due_ms, _), event)) = self.events.pop_first() {
            self.now_ms = due_ms;
            self.handle(event);
        }
        self.report
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms)
    }

    fn schedule(&mut self, delay_ms: u64, event: Event) {
        self.scheduled += 1;
        self.events.insert((self.now_ms + delay_ms, self.scheduled), event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Tick | Event::Send { .. } if self.phase == Phase::Ended => {}
            Event::Tick => self.tick(),
            Event::Send { proxy } => self.send(proxy),
            Event::Arrive { attempt } => self.arrive(attempt),
            Event::QueueTimeout { attempt } => {
                if self.servers[self.attempts[attempt].endpoint].dequeue(attempt) {
                    self.respond(attempt, 0, AttemptResult::Shed);
                }
            }
            Event::Release { endpoint } => {
                if let Some(attempt) = self.servers[endpoint].release() {
                    self.process(attempt);
                }
            }
            Event::Respond { attempt, result } => self.finish_attempt(attempt, result),
            Event::ClientTimeout { request } => {
                if let Some(attempt) = self.requests[request].attempt {
                    self.servers[self.attempts[attempt].endpoint].dequeue(attempt);
                    self.finish_attempt(attempt, AttemptResult::TimedOut);
                }
            }
        }
    }

    fn tick(&mut self) {
        self.advance_phase();
        self.update_faults();
        for (proxy, events) in self.tick_proxies() {
            for event in events {
                self.report.record_decision(proxy, self.now_ms, self.phase, event);
            }
            if self.phase == Phase::Recovery && self.is_busy(proxy) && !self.proxies[proxy].is_all_local {
                self.last_away_ms[proxy % REGIONS] = self.now_ms;
            }
        }
        self.schedule(TICK_MS, Event::Tick);
    }

    /// Returns the decisions of the proxies whose turn it is. They share no state and draw no random numbers, so two
    /// threads get the same result as one.
    fn tick_proxies(&mut self) -> Vec<(usize, Vec<OutcomeEvent>)> {
        let (now, group) = (self.now(), (self.now_ms / TICK_MS) as usize % TICK_GROUPS);
        let proxies = self.proxies.iter_mut().enumerate();
        let due = Mutex::new(proxies.filter(|(index, _)| index / REGIONS % TICK_GROUPS == group));
        let work = || {
            let taken = iter::from_fn(|| due.lock().next());
            Vec::from_iter(taken.map(|(at, proxy)| (at, proxy.tick(&self.views[at % REGIONS], &self.faults, now))))
        };
        thread::scope(|scope| {
            let other = scope.spawn(work);
            work().into_iter().chain(other.join().unwrap()).collect()
        })
    }

    fn is_busy(&self, proxy: usize) -> bool {
        matches!(self.scenario.loads[proxy], ClientLoad::Busy(_))
    }

    fn advance_phase(&mut self) {
        if self.phase == Phase::Recovery {
            for (recovery_ms, last_away_ms) in self.report.recovery_ms.iter_mut().zip(&self.last_away_ms) {
                if self.now_ms >= last_away_ms + RECOVERED_AFTER_MS {
                    recovery_ms.get_or_insert(last_away_ms - FAULTS_END_MS);
                }
            }
        }
        let age_ms = self.now_ms - self.phase_started_ms;
        let has_recovered = self.report.recovery_ms.iter().all(Option::is_some);
        self.phase = match self.phase {
            Phase::Settling if self.now_ms >= STEADY_START_MS => Phase::Steady,
            Phase::Steady if self.now_ms >= FAULTS_END_MS => Phase::Recovery,
            Phase::Recovery if has_recovered || age_ms >= RECOVERY_MAX_MS => Phase::Healthy,
            Phase::Healthy if age_ms >= WARMUP_MS => Phase::GlobalFault,
            Phase::GlobalFault if age_ms >= GLOBAL_FAULT_MS => Phase::Ended,
            _ => return,
        };
        self.phase_started_ms = self.now_ms;
    }

    fn update_faults(&mut self) {
        let mut is_catalog_changed = false;
        for (active, region) in self.faults.iter_mut().zip(&self.scenario.regions) {
            let fault = match self.phase {
                Phase::Settling | Phase::Steady => region.fault.filter(|_| self.now_ms >= region.onset_ms),
                Phase::Recovery | Phase::Healthy => None,
                Phase::GlobalFault | Phase::Ended => Some(self.scenario.global_fault),
            };
            is_catalog_changed |= fault != *active && fault.or(*active) == Some(Fault::LostReplicas);
            *active = fault;
        }
        if is_catalog_changed {
            let views = (0..REGIONS).map(|region| self.scenario.build_view(region, &self.faults));
            self.views = views.collect();
            self.proxies.iter_mut().for_each(|proxy| proxy.is_plan_stale = true);
        }
    }

    fn send(&mut self, proxy: usize) {
        let region = proxy % REGIONS;
        if let ClientLoad::Busy(rate) = self.scenario.loads[proxy] {
            let rate = match self.faults[region] {
                Some(Fault::Surge(factor)) => rate * f64::from(factor),
                _ => rate,
            };
            let gap_ms = -(1.0 - self.random.f64()).ln() * 1_000.0 / rate;
            self.schedule(gap_ms.round() as u64, Event::Send { proxy });
            // The clients of a region that has recovered pause until all have, which saves most of the run time.
            if self.phase == Phase::Recovery && self.report.recovery_ms[region].is_some() {
                return;
            }
        }
        let (request, mut attempts) = (self.requests.len(), AttemptSequence::default());
        (attempts.max, attempts.offers_spillover) = (ATTEMPTS_MAX, true);
        self.requests.push(Request {
            proxy,
            phase: self.phase,
            attempts,
            attempt: None,
        });
        self.proxies[proxy].count_request();
        self.schedule(CLIENT_TIMEOUT_MS, Event::ClientTimeout { request });
        self.start_attempt(request);
    }

    fn start_attempt(&mut self, index: usize) {
        let now = self.now();
        let request = &mut self.requests[index];
        let (region, proxy) = (request.proxy % REGIONS, &mut self.proxies[request.proxy]);
        proxy.refresh_plan(&self.views[region]);
        let Some(picked) = request.attempts.next_endpoint(proxy.balancer.as_ref().unwrap()) else {
            return self.end_request(index, None);
        };
        let endpoint = picked.position;
        let (attempt, target) = (self.attempts.len(), endpoint / REPLICAS);
        let round_trip_ms = self.scenario.round_trip_ms(region, target);
        request.attempts.tried.push(picked);
        request.attempt = Some(attempt);
        self.attempts.push(Attempt {
            request: index,
            endpoint,
            sample: proxy.begin_attempt(endpoint, now),
            began: now,
            round_trip_ms,
            offers_spillover: request.attempts.offers_spillover,
        });
        self.report.attempts[region][target] += 1;
        if self.phase == Phase::Recovery && target != region {
            self.last_away_ms[region] = self.now_ms;
        }
        self.schedule(round_trip_ms / 2, Event::Arrive { attempt });
    }

    fn arrive(&mut self, index: usize) {
        let attempt = self.attempts[index];
        let target = attempt.endpoint / REPLICAS;
        let arrival = Arrival {
            attempt: index,
            is_local: self.requests[attempt.request].proxy % REGIONS == target,
            offers_spillover: attempt.offers_spillover,
        };
        // A hang or a slow dependency does not look like a queue, so the server's proxy sets no limit.
        match self.faults[target] {
            Some(Fault::Hang) => {}
            Some(Fault::Slow(delay_ms)) => {
                let latency_ms = delay_ms + self.draw_service_time_ms();
                self.respond(index, latency_ms, AttemptResult::Success);
            }
            Some(Fault::Dead) => self.respond(index, 0, AttemptResult::Refused),
            Some(Fault::Errors(percent)) if self.random.u8(..100) < percent => {
                self.respond(index, 1, AttemptResult::ServerError);
            }
            _ => match self.servers[attempt.endpoint].admit(arrival) {
                Admission::Started => self.process(index),
                Admission::Shed => self.respond(index, 0, AttemptResult::Shed),
                Admission::Queued if arrival.offers_spillover => {
                    self.schedule(QUEUE_WAIT_MS, Event::QueueTimeout { attempt: index });
                }
                Admission::Queued => {}
            },
        }
    }

    fn draw_service_time_ms(&mut self) -> u64 {
        self.random.u64(SERVICE_TIME_MS / 2..=SERVICE_TIME_MS * 3 / 2)
    }

    fn process(&mut self, attempt: usize) {
        let (endpoint, time_ms) = (self.attempts[attempt].endpoint, self.draw_service_time_ms());
        if self.phase == Phase::Steady {
            self.report.steady_work_ms[endpoint / REPLICAS] += time_ms;
        }
        self.schedule(time_ms, Event::Release { endpoint });
        self.respond(attempt, time_ms, AttemptResult::Success);
    }

    fn respond(&mut self, attempt: usize, delay_ms: u64, result: AttemptResult) {
        let delay_ms = delay_ms + self.attempts[attempt].round_trip_ms / 2;
        self.schedule(delay_ms, Event::Respond { attempt, result });
    }

    fn finish_attempt(&mut self, index: usize, result: AttemptResult) {
        let (attempt, now) = (self.attempts[index], self.now());
        let request = &mut self.requests[attempt.request];
        if request.attempt.take().is_none() {
            return; // The client has timed out.
        }
        self.proxies[request.proxy].finish_attempt((attempt.endpoint, attempt.sample, attempt.began), result, now);
        match result {
            AttemptResult::Success => self.end_request(attempt.request, Some(attempt.endpoint / REPLICAS)),
            AttemptResult::ServerError | AttemptResult::TimedOut => self.end_request(attempt.request, None),
            AttemptResult::Refused => {
                request.attempts.record_failure(AttemptFailure::Unprocessed);
                self.start_attempt(attempt.request);
            }
            AttemptResult::Shed => {
                let shed = RequestResult {
                    status: 503,
                    grpc: None,
                    reason: Some(Reason::OverCapacity),
                };
                request.attempts.record_response(shed, || true);
                self.start_attempt(attempt.request);
            }
        }
    }

    /// `served_by` is the region that responded successfully, if any.
    fn end_request(&mut self, request: usize, served_by: Option<usize>) {
        let Request { proxy, phase, .. } = self.requests[request];
        let (region, is_busy) = (proxy % REGIONS, self.is_busy(proxy));
        let counts = match is_busy {
            true => &mut self.report.busy[region][phase as usize],
            false => &mut self.report.sporadic[region],
        };
        counts.total += 1;
        counts.failed += u64::from(served_by.is_none());
        counts.served_remotely += u64::from(served_by.is_some_and(|server| server != region));
    }
}
