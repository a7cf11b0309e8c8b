//! Starts a drill of any kind from its command line.

use std::time::Duration;

use mesh::rules::drill::describe_drill;
use proto::admin::v1 as pb;

use super::{
    build_outdated_registry_error,
    command::DrillJudgeCommand,
    dry_run::{self, list_warnings},
    follow::{FollowRole, ReconnectingRegistry, follow_drill},
    leased::{self, LeasedDrill},
    print_report,
    promotion::DrillPromotion,
    summary::DrillSummary,
    try_start_run,
};
use crate::{
    args::{DrillKind, DrillOptions},
    cmd::CommandContext,
    connect::RegistryAdminClient,
    daemon,
    failure::{CliError, CliResult},
    render::{format_millis, print_stderr, sanitize_text, saturating_millis},
};

pub(super) async fn start_drill(context: &CommandContext, client: RegistryAdminClient, kind: DrillKind) -> CliResult {
    let promote = match &kind {
        DrillKind::Evacuate { promote, max_pause, .. } => promote.clone().zip(Some(*max_pause)),
        _ => None,
    };
    let promotion = promote.as_ref().map(|(command, pause_max)| DrillPromotion {
        command,
        pause_max: *pause_max,
    });
    let (spec, options) = build_spec(kind);
    if options.dry_run {
        return dry_run::predict_drill(context, &client, spec).await;
    }
    let stop = daemon::stop_on_signals()?;
    let request = pb::RunDrillRequest {
        spec: Some(spec.clone()),
        attached: !options.detach,
        dry_run: false,
    };
    let not_started = |error: CliError| error.context("the drill did not start");
    let command = stop
        .run_until_triggered(DrillJudgeCommand::start(&options.command))
        .await;
    let command = command
        .unwrap_or_else(|| Err(CliError::failed("interrupted")))
        .map_err(not_started)?;

    let (run, registry) = match try_start_run(&client, request).await.map_err(not_started)? {
        Some(run) if options.detach => return print_detached(context, &run),
        Some(run) => {
            print_start(&run, "Ctrl-C ends it");
            let registry = ReconnectingRegistry::new(context, client, &run.id);
            let following = Box::pin(follow_drill(&registry, run, FollowRole::Owner, &stop));
            let run = match command {
                Some(command) => {
                    let length = Duration::from_secs(spec.for_seconds);
                    Box::pin(command.judge(&registry, length, promotion, following)).await?
                }
                None => following.await?,
            };
            (run, registry)
        }
        None => {
            let request = leased::build_request(&spec).filter(|_| !options.detach && command.is_none());
            let request = request.ok_or_else(|| build_outdated_registry_error("run this drill"))?;
            let started = Box::pin(LeasedDrill::start(context, client, request, spec)).await;
            let (drill, run) = started.map_err(not_started)?;
            print_stderr("! the registry is not upgraded yet, so this command checks the guards; no report is stored");
            print_start(&run, "Ctrl-C ends it");
            let run = Box::pin(follow_drill(&drill, run, FollowRole::Owner, &stop)).await?;
            (run, drill.registry)
        }
    };
    let unanswered = match context.printer.is_json() {
        true => Box::pin(registry.fetch_recent_traffic(Duration::from_secs(1)))
            .await
            .ok(),
        false => None,
    };
    print_report(context, &run, unanswered.map(|traffic| traffic.unanswered))
}

fn print_detached(context: &CommandContext, run: &pb::DrillRun) -> CliResult {
    print_start(run, "it continues without this command");
    let id = &run.id;
    let next = format!("  next: `isthmus drill watch {id}` follows it; `isthmus drill end {id}` ends it");
    print_stderr(&context.printer.hints.add_to_hints(&next));
    context.print_output(&DrillSummary::new(run), |_| id.clone())
}

fn print_start(run: &pb::DrillRun, note: &str) {
    let spec = run.spec.clone().unwrap_or_default();
    let mut lines = run.prediction.as_ref().map(list_warnings).unwrap_or_default();
    let (what, length) = (
        describe_drill(&spec),
        format_millis(spec.for_seconds.saturating_mul(1_000)),
    );
    lines.push(format!("drill {}: {what}, for {length}; {note}", run.id));
    if spec.guards.is_some_and(|guards| guards.disabled) {
        lines.push("no guards: the drill continues even if requests fail".to_owned());
    }
    print_stderr(&sanitize_text(&lines.join("\n")));
}

fn build_spec(kind: DrillKind) -> (pb::DrillSpec, DrillOptions) {
    let mut spec = pb::DrillSpec::default();
    let options = match kind {
        DrillKind::Evacuate {
            scope,
            percent,
            steps,
            drain,
            options,
            ..
        } => {
            let scope = Some(scope.into());
            let steps = if steps.is_empty() { vec![percent] } else { steps };
            spec.evacuate = Some(pb::Evacuation { scope, steps, drain });
            options
        }
        DrillKind::CutLink { peer, data, options } => {
            spec.cut_link = Some(pb::LinkCut { peer, data });
            options
        }
        DrillKind::Gateway { id, drain, options } => {
            spec.gateway = Some(pb::GatewayOutage { id, drain });
            options
        }
        DrillKind::Fault {
            service,
            delay,
            errors,
            status,
            options,
        } => {
            spec.fault = Some(pb::FaultInjection {
                service,
                delay_ms: to_millis_or_zero(delay),
                error_percent: errors.unwrap_or(0),
                status: status.unwrap_or(0),
            });
            options
        }
    };
    spec.for_seconds = options.hold.as_secs().max(1);
    (spec.reason, spec.force) = (options.reason.clone(), options.force);
    spec.guards = Some(pb::DrillGuards {
        min_success: options.min_success.unwrap_or(0.0),
        max_p99_ms: to_millis_or_zero(options.max_p99),
        disabled: options.no_guards,
    });
    (spec, options)
}

/// Zero means unset, so a duration below a millisecond is rounded up.
fn to_millis_or_zero(duration: Option<Duration>) -> u64 {
    duration.map_or(0, |duration| saturating_millis(duration).max(1))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Cli, CliCommand, DrillCommand};

    fn parse_spec(line: &str) -> Option<pb::DrillSpec> {
        let cli = Cli::try_parse_from(["isthmus", "drill"].into_iter().chain(line.split(' '))).ok()?;
        let CliCommand::Drill(DrillCommand::Start(kind)) = cli.command else {
            panic!("{line} starts no drill");
        };
        Some(build_spec(*kind).0)
    }

    #[test]
    fn flags_of_each_kind_reach_the_spec() {
        let spec = parse_spec("evacuate --region eu --zone a --steps 10,100 --drain --max-p99 300ms").unwrap();
        let evacuation = spec.evacuate.unwrap();
        assert_eq!((evacuation.steps, evacuation.drain), (vec![10, 100], true));
        assert_eq!(evacuation.scope.unwrap().zone, "a");
        assert_eq!((spec.for_seconds, spec.guards.unwrap().max_p99_ms), (60, 300));
        let partial = parse_spec("evacuate --region eu --percent 20").unwrap();
        assert_eq!(partial.evacuate.unwrap().steps, [20]);
        assert!(parse_spec("cut-link us --data").unwrap().cut_link.unwrap().data);
        assert_eq!(parse_spec("gateway g1").unwrap().gateway.unwrap().id, "g1");
        let fault = parse_spec("fault pay.shop --delay 1s --errors 20 --status 503");
        let fault = fault.unwrap().fault.unwrap();
        assert_eq!((fault.delay_ms, fault.error_percent, fault.status), (1_000, 20, 503));
    }

    #[test]
    fn contradictory_or_incomplete_flags_are_rejected() {
        for line in [
            "evacuate --region eu --percent 20 --steps 10,100",
            "evacuate --region eu --steps 0,100",
            "cut-link us --no-guards --min-success 99",
            "evacuate --region eu --promote true",
            "evacuate --region eu --promote= -- true",
            "evacuate --region eu --promote true --percent 20 -- true",
            "evacuate --region eu --max-pause 5s -- true",
            "fault pay.shop",
            "fault pay.shop --delay 1s --status 503",
        ] {
            assert_eq!(parse_spec(line), None, "{line}");
        }
    }
}
