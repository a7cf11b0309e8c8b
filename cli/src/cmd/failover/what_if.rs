//! `isthmus what-if`: shows where each service's traffic would go if some endpoints were down or evacuated.

use std::collections::BTreeSet;

use mesh::{
    codes::PredictionCause,
    route::what_if::{describe_scope, is_already_unserved},
};
use proto::admin::v1 as pb;

use crate::{
    args::{WhatIfArgs, WhatIfEvent},
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliResult},
    render::{TextTable, join_items, non_empty_or, pluralize},
};

pub(crate) async fn run(context: &CommandContext, args: WhatIfArgs) -> CliResult {
    let request = build_request(args)?;
    let client = context.connect_client().await?;
    let prediction = rpc!(client.what_if(request)).await?;
    context.print_output(&prediction, |it| render_prediction(it) + &suggest_next_commands(it))?;
    if prediction.services.is_empty() {
        // A mistyped zone or cluster must not look like a safe one.
        let error = CliError::not_found(format!("no endpoints found in {}", describe_place(&prediction)));
        return Err(error.with_hint("isthmus services"));
    }
    match count_services(&prediction, would_not_fail_over) {
        0 => Ok(()),
        count => Err(CliError::failed(format!(
            "{} would not fail over",
            pluralize(count, "service")
        ))),
    }
}

/// Whether the service has a blocking problem, or some of its requests have nowhere to go.
pub(crate) fn would_not_fail_over(service: &pb::ServicePrediction) -> bool {
    let is_lost = |load: &pb::PredictedLoad| load.region.is_empty() && load.requests_per_second > 0.0;
    service.problems.iter().any(|it| it.blocks) || is_already_unserved(service) || service.regions.iter().any(is_lost)
}

/// A service's problems, without the repetitions for the clients of further regions.
pub(crate) fn list_distinct_problems(service: &pb::ServicePrediction) -> Vec<&pb::PredictedProblem> {
    let mut seen = BTreeSet::new();
    let problems = service.problems.iter();
    problems.filter(|it| seen.insert((&it.cause, &it.text))).collect()
}

pub(crate) fn describe_problems(service: &pb::ServicePrediction) -> String {
    let problems = list_distinct_problems(service).into_iter();
    join_items(problems.map(|it| format!("{}: {}", it.cause, it.text)), "; ")
}

fn build_request(args: WhatIfArgs) -> CliResult<pb::WhatIfRequest> {
    let percent = match (args.event, args.percent) {
        (WhatIfEvent::Evacuated, percent) => percent.unwrap_or(100),
        (WhatIfEvent::Down, None) => 0,
        (WhatIfEvent::Down, Some(_)) => return Err(CliError::usage("--percent applies only to `evacuated`")),
    };
    let scope = Some(args.scope.into());
    Ok(pb::WhatIfRequest { scope, percent })
}

/// Says why a prediction for all services is made only on request, if the catalog is that large.
pub(crate) fn explain_skipped_prediction(status: &pb::Status) -> Option<String> {
    /// A prediction for this many takes about a second of CPU, here and in each peer.
    const ENDPOINTS_MAX: u64 = 100_000;
    let region = &status.position.as_ref()?.region;
    let command = format!("isthmus what-if down --region {region} --service NAME");
    (status.endpoints > ENDPOINTS_MAX).then(|| format!("too many endpoints to predict all services; run `{command}`"))
}

/// Predicts the evacuation of `percent` of a whole region, or with 0 its outage.
pub(crate) async fn predict_region(
    client: &RegistryAdminClient,
    region: &str,
    percent: u32,
) -> CliResult<pb::Prediction> {
    let scope = Some(pb::EndpointScope {
        region: region.to_owned(),
        ..pb::EndpointScope::default()
    });
    rpc!(client.what_if(pb::WhatIfRequest { scope, percent })).await
}

/// Renders the table, what is missing, and the conclusion.
pub(crate) fn render_prediction(prediction: &pb::Prediction) -> String {
    let mut text = build_prediction_table(prediction).render_or("");
    if !text.is_empty() {
        text.push('\n');
    }
    for missing in &prediction.missing {
        text += &format!("warning: {missing}\n");
    }
    text + &conclude(prediction) + "\n"
}

/// One row per service.
pub(crate) fn build_prediction_table(prediction: &pb::Prediction) -> TextTable {
    let mut table = TextTable::new("SERVICE | REQUESTS/S | WOULD GO TO | LOAD / CAPACITY | PROBLEM");
    for service in &prediction.services {
        let regions = service.regions.iter();
        let shares = regions.map(|it| format!("{} {:.0} %", non_empty_or(&it.region, "nowhere"), it.percent));
        let loads = service.regions.iter().filter(|it| !it.region.is_empty()).map(|it| {
            let (region, rps) = (&it.region, it.requests_per_second);
            match it.capacity_rps {
                Some(capacity) => format!("{region} {rps:.0}/{capacity:.0} {}", it.capacity_source),
                None => format!("{region} {rps:.0}/unknown"),
            }
        });
        table.add_row(&[
            &service.service,
            &format!("{:.1}", service.requests_per_second),
            &join_items(shares, ", "),
            &join_items(loads, ", "),
            &describe_problems(service),
        ]);
    }
    table
}

fn request_scope(prediction: &pb::Prediction) -> pb::EndpointScope {
    let request = prediction.request.as_ref();
    request.and_then(|it| it.scope.clone()).unwrap_or_default()
}

fn describe_place(prediction: &pb::Prediction) -> String {
    describe_scope(&request_scope(prediction))
}

fn count_services(prediction: &pb::Prediction, is_counted: impl Fn(&pb::ServicePrediction) -> bool) -> u64 {
    prediction.services.iter().filter(|it| is_counted(it)).count() as u64
}

/// Says that all is well only if nothing is missing and every service has a measured load.
fn conclude(prediction: &pb::Prediction) -> String {
    let place = describe_place(prediction);
    let event = match prediction.request.as_ref().map_or(0, |request| request.percent) {
        0 => format!("{place} were down"),
        100 => format!("{place} were evacuated"),
        percent => format!("{percent} % of {place} were evacuated"),
    };
    let all = pluralize(prediction.services.len() as u64, "service");
    let (blocked, warned) = (
        count_services(prediction, would_not_fail_over),
        count_services(prediction, |it| !it.problems.is_empty()),
    );
    let idle = prediction
        .services
        .iter()
        .filter(|it| it.requests_per_second <= 0.0)
        .count();
    let mut text = if prediction.services.is_empty() {
        format!("no service has an endpoint in {place}")
    } else if blocked > 0 {
        format!("if {event}, {blocked} of {all} would not fail over")
    } else if warned > 0 {
        format!("if {event}, {warned} of {all} would be at risk")
    } else if !prediction.missing.is_empty() {
        format!("if {event}, no problem is known for {all}")
    } else if idle > 0 {
        format!(
            "if {event}, other endpoints exist for {all}; capacity and policies are unchecked for {idle} without load"
        )
    } else {
        format!("if {event}, other endpoints would take over {all}")
    };
    let mut unserved = prediction.services.iter().filter(|it| is_already_unserved(it));
    if let Some(first) = unserved.next() {
        text += &match unserved.count() {
            0 => format!("; {} is already without an endpoint", first.service),
            more => format!("; {} and {more} more are already without an endpoint", first.service),
        };
    }
    let promoted = prediction
        .services
        .iter()
        .filter(|it| it.problems.iter().any(|it| it.cause == PredictionCause::Promote));
    let promoted = join_items(promoted.map(|it| &it.service), ", ");
    if !promoted.is_empty() {
        text += &format!("; a standby of {promoted} must be promoted");
    }
    if !prediction.missing.is_empty() {
        text += "; the prediction is incomplete";
    }
    if prediction.shared_only {
        let region = request_scope(prediction).region;
        text +=
            &format!("\nthis covers only what {region} shares with this region; ask its own registry about the rest");
    }
    text
}

fn suggest_next_commands(prediction: &pb::Prediction) -> String {
    let worst = prediction.services.iter().find(|it| would_not_fail_over(it));
    let (scope, Some(first)) = (request_scope(prediction), worst.or(prediction.services.first())) else {
        return String::new();
    };
    let service = &first.service;
    let problem = first.problems.first();
    let command = match problem.map(|it| (PredictionCause::from_code(&it.cause), it)) {
        Some((PredictionCause::Denied, problem)) => format!("isthmus access report in {}", problem.region),
        Some((PredictionCause::Unreachable | PredictionCause::Failing, _)) => "isthmus doctor".to_owned(),
        Some((_, problem)) if problem.blocks && !prediction.shared_only => format!("isthmus why {service}"),
        Some((_, problem)) if problem.blocks => format!("isthmus why {} {service}", scope.region),
        _ if worst.is_some() => "isthmus doctor".to_owned(),
        None if !prediction.missing.is_empty() => "isthmus doctor".to_owned(),
        warning => {
            // A small drill shows the capacity with little risk.
            let is_unproven = matches!(warning, Some((PredictionCause::Unproven, _)));
            let mut problems = prediction.services.iter().flat_map(|it| &it.problems);
            let has_writer = problems.any(|it| it.cause == PredictionCause::Promote);
            let percent = if is_unproven && !has_writer { "10" } else { "" };
            let flags = [
                ("region", &*scope.region),
                ("cluster", &*scope.cluster),
                ("zone", &*scope.zone),
                ("service", &*scope.service),
                ("percent", percent),
                ("promote", if has_writer { "COMMAND -- TEST" } else { "" }),
            ];
            let flags = flags.into_iter().filter(|(_, value)| !value.is_empty());
            let flags = flags.map(|(flag, value)| format!("--{flag} {value}"));
            format!("isthmus drill evacuate {}", join_items(flags, " "))
        }
    };
    format!("next: {command}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_prediction(requests_per_second: f64, problem: Option<(&str, bool)>, missing: &[&str]) -> pb::Prediction {
        let load = pb::PredictedLoad {
            region: "us".to_owned(),
            requests_per_second,
            percent: 100.0,
            capacity_rps: Some(10.0),
            capacity_source: "declared".to_owned(),
        };
        let problem = problem.map(|(cause, blocks)| pb::PredictedProblem {
            cause: cause.to_owned(),
            region: "us".to_owned(),
            text: "details".to_owned(),
            blocks,
            ..pb::PredictedProblem::default()
        });
        let service = pb::ServicePrediction {
            service: "pay.shop".to_owned(),
            requests_per_second,
            regions: vec![load],
            problems: Vec::from_iter(problem),
            ..pb::ServicePrediction::default()
        };
        let scope = Some(pb::EndpointScope {
            region: "eu".to_owned(),
            ..pb::EndpointScope::default()
        });
        pb::Prediction {
            request: Some(pb::WhatIfRequest { scope, percent: 0 }),
            services: vec![service],
            missing: missing.iter().map(|text| (*text).to_owned()).collect(),
            ..pb::Prediction::default()
        }
    }

    #[test]
    fn table_shows_shares_capacity_and_problem() {
        let table = build_prediction_table(&build_prediction(60.0, Some(("overloaded", true)), &[]));
        let expected = [
            "pay.shop",
            "60.0",
            "us 100 %",
            "us 60/10 declared",
            "overloaded: details",
        ];
        assert_eq!(table.rows(), [expected]);
    }

    #[test]
    fn service_without_an_endpoint_fails_and_gets_no_drill() {
        let mut prediction = build_prediction(5.0, Some(("no-endpoint", false)), &[]);
        let service = &mut prediction.services[0];
        service.problems.push(pb::PredictedProblem {
            region: "eu".to_owned(),
            ..service.problems[0].clone()
        });
        assert!(would_not_fail_over(service));
        assert_eq!(describe_problems(service), "no-endpoint: details");
        assert!(conclude(&prediction).ends_with("would not fail over; pay.shop is already without an endpoint"));
        assert_eq!(suggest_next_commands(&prediction), "next: isthmus doctor");
    }

    #[test]
    fn conclusion_claims_success_only_with_complete_data() {
        let (overloaded, unproven) = (Some(("overloaded", true)), Some(("unproven", false)));
        for (prediction, conclusion, next) in [
            (
                build_prediction(5.0, None, &[]),
                "would take over 1 service",
                "evacuate --region eu",
            ),
            (
                build_prediction(0.0, None, &[]),
                "unchecked for 1 without load",
                "evacuate --region eu",
            ),
            (
                build_prediction(5.0, None, &["us"]),
                "1 service; the prediction is incomplete",
                "doctor",
            ),
            (
                build_prediction(60.0, overloaded, &[]),
                "1 of 1 service would not fail over",
                "why pay.shop",
            ),
            (
                build_prediction(60.0, unproven, &[]),
                "would be at risk",
                "--region eu --percent 10",
            ),
        ] {
            assert!(conclude(&prediction).ends_with(conclusion), "{}", conclude(&prediction));
            assert!(suggest_next_commands(&prediction).ends_with(next), "{next}");
        }
    }
}
