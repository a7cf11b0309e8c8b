//! Turns successive assessments into events: one when a problem begins or gets worse, and one when it has ended.
//! Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh::health::{Mitigation, ProblemCause, describe_problem, event, is_dormant};
use proto::admin::v1 as pb;

/// A problem has ended when it has been absent for this long, so that one that flaps is one event.
const END_DELAY: Duration = Duration::from_secs(10);
/// A service without clients may have no endpoints for this long, for example while its first one starts.
const STARTUP_DELAY: Duration = Duration::from_secs(5);
/// Limit on the tracked pairs of service and region. Those of the worst services come first.
const INCIDENTS_MAX: usize = 10_000;
/// A service was removed while failing if its clients failed this recently. Some call it only every few minutes.
const FAILURE_MEMORY: Duration = Duration::from_secs(300);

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
    /// When clients were last affected.
    failed_at: Option<Duration>,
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

    pub(super) fn is_open(&self, service: &str) -> bool {
        let mut from = self.0.range((service.to_owned(), String::new())..);
        from.next().is_some_and(|((name, _), _)| name == service)
    }

    /// Takes the assessment of all services that have a problem or an open incident, and returns the new events.
    pub(super) fn update(&mut self, services: &[pb::ServiceHealth], now: Duration) -> Vec<HealthEvent> {
        let mut events = Vec::new();
        for service in services {
            for problem in &service.problems {
                let key = (service.service.clone(), problem.region.clone());
                if is_dormant(service) {
                    // Nothing begins, and nothing has recovered.
                    if let Some(incident) = self.0.get_mut(&key).filter(|it| !it.announced.is_empty()) {
                        incident.seen_at = now;
                    }
                    continue;
                }
                if self.0.len() >= INCIDENTS_MAX && !self.0.contains_key(&key) {
                    continue;
                }
                let incident = self.0.entry(key).or_insert_with(|| Incident {
                    began_at: now,
                    seen_at: now,
                    failed_at: None,
                    announced: BTreeSet::new(),
                });
                events.extend(incident.observe(problem, now).into_iter().map(|kind| HealthEvent {
                    kind,
                    service: service.service.clone(),
                    text: describe_problem(problem),
                }));
            }
        }
        let by_name: BTreeMap<_, _> = services.iter().map(|it| (&it.service, it)).collect();
        self.0.retain(|(name, region), incident| {
            let is_open = incident.seen_at + END_DELAY > now;
            if !is_open && !incident.announced.is_empty() {
                let service = by_name.get(name).copied();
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
        self.seen_at = now;
        let state = if problem.affects_clients {
            self.failed_at = Some(now);
            Some(event::FAILING)
        } else {
            (mitigation.is_none() && !is_announced && is_due).then_some(event::DEGRADED)
        };
        let kinds = state.into_iter().chain(mitigation);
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
            let removed = format!("{causes} in {region}: the service was removed");
            return match self.failed_at.is_some_and(|at| at + FAILURE_MEMORY > self.seen_at) {
                true => (
                    event::REMOVED_FAILING,
                    format!("{removed} while its clients failed; they are no longer measured"),
                ),
                false => (event::REMOVED, removed),
            };
        };
        let serves = |row: &&pb::RegionHealth| row.region == region && row.outcomes.is_some_and(|it| it.succeeded > 0);
        let Some(row) = service.regions.iter().find(serves) else {
            return (
                event::RECOVERED,
                format!("{ended}: {region} gets no requests to confirm it"),
            );
        };
        let moves = [Mitigation::Failover.as_str(), Mitigation::Spill.as_str()];
        let had_moved = self.announced.iter().any(|(_, kind)| moves.contains(kind));
        let kind = if had_moved { event::FAILBACK } else { event::RECOVERED };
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
            ["6 degraded no-endpoints in eu: evidence"]
        );
    }

    #[test]
    fn dormant_service_is_no_event_and_a_removed_one_has_not_recovered() {
        let build_service = |is_called: bool| pb::ServiceHealth {
            service: "pay.shop".into(),
            problems: vec![pb::HealthProblem {
                cause: "no-endpoints".into(),
                affects_clients: is_called,
                ..pb::HealthProblem::default()
            }],
            regions: Vec::from_iter(is_called.then(pb::RegionHealth::default)),
            ..pb::ServiceHealth::default()
        };
        let cases: [(u64, &[&str]); 3] = [
            (0, &[]),
            (60, &["failing", "removed"]),
            (600, &["failing", "removed-failing"]),
        ];
        for (called_until, expected) in cases {
            let mut tracker = IncidentTracker::default();
            let events = (0..620).flat_map(|second| {
                let service = (second < 600).then(|| build_service(second < called_until));
                tracker.update(service.as_slice(), Duration::from_secs(second))
            });
            assert_eq!(Vec::from_iter(events.map(|it| it.kind)), expected);
        }
    }
}
