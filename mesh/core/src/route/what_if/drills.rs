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

    let asked = &scenario.scope;
    // Each with the highest percentage that it has passed in a newer run.
    let mut undecided = Vec::from_iter(prediction.services.iter_mut().map(|it| (it, None::<u32>)));
    for run in runs {
        let scope = run.spec.and_then(|spec| spec.evacuate?.scope);
        let scope =
            scope.filter(|it| it.region == asked.region && it.cluster == asked.cluster && it.zone == asked.zone);
        let Some((scope, verdict)) = scope.zip(run.verdict) else {
            continue;
        };
        let has_failed_requests = matches!(&*verdict.cause, "not-served" | "breach") && verdict.limit_ms == 0;
        let rows = run.measurements.unwrap_or_default().services;
        undecided.retain_mut(|(predicted, passed)| {
            if !scope.service.is_empty() && scope.service != predicted.service || *passed >= Some(run.percent) {
                return true;
            }
            let row = rows.iter().find(|row| row.service == predicted.service);
            // A success names a service only if some were not tested, and its rows do not tell which.
            if run.outcome == SUCCEEDED && verdict.service.is_empty() && row.is_some() {
                *passed = Some(run.percent);
            }

            let Some(row) = row.filter(|row| has_failed_requests && !row.problem.is_empty()) else {
                return true;
            };
            let text = format!(
                "it failed the drill {}: {}; after a fix, repeat that with --service {}",
                run.id, row.problem, row.service
            );
            add_problem(
                &mut predicted.problems,
                build_problem(PredictionCause::Failing, "", text, true),
            );
            false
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
            assert_eq!(
                count_problems(runs.each_ref().map(build_run), evacuated_percent),
                problems,
                "{runs:?}"
            );
        }
    }

    #[test]
    fn smaller_or_incomplete_drill_clears_no_failure() {
        for (percent, untested, problems) in [(50, "", 0), (10, "", 1), (100, "pay.shop", 1), (100, "cart.shop", 1)] {
            let (mut passed, mut failed) = (build_run(&("eu", "")), build_run(&("eu", "not-served")));
            (passed.percent, failed.percent) = (percent, 50);
            passed.verdict.as_mut().unwrap().service = untested.into();
            assert_eq!(
                count_problems([passed, failed], None),
                problems,
                "{percent}, {untested}"
            );
        }
    }

    #[test]
    fn drill_without_the_service_clears_no_failure() {
        let mut passed = build_run(&("eu", ""));
        passed.measurements.as_mut().unwrap().services[0].service = "cart.shop".into();
        assert_eq!(count_problems([passed, build_run(&("eu", "not-served"))], None), 1);
    }

    fn count_problems(runs: [DrillRun; 2], evacuated_percent: Option<u8>) -> usize {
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
        add_failed_drills(&mut prediction, &scenario, runs.into_iter());
        prediction.services[0].problems.len()
    }
}
