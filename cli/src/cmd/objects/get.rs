//! `isthmus get`: lists configuration objects as a table, YAML or JSON.

use std::fmt::Display;

use mesh::{
    model::Timestamp,
    rules::{
        Spec,
        expiry::{ObjectExpiry, find_expiry},
        parse_object,
    },
};
use proto::admin::v1::{ListObjectsRequest, ObjectList, ObjectRow};
use serde_json::{Value, json};

use super::{format_object_name, parse_kind};
use crate::{
    args::{GetArgs, OutputFormat},
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliResult, OrFail},
    render::{self, TextTable, format_utc},
    yaml,
};

pub(crate) async fn get_objects(context: &CommandContext, args: GetArgs) -> CliResult {
    let kind = args.kind.as_deref().map(parse_kind).transpose()?;
    let name = args.name.as_deref().unwrap_or_default();
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    let flag = args.namespace.as_deref().filter(|_| !args.all_namespaces);
    // Region-scoped objects have no namespace.
    let has_namespace = kind.is_none_or(|kind| kind.has_namespace);
    let namespace = if has_namespace { flag.unwrap_or(namespace) } else { "" };
    let request = select_objects(kind.map_or("", |kind| kind.name), namespace, name);
    let list = fetch_objects(&context.connect_client().await?, request).await?;
    if let (Some(kind), Some(name), []) = (kind, &args.name, list.objects.as_slice()) {
        let text = format!("{} {name} not found in this region", kind.name);
        return Err(CliError::not_found(text).with_hint(format!("isthmus get {}", kind.name)));
    }
    if context.printer.output == OutputFormat::Table {
        let none = "no objects; create some with `isthmus apply -f FILE`";
        return render::print_stdout(&tabulate_config_objects(&list.objects).render_or(none));
    }
    let objects = list.objects.iter().map(|row| serde_json::from_str(&row.body));
    let objects: Vec<Value> = objects.collect::<Result<_, _>>().or_fail()?;
    match (context.printer.output, objects.as_slice()) {
        (OutputFormat::Yaml, objects) => render::print_stdout(&yaml::to_yaml_documents(objects)?),
        (_, [only]) if args.name.is_some() => context.print_output(only, Value::to_string),
        (_, objects) => {
            let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
            context.print_output(&list, Value::to_string)
        }
    }
}

pub(crate) async fn fetch_objects(client: &RegistryAdminClient, request: ListObjectsRequest) -> CliResult<ObjectList> {
    let read = client.read_options();
    rpc!(client.list_objects(ListObjectsRequest { read, ..request })).await
}

/// Leaves out the objects that are imported from other regions.
pub(crate) async fn fetch_local_objects(
    client: &RegistryAdminClient,
    request: ListObjectsRequest,
) -> CliResult<Vec<ObjectRow>> {
    let list = fetch_objects(client, request).await?;
    let own = list.position.unwrap_or_default().region;
    Ok(list.objects.into_iter().filter(|row| row.region == own).collect())
}

/// An empty part matches all objects.
pub(crate) fn select_objects(kind: &str, namespace: &str, name: &str) -> ListObjectsRequest {
    ListObjectsRequest {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        ..ListObjectsRequest::default()
    }
}

pub(crate) fn tabulate_config_objects(objects: &[ObjectRow]) -> TextTable {
    let expiries: Vec<_> = objects.iter().map(read_expiry).collect();
    let has_expiry = expiries.iter().any(Option::is_some);
    let mut table = TextTable::new(match has_expiry {
        true => "OBJECT | REGION | GENERATION | CHANGED | BY | EXPIRES",
        false => "OBJECT | REGION | GENERATION | CHANGED | BY",
    });
    for (row, expiry) in objects.iter().zip(expiries) {
        // Tenants, exports and import policies have no generation, so leave their cell empty.
        let generation = (row.generation > 0).then(|| row.generation.to_string());
        let (name, changed) = (
            format_object_name(row.name.as_ref()),
            format_change_time(row.changed_at_ms),
        );
        let generation = generation.unwrap_or_default();
        let expires = format_change_time(expiry.map_or(0, |time| time.0));
        let cells: [&dyn Display; 6] = [&name, &row.region, &generation, &changed, &row.by, &expires];
        table.add_row(&cells[..cells.len() - usize::from(!has_expiry)]);
    }
    table
}

/// When an object expires or, for an ObjectExpiry, when its target does.
fn read_expiry(row: &ObjectRow) -> Option<Timestamp> {
    let object: Value = serde_json::from_str(&row.body).ok()?;
    if object["kind"] == ObjectExpiry::KIND
        && let (Some((_, Spec::Expiry(expiry))), _) = parse_object(&object)
    {
        return Some(expiry.expires_at);
    }
    find_expiry(&object)
}

/// Formats Unix milliseconds as UTC (`2026-12-17 18:20:05`); empty if the time is unknown.
pub(super) fn format_change_time(ms: i64) -> String {
    if ms > 0 { format_utc(ms) } else { String::new() }
}

#[cfg(test)]
mod tests {
    use mesh::rules::expiry::ANNOTATION;

    use super::*;

    #[test]
    fn expiry_column_appears_only_if_an_object_expires() {
        let time = "2030-01-31T18:00:00Z";
        let bodies = [
            json!({"kind": "Tenant"}),
            json!({"kind": "Tenant", "metadata": {"annotations": {ANNOTATION: time}}}),
            json!({
                "apiVersion": "isthmus.dev/v1", "kind": "ObjectExpiry",
                "metadata": {"name": "tenant.acme", "namespace": "isthmus-system"},
                "spec": {"kind": "Tenant", "name": "acme", "digest": "00ff", "expiresAt": time},
            }),
        ];
        let rows = bodies.map(|body| ObjectRow {
            body: body.to_string(),
            ..ObjectRow::default()
        });
        assert!(!tabulate_config_objects(&rows[..1]).headings().contains(&"EXPIRES"));
        let text = tabulate_config_objects(&rows).render_or("");
        assert!(text.contains("EXPIRES"), "{text}");
        assert_eq!(text.matches("2030-01-31 18:00:00").count(), 2, "{text}");
    }
}
