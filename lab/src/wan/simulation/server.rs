//! The server's side of a simulated request: the proxy's real gate in front of an application or a relay.

use std::time::Duration;

use mesh::{
    quota::gate::{Admission, AdmissionGate, CallerClass, GateDecision, HOLD_MAX},
    route::outcome::AttemptOutcome,
    traffic::{Reason, RequestResult},
};

use super::{
    Step, World,
    request::{Response, Stage, kind_of},
};
use crate::wan::{
    behavior::{Behavior, Execution, Hang, RESTART_TIME, Reply, Workers},
    scenario::Event,
    topology::{Protocol, Replica},
};

pub(super) struct Server {
    pub(super) replica: Replica,
    pub(super) down_until: Duration,
    pub(super) behavior: Behavior,
    gate: AdmissionGate<usize>,
    workers: Workers,
    /// The attempts that wait for the behavior to change, before and after their response headers.
    hung: Vec<(usize, Execution)>,
    hung_bodies: Vec<(usize, Response)>,
    /// For a relay: its proxy, and the replica of `pay` whose response it passes on.
    relay_proxy: Option<usize>,
    pub(super) relayed: Option<Replica>,
}

impl Server {
    pub(super) fn new(replica: Replica, behavior: Behavior, relay_proxy: Option<usize>) -> Self {
        Self {
            replica,
            down_until: Duration::ZERO,
            behavior: if relay_proxy.is_some() {
                Behavior::HEALTHY
            } else {
                behavior
            },
            gate: AdmissionGate::default(),
            workers: Workers::default(),
            hung: Vec::new(),
            hung_bodies: Vec::new(),
            relay_proxy,
            relayed: None,
        }
    }
}

impl World<'_> {
    pub(super) fn apply_event(&mut self, event: Event) {
        for at in 0..self.servers.len() {
            let server = &mut self.servers[at];
            match event {
                Event::StopListening(replicas) if replicas.contains(server.replica) => {
                    server.down_until = Duration::MAX
                }
                Event::Behave(replicas, behavior) if replicas.contains(server.replica) => {
                    server.behavior = behavior;
                    let (hung, bodies) = (
                        std::mem::take(&mut server.hung),
                        std::mem::take(&mut server.hung_bodies),
                    );
                    hung.into_iter()
                        .for_each(|(attempt, execution)| self.process(attempt, execution));
                    bodies
                        .into_iter()
                        .for_each(|(attempt, response)| self.send_body(attempt, response));
                }
                _ => {}
            }
        }
    }

    pub(super) fn arrive(&mut self, index: usize) {
        let attempt = self.attempts[index];
        let server = &mut self.servers[attempt.server];
        let call = &self.calls[attempt.call];
        let region = server.replica.region;
        if self.scenario.denies_guests[region.index()] && self.proxies[call.proxy].region != region {
            return self.respond_locally(index, Reason::AccessDenied);
        }
        if self.now < server.down_until {
            return self.respond_locally(index, Reason::ApplicationDown);
        }

        let caller = CallerClass {
            is_local: self.proxies[call.proxy].region == server.replica.region && !call.is_guest,
            fallback: attempt.fallback,
        };
        let has_left = |waiter: &usize| !matches!(self.attempts[*waiter].stage, Stage::Queued(..));
        match server
            .gate
            .enter(caller, kind_of(&call.planned), (|| index, has_left), self.now)
        {
            GateDecision::Admitted(admission) => self.admit(index, admission),
            GateDecision::Redirected => {
                self.calls[attempt.call].redirect = Some(index);
                self.respond_locally(index, Reason::OverCapacity);
            }
            GateDecision::Shed => self.respond_locally(index, Reason::OverCapacity),
            GateDecision::Queued(hold) => {
                self.attempts[index].stage = Stage::Queued(self.now, hold);
                self.schedule(
                    hold.map_or(HOLD_MAX, |hold| hold.min(HOLD_MAX)),
                    Step::QueueTimeout { attempt: index },
                );
            }
        }
    }

    pub(super) fn check_queued(&mut self, index: usize) {
        match self.attempts[index].stage {
            Stage::Queued(since, Some(hold)) if self.now >= since + hold => {
                self.respond_locally(index, Reason::OverCapacity)
            }
            Stage::Queued(..) => {
                self.admit_waiting(self.attempts[index].server);
                self.schedule(HOLD_MAX, Step::QueueTimeout { attempt: index });
            }
            _ => {}
        }
    }

    fn admit_waiting(&mut self, server: usize) {
        while let Some((index, admission)) = self.servers[server].gate.admit_next(self.now) {
            match self.attempts[index].stage {
                Stage::Queued(..) => self.admit(index, admission),
                _ => self.servers[server]
                    .gate
                    .finish(admission, AttemptOutcome::Ignored, self.now),
            }
        }
    }

    fn admit(&mut self, index: usize, admission: Admission) {
        let (server, planned) = (
            self.attempts[index].server,
            self.calls[self.attempts[index].call].planned,
        );
        self.attempts[index].stage = Stage::Admitted(admission, None);
        if let Some(proxy) = self.servers[server].relay_proxy {
            let call = self.start_call(proxy, planned, Some(index));
            if let Stage::Admitted(_, relayed) = &mut self.attempts[index].stage {
                *relayed = Some(call);
            }
            return;
        }
        let (seconds, region) = (self.seconds(), self.servers[server].replica.region);
        self.recording.arrivals.push((seconds, region));
        let number = self.executions.entry(planned.id).or_default();
        *number += 1;
        let execution = Execution {
            call: planned.id,
            number: *number,
            path: planned.path,
        };
        self.process(index, execution);
    }

    fn process(&mut self, attempt: usize, execution: Execution) {
        let server = &mut self.servers[self.attempts[attempt].server];
        if server.behavior.hangs(&execution) {
            server.hung.push((attempt, execution));
        } else if matches!(self.attempts[attempt].stage, Stage::Admitted(..)) {
            if server.behavior.crashes(&execution) {
                return self.crash(self.attempts[attempt].server);
            }
            let (end, reply) = server.workers.start(&server.behavior, &execution, self.now);
            self.schedule(end - self.now, Step::Processed { attempt, reply });
        }
    }

    /// Breaks off everything that the application has, and returns what waits for it.
    fn crash(&mut self, at: usize) {
        let server = &mut self.servers[at];
        (server.down_until, server.workers) = (server.down_until.max(self.now + RESTART_TIME), Workers::default());
        for index in 0..self.attempts.len() {
            match self.attempts[index].stage {
                _ if self.attempts[index].server != at => {}
                Stage::Admitted(admission, _) => {
                    self.servers[at]
                        .gate
                        .finish(admission, AttemptOutcome::Failed, self.now);
                    self.respond_locally(index, Reason::ApplicationBrokeOff);
                }
                Stage::Queued(..) => self.respond_locally(index, Reason::ApplicationDown),
                Stage::Sent | Stage::Ended => {}
            }
        }
    }

    /// Sends the application's response, unless the client has left. `is_final` marks that of a relay whose call failed.
    pub(super) fn reply(&mut self, index: usize, reply: Reply, is_final: bool) {
        let attempt = self.attempts[index];
        let Stage::Admitted(admission, _) = attempt.stage else {
            return;
        };
        let (status, grpc) = match (reply, self.scenario.protocol) {
            // The server closes the connection without a response.
            (Reply::Error { .. } | Reply::CutOff, Protocol::Tcp) => (503, None),
            (Reply::Error { grpc_status, .. }, Protocol::Grpc) => (200, Some(grpc_status as u8)),
            (Reply::Error { http_status, .. }, _) => (http_status, None),
            _ => (200, None),
        };
        let mut result = RequestResult {
            status,
            grpc,
            reason: None,
        };
        let server = &mut self.servers[attempt.server];
        server.gate.finish(
            admission,
            if is_final {
                AttemptOutcome::Failed
            } else {
                result.outcome()
            },
            self.now,
        );
        let replica = server.relay_proxy.map_or(Some(server.replica), |_| server.relayed);
        self.attempts[index].stage = Stage::Ended;
        if result.outcome() == AttemptOutcome::Succeeded && !result.is_client_error() {
            self.schedule(attempt.delay, Step::Headers { attempt: index });
        }
        result.reason = (reply == Reply::CutOff).then_some(Reason::BrokenOff);
        self.send_body(
            index,
            Response {
                result,
                replica,
                is_final,
            },
        );
        self.admit_waiting(attempt.server);
    }

    fn send_body(&mut self, attempt: usize, response: Response) {
        let server = &mut self.servers[self.attempts[attempt].server];
        if server.behavior.hang == Hang::Body && response.result.outcome() == AttemptOutcome::Succeeded {
            return server.hung_bodies.push((attempt, response));
        }
        self.schedule(self.attempts[attempt].delay, Step::Respond { attempt, response });
    }

    fn respond_locally(&mut self, attempt: usize, reason: Reason) {
        self.attempts[attempt].stage = Stage::Ended;
        let response = Response {
            result: RequestResult {
                status: if reason.is_denial() { 403 } else { 503 },
                grpc: None,
                reason: Some(reason),
            },
            replica: None,
            is_final: false,
        };
        self.schedule(self.attempts[attempt].delay, Step::Respond { attempt, response });
    }

    pub(super) fn cancel(&mut self, index: usize) {
        // The server's proxy cannot tell a client that has left from one that has closed only its sending side.
        if self.scenario.protocol == Protocol::Tcp {
            return;
        }
        let attempt = self.attempts[index];
        let server = &mut self.servers[attempt.server];
        match std::mem::replace(&mut self.attempts[index].stage, Stage::Ended) {
            Stage::Admitted(admission, relayed) => {
                server.gate.finish(admission, AttemptOutcome::Abandoned, self.now);
                relayed.into_iter().for_each(|call| self.abandon_call(call));
                self.admit_waiting(attempt.server);
            }
            Stage::Queued(since, None) => server.gate.record_gave_up(self.now - since, self.now),
            Stage::Sent | Stage::Queued(..) | Stage::Ended => {}
        }
    }
}
