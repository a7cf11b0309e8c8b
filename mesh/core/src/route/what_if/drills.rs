//! An idle standby looks healthy, so a prediction includes what drills have found there. Deterministic, no I/O.

use proto::admin::v1::{DrillRun, Prediction};

use super::{PredictionCause, Scenario, add_problem, build_problem};
use crate::traffic::verdict::SUCCEEDED;

/// Marks the services that were not served when the scope was evacuated, and have passed no such drill since. `runs` are
/// newest first. It applies only to an outage, so that the drill can be repeated.
pub fn add_failed_drills(prediction: &mut Prediction, scenario: &Scenario, runs: impl Iterator<Item = DrillRun>) {
    if scenario.evacuated_percent.is_some() {
        return;
    }

    let (asked, mut undecided) = (&scenario.scope, Vec::from_iter(&mut prediction.services));
    for run in runs {
        let scope = run.spec.and_then(|spec| spec.evacuate?.scope);
        let scope =
            scope.filter(|it| it.region == asked.region && it.cluster == asked.cluster && it.zone == asked.zone);
        let Some((scope, verdict)) = scope.zip(run.verdict) else {
            continue;
        };
        let has_failed_requests = matches!(&*verdict.cause, "not-served" | "breach") && verdict.limit_ms == 0;
        let rows = run.measurements.unwrap_or_default().services;
        undecided.retain_mut(|predicted| {
            if !scope.service.is_empty() && scope.service != predicted.service {
                return true;
            }
            match rows.iter().find(|row| row.service == predicted.service) {
                Some(row) if has_failed_requests && !row.problem.is_empty() => {
                    let text = format!(
                        "it failed the drill {}: {}; repeat that after a fix",
                        run.id, row.problem
                    );
                    add_problem(
                        &mut predicted.problems,
                        build_problem(PredictionCause::Failing, "", text, true),
                    );
                    false
                }
                // A success names a service only if some were not tested.
                row => run.outcome != SUCCEEDED || row.is_none() && !verdict.service.is_empty(),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use proto::admin::v1 as pb;

    use super::*;

    fn build_scope(region: &str) -> pb::EndpointScope {
        pb::EndpointScope {
            region: region.into(),
            ..Default::default()
        }
    }

    fn build_run(&(region, cause): &(&str, &str)) -> DrillRun {
        let evacuate = Some(pb::Evacuation {
            scope: Some(build_scope(region)),
            ..Default::default()
        });
        let services = vec![pb::DrillService {
            service: "pay.shop".into(),
            problem: cause.into(),
            ..Default::default()
        }];
        DrillRun {
            spec: Some(pb::DrillSpec {
                evacuate,
                ..Default::default()
            }),
            outcome: if cause.is_empty() { SUCCEEDED } else { "FAILED" }.into(),
            verdict: Some(pb::DrillVerdict {
                cause: cause.into(),
                ..Default::default()
            }),
            measurements: Some(pb::DrillMeasurements {
                services,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn failed_drill_counts_against_an_outage_until_one_succeeds() {
        let (failed, passed) = (("eu", "not-served"), ("eu", ""));
        for (runs, evacuated_percent, problems) in [
            ([failed, passed], None, 1),
            ([failed, passed], Some(100), 0),
            ([passed, failed], None, 0),
            ([("us", ""), failed], None, 1),
            ([("eu", "not-moved"), passed], None, 0),
        ] {
            let services = vec![pb::ServicePrediction {
                service: "pay.shop".into(),
                ..Default::default()
            }];
            let mut prediction = Prediction {
                services,
                ..Default::default()
            };
            let scenario = Scenario {
                scope: build_scope("eu"),
                evacuated_percent,
            };
            add_failed_drills(&mut prediction, &scenario, runs.iter().map(build_run));
            assert_eq!(prediction.services[0].problems.len(), problems, "{runs:?}");
        }
    }
}
