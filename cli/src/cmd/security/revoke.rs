//! `isthmus revoke`: bans an identity, and waits until proxies and peers confirm it.

use std::time::Duration;

use mesh::{
    codes::GapState,
    identity::{RevocationId, RevocationKind},
    model::Timestamp,
    runtime::clock,
};
use proto::admin::v1::{
    ReadOptions, RevocationGap, RevocationList, RevocationReply, RevokeRequest, UndoRevocationRequest,
};
use serde::Serialize;

use crate::{
    args::RevokeCommand,
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliExitCode, CliResult},
    render::{TextTable, abbreviate, format_duration, join_items},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum gaps in text output.
const GAPS_SHOWN_MAX: usize = 20;

#[derive(Serialize)]
struct RevokeOutcome {
    #[serde(flatten)]
    reply: RevocationReply,
    gaps: Vec<RevocationGap>,
}

pub(crate) async fn run(context: &CommandContext, command: RevokeCommand) -> CliResult {
    let client = context.connect_client().await?;
    let (kind, name, keep_added, options) = match command {
        RevokeCommand::Workload { id, options } => (RevocationKind::Workload, id, false, options),
        RevokeCommand::Account { account, options } => (RevocationKind::Account, account, false, options),
        RevokeCommand::Operator {
            name,
            keep_added,
            options,
        } => (RevocationKind::Operator, name, keep_added, options),
        RevokeCommand::List => {
            let list = rpc!(client.list_revocations(client.read_options().unwrap_or_default())).await?;
            return context.print_output(&list, render_list);
        }
    };
    let kind = kind.to_string();
    if options.undo {
        let reply = rpc!(client.undo_revocation(UndoRevocationRequest { kind, name })).await?;
        return context.print_output(&reply, |reply| render_reply(reply, "is no longer revoked"));
    }
    let hint = match name.starts_with("ep-") {
        true => "an endpoint's ID works only in its region, while it is registered; see `isthmus revoke list`",
        false => "check the name and the region; if it is offline or predates this release, add --force",
    };
    let request = RevokeRequest {
        kind,
        name,
        reason: options.reason.unwrap_or_default(),
        force: options.force,
        keep_added,
    };
    let reply = rpc!(client.revoke(request)).await.map_err(|error| match error.exit {
        CliExitCode::NotFound => error.with_hint(hint),
        _ => error,
    })?;
    let gaps = wait_for_confirmation(&client, context.global.timeout).await;
    let gaps = gaps.map_err(|error| error.context("the revocation is stored, but could not be confirmed"))?;
    let is_confirmed = gaps.iter().all(|gap| gap.cause == GapState::Lost);
    context.print_output(&RevokeOutcome { reply, gaps }, |outcome| {
        let text = render_reply(&outcome.reply, "is revoked") + &render_gaps(&outcome.gaps);
        if is_confirmed {
            text + describe_confirmation(&outcome.reply.notes)
        } else {
            text
        }
    })?;
    if is_confirmed {
        return Ok(());
    }
    Err(CliError::failed("the revocation is stored, but not in effect everywhere").with_hint("isthmus revoke list"))
}

fn describe_confirmation(notes: &[String]) -> &'static str {
    match notes.iter().any(|note| note == RevocationId::LONG_ACCOUNT_NOTE) {
        true => "\ndelivered to this region's connected proxies and all peers; those older than 0.5.0 ignore it",
        false => "\nconfirmed by this region's connected proxies and all peers",
    }
}

/// Returns the gaps that remain when none is pending, or after `timeout`.
async fn wait_for_confirmation(client: &RegistryAdminClient, timeout: Duration) -> CliResult<Vec<RevocationGap>> {
    let began = clock::now();
    loop {
        let gaps = rpc!(client.list_revocations(ReadOptions::default())).await?.gaps;
        if began.elapsed() >= timeout || gaps.iter().all(|gap| gap.cause != GapState::Pending) {
            return Ok(gaps);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn render_reply(reply: &RevocationReply, outcome: &str) -> String {
    let changes = reply
        .revocations
        .iter()
        .map(|it| format!("{} {} {outcome}", it.kind, it.name));
    join_items(
        changes.chain(reply.notes.iter().map(|note| format!("note: {note}"))),
        "\n",
    )
}

fn render_gaps(gaps: &[RevocationGap]) -> String {
    let describe = |gap: &RevocationGap| format!("\nwarning: {} {}\n  next: {}", gap.who, gap.what, gap.next);
    let rest = |more| format!("\nand {more} more; --output json lists all");
    abbreviate(gaps.iter().map(describe), GAPS_SHOWN_MAX, rest).concat()
}

fn render_list(list: &RevocationList) -> String {
    let mut table = TextTable::new("TRUST DOMAIN | KIND | NAME | AGE | BY | CERTIFICATES | REASON");
    let now = clock::wall();
    for row in &list.revocations {
        let certificates = match Timestamp(row.certificates_expire_at_ms) {
            Timestamp(0) => String::new(),
            expiry if expiry <= now => "expired".to_owned(),
            expiry => format!("expire within {}", format_duration(expiry.since(now))),
        };
        let age = format_duration(now.since(Timestamp(row.revoked_at_ms)));
        table.add_row(&[
            &row.trust_domain,
            &row.kind,
            &row.name,
            &age,
            &row.revoked_by,
            &certificates,
            &row.reason,
        ]);
    }
    table.render_or("no revocations").trim_end().to_owned() + &render_gaps(&list.gaps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocation_of_a_long_account_is_not_called_confirmed() {
        assert!(describe_confirmation(&[]).contains("confirmed"));
        assert!(!describe_confirmation(&[RevocationId::LONG_ACCOUNT_NOTE.to_owned()]).contains("confirmed"));
    }
}
