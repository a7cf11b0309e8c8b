//! `isthmus status --watch`: redraws the screen on a terminal, and otherwise prints one JSON line per change. Keeps
//! running if the registry becomes unreachable, and reports that once. Ctrl-C exits with success.

use std::{io::IsTerminal, time::Duration};

use mesh::runtime::clock;
use proto::admin::v1::{ReadOptions, StatusRequest};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{StatusReport, add_health, render_status};
use crate::{
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliExitCode, CliResult, OrFail},
    hint::HintConnectionFlags,
    render::{print_stdout, redraw_terminal},
};

/// Refresh interval: slow enough to read, fast enough to follow a Raft election.
const REFRESH: Duration = Duration::from_secs(1);
/// Fields that change continuously and are ignored when detecting changes.
const VOLATILE_FIELDS: [&str; 16] = [
    "age_ms",
    "lag_ms",
    "lag",
    "round_trip_us",
    "clock_ahead_ms",
    "acknowledged_revision",
    "held_revision",
    "node",
    "measured_at_ms",
    "outcomes",
    "requests_per_second",
    "success_percent",
    "p50_ms",
    "p99_ms",
    "regions",
    "text",
];

pub(super) async fn run(context: &CommandContext) -> CliResult {
    let mut screen = StatusPrinter {
        redraws: std::io::stdout().is_terminal() && !context.printer.is_json(),
        hints: context.printer.hints.clone(),
        ..StatusPrinter::default()
    };
    let mut client = None;
    loop {
        match poll_status(context, &mut client).await {
            Ok(status) => screen.show(status)?,
            Err(failure) => screen.show_unreachable(&failure)?,
        }
        tokio::time::sleep(REFRESH).await;
    }
}

/// Fetches the status over the existing connection, or reconnects to any reachable node. Without a quorum, falls back
/// to a local read and adds a warning.
async fn poll_status(context: &CommandContext, client: &mut Option<RegistryAdminClient>) -> CliResult<StatusReport> {
    let current = match client.take() {
        Some(current) => current,
        None => context.connect_client().await?,
    };
    let status = match super::fetch_status(&current).await {
        Err(failure) if failure.exit == CliExitCode::Unreachable => {
            let read = Some(ReadOptions { local: true });
            let mut status = rpc!(current.get_status(StatusRequest { read })).await?;
            let why = first_error_line(&failure);
            let warning = format!("no quorum; showing the state of a single node: {why}");
            status.warnings.insert(0, warning);
            status
        }
        result => result?,
    };
    let report = add_health(&current, status).await;
    *client = Some(current);
    Ok(report)
}

fn first_error_line(failure: &CliError) -> String {
    failure.to_string().lines().next().unwrap_or_default().to_owned()
}

/// Prints status updates and remembers the last one.
#[derive(Default)]
struct StatusPrinter {
    redraws: bool,
    hints: HintConnectionFlags,
    last: Option<StatusReport>,
    /// The last JSON line printed, without volatile fields.
    shown: Option<Value>,
    unreachable_since: Option<Instant>,
}

impl StatusPrinter {
    fn show(&mut self, status: StatusReport) -> CliResult {
        self.unreachable_since = None;
        if self.redraws {
            redraw_terminal(&self.hints.add_to_hints(&render_status(&status)))?;
            self.last = Some(status);
            return Ok(());
        }
        let value = serde_json::to_value(&status).or_fail()?;
        let lasting = strip_volatile_fields(value.clone());
        if self.shown.as_ref() != Some(&lasting) {
            self.shown = Some(lasting);
            print_stdout(&value.to_string())?;
        }
        Ok(())
    }

    fn show_unreachable(&mut self, failure: &CliError) -> CliResult {
        let is_new = self.unreachable_since.is_none();
        let since = *self.unreachable_since.get_or_insert_with(clock::now);
        let why = first_error_line(failure);
        if self.redraws {
            let above = self.last.as_ref().map(render_status).unwrap_or_default();
            let above = self.hints.add_to_hints(&above);
            let seconds = since.elapsed().as_secs();
            return redraw_terminal(&format!(
                "{above}\n! no response for {seconds} s; this is the last known state: {why}"
            ));
        }
        if is_new {
            // Forget the last status, so that the next one is printed even if it is unchanged.
            self.shown = None;
            print_stdout(&json!({ "unreachable": why }).to_string())?;
        }
        Ok(())
    }
}

/// Removes `VOLATILE_FIELDS` recursively.
fn strip_volatile_fields(value: Value) -> Value {
    match value {
        Value::Object(mut fields) => {
            fields.retain(|name, _| !VOLATILE_FIELDS.contains(&name.as_str()));
            let strip = |(name, value)| (name, strip_volatile_fields(value));
            Value::Object(fields.into_iter().map(strip).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(strip_volatile_fields).collect()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use proto::admin::v1::{Peer, Position, Status};

    use super::*;

    #[test]
    fn volatile_fields_do_not_count_as_changes() {
        let status = |age, revision, connected| {
            let peer = Peer {
                region: "us".into(),
                age_ms: Some(age),
                connected,
                ..Peer::default()
            };
            let status = Status {
                position: Some(Position {
                    revision,
                    age_ms: age,
                    ..Position::default()
                }),
                peers: vec![peer],
                ..Status::default()
            };
            strip_volatile_fields(serde_json::to_value(&status).unwrap())
        };
        assert_eq!(status(1, 5, true), status(900, 5, true));
        assert_ne!(status(1, 5, true), status(1, 6, true));
        assert_ne!(status(1, 5, true), status(1, 5, false));
    }
}
