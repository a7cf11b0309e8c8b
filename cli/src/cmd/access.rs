//! `isthmus access`: access reports for auditors and policy tests for changes. Uses the same authorization code as the
//! proxies.

mod callers;
mod check;
mod exceptions;
mod index;
mod page;
mod report;
#[cfg(test)]
mod testing;
mod text;
mod words;

use std::{collections::BTreeMap, time::Duration};

use mesh::{
    model::{ConfigObject, ObjectId, Timestamp},
    runtime::clock,
};
use proto::{
    admin::v1::{ListEndpointsRequest, ListObjectsRequest, ReadOptions, ServiceRow, TrafficRequest},
    registry::v1::Endpoint,
};

use super::{
    CommandContext,
    objects::build_catalog_view,
    services,
    top::gather::{build_traffic_request, fetch_traffic},
};
use crate::{
    args::AccessCommand,
    connect::{RegistryAdminClient, rpc},
    failure::{CliExitCode, CliResult, OrFail},
};

/// Pause between the per-service calls that a registry older than 0.3.0 needs. Uses half of its default limit of 1,000
/// calls a second.
const CALL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) async fn run(context: &CommandContext, command: AccessCommand) -> CliResult {
    match command {
        AccessCommand::Test { files } => check::run_policy_tests(context, &files),
        AccessCommand::Report { html, last } => {
            let report = fetch_access_report(context, last).await?;
            if let Some(file) = html {
                let written = std::fs::write(&file, page::render_html(&report));
                written.or_fail_with(format!("cannot write {}", file.display()))?;
            }
            context.print_output(&report, text::render_access_report)
        }
    }
}

/// Fetches the objects, services and traffic, and builds the report.
async fn fetch_access_report(context: &CommandContext, last: Duration) -> CliResult<report::AccessReport> {
    let client = context.connect_client().await?;
    let objects = super::objects::fetch_objects(&client, ListObjectsRequest::default()).await?;
    let services = services::fetch_services(&client, client.read_options(), String::new()).await?;
    let listed = pair_services_with_endpoints(&client, client.read_options(), services.services).await?;
    let region = objects.position.unwrap_or_default().region;
    let rows = objects.objects.into_iter().filter(|row| row.region == region);
    let parsed = rows.filter_map(|row| {
        let name = row.name?;
        let (namespace, region) = (name.namespace.parse().ok()?, region.parse().ok()?);
        let object = ConfigObject {
            id: ObjectId::new(&name.kind, namespace, &name.name, region).ok()?,
            body: row.body.into(),
            created_at: Timestamp(row.created_at_ms),
            generation: row.generation,
        };
        Some((object, Timestamp(row.changed_at_ms)))
    });
    let parsed: Vec<_> = parsed.collect();
    let changed: BTreeMap<_, _> = parsed.iter().map(|(object, at)| (object.id.clone(), *at)).collect();
    let view = build_catalog_view(&region, parsed.into_iter().map(|(object, _)| object))?;
    let request = TrafficRequest {
        visitors: true,
        ..build_traffic_request(last, "")
    };
    let traffic = fetch_traffic(&client, request).await?;
    Ok(report::build_access_report(
        &view,
        &changed,
        &listed,
        &traffic,
        clock::wall(),
    ))
}

/// Pairs each service with its endpoints. One call lists them all; a registry before 0.3.0 needs a call per service.
pub(super) async fn pair_services_with_endpoints(
    client: &RegistryAdminClient,
    read: Option<ReadOptions>,
    rows: Vec<ServiceRow>,
) -> CliResult<Vec<(ServiceRow, Vec<Endpoint>)>> {
    let list = async |service: String| {
        let listed = rpc!(client.list_endpoints(ListEndpointsRequest { read, service })).await?;
        CliResult::Ok(listed.endpoints)
    };
    let name = |row: &ServiceRow| {
        row.service
            .as_ref()
            .map(services::format_service_name)
            .unwrap_or_default()
    };
    let all = match list("*".to_owned()).await {
        Err(failure) if failure.exit == CliExitCode::Usage => {
            let (mut all, mut pace) = (Vec::new(), tokio::time::interval(CALL_INTERVAL));
            for row in &rows {
                pace.tick().await;
                all.extend(list(name(row)).await?);
            }
            all
        }
        all => all?,
    };
    let mut by_service: BTreeMap<String, Vec<Endpoint>> = BTreeMap::new();
    for endpoint in all {
        let service = format!("{}.{}", endpoint.service, endpoint.namespace);
        by_service.entry(service).or_default().push(endpoint);
    }
    let paired = rows.into_iter().map(|row| {
        let endpoints = by_service.remove(&name(&row)).unwrap_or_default();
        (row, endpoints)
    });
    Ok(paired.collect())
}
