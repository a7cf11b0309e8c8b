//! `--dry-run`: prints a drill's prediction, and fails where the drill would be rejected.

use std::time::Duration;

use mesh::{codes::PredictionCause, rules::drill::describe_drill};
use proto::admin::v1 as pb;
use serde::Serialize;
use tonic::{Code, Response};

use super::build_outdated_registry_error;
use crate::{
    cmd::{
        CommandContext,
        failover::what_if::render_prediction,
        monitor::top::gather::{build_per_callee_query, fetch_traffic},
    },
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliExitCode, CliResult},
    render::{abbreviate, join_items, print_stderr},
};

/// Maximum predicted problems that are printed at the start.
const WARNINGS_MAX: usize = 10;

#[derive(Debug, Default, Serialize)]
struct DryRunReport {
    /// The services that the other regions could not take over, busiest first.
    stuck: Vec<StuckService>,
    /// Whether the prediction covers only exported services, because it comes from a region other than the one to
    /// evacuate.
    exported_only: bool,
    /// Registry nodes that did not respond. Their proxies' requests are missing.
    unanswered: Vec<String>,
    /// Evacuations have one, and faults whose target a rule keeps from failing over.
    prediction: Option<pb::Prediction>,
}

#[derive(Debug, PartialEq, Serialize)]
struct StuckService {
    service: String,
    requests_per_second: f64,
    problem: String,
}

pub(super) async fn predict_drill(
    context: &CommandContext,
    client: &RegistryAdminClient,
    spec: pb::DrillSpec,
) -> CliResult {
    let what = describe_drill(&spec);
    let reject = |error: CliError| error.context("the drill would be rejected");
    let checked = check_with_registry(client, &spec).await;
    let Some(evacuation) = spec.evacuate else {
        let prediction = checked?.map_err(reject)?.prediction;
        let mut lines = prediction.as_ref().map(list_warnings).unwrap_or_default();
        lines.push(format!("the drill would start: {what}"));
        let report = DryRunReport {
            prediction,
            ..DryRunReport::default()
        };
        return context.print_output(&report, |_| lines.join("\n"));
    };
    let request = pb::WhatIfRequest {
        percent: evacuation.steps.last().copied().unwrap_or(100),
        scope: evacuation.scope,
    };
    let region = request.scope.clone().unwrap_or_default().region;
    let (prediction, decision) = match checked {
        Ok(Ok(pb::DrillRun {
            prediction: Some(prediction),
            ..
        })) => (prediction, Ok(())),
        Ok(Ok(_)) => (rpc!(client.what_if(request)).await?, Ok(())),
        Ok(Err(error)) if error.exit != CliExitCode::Refused => return Err(error),
        Ok(Err(error)) => match rpc!(client.what_if(request)).await {
            Ok(prediction) => (prediction, Err(error)),
            Err(_) => return Err(reject(error)),
        },
        Err(unchecked) => {
            let prediction = rpc!(client.what_if(request)).await?;
            print_stderr(&format!("! only the prediction is checked: {unchecked}"));
            let decision = if spec.force {
                Ok(())
            } else {
                check_prediction(&prediction)
            };
            (prediction, decision)
        }
    };
    let traffic = fetch_traffic(client, build_per_callee_query(Duration::from_secs(1))).await?;
    let mut text = render_prediction(&prediction).trim_end().to_owned();
    let report = DryRunReport {
        stuck: list_stuck_services(&prediction),
        exported_only: traffic.region != region,
        unanswered: traffic.unanswered,
        prediction: Some(prediction),
    };
    if report.exported_only {
        text += &format!("\n! only services that {region} exports are known here; run this in {region} to see all");
    }
    if decision.is_ok() {
        text += &format!("\n\nthe drill would start: {what}");
    }
    context.print_output(&report, |_| text)?;
    decision.map_err(reject)
}

/// Returns the registry's decision. The outer error says why it made none: it is too old, or the operator may only
/// read.
async fn check_with_registry(client: &RegistryAdminClient, spec: &pb::DrillSpec) -> CliResult<CliResult<pb::DrillRun>> {
    let request = pb::RunDrillRequest {
        spec: Some(spec.clone()),
        attached: false,
        dry_run: true,
    };
    let call = client.call(|mut admin| async move {
        match admin.run_drill(request).await {
            Err(status) if status.code() == Code::Unimplemented => {
                Ok(Response::new(Err(build_outdated_registry_error("check this drill"))))
            }
            Err(status) if status.code() == Code::PermissionDenied => Ok(Response::new(Err(CliError::from(status)))),
            result => result.map(|response| response.map(Ok)),
        }
    });
    match call.await {
        Ok(run) => run.map(Ok),
        Err(error) => Ok(Err(error)),
    }
}

fn check_prediction(prediction: &pb::Prediction) -> CliResult {
    let mut problems = prediction.services.iter().filter_map(|one| {
        let problem = one.problems.iter().find(|problem| problem.blocks)?;
        Some(format!("{}: {}", one.service, problem.text))
    });
    problems
        .next()
        .map_or(Ok(()), |problem| Err(CliError::refused(problem)))
}

fn list_stuck_services(prediction: &pb::Prediction) -> Vec<StuckService> {
    let movable = prediction
        .services
        .iter()
        .filter(|one| !mesh::route::what_if::is_pinned(one));
    let stuck = movable.filter_map(|one| {
        // An unknown capacity is a risk, but no evidence that the service cannot move.
        let problems = one
            .problems
            .iter()
            .filter(|problem| problem.cause != PredictionCause::Unproven);
        let problem = join_items(problems.map(|problem| &problem.text), "; ");
        (!problem.is_empty()).then(|| StuckService {
            service: one.service.clone(),
            requests_per_second: one.requests_per_second,
            problem,
        })
    });
    let mut stuck: Vec<_> = stuck.collect();
    stuck.sort_by(|one, other| other.requests_per_second.total_cmp(&one.requests_per_second));
    stuck
}

/// The predicted problems that did not keep the drill from starting, and the gaps in the prediction.
pub(super) fn list_warnings(prediction: &pb::Prediction) -> Vec<String> {
    let problems = prediction.services.iter().flat_map(|one| {
        let problems = one.problems.iter();
        problems.map(|problem| format!("! predicted for {}: {}", one.service, problem.text))
    });
    let missing = prediction.missing.iter().map(|text| format!("! not predicted: {text}"));
    let rest = |more| format!("! and {more} more; --dry-run shows the whole prediction");
    abbreviate(problems.chain(missing), WARNINGS_MAX, rest)
}

#[cfg(test)]
mod tests {
    use super::{super::testing::build_failed_run, *};

    #[test]
    fn unproven_capacity_is_neither_stuck_nor_rejected() {
        let mut prediction = build_failed_run().prediction.unwrap();
        let stuck = StuckService {
            service: "pay.shop".into(),
            requests_per_second: 60.0,
            problem: "us would be overloaded".into(),
        };
        assert_eq!(list_stuck_services(&prediction), [stuck]);
        assert_eq!(check_prediction(&prediction).unwrap_err().exit, CliExitCode::Refused);
        let problem = &mut prediction.services[0].problems[0];
        (problem.cause, problem.blocks) = ("unproven".into(), false);
        assert!(list_stuck_services(&prediction).is_empty());
        assert!(check_prediction(&prediction).is_ok());
    }

    #[test]
    fn predicted_problems_are_listed_up_to_a_limit() {
        let mut prediction = build_failed_run().prediction.unwrap();
        assert_eq!(
            list_warnings(&prediction),
            ["! predicted for pay.shop: us would be overloaded"]
        );
        prediction.missing = vec!["ap did not respond".into(); 12];
        assert!(list_warnings(&prediction)[WARNINGS_MAX].contains("3 more"));
    }
}
