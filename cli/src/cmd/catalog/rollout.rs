//! `isthmus rollout`: shows the status of rollouts with metrics per version, and pauses, resumes, promotes or aborts
//! them. Commands are stored as objects, which the registry leader executes.

use std::{collections::BTreeMap, time::Duration};

use mesh::{
    model::Timestamp,
    rules::{
        Spec,
        rollout::{CanaryTraffic, RolloutInstruction, RolloutPhase, RolloutProgress, RolloutSpec, build_order_object},
    },
    runtime::clock,
};
use proto::admin::v1::{ApplyRequest, ObjectName, ObjectRow};
use serde::Serialize;

use crate::{
    args::{ObjectArgs, RolloutArgs, RolloutCommand},
    cmd::{
        CommandContext,
        monitor::top::{
            gather::{RegionTraffic, TrafficStats, build_traffic_request, fetch_traffic},
            latency_percentile_ms,
        },
        objects::{self, fetch_local_objects, object_name_from_args, select_objects},
    },
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliExitCode, CliResult},
    render::{
        TextTable, format_latency_ms, format_millis, format_missing_nodes, format_success, join_items,
        saturating_millis,
    },
};

/// Minimum metrics window, so that a step that has just started still shows data.
const METRICS_WINDOW_MIN: Duration = Duration::from_secs(60);

const NO_ROLLOUTS: &str = "no rollouts; docs/guides/canary.md shows how to begin one";

#[derive(Debug, Serialize)]
struct RolloutSummary {
    rollout: String,
    service: String,
    from: String,
    to: String,
    phase: &'static str,
    step: usize,
    steps: usize,
    weight: u32,
    /// Time since the current step or phase began.
    age_ms: u64,
    /// How long the current step is held.
    hold_ms: Option<u64>,
    reason: String,
    /// Metrics per version since the step began, and for at least the last minute.
    versions: Vec<VersionMetrics>,
    unanswered: Vec<String>,
}

#[derive(Debug, Serialize)]
struct VersionMetrics {
    version: String,
    requests: u64,
    success_percent: Option<f64>,
    p99_ms: Option<f64>,
}

pub(crate) async fn run(context: &CommandContext, command: RolloutCommand) -> CliResult {
    match command {
        RolloutCommand::List { namespace } => print_rollouts(context, namespace).await,
        RolloutCommand::Status { name, namespace } => print_rollout_status(context, name, namespace).await,
        RolloutCommand::Pause(args) => send_rollout_command(context, args, RolloutInstruction::Pause).await,
        RolloutCommand::Resume(args) => send_rollout_command(context, args, RolloutInstruction::Resume).await,
        RolloutCommand::Promote(args) => send_rollout_command(context, args, RolloutInstruction::Promote).await,
        RolloutCommand::Abort(args) => send_rollout_command(context, args, RolloutInstruction::Abort).await,
    }
}

fn parse_rollout_name(name: String, namespace: Option<String>) -> CliResult<ObjectName> {
    let kind = "Rollout".to_owned();
    object_name_from_args(&ObjectArgs { kind, name, namespace })
}

fn rollout_not_found_error(name: &ObjectName) -> CliError {
    let text = format!("there is no rollout {}/{}", name.namespace, name.name);
    CliError::not_found(text).with_hint("isthmus rollout list")
}

async fn send_rollout_command(context: &CommandContext, args: RolloutArgs, order: RolloutInstruction) -> CliResult {
    let name = parse_rollout_name(args.name, args.namespace)?;
    let client = context.connect_client().await?;
    let query = select_objects(&name.kind, &name.namespace, &name.name);
    if fetch_local_objects(&client, query).await?.is_empty() {
        return Err(rollout_not_found_error(&name));
    }
    let namespace = name.namespace.parse();
    let namespace = namespace.map_err(|error| CliError::new(CliExitCode::Usage, error))?;
    let object = build_order_object(&namespace, &name.name, order, clock::wall());
    let request = ApplyRequest {
        objects: vec![object.to_string()],
        ..ApplyRequest::default()
    };
    let reply = rpc!(client.apply(request)).await?;
    let (order, full) = (order.as_str(), format!("{}/{}", name.namespace, name.name));
    let text = format!("{order} requested for {full}\n  next: isthmus rollout status {full}");
    context.print_output(&reply.position, |_| text)
}

async fn print_rollout_status(context: &CommandContext, name: Option<String>, namespace: Option<String>) -> CliResult {
    let client = context.connect_client().await?;
    let filter = match name {
        Some(name) => parse_rollout_name(name, namespace)?,
        None => ObjectName {
            namespace: namespace.unwrap_or_default(),
            ..ObjectName::default()
        },
    };
    let summaries = fetch_rollout_summaries(&client, &filter.namespace, &filter.name).await?;
    if summaries.is_empty() && !filter.name.is_empty() {
        return Err(rollout_not_found_error(&filter));
    }
    context.print_output(&summaries, |summaries| match summaries.as_slice() {
        [] => NO_ROLLOUTS.to_owned(),
        all => join_items(all.iter().map(render_rollout), "\n"),
    })
}

async fn print_rollouts(context: &CommandContext, namespace: Option<String>) -> CliResult {
    let summaries =
        fetch_rollout_summaries(&context.connect_client().await?, &namespace.unwrap_or_default(), "").await?;
    context.print_output(&summaries, |summaries| render_rollout_list(summaries))
}

/// Fetches a rollout's progress as one line of text.
pub(crate) async fn fetch_status_line(client: &RegistryAdminClient, name: ObjectName) -> CliResult<String> {
    let mut found = fetch_rollout_summaries(client, &name.namespace, &name.name).await?;
    let summary = found.pop().ok_or_else(|| rollout_not_found_error(&name))?;
    Ok(format!("{}: {}", format_rollout_progress(&summary), summary.reason))
}

fn format_rollout_progress(summary: &RolloutSummary) -> String {
    let (step, steps, weight) = (summary.step, summary.steps, summary.weight);
    format!("{}, step {step} of {steps}, {weight}% to {}", summary.phase, summary.to)
}

fn render_rollout_list(summaries: &[RolloutSummary]) -> String {
    let mut table = TextTable::new("ROLLOUT | SERVICE | FROM | TO | PHASE | STEP | WEIGHT");
    for summary in summaries {
        table.add_row(&[
            &summary.rollout,
            &summary.service,
            &summary.from,
            &summary.to,
            &summary.phase,
            &format!("{}/{}", summary.step, summary.steps),
            &format!("{}%", summary.weight),
        ]);
    }
    table.render_or(NO_ROLLOUTS)
}

async fn fetch_rollout_summaries(
    client: &RegistryAdminClient,
    namespace: &str,
    name: &str,
) -> CliResult<Vec<RolloutSummary>> {
    let mut states = BTreeMap::new();
    for row in fetch_local_objects(client, select_objects("RolloutState", namespace, name)).await? {
        if let Some(Spec::Split(split)) = objects::parse_listed_object_spec(&row) {
            states.insert(format_namespaced_name(&row), split.progress.clone());
        }
    }
    let mut summaries = Vec::new();
    for row in fetch_local_objects(client, select_objects("Rollout", namespace, name)).await? {
        let Some(Spec::Rollout(plan)) = objects::parse_listed_object_spec(&row) else {
            continue;
        };
        let (key, now) = (format_namespaced_name(&row), clock::wall());
        let state = states.get(&key);
        let since = state.map_or(Duration::ZERO, |state| now.since(state.since));
        let since = since.max(METRICS_WINDOW_MIN);
        let gathered = fetch_traffic(client, build_traffic_request(since, &plan.service.to_string())).await?;
        summaries.push(summarize_rollout(key, &plan, state, gathered, now));
    }
    Ok(summaries)
}

fn format_namespaced_name(row: &ObjectRow) -> String {
    let name = row.name.clone().unwrap_or_default();
    format!("{}/{}", name.namespace, name.name)
}

fn summarize_rollout(
    name: String,
    plan: &RolloutSpec,
    state: Option<&RolloutProgress>,
    gathered: RegionTraffic,
    now: Timestamp,
) -> RolloutSummary {
    let step = state.map_or(0, |state| state.step);
    let is_held = state.is_some_and(|state| matches!(state.phase, RolloutPhase::Progressing | RolloutPhase::Paused));
    let held_index = step.checked_sub(1).filter(|_| is_held);
    let hold = held_index.and_then(|at| plan.steps.get(at));
    let versions = gathered.sum_by(|callee| callee.version.to_string()).into_iter();
    let versions = versions.map(|(version, TrafficStats { counts, .. })| VersionMetrics {
        version,
        requests: counts.requests(),
        success_percent: counts.success_percent(),
        p99_ms: latency_percentile_ms(&counts, 0.99),
    });
    RolloutSummary {
        rollout: name,
        service: plan.service.to_string(),
        from: plan.from.to_string(),
        to: plan.to.to_string(),
        phase: state.map_or(RolloutPhase::Waiting, |state| state.phase).as_str(),
        step,
        steps: plan.steps.len(),
        weight: state.map_or(0, |state| state.weight),
        age_ms: state.map_or(0, |state| saturating_millis(now.since(state.since))),
        hold_ms: hold.map(|step| saturating_millis(step.hold)),
        reason: match (state, hold.map(|step| &step.share)) {
            (None, _) => "the registry leader has not processed it yet".to_owned(),
            (Some(state), Some(CanaryTraffic::Headers(_))) => format!("{} (testers only)", state.reason),
            (Some(state), _) => state.reason.clone(),
        },
        versions: versions.collect(),
        unanswered: gathered.unanswered,
    }
}

fn render_rollout(summary: &RolloutSummary) -> String {
    let (rollout, service, reason) = (&summary.rollout, &summary.service, &summary.reason);
    let mut text = format!("{rollout}: {service} from {} to {}\n", summary.from, summary.to);
    text += &format!(
        "{}, for {}",
        format_rollout_progress(summary),
        format_millis(summary.age_ms)
    );
    if let Some(hold) = summary.hold_ms {
        text += &format!(" of {}", format_millis(hold));
    }
    text += &format!("\n{reason}\n\n");
    let mut table = TextTable::new("VERSION | REQUESTS | SUCCESS | P99");
    for version in &summary.versions {
        let success = format_success(version.success_percent);
        let p99 = format_latency_ms(version.p99_ms);
        table.add_row(&[&version.version, &version.requests, &success, &p99]);
    }
    text += &table.render_or("no data: no requests measured yet\n");
    text += &format_missing_nodes(&summary.unanswered);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_shows_one_line_per_rollout() {
        let summary = RolloutSummary {
            rollout: "shop/pay".to_owned(),
            service: "pay.shop".to_owned(),
            from: "v1".to_owned(),
            to: "v2".to_owned(),
            phase: "paused",
            step: 2,
            steps: 3,
            weight: 50,
            age_ms: 0,
            hold_ms: None,
            reason: String::new(),
            versions: Vec::new(),
            unanswered: Vec::new(),
        };
        let text = render_rollout_list(&[summary]);
        let cells: Vec<_> = text.lines().skip(1).flat_map(str::split_whitespace).collect();
        assert_eq!(cells, ["shop/pay", "pay.shop", "v1", "v2", "paused", "2/3", "50%"]);
        assert_eq!(render_rollout_list(&[]), NO_ROLLOUTS);
    }
}
