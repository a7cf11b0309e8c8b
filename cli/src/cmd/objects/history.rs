//! `isthmus history` and `isthmus rollback`: list and restore earlier generations of an object.

use mesh::input::one_line;
use proto::admin::v1::{ApplyRequest, ApplySetChange, ObjectRow};
use serde_json::Value;

use super::{
    compare, format_object_name,
    get::{fetch_local_objects, format_change_time, select_objects},
    object_name_from_args, run_change,
};
use crate::{
    args::{ObjectArgs, RollbackArgs},
    cmd::CommandContext,
    connect::RegistryAdminClient,
    failure::{CliError, CliResult},
    render::{TextTable, abbreviate, join_items},
};

/// Maximum number of changed fields listed per generation. `isthmus history -o yaml` prints the full objects.
const FIELDS_SHOWN: usize = 3;

pub(crate) async fn print_history(context: &CommandContext, args: ObjectArgs) -> CliResult {
    let rows = fetch_generations(&context.connect_client().await?, &args).await?;
    context.print_output(&rows, |rows| render_history(rows))
}

/// Fetches the stored generations of an object, oldest first.
pub(crate) async fn fetch_generations(client: &RegistryAdminClient, args: &ObjectArgs) -> CliResult<Vec<ObjectRow>> {
    let name = object_name_from_args(args)?;
    let full_name = format_object_name(Some(&name));
    let mut request = select_objects(&name.kind, &name.namespace, &name.name);
    request.history = true;
    // Objects imported from other regions have no history.
    let rows = select_one_object(fetch_local_objects(client, request).await?, &name.kind);
    match rows.first() {
        None => {
            let text = format!("{full_name} never existed, or was deleted more than 30 days ago");
            Err(CliError::not_found(text).with_hint(format!("isthmus get {}", name.kind)))
        }
        Some(row) if row.generation == 0 => {
            let text = format!("{full_name} has no history; the registry's log shows who changed it (target audit)");
            Err(CliError::refused(text))
        }
        Some(_) => Ok(rows),
    }
}

/// `gateway` lists two kinds, which may share a name. As for `delete`, it means Istio's unless the Gateway API's exists.
fn select_one_object(rows: Vec<ObjectRow>, kind: &str) -> Vec<ObjectRow> {
    let is_asked = |row: &ObjectRow| row.name.as_ref().is_some_and(|name| name.kind == kind);
    let (asked, other): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_asked);
    let exists = asked.last().is_some_and(|row| !row.body.is_empty());
    if exists || other.is_empty() { asked } else { other }
}

pub(crate) fn render_history(rows: &[ObjectRow]) -> String {
    let has_cause = rows.iter().any(|row| find_change_cause(row).is_some());
    let mut table = TextTable::new(match has_cause {
        true => "GENERATION | WHEN | BY | CHANGE | CAUSE",
        false => "GENERATION | WHEN | BY | CHANGE",
    });
    let mut before = None;
    for row in rows {
        let body: Option<Value> = serde_json::from_str(&row.body).ok();
        let change = match (&before, &body) {
            // Earlier generations were pruned, so this one is not the object's creation.
            (None, Some(_)) if row.generation > 1 && std::ptr::eq(row, &rows[0]) => "oldest retained".to_owned(),
            (None, _) => "created".to_owned(),
            (Some(_), None) => "deleted".to_owned(),
            (Some(before), Some(body)) => summarize_changes(&compare::list_changed_fields(before, body)),
        };
        let (time, cause) = (
            format_change_time(row.changed_at_ms),
            find_change_cause(row).unwrap_or_default(),
        );
        let cells: [&dyn std::fmt::Display; 5] = [&row.generation, &time, &row.by, &change, &cause];
        table.add_row(&cells[..cells.len() - usize::from(!has_cause)]);
        before = body;
    }
    table.render_or("no generations")
}

fn find_change_cause(row: &ObjectRow) -> Option<String> {
    let body: Value = serde_json::from_str(&row.body).ok()?;
    body["metadata"]["annotations"]["kubernetes.io/change-cause"]
        .as_str()
        .map(one_line)
}

fn summarize_changes(changes: &[String]) -> String {
    abbreviate(changes.iter().cloned(), FIELDS_SHOWN, |more| format!("and {more} more")).join("; ")
}

pub(crate) async fn rollback_object(context: &CommandContext, args: RollbackArgs) -> CliResult {
    let mut request = ApplyRequest {
        dry_run: args.dry_run,
        exact_kinds: true,
        ..ApplyRequest::default()
    };
    let (Some(kind), Some(name)) = (args.kind, args.name) else {
        let set = args.applyset.map(|name| ApplySetChange {
            name,
            rollback: true,
            revision: args.revision.unwrap_or(0),
            ..ApplySetChange::default()
        });
        return run_change(context, args.others.list_options(&context.global), request, set).await;
    };
    let namespace = args.namespace;
    let rows = fetch_generations(&context.connect_client().await?, &ObjectArgs { kind, name, namespace }).await?;
    match find_creation(&rows).filter(|_| args.to.is_none()) {
        Some(row) => request.removed.extend(row.name.clone()),
        None => request
            .objects
            .push(select_rollback_target(&rows, args.to)?.body.clone()),
    }
    run_change(context, Vec::new(), request, None).await
}

/// Returns the newest generation if it created the object, and there is no other version to restore.
fn find_creation(rows: &[ObjectRow]) -> Option<&ObjectRow> {
    let (newest, earlier) = rows.split_last()?;
    let is_creation = earlier.last().map_or(newest.generation == 1, |it| it.body.is_empty());
    (is_creation && select_rollback_target(rows, None).is_err()).then_some(newest)
}

/// Selects the generation to restore: `to`, or by default the latest one that differs from the current one.
fn select_rollback_target(rows: &[ObjectRow], to: Option<u64>) -> CliResult<&ObjectRow> {
    let newest = rows.last().map(|row| row.body.as_str()).unwrap_or_default();
    let is_choice = |row: &&ObjectRow| match to {
        Some(number) => row.generation == number,
        None => !row.body.is_empty() && row.body != newest,
    };
    let known = join_items(rows.iter().map(|row| row.generation), ", ");
    match (rows.iter().rev().find(is_choice), to) {
        (Some(row), _) if !row.body.is_empty() => Ok(row),
        (Some(row), _) => {
            let text = format!("generation {} is the deletion; use isthmus delete", row.generation);
            Err(CliError::refused(text))
        }
        (None, Some(number)) => {
            let text = format!("there is no generation {number}; available generations: {known}");
            Err(CliError::not_found(text))
        }
        (None, None) => Err(CliError::refused("no earlier generation to roll back to")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::CliExitCode;

    fn build_history_row(generation: u64, body: &str) -> ObjectRow {
        ObjectRow {
            generation,
            body: body.to_owned(),
            by: "ada".to_owned(),
            changed_at_ms: 1_800_000_000_000,
            ..ObjectRow::default()
        }
    }

    #[test]
    fn history_shows_author_and_changed_fields() {
        let rows = [
            build_history_row(1, r#"{"spec": {"weight": 1}}"#),
            build_history_row(2, r#"{"spec": {"weight": 2}}"#),
            build_history_row(3, ""),
        ];
        let text = render_history(&rows);
        for part in ["created", "spec.weight: 1 → 2", "deleted", "2027-01-15 08:00:00", "ada"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn rollback_selects_requested_or_last_different_generation() {
        let rows = [
            build_history_row(4, "a"),
            build_history_row(5, "b"),
            build_history_row(6, ""),
            build_history_row(7, "b"),
        ];
        let number = |rows: &[ObjectRow], to| {
            select_rollback_target(rows, to)
                .map(|row| row.generation)
                .map_err(|failure| failure.exit)
        };
        assert_eq!(number(&rows, None), Ok(4));
        assert_eq!(number(&rows[..3], None), Ok(5), "rollback restores a deleted object");
        assert_eq!(number(&rows, Some(5)), Ok(5));
        assert_eq!(number(&rows, Some(6)), Err(CliExitCode::Refused));
        assert_eq!(number(&rows, Some(1)), Err(CliExitCode::NotFound));
        assert_eq!(number(&rows[..1], None), Err(CliExitCode::Refused));
    }

    #[test]
    fn rollback_deletes_only_a_creation() {
        let rows = [(1, "a"), (2, ""), (3, "a"), (4, "b")].map(|(number, body)| build_history_row(number, body));
        assert_eq!(
            [1, 2, 3, 4].map(|end: usize| find_creation(&rows[..end]).is_some()),
            [true, false, true, false]
        );
        assert!(find_creation(&rows[3..]).is_none(), "earlier generations were dropped");
    }

    #[test]
    fn history_shows_change_cause() {
        let body = r#"{"metadata": {"annotations": {"kubernetes.io/change-cause": "admit cart"}}}"#;
        assert!(render_history(&[build_history_row(1, body)]).contains("admit cart"));
        assert!(!render_history(&[build_history_row(1, "{}")]).contains("CAUSE"));
    }

    #[test]
    fn generations_of_both_kinds_of_gateway_are_not_mixed() {
        let row = |kind: &str, generation, body| ObjectRow {
            name: Some(proto::admin::v1::ObjectName {
                kind: kind.to_owned(),
                ..Default::default()
            }),
            ..build_history_row(generation, body)
        };
        let (created, deleted) = (row("Gateway", 1, "a"), row("Gateway", 2, ""));
        let istio = row("IstioGateway", 1, "b");
        let select = |rows: &[&ObjectRow]| select_one_object(rows.iter().copied().cloned().collect(), "Gateway");
        assert_eq!(select(&[&created, &deleted]).len(), 2);
        assert_eq!(select(&[&created, &istio]), std::slice::from_ref(&created));
        assert_eq!(select(&[&created, &deleted, &istio]), std::slice::from_ref(&istio));
    }
}
