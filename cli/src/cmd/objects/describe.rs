//! `isthmus describe`: one object with its status, warnings and history. Only reads, so the warnings are those that
//! `isthmus lint` finds among the stored objects.

use mesh::{
    edge::GatewayReviewer,
    input::one_line,
    route::review_object,
    rules::{self, FieldFinding},
};
use proto::admin::v1::{ListObjectsRequest, ObjectList, ObjectName, ObjectRow};
use serde::Serialize;
use serde_json::Value;

use crate::{
    args::ObjectArgs,
    cmd::{CommandContext, catalog::rollout, objects},
    failure::{CliError, CliResult, OrFail},
    render::non_empty_or,
    yaml,
};

#[derive(Serialize)]
struct ObjectDescription {
    object: Value,
    /// The region that owns the object.
    region: String,
    status: String,
    warnings: Vec<String>,
    /// The object's earlier versions, oldest first. Empty for imported objects and for kinds without generations.
    history: Vec<ObjectRow>,
}

pub(crate) async fn run(context: &CommandContext, args: ObjectArgs) -> CliResult {
    let mut name = objects::object_name_from_args(&args)?;
    let client = context.connect_client().await?;
    // Fetch all objects, because warnings depend on others, such as the DestinationRule that defines a subset.
    let all = objects::fetch_objects(&client, ListObjectsRequest::default()).await?;
    // As in `get`, `gateway` means Istio's kind if the Gateway API's has no object of this name.
    let exists = |name: &ObjectName| all.objects.iter().any(|row| row.name.as_ref() == Some(name));
    let of_istio = ObjectName {
        kind: rules::gateway::ISTIO_GATEWAY_KIND.to_owned(),
        ..name.clone()
    };
    if name.kind == "Gateway" && !exists(&name) && exists(&of_istio) {
        name = of_istio;
    }
    let title = objects::format_object_name(Some(&name));
    let local_region = all.position.clone().unwrap_or_default().region;
    let matches = all.objects.iter().filter(|row| row.name.as_ref() == Some(&name));
    // A local object takes precedence over an imported one.
    let Some(row) = matches.min_by_key(|row| row.region != local_region) else {
        let error = CliError::not_found(format!("{title} not found"));
        return Err(error.with_hint(format!("isthmus get {}", name.kind)));
    };
    let object: Value = serde_json::from_str(&row.body).or_fail()?;
    let is_local = row.region == local_region;
    let status = match name.kind.as_str() {
        _ if !is_local => "imported".to_owned(),
        "Rollout" => rollout::fetch_status_line(&client, name).await?,
        _ => "accepted".to_owned(),
    };
    let history = if is_local && row.generation > 0 {
        objects::fetch_generations(&client, &args).await?
    } else {
        Vec::new()
    };
    let manifest = yaml::to_yaml_string(&object)?;
    let description = ObjectDescription {
        warnings: find_warnings(&all, &local_region, row, &object)?,
        object,
        region: row.region.clone(),
        status,
        history,
    };
    context.print_output(&description, |description| {
        render_description(&title, &manifest, description)
    })
}

fn find_warnings(all: &ObjectList, local_region: &str, row: &ObjectRow, object: &Value) -> CliResult<Vec<String>> {
    let (_, mut findings) = rules::parse_object(object);
    let rules = all.objects.iter().filter_map(objects::config_object_from_row);
    let view = objects::build_catalog_view(local_region, rules)?;
    if let Some(parsed) = objects::config_object_from_row(row).and_then(|own| view.object(&own.id)) {
        findings.extend(review_object(&view, parsed));
        findings.extend(GatewayReviewer::new(&view).review(parsed));
    }
    let line = |FieldFinding { path, text, .. }| match path.as_str() {
        "" => one_line(&text),
        path => one_line(&format!("{path}: {text}")),
    };
    Ok(findings.into_iter().map(line).collect())
}

fn render_description(title: &str, manifest: &str, description: &ObjectDescription) -> String {
    let history = match description.history.as_slice() {
        [] => String::new(),
        rows => objects::render_history(rows),
    };
    let (region, status) = (&description.region, &description.status);
    let mut text = format!("Name:    {title}\nRegion:  {region}\nStatus:  {status}\n");
    let warnings = description.warnings.join("\n");
    for (heading, body) in [
        ("Object", manifest),
        ("Lint warnings", &warnings),
        ("History", &history),
    ] {
        text += &format!("\n{heading}:\n");
        for line in non_empty_or(body, "<none>").lines() {
            text += &format!("  {line}\n");
        }
    }
    text
}
