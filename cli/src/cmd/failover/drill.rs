//! `isthmus drill`: starts, follows and reports drills. The registry runs and judges them. A drill in the foreground
//! lasts only while this command renews its lease, so traffic returns however the command exits.

mod command;
mod display;
mod dry_run;
mod follow;
pub(crate) mod html;
mod leased;
mod lists;
mod promotion;
mod report;
mod spawn;
mod start;
mod summary;
#[cfg(test)]
mod testing;

use std::path::Path;

use mesh::{
    codes::VerdictCause,
    runtime::clock,
    traffic::verdict::{FAILED, INTERRUPTED, RUNNING, SKIPPED, SUCCEEDED},
};
use proto::admin::v1 as pb;

use self::{
    follow::{FollowRole, ReconnectingRegistry},
    summary::DrillSummary,
};
use crate::{
    args::DrillCommand,
    cmd::CommandContext,
    connect::{RegistryAdminClient, none_if_unimplemented, rpc},
    daemon,
    failure::{CliError, CliExitCode, CliResult, OrFail},
    render::print_stderr,
};

pub(crate) async fn run(context: &CommandContext, command: DrillCommand) -> CliResult {
    let client = context.connect_client().await?;
    match command {
        DrillCommand::Start(kind) => Box::pin(start::start_drill(context, client, *kind)).await,
        DrillCommand::List => context.print_output(&fetch_drills(&client).await?, lists::render_running),
        DrillCommand::History => context.print_output(&fetch_runs(&client).await?, lists::render_history),
        DrillCommand::Watch { id } => {
            let stop = daemon::stop_on_signals()?;
            let run = fetch_named_run(&client, &id).await?;
            let registry = ReconnectingRegistry::new(context, client, &id);
            let run = Box::pin(follow::follow_drill(&registry, run, FollowRole::Watcher, &stop)).await?;
            print_report(context, &run, None)
        }
        DrillCommand::Report { id, html } => report_drill(context, &client, id, html.as_deref()).await,
        DrillCommand::End { id } => {
            end_drill(&client, id.clone()).await?;
            let text = format!("drill {id} ended; traffic returns");
            context.print_output(&DrillSummary::ended(&id), |_| text)
        }
    }
}

async fn report_drill(
    context: &CommandContext,
    client: &RegistryAdminClient,
    id: Option<String>,
    html: Option<&Path>,
) -> CliResult {
    let id = match id {
        Some(id) => id,
        None => {
            let mut runs = fetch_runs(client).await?.runs.into_iter();
            let none = || CliError::not_found("no drill has run in this region").with_hint("isthmus drill --help");
            runs.find(|run| run.outcome != SKIPPED).ok_or_else(none)?.id
        }
    };
    let run = fetch_named_run(client, &id).await?;
    if let Some(path) = html {
        std::fs::write(path, html::render_report(&run)).or_fail_with(format!("cannot write {}", path.display()))?;
        print_stderr(&format!("wrote {}", path.display()));
    }
    print_report(context, &run, None)
}

/// Prints a drill's report, and fails unless the drill succeeded.
fn print_report(context: &CommandContext, run: &pb::DrillRun, unanswered: Option<Vec<String>>) -> CliResult {
    let summary = DrillSummary::new(run).with_unanswered(unanswered);
    context.print_output(&summary, |_| report::render_text(run))?;
    summary::require_success(run)
}

/// Like [`fetch_run`], but says where to look for a drill that this region does not have.
async fn fetch_named_run(client: &RegistryAdminClient, id: &str) -> CliResult<pb::DrillRun> {
    let error = match fetch_run(client, id).await {
        Err(error) if error.exit == CliExitCode::NotFound => error,
        result => return result,
    };
    let running = fetch_drills(client).await.unwrap_or_default();
    Err(match lists::find_peer_origin(&running, id) {
        Some(origin) => CliError::not_found(format!("region {origin} runs drill {id} and has its measurements"))
            .with_hint(format!("run this command in region {origin}")),
        None => error.with_hint("`isthmus drill history` lists this region's drills; other regions keep their own"),
    })
}

pub(crate) async fn fetch_drills(client: &RegistryAdminClient) -> CliResult<pb::DrillList> {
    let read = client.read_options().unwrap_or_default();
    rpc!(client.list_drills(read)).await
}

pub(crate) async fn end_drill(client: &RegistryAdminClient, id: String) -> CliResult {
    rpc!(client.end_drill(pb::EndDrillRequest { id })).await.map(drop)
}

pub(crate) async fn fetch_runs(client: &RegistryAdminClient) -> CliResult<pb::DrillRunList> {
    let request = pb::ListDrillRunsRequest {};
    let call = client.call(|mut admin| async move { none_if_unimplemented(admin.list_drill_runs(request).await) });
    call.await?
        .ok_or_else(|| build_outdated_registry_error("store drill reports"))
}

pub(crate) async fn fetch_run(client: &RegistryAdminClient, id: &str) -> CliResult<pb::DrillRun> {
    let request = pb::GetDrillRunRequest { id: id.to_owned() };
    let call = client.call(|mut admin| async move { none_if_unimplemented(admin.get_drill_run(request).await) });
    call.await?
        .ok_or_else(|| build_outdated_registry_error("store drill reports"))
}

pub(crate) async fn start_run(client: &RegistryAdminClient, request: pb::RunDrillRequest) -> CliResult<pb::DrillRun> {
    let run = try_start_run(client, request).await?;
    run.ok_or_else(|| build_outdated_registry_error("run this drill"))
}

/// Returns `None` if the registry cannot run drills yet.
async fn try_start_run(client: &RegistryAdminClient, request: pb::RunDrillRequest) -> CliResult<Option<pb::DrillRun>> {
    let call = client.call(|mut admin| async move { none_if_unimplemented(admin.run_drill(request).await) });
    call.await
}

pub(crate) fn build_outdated_registry_error(action: &str) -> CliError {
    CliError::failed(format!("the registry cannot {action} until all its nodes are upgraded"))
        .with_hint("`isthmus status` lists the nodes")
}

/// Records an outcome that this command decided, because the registry could not.
fn set_verdict(run: &mut pb::DrillRun, outcome: &str, verdict: pb::DrillVerdict) {
    (run.outcome, run.verdict) = (outcome.to_owned(), Some(verdict));
    if run.ended_at_ms == 0 {
        run.ended_at_ms = clock::wall().0.min(run.ends_at_ms);
    }
}

fn build_verdict(cause: VerdictCause, text: impl Into<String>) -> pb::DrillVerdict {
    pb::DrillVerdict {
        cause: cause.into(),
        text: text.into(),
        ..pb::DrillVerdict::default()
    }
}
