//! Sends one change to several regions: a dry run in all of them, then a commit in each. A refusal stops the run, but an
//! unreachable region does not.

use mesh::{codes::ApplyResult, runtime::clock};
use proto::admin::v1::{ApplyChangeReply, ApplyChangeRequest, StatusRequest};

use crate::{
    args::GlobalOptions,
    cmd::CommandContext,
    connect::{RegistryAdminClient, none_if_unimplemented, rpc},
    failure::{CliError, CliExitCode, CliResult},
    render::print_stderr,
};

/// From this feature level on, all nodes of a region undo expired changes.
const EXPIRY_LEVEL: u32 = 7;

/// A region's connection and its last response.
pub(super) struct RegionRun {
    /// The flag that selects the region, until it has responded.
    pub(super) name: String,
    pub(super) reply: CliResult<ApplyChangeReply>,
    pub(super) is_dry_run: bool,
    client: Option<RegistryAdminClient>,
    /// Also keeps the tunnel to a cluster open.
    pub(super) context: CommandContext,
}

impl RegionRun {
    async fn connect(name: String, options: &GlobalOptions) -> Self {
        let context = CommandContext::new(options);
        let (client, reply) = match Box::pin(context.connect_client()).await {
            Ok(client) => (Some(client), Ok(ApplyChangeReply::default())),
            Err(error) => (None, Err(error)),
        };
        Self {
            name,
            reply,
            is_dry_run: true,
            client,
            context,
        }
    }

    /// An older registry would keep a temporary change forever.
    pub(super) async fn require_expiry(&mut self) {
        let Some(client) = &self.client else { return };
        match rpc!(client.get_status(StatusRequest::default())).await {
            Ok(status) if status.level >= EXPIRY_LEVEL => {}
            Ok(_) => self.reply = Err(build_upgrade_error("--for")),
            Err(error) => self.reply = Err(error),
        }
    }

    /// Does nothing after an error.
    async fn send(&mut self, request: &ApplyChangeRequest) {
        let (Some(client), true) = (&self.client, self.reply.is_ok()) else {
            return;
        };
        self.reply = Box::pin(call_registry(client, request)).await;
        let Ok(reply) = &self.reply else { return };
        self.is_dry_run = reply.check_failed || request.change.as_ref().is_some_and(|it| it.dry_run);
        if let Some(position) = reply.result.as_ref().and_then(|it| it.position.as_ref()) {
            self.name = format!("region {}", position.region);
        }
    }

    pub(super) fn has_refused(&self) -> bool {
        match &self.reply {
            Ok(reply) => {
                let mut outcomes = reply.result.iter().flat_map(|it| &it.outcomes);
                reply.check_failed || outcomes.any(|it| it.change == ApplyResult::Refused)
            }
            Err(error) => error.exit != CliExitCode::Unreachable,
        }
    }
}

/// Connects to the command's own region, and then to `others`.
pub(super) async fn connect_regions(context: &CommandContext, others: Vec<(String, GlobalOptions)>) -> Vec<RegionRun> {
    let (mut runs, has_others) = (Vec::new(), !others.is_empty());
    for (name, options) in std::iter::once(("the first region".to_owned(), context.global.clone())).chain(others) {
        let mut run = RegionRun::connect(name, &options).await;
        // kubectl has no exit code for a cluster that is down.
        if let Err(error) = &mut run.reply
            && has_others
            && options.context.is_some()
            && error.exit == CliExitCode::Failed
        {
            error.exit = CliExitCode::Unreachable;
        }
        runs.push(run);
    }
    runs
}

/// Leaves each region's result in `runs`.
pub(super) async fn send_change(runs: &mut [RegionRun], mut request: ApplyChangeRequest) -> CliResult {
    let is_dry_run = std::mem::replace(&mut request.change.get_or_insert_default().dry_run, true);
    if is_dry_run || runs.len() > 1 || request.set.is_some() {
        for run in runs.iter_mut() {
            run.send(&request).await;
        }
    }
    if let Some(set) = request.set.as_mut().filter(|set| set.revision == 0) {
        let replies: Vec<_> = runs.iter().filter_map(|run| run.reply.as_ref().ok()).collect();
        let is_unknown = replies.len() == runs.len() && replies.iter().all(|it| it.revision == 0);
        if is_unknown && set.rollback {
            return Err(CliError::not_found(format!(
                "apply set {} has no revision to roll back",
                set.name
            )));
        }
        if is_unknown && set.allow_empty && replies.iter().all(|it| it.generation == 0) {
            return Err(CliError::not_found(format!("apply set {} not found", set.name)));
        }
        let now_ms = clock::wall().0.unsigned_abs();
        set.revision = choose_revision(&replies, (!set.rollback).then_some(now_ms));
        if set.rollback && set.revision > 0 {
            print_stderr(&format!(
                "to repeat this rollback without undoing an earlier apply, add --revision {}",
                set.revision
            ));
        }
        // The first round named no revision, so it checked nothing.
        if set.rollback {
            for run in runs.iter_mut() {
                run.send(&request).await;
            }
        }
    }
    if is_dry_run || runs.iter().any(RegionRun::has_refused) {
        return Ok(());
    }
    request.change.get_or_insert_default().dry_run = false;
    for run in runs {
        run.send(&request).await;
        if run.has_refused() {
            break;
        }
    }
    Ok(())
}

/// The newest revision of any region or, for an apply of other files at `applied_at_ms`, a new one. A region that
/// catches up thus joins the revision of the others. The time orders runs that reached no common region.
fn choose_revision(replies: &[&ApplyChangeReply], applied_at_ms: Option<u64>) -> u64 {
    let Some(newest) = replies.iter().max_by_key(|it| it.revision) else {
        return 0;
    };
    match applied_at_ms {
        Some(time) if !newest.is_current => time.max(newest.revision.saturating_add(1)),
        _ => newest.revision,
    }
}

async fn call_registry(client: &RegistryAdminClient, request: &ApplyChangeRequest) -> CliResult<ApplyChangeReply> {
    let sent = request.clone();
    let call = client.call(|mut admin| async move { none_if_unimplemented(admin.apply_change(sent).await) });
    match call.await? {
        Some(reply) => Ok(reply),
        None if request.set.is_some() => Err(build_upgrade_error("--applyset")),
        None if request.check => Err(build_upgrade_error("--check")),
        None => Ok(ApplyChangeReply {
            result: Some(rpc!(client.apply(request.change.clone().unwrap_or_default())).await?),
            ..ApplyChangeReply::default()
        }),
    }
}

fn build_upgrade_error(flag: &str) -> CliError {
    CliError::failed(format!("{flag} needs a newer registry")).with_hint("upgrade all nodes of the region")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_is_new_only_for_other_files() {
        let reply = |revision, is_current| ApplyChangeReply {
            revision,
            is_current,
            ..ApplyChangeReply::default()
        };
        assert_eq!(choose_revision(&[&reply(5, false), &reply(7, true)], Some(100)), 7);
        assert_eq!(choose_revision(&[&reply(5, true), &reply(7, false)], Some(100)), 100);
        assert_eq!(choose_revision(&[&reply(7, false)], Some(1)), 8, "the clock is behind");
        assert_eq!(choose_revision(&[&reply(7, false), &reply(5, false)], None), 7);
    }
}
