//! The client's side of a simulated request: its attempts, retries and end.

use std::time::Duration;

use mesh::{
    quota::gate::{Admission, Fallback},
    route::{
        balance::{
            AttemptFailure, AttemptSequence,
            testing::{SimulatedBalancer, SimulatedEndpoint},
        },
        outcome::{AttemptOutcome, AttemptPhase, RequestKind},
    },
    traffic::{Reason, RequestResult},
};

use super::{FixedSplit, Routing, Step, World, proxy::AttemptTicket};
use crate::wan::{
    behavior::Reply,
    load::PlannedCall,
    recording::{Outcome, Sample},
    topology::{Protocol, Replica},
};

/// The proxy's default.
const ATTEMPTS_MAX: usize = 3;

/// What a client's proxy gets for one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Response {
    pub(super) result: RequestResult,
    /// The replica of `pay` that responded.
    pub(super) replica: Option<Replica>,
    /// A proxy further down the chain has given up.
    pub(super) is_final: bool,
}

/// One request of a client or a relay.
pub(super) struct Call {
    pub(super) proxy: usize,
    pub(super) planned: PlannedCall,
    began: Duration,
    /// The attempt that a relay serves with it.
    parent: Option<usize>,
    /// That attempt is a guest.
    pub(super) is_guest: bool,
    /// `None` under a fixed split, which needs only `tried`.
    balancer: Option<SimulatedBalancer>,
    sequence: AttemptSequence<SimulatedEndpoint>,
    tried: Vec<usize>,
    /// The latest attempt that was returned only to save it a short wait.
    pub(super) redirect: Option<usize>,
    /// The latest response of an application.
    response: Option<Response>,
    /// `None` once it has ended.
    attempt: Option<usize>,
}

impl Call {
    fn can_retry(&self) -> bool {
        match self.balancer {
            Some(_) => self.sequence.can_retry(),
            None => self.tried.len() < ATTEMPTS_MAX,
        }
    }

    fn pick_server(&mut self) -> Option<(usize, Fallback)> {
        let balancer = self.balancer.as_ref().filter(|_| self.sequence.can_retry())?;
        let endpoint = match self.tried.is_empty() {
            true => self.sequence.first_endpoint(balancer, || kind_of(&self.planned))?,
            false => self.sequence.next_endpoint(balancer)?,
        };
        let picked = (endpoint.position, self.sequence.fallback(balancer, &endpoint));
        self.sequence.tried.push(endpoint);
        Some(picked)
    }

    /// Gives up the attempt that began at `began`, if there is a better endpoint.
    fn leave_stalled(&mut self, began: Duration) -> bool {
        let (Some(balancer), Some(current)) = (&self.balancer, self.sequence.tried.pop()) else {
            return false;
        };
        let leaves = self.sequence.attempts_left() > 1 && self.sequence.choose_alternative(balancer, &current, began);
        self.sequence.tried.push(current);
        if leaves {
            self.sequence.record_failure(AttemptFailure::Unresponsive(began));
        }
        leaves
    }
}

/// Where an attempt is at its server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    Sent,
    /// It waits at the gate since this time, and is returned after that long, if ever.
    Queued(Duration, Option<Duration>),
    /// The application has it. A relay has made a call for it.
    Admitted(Admission, Option<usize>),
    /// The server's proxy is done with it.
    Ended,
}

#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) call: usize,
    pub(super) server: usize,
    /// Half the round trip.
    pub(super) delay: Duration,
    pub(super) fallback: Fallback,
    pub(super) stage: Stage,
    ticket: AttemptTicket,
}

pub(super) fn kind_of(call: &PlannedCall) -> RequestKind {
    RequestKind::new(if call.is_get { "GET" } else { "POST" }, call.path)
}

impl World<'_> {
    pub(super) fn start_call(&mut self, proxy: usize, mut planned: PlannedCall, parent: Option<usize>) -> usize {
        planned.is_get &= self.scenario.protocol != Protocol::Tcp;
        if matches!(self.routing, Routing::Isthmus) {
            let proxy = &mut self.proxies[proxy];
            proxy.refresh_plan(&self.views[proxy.region.index()]);
        }

        let (call, mut sequence) = (self.calls.len(), AttemptSequence::default());
        (sequence.max, sequence.offers_spillover) = (ATTEMPTS_MAX, true);
        self.calls.push(Call {
            proxy,
            planned,
            began: self.now,
            parent,
            is_guest: parent
                .is_some_and(|it| matches!(self.attempts[it].stage, Stage::Admitted(it, _) if it.is_guest())),
            tried: Vec::new(),
            redirect: None,
            balancer: self.proxies[proxy].balancer.clone(),
            sequence,
            response: None,
            attempt: None,
        });
        self.proxies[proxy].count_request(self.now);
        self.continue_call(call);
        call
    }

    /// Makes the next attempt, or ends the call if there is none.
    fn continue_call(&mut self, index: usize) {
        let next = match self.routing {
            Routing::Isthmus => self.calls[index].pick_server(),
            Routing::Fixed(splits) => self.pick_by_split(index, splits).map(|it| (it, Fallback::None)),
        };
        match next {
            Some((server, fallback)) => self.start_attempt(index, server, fallback),
            None => self.end_call(index),
        }
    }

    fn pick_by_split(&mut self, index: usize, splits: &[FixedSplit]) -> Option<usize> {
        let call = Some(&self.calls[index]).filter(|call| call.can_retry())?;
        let (proxy, random) = (&self.proxies[call.proxy], &mut self.random);
        let seconds = self.now.as_secs_f64() + self.recording.start;
        let split = splits.iter().rfind(|it| f64::from(it.0) <= seconds).or(splits.first());
        let weights = split.map_or(&[][..], |(_, weights)| &weights[proxy.region.index()]);
        let weight = |replica: Replica| match proxy.hop {
            hop if hop != replica.hop => None,
            0 => weights.iter().find(|it| it.0 == replica).map(|it| it.1),
            _ => (replica.region == proxy.region).then_some(1.0),
        };
        let servers = self.servers.iter().enumerate();
        let members: Vec<_> = servers.filter_map(|(at, it)| Some((at, weight(it.replica)?))).collect();
        let region = |at: usize| self.servers[at].replica.region;
        // The weights decide the region, and load balancing the replica.
        let untried = |at: usize| !call.tried.contains(&at);
        let weights = members.iter().map(|(at, weight)| weight * f64::from(untried(*at)));
        let drawn = mesh::route::pick::pick_weighted(weights, random.f64()).map(|it| region(members[it].0));
        let next = proxy.choose(&members, |at| untried(at) && Some(region(at)) == drawn, random);
        next.or(call.response.and(call.tried.first().copied()))
    }

    fn start_attempt(&mut self, call: usize, server: usize, fallback: Fallback) {
        let (attempt, Call { proxy, planned, .. }) = (self.attempts.len(), &self.calls[call]);
        let proxy = &mut self.proxies[*proxy];
        let delay = proxy.region.round_trip(self.servers[server].replica.region) / 2 + Duration::from_micros(200);

        self.attempts.push(Attempt {
            call,
            server,
            delay,
            fallback,
            stage: Stage::Sent,
            ticket: proxy.begin_attempt(server, kind_of(planned), fallback == Fallback::None, self.now),
        });
        if self.calls[call].is_guest {
            proxy.mark_guest(server, &mut self.attempts[attempt].ticket);
        }
        self.attempts[attempt].ticket.is_connection = self.scenario.protocol == Protocol::Tcp;
        self.waiting_reads.extend(planned.is_get.then_some(attempt));
        self.calls[call].tried.push(server);
        self.calls[call].attempt = Some(attempt);
        self.schedule(delay, Step::Arrive { attempt });
    }

    fn is_current(&self, attempt: usize) -> bool {
        self.calls[self.attempts[attempt].call].attempt == Some(attempt)
    }

    pub(super) fn receive_headers(&mut self, index: usize) {
        if self.is_current(index) {
            let attempt = &mut self.attempts[index];
            let proxy = &mut self.proxies[self.calls[attempt.call].proxy];
            let is_grpc = self.scenario.protocol == Protocol::Grpc;
            let phase = if is_grpc {
                AttemptPhase::Stream
            } else {
                AttemptPhase::Response
            };
            proxy.record_headers(attempt.server, &mut attempt.ticket, phase, self.now);
            self.waiting_reads.retain(|waiting| *waiting != index);
        }
    }

    pub(super) fn receive_response(&mut self, index: usize, response: Response) {
        if !self.is_current(index) {
            return;
        }
        let (attempt, result) = (self.attempts[index], response.result);
        self.attempts[index]
            .ticket
            .sample
            .iter_mut()
            .for_each(|it| it.record_result(result));
        let is_refused = result.reason == Some(Reason::ApplicationDown);
        self.end_attempt(
            index,
            if is_refused {
                AttemptOutcome::InFlight
            } else if self.calls[attempt.call].redirect == Some(index) {
                AttemptOutcome::Ignored
            } else if attempt.fallback == Fallback::None && result.outcome() == AttemptOutcome::Rejected {
                AttemptOutcome::Shed
            } else {
                result.outcome()
            },
        );
        let call = &mut self.calls[attempt.call];
        call.sequence.was_redirected = call.redirect.is_some();
        call.sequence
            .record_response(result, || attempt.fallback != Fallback::None);
        if !result.is_unprocessed() {
            call.response = Some(response);
            if self.proxies[call.proxy].keeps_retries_in_region() {
                call.sequence.stay_in_region();
            }
        }
        let is_retriable = call.planned.is_get && result.is_gateway_error() && !response.is_final;
        let is_taken_back = call
            .balancer
            .as_ref()
            .is_some_and(|it| call.sequence.take_back(it, result, call.planned.is_get));
        let has_budget = || call.can_retry() && self.proxies[call.proxy].budget.try_withdraw(self.now);
        match result.is_unprocessed() || is_taken_back || is_retriable && has_budget() {
            true => self.continue_call(attempt.call),
            false => self.end_call(attempt.call),
        }
    }

    fn end_attempt(&mut self, index: usize, outcome: AttemptOutcome) {
        let attempt = &self.attempts[index];
        let call = &mut self.calls[attempt.call];
        call.attempt = None;
        self.proxies[call.proxy].finish_attempt(attempt.server, &attempt.ticket, outcome, self.now);
    }

    fn cancel_attempt(&mut self, attempt: usize) {
        self.end_attempt(attempt, AttemptOutcome::Abandoned);
        self.schedule(self.attempts[attempt].delay, Step::Cancel { attempt });
    }

    pub(super) fn abandon_call(&mut self, call: usize) {
        if let Some(attempt) = self.calls[call].attempt {
            self.cancel_attempt(attempt);
            self.record_sample(call, Outcome::failed(Outcome::TIMEOUT));
        }
    }

    /// Sends the reads of a proxy elsewhere that wait for an endpoint that has stopped responding.
    pub(super) fn move_stalled_reads(&mut self, proxy: usize) {
        let mut waiting = std::mem::take(&mut self.waiting_reads);
        waiting.retain(|attempt| self.is_current(*attempt));
        for index in &waiting {
            let attempt = self.attempts[*index];
            let call = &mut self.calls[attempt.call];
            if call.proxy == proxy
                && self.proxies[proxy].has_stalled(attempt.server, kind_of(&call.planned), &attempt.ticket)
                && call.leave_stalled(attempt.ticket.began)
            {
                self.cancel_attempt(*index);
                self.continue_call(attempt.call);
            }
        }
        self.waiting_reads.append(&mut waiting);
    }

    fn end_call(&mut self, index: usize) {
        let call = &self.calls[index];
        let replica = call.response.and_then(|response| response.replica);
        let failure = match call.response.map(|response| response.result) {
            Some(result) if (result.status, result.grpc, result.reason) == (200, None, None) => None,
            Some(result) => Some(result.failure_name().unwrap_or("rejected")),
            None => Some("no capacity"),
        };
        if let Some(parent) = call.parent {
            let error = Reply::Error {
                http_status: 503,
                grpc_status: 14,
            };
            self.servers[self.attempts[parent].server].relayed = replica;
            self.reply(parent, failure.map_or(Reply::Success, |_| error), failure.is_some());
        }
        let failure = failure.map(|name| format!("{name} from {}", replica.map_or("a proxy", |it| it.region.name())));
        self.record_sample(index, Outcome { replica, failure });
    }

    fn record_sample(&mut self, call: usize, outcome: Outcome) {
        let call = &self.calls[call];
        if call.parent.is_none() {
            let latency = (self.now - call.began).as_secs_f64();
            self.recording.clients[call.proxy].push(Sample::new(&call.planned, latency, outcome));
        }
    }
}
