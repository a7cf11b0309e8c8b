//! Starts, renews, ends and reads drills for the admin API. Works on any node.

use std::time::Duration;

use mesh::{
    codes::VerdictCause,
    model::{OverrideId, Revision, Timestamp},
    rules::drill::describe_drill,
};
use proto::admin::v1 as pb;
use tracing::info;

use super::{
    admit::check_drill,
    commands::START_TIMEOUT,
    list::{describe_run, list_stored_runs},
    report::{DrillEnding, FAILED, INCONCLUSIVE, INTERRUPTED, LEASE, SKIPPED, SUCCEEDED, StoredDrill},
    validate::shorten_reason,
};
use crate::{
    error::RegistryApiError,
    node::{
        cluster_rpc::query_leader,
        context::{ApiResult, NodeContext},
    },
    store::{
        catalog::{CatalogCommand, CatalogState, CommandRejection, DRILL_RUNS_LEVEL, DrillPhase},
        raft::propose::ProposeError,
    },
};

/// Attempts of a compare-and-swap that competes with the leader's own writes.
const ATTEMPTS_MAX: usize = 5;
/// How long a read waits for the leader before it uses this node's copy.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// A random ID such as `drill-1a2b3c4d`.
pub(crate) fn generate_drill_id(prefix: &'static str) -> OverrideId {
    let id = format!("{prefix}-{:08x}", fastrand::u32(..));
    id.parse().expect("a word and hexadecimal digits form a label")
}

/// Checks a drill and, unless it is a dry run, returns once the leader has committed its effect.
pub(crate) async fn start_run(
    context: &NodeContext,
    request: pb::RunDrillRequest,
    by: &str,
) -> ApiResult<pb::DrillRun> {
    context.replica.linearize().await?;
    let state = context.replica.state();
    let (method, needs, level) = ("RunDrill", DRILL_RUNS_LEVEL, state.level());
    if level < needs {
        return Err(RegistryApiError::Unsupported { method, needs, level });
    }
    let mut spec = request.spec.unwrap_or_default();
    let prediction = check_drill(context, &state, &mut spec).await?;
    let mut drill = StoredDrill::new(
        generate_drill_id("drill"),
        spec,
        &context.config.region,
        by,
        context.now(),
    );
    if request.attached {
        drill.run.lease_ms = LEASE.as_secs() * 1_000;
    }
    if request.dry_run {
        return Ok(pb::DrillRun {
            id: String::new(),
            outcome: String::new(),
            prediction,
            ..drill.run
        });
    }
    if let Some(prediction) = prediction {
        drill.set_prediction(prediction);
    }
    accept_drill(context, &state, &drill).await?;
    let started = tokio::time::timeout(START_TIMEOUT, wait_for_start(context, &drill.id)).await;
    let waited = START_TIMEOUT;
    let drill = started.ok().flatten().ok_or(ProposeError::Unknown { waited })?;
    match drill.phase {
        DrillPhase::NotStarted => Err(CommandRejection::Conflict(drill.run.verdict.unwrap_or_default().text).into()),
        _ => Ok(drill.to_proto()),
    }
}

/// Stores a checked drill. The leader starts it, because only the leader can ask the peers for the baseline.
pub(super) async fn accept_drill(context: &NodeContext, state: &CatalogState, drill: &StoredDrill) -> ApiResult<()> {
    context.propose(drill.commands(state).accept()).await?;
    let (changed, to) = (format!("drill {}", drill.id), describe_drill(&drill.spec));
    info!(target: "audit", operator = %drill.run.by, changed, from = "none", to);
    Ok(())
}

async fn wait_for_start(context: &NodeContext, id: &OverrideId) -> Option<StoredDrill> {
    let mut versions = context.hub.watch_versions();
    loop {
        let state = context.hub.state();
        if state
            .drill_run(id)
            .is_some_and(|it| it.run.phase != DrillPhase::Preparing)
        {
            return StoredDrill::load(&state, id);
        }
        versions.changed().await.ok()?;
    }
}

/// Writes a drill's verdict to the audit log and counts it. Does nothing if the drill has none yet.
pub(super) fn log_verdict(context: &NodeContext, drill: &StoredDrill) {
    let Some(verdict) = drill.run.verdict.as_ref().filter(|_| drill.phase.is_final()) else {
        return;
    };
    let (changed, to) = (
        format!("drill {}", drill.id),
        format!("{}: {}", drill.run.outcome, verdict.text),
    );
    info!(target: "audit", operator = %drill.run.by, changed, from = describe_drill(&drill.spec), to);
    match drill.run.outcome.as_str() {
        SUCCEEDED => context.metrics.drills_succeeded.increment(1),
        FAILED => context.metrics.drills_failed.increment(1),
        INCONCLUSIVE => context.metrics.drills_inconclusive.increment(1),
        INTERRUPTED => context.metrics.drills_interrupted.increment(1),
        SKIPPED => context.metrics.drills_skipped.increment(1),
        _ => {}
    }
}

/// Builds a command from the latest catalog and commits it, again if another writer came first.
pub(super) async fn commit_with_retries<T>(
    context: &NodeContext,
    build: impl Fn(&CatalogState) -> ApiResult<(CatalogCommand, T)>,
) -> ApiResult<(Revision, T)> {
    let mut attempts = 1;
    loop {
        context.replica.linearize().await?;
        let (command, value) = build(&context.replica.state())?;
        match context.propose(command).await {
            Err(RegistryApiError::Refused(_)) if attempts < ATTEMPTS_MAX => attempts += 1,
            result => return Ok((result?.revision, value)),
        }
    }
}

fn inactive_error(id: &OverrideId) -> RegistryApiError {
    let (what, id) = ("active drill".to_owned(), id.to_string());
    CommandRejection::NotFound { what, id }.into()
}

/// Renews an attached drill. A detached one needs no renewal, and is returned as it is.
pub(crate) async fn renew_run(context: &NodeContext, id: &OverrideId) -> ApiResult<pb::Drill> {
    let (_, renewed) = commit_with_retries(context, |state| {
        let now = context.now();
        let is_leased = state.drill_lease(id).is_some_and(|expiry| now < expiry);
        let drill = StoredDrill::load(state, id).filter(|drill| is_leased && drill.phase == DrillPhase::InEffect);
        let drill = &drill.ok_or_else(|| inactive_error(id))?;
        let commands = drill.commands(state);
        let command = match drill.is_attached() {
            _ if !commands.has_effect() => return Err(inactive_error(id)),
            true => commands.renew(now),
            false => CatalogCommand::Noop,
        };
        Ok((command, describe_run(drill)))
    })
    .await?;
    Ok(renewed)
}

/// Ends an active drill as INTERRUPTED. Returns the command and the drill as it will be stored.
pub(super) fn build_interruption(
    state: &CatalogState,
    now: Timestamp,
    id: &OverrideId,
    text: &str,
) -> Option<(CatalogCommand, StoredDrill)> {
    let mut ended = StoredDrill::load(state, id).filter(|drill| drill.phase.is_active())?;
    ended.mark_ended(now, Some(DrillEnding::new(INTERRUPTED, VerdictCause::Ended, text)));
    Some((ended.commands(state).end(), ended))
}

/// Ends a drill for an operator, and returns the revision from which it has no effect.
pub(crate) async fn end_run(context: &NodeContext, id: &OverrideId, by: &str) -> ApiResult<Revision> {
    let (revision, ended) = commit_with_retries(context, |state| {
        let record = state.drill_run(id).filter(|record| !record.run.phase.is_final());
        record.ok_or_else(|| inactive_error(id))?;
        // A drill that has already ended by itself keeps its own verdict and end time.
        let is_leased = state.drill_lease(id).is_some_and(|expiry| context.now() < expiry);
        let interruption = build_interruption(state, context.now(), id, &format!("{by} ended the drill"));
        Ok(match interruption.filter(|_| is_leased) {
            Some((command, drill)) => (command, Some(drill)),
            None => (CatalogCommand::Noop, None),
        })
    })
    .await?;
    if let Some(drill) = ended {
        log_interruption(context, &drill, by);
    }
    Ok(revision)
}

/// Adds the result of the operator's command to the report. A failure ends the drill, unless something else has.
pub(crate) async fn record_command_result(
    context: &NodeContext,
    id: &OverrideId,
    result: &pb::DrillCommandResult,
) -> ApiResult<pb::DrillRun> {
    let text = shorten_reason(&result.text);
    let (_, drill) = commit_with_retries(context, |state| {
        let drill =
            StoredDrill::load(state, id).filter(|it| matches!(it.phase, DrillPhase::InEffect | DrillPhase::Settling));
        let mut drill = drill.ok_or_else(|| inactive_error(id))?;
        let ending = DrillEnding::new(FAILED, VerdictCause::Command, &text);
        if result.has_failed && drill.phase == DrillPhase::InEffect {
            drill.mark_ended(context.now(), Some(ending));
            return Ok((drill.commands(state).end(), drill));
        }

        drill.add_event(context.now(), &text);
        if result.has_failed && drill.run.verdict.is_none() {
            (drill.run.outcome, drill.run.verdict) = (FAILED.to_owned(), Some(ending.verdict));
        }
        Ok((drill.to_command(), drill))
    })
    .await?;
    Ok(drill.to_proto())
}

pub(super) fn log_interruption(context: &NodeContext, drill: &StoredDrill, by: &str) {
    let (changed, from) = (format!("drill {}", drill.id), describe_drill(&drill.spec));
    info!(target: "audit", operator = %by, changed, from, to = "none");
    log_verdict(context, drill);
}

/// Catches up with the leader if it responds in time. Reports stay readable without a quorum.
async fn try_linearize(context: &NodeContext) {
    // On failure, the caller reads this node's copy.
    let _ = tokio::time::timeout(LEADER_TIMEOUT, context.replica.linearize()).await;
}

pub(crate) async fn list_runs(context: &NodeContext) -> pb::DrillRunList {
    try_linearize(context).await;
    list_stored_runs(&context.replica.state())
}

/// A drill's report, with the newest measurements if it is running. With `may_forward`, a follower asks the leader.
pub(crate) async fn fetch_run(context: &NodeContext, id: &OverrideId, may_forward: bool) -> ApiResult<pb::DrillRun> {
    if context.replica.state().drill_run(id).is_none() {
        try_linearize(context).await;
    }
    let drill = StoredDrill::load(&context.replica.state(), id).ok_or_else(|| RegistryApiError::NotFound {
        what: "drill",
        id: id.to_string(),
        hint: "only the region that ran a drill has its report, and old reports are dropped",
    })?;
    let mut run = drill.to_proto();
    if drill.phase.is_final() {
        return Ok(run);
    }
    if may_forward && !context.replica.position().is_leader {
        let request = pb::GetDrillRunRequest { id: id.to_string() };
        let ask_leader = query_leader(context, |mut admin| async move { admin.get_drill_run(request).await });
        let live = tokio::time::timeout(LEADER_TIMEOUT, Box::pin(ask_leader)).await;
        return Ok(live.ok().flatten().unwrap_or(run));
    }
    if let Some(live) = context.live_drills.lock().get(id) {
        run.measurements = Some(live.clone());
    }
    Ok(run)
}
