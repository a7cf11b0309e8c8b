//! Turns successive assessments into events: one when a problem begins or gets worse, and one when it has ended.
//! Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh::health::{Mitigation, ProblemCause, describe_problem};
use proto::admin::v1 as pb;

/// A problem has ended when it has been absent for this long, so that one that flaps is one event.
const END_DELAY: Duration = Duration::from_secs(10);
/// A service that nobody calls may lack endpoints for this long, as while its first one starts.
const STARTUP_DELAY: Duration = Duration::from_secs(5);
/// Limit on the tracked pairs of service and region. Those of the worst services come first.
const INCIDENTS_MAX: usize = 10_000;
const FAILING: &str = "failing";

/// A change of a service's health.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HealthEvent {
    pub(super) kind: &'static str,
    pub(super) service: String,
    pub(super) text: String,
}

/// The problems of one service in one region, from the first until all have ended.
struct Incident {
    began_at: Duration,
    seen_at: Duration,
    /// The cause and the kind of each event so far.
    announced: BTreeSet<(String, &'static str)>,
}

/// The open incidents, by service and region.
#[derive(Default)]
pub(super) struct IncidentTracker(BTreeMap<(String, String), Incident>);

impl IncidentTracker {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the assessment of all services, and returns the new events.
    pub(super) fn update(&mut self, services: &[pb::ServiceHealth], now: Duration) -> Vec<HealthEvent> {
        let mut events = Vec::new();
        for service in services {
            for problem in &service.problems {
                let key = (service.service.clone(), problem.region.clone());
                if self.0.len() >= INCIDENTS_MAX && !self.0.contains_key(&key) {
                    continue;
                }
                let incident = self.0.entry(key).or_insert_with(|| Incident {
                    began_at: now,
                    seen_at: now,
                    announced: BTreeSet::new(),
                });
                events.extend(incident.observe(problem, now).into_iter().map(|kind| HealthEvent {
                    kind,
                    service: service.service.clone(),
                    text: describe_problem(problem),
                }));
            }
        }
        self.0.retain(|(name, region), incident| {
            let is_open = incident.seen_at + END_DELAY > now;
            if !is_open && !incident.announced.is_empty() {
                let service = services.iter().find(|service| service.service == *name);
                let (kind, text) = incident.describe_end(service, region);
                let service = name.clone();
                events.push(HealthEvent { kind, service, text });
            }
            is_open
        });
        events
    }
}

impl Incident {
    /// Returns the kinds of the events that are due.
    fn observe(&mut self, problem: &pb::HealthProblem, now: Duration) -> Vec<&'static str> {
        let mitigations = [Mitigation::Ejection, Mitigation::Spill, Mitigation::Failover].map(Mitigation::as_str);
        let mitigation = mitigations.into_iter().find(|kind| *kind == problem.mitigation);
        let is_announced = self.announced.iter().any(|(cause, _)| *cause == problem.cause);
        let is_due = match problem.cause.as_str() {
            cause if cause == ProblemCause::NoEndpoints.as_str() => self.began_at + STARTUP_DELAY <= now,
            // The drill has its own event.
            cause => cause != ProblemCause::Evacuated.as_str(),
        };
        let is_failing = problem.affects_clients || mitigation.is_none() && !is_announced && is_due;
        self.seen_at = now;
        let kinds = is_failing.then_some(FAILING).into_iter().chain(mitigation);
        kinds
            .filter(|kind| self.announced.insert((problem.cause.clone(), *kind)))
            .collect()
    }

    /// Returns the kind and the text of the last event. It claims only what requests show.
    fn describe_end(&self, service: Option<&pb::ServiceHealth>, region: &str) -> (&'static str, String) {
        let causes: BTreeSet<_> = self.announced.iter().map(|(cause, _)| cause.as_str()).collect();
        let causes = Vec::from_iter(causes).join(", ");
        let ended = format!("{causes} in {region} ended");
        let Some(service) = service else {
            return ("recovered", format!("{ended}: the service was removed"));
        };
        let serves = |row: &&pb::RegionHealth| row.region == region && row.outcomes.is_some_and(|it| it.succeeded > 0);
        let Some(row) = service.regions.iter().find(serves) else {
            return ("recovered", format!("{ended}: {region} gets no requests to confirm it"));
        };
        let moves = [Mitigation::Failover.as_str(), Mitigation::Spill.as_str()];
        let had_moved = self.announced.iter().any(|(_, kind)| moves.contains(kind));
        let kind = if had_moved { "failback" } else { "recovered" };
        (kind, format!("{ended}: {region} serves {:.0} %", row.percent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cause, the mitigation, and whether clients are affected.
    type Problem = (&'static str, &'static str, bool);

    /// Runs the tracker over the problems of `pay.shop` in `eu` at the given seconds, and formats its events.
    fn list_events(steps: &[(u64, Option<Problem>)], succeeded: u64) -> Vec<String> {
        let mut tracker = IncidentTracker::default();
        let events = steps.iter().flat_map(|(second, problem)| {
            let problems = problem.map(|(cause, mitigation, affects_clients)| pb::HealthProblem {
                region: "eu".into(),
                cause: cause.into(),
                text: "evidence".into(),
                affects_clients,
                mitigation: mitigation.into(),
            });
            let region = pb::RegionHealth {
                region: "eu".into(),
                percent: 100.0,
                outcomes: Some(pb::RequestOutcomes {
                    succeeded,
                    ..pb::RequestOutcomes::default()
                }),
                ..pb::RegionHealth::default()
            };
            let service = pb::ServiceHealth {
                service: "pay.shop".into(),
                problems: problems.into_iter().collect(),
                regions: vec![region],
                ..pb::ServiceHealth::default()
            };
            let events = tracker.update(&[service], Duration::from_secs(*second)).into_iter();
            events.map(move |event| format!("{second} {} {}", event.kind, event.text))
        });
        events.collect()
    }

    #[test]
    fn flapping_problem_is_one_failover_and_one_failback() {
        let (failing, moved) = (Some(("hanging", "", true)), Some(("hanging", "failover", false)));
        let steps = [(0, failing), (2, moved), (4, None), (12, moved), (20, None), (22, None)];
        assert_eq!(
            list_events(&steps, 100),
            [
                "0 failing hanging in eu: evidence",
                "2 failover hanging in eu: evidence",
                "22 failback hanging in eu ended: eu serves 100 %",
            ]
        );
    }

    #[test]
    fn failback_is_not_claimed_without_requests() {
        let events = list_events(&[(0, Some(("overloaded", "spill", false))), (10, None)], 0);
        assert_eq!(
            events[1],
            "10 recovered overloaded in eu ended: eu gets no requests to confirm it"
        );
    }

    #[test]
    fn starting_service_is_no_event_but_a_stopped_one_is() {
        let none = Some(("no-endpoints", "", false));
        assert_eq!(list_events(&[(0, none), (2, none), (12, None)], 0), [""; 0]);
        assert_eq!(
            list_events(&[(0, none), (6, none), (8, none)], 0),
            ["6 failing no-endpoints in eu: evidence"]
        );
    }
}
