//! `isthmus access`: access reports for auditors and policy tests for changes. Uses the same authorization code as the
//! proxies.

mod callers;
mod check;
mod compare;
mod exceptions;
mod guardrails;
mod index;
mod layout;
mod personal_data;
mod report;
#[cfg(test)]
mod testing;
mod trust_domains;
mod words;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use mesh::{
    model::{Timestamp, View},
    rules::Spec,
    runtime::clock,
};
use proto::{
    admin::v1::{
        ListEndpointsRequest, ListObjectsRequest, ObjectRow, ReadOptions, ServiceRow, StatusRequest, TrafficRequest,
        TrustDomainStatus,
    },
    registry::v1::Endpoint,
};
use serde::Serialize;

use crate::{
    args::{AccessCommand, GlobalOptions},
    cmd::{
        CommandContext,
        catalog::services,
        doctor,
        monitor::top::gather::{build_traffic_request, fetch_traffic},
        objects::{build_catalog_view, config_object_from_row, fetch_objects, parse_listed_object_spec},
    },
    connect::{RegistryAdminClient, none_if_unimplemented, rpc},
    failure::{CliError, CliExitCode, CliResult, OrFail},
    render::{
        print_stderr,
        report::{ReportBlock, render_report_text},
    },
};

/// Pause between the per-service calls that a registry older than 0.3.0 needs. Uses half of its default limit of 1,000
/// calls a second.
const CALL_INTERVAL: Duration = Duration::from_millis(2);
/// The first feature level whose registry reports the proxies that ignore guardrails.
const GUARDRAILS_LEVEL: u32 = 10;

pub(crate) async fn run(context: &CommandContext, command: AccessCommand) -> CliResult {
    match command {
        AccessCommand::Test { files } => check::run_policy_tests(context, &files),
        AccessCommand::Report { html, last, others } => {
            let mut regions = vec![fetch_access_report(context, last).await?];
            Box::pin(add_regions(&mut regions, others.list_options(&context.global), last)).await?;
            if let [(report, _)] = regions.as_slice() {
                return print_report(context, report, &layout::build_blocks(report), html);
            }
            let report = compare::MultiRegionReport::new(regions);
            print_report(context, &report, &layout::build_comparison_blocks(&report), html)
        }
    }
}

fn print_report<T: Serialize>(
    context: &CommandContext,
    report: &T,
    blocks: &[ReportBlock],
    html: Option<PathBuf>,
) -> CliResult {
    if let Some(file) = html {
        std::fs::write(&file, layout::render_html(blocks)).or_fail_with(format!("cannot write {}", file.display()))?;
    }
    context.print_output(report, |_| render_report_text(blocks))
}

/// Fails unless every region responds, so that a partial comparison is never taken for a complete one.
async fn add_regions(
    regions: &mut Vec<(report::AccessReport, View)>,
    others: Vec<(String, GlobalOptions)>,
    last: Duration,
) -> CliResult {
    for (flag, options) in others {
        let fetched = fetch_access_report(&CommandContext::new(&options), last).await;
        let (report, view) = fetched.map_err(|error| {
            let error = error.context(format!("cannot compare with {flag}"));
            error.with_hint("check that region's registry and credentials")
        })?;
        if regions.iter().any(|(known, _)| known.region == report.region) {
            let text = format!("{flag} selects region {} again; name each region once", report.region);
            return Err(CliError::usage(text));
        }
        regions.push((report, view));
    }
    Ok(())
}

/// Fetches the objects, services and traffic, and builds the report.
async fn fetch_access_report(context: &CommandContext, last: Duration) -> CliResult<(report::AccessReport, View)> {
    let client = context.connect_client().await?;
    let objects = fetch_objects(&client, ListObjectsRequest::default()).await?;
    let services = services::fetch_services(&client, client.read_options(), String::new()).await?;
    let listed = pair_services_with_endpoints(&client, client.read_options(), services.services).await?;
    let region = objects.position.unwrap_or_default().region;
    // Of the objects of peers, only routes matter: they can tag an imported service.
    let is_route = |row: &ObjectRow| matches!(parse_listed_object_spec(row), Some(Spec::Routes(_)));
    let rows = objects
        .objects
        .iter()
        .filter(|row| row.region == region || is_route(row));
    let parsed = rows.filter_map(|row| Some((config_object_from_row(row)?, Timestamp(row.changed_at_ms))));
    let parsed: Vec<_> = parsed.collect();
    let changed: BTreeMap<_, _> = parsed.iter().map(|(object, at)| (object.id.clone(), *at)).collect();
    let view = build_catalog_view(&region, parsed.into_iter().map(|(object, _)| object))?;
    let request = TrafficRequest {
        visitors: true,
        ..build_traffic_request(last, "")
    };
    let traffic = fetch_traffic(&client, request).await?;
    let mut report = report::build_access_report(&view, &changed, &listed, &traffic, clock::wall());
    report.personal_data = personal_data::list_tagged_services(&view, &objects.objects, &listed);
    trust_domains::add_to_services(&mut report.services, &fetch_trust_domains(&client).await?);
    if !report.guardrails.is_empty() {
        report.not_enforced = Box::pin(fetch_enforcement_gaps(context, &client)).await?;
    }
    Ok((report, view))
}

/// Names the proxies that ignore policies.
async fn fetch_enforcement_gaps(context: &CommandContext, client: &RegistryAdminClient) -> CliResult<Vec<String>> {
    let read = client.read_options();
    if rpc!(client.get_status(StatusRequest { read })).await?.level < GUARDRAILS_LEVEL {
        return Ok(vec![
            "the registry predates guardrails, and so may the proxies; upgrade them".to_owned(),
        ]);
    }
    doctor::list_unenforced_policies(context).await
}

/// An older registry has no foreign trust domains, or does not list them for a tenant's operator.
async fn fetch_trust_domains(client: &RegistryAdminClient) -> CliResult<Vec<TrustDomainStatus>> {
    let read = client.read_options().unwrap_or_default();
    let call = client.call(|mut admin| async move { none_if_unimplemented(admin.list_trust_domains(read).await) });
    match call.await {
        Err(error) if error.exit == CliExitCode::Refused => {
            print_stderr(&format!("isthmus: the report omits foreign trust domains: {error}"));
            Ok(Vec::new())
        }
        listed => Ok(listed?.unwrap_or_default().trust_domains),
    }
}

/// Pairs each service with its endpoints. One call lists them all; a registry before 0.3.0 needs a call per service.
pub(crate) async fn pair_services_with_endpoints(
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
