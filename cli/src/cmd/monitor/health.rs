//! Fetches the registry's assessment of services, and formats its problems the same way for all commands.

use mesh::health::describe_problem;
use proto::admin::v1::{HealthProblem, ServiceHealth, ServiceHealthList, ServiceHealthRequest};

use crate::{
    connect::{RegistryAdminClient, none_if_unimplemented},
    failure::{CliError, CliResult},
    render::{abbreviate, print_stderr},
};

/// Maximum problems listed under a table. `isthmus doctor` lists all.
const PROBLEMS_MAX: usize = 20;

/// Fetches the health of one service, or of all if `service` is empty.
pub(crate) async fn fetch_health(client: &RegistryAdminClient, service: &str) -> CliResult<ServiceHealthList> {
    let too_old = || CliError::failed("this registry does not assess services").with_hint("upgrade the registry");
    fetch_health_if_supported(client, service).await?.ok_or_else(too_old)
}

/// Like [`fetch_health`], but returns `None` for a registry of an earlier release.
pub(crate) async fn fetch_health_if_supported(
    client: &RegistryAdminClient,
    service: &str,
) -> CliResult<Option<ServiceHealthList>> {
    let service = service.to_owned();
    let request = ServiceHealthRequest { service };
    let call = client.call(|mut admin| async move { none_if_unimplemented(admin.get_service_health(request).await) });
    call.await
}

/// Fetches the health for a command that is useful without it. A failure is only a warning.
pub(crate) async fn fetch_health_or_warn(client: &RegistryAdminClient, service: &str) -> Option<ServiceHealthList> {
    let warn = |failure: &CliError| print_stderr(&format!("isthmus: the health of services is unknown: {failure}"));
    let result = fetch_health_if_supported(client, service).await;
    result.inspect_err(warn).ok().flatten()
}

/// Formats a problem as `pay.shop  hanging in eu: ...`.
pub(crate) fn format_problem(service: &ServiceHealth, problem: &HealthProblem) -> String {
    format!("{}  {}", service.service, describe_problem(problem))
}

/// Formats one warning line for each problem, worst first. Each line starts with a newline.
pub(crate) fn format_problem_lines<'a>(services: impl IntoIterator<Item = &'a ServiceHealth>) -> String {
    let lines = services.into_iter().flat_map(|service| {
        let problems = service.problems.iter();
        problems.map(move |problem| format!("\n! {}", format_problem(service, problem)))
    });
    let rest = |more| format!("\n! {more} more; isthmus doctor lists all problems");
    abbreviate(lines, PROBLEMS_MAX, rest).concat()
}

/// The health of `pay.shop` while it hangs in `eu` and is served by `us`.
#[cfg(test)]
pub(crate) fn build_hanging_service() -> ServiceHealthList {
    let region = |region: &str, percent| proto::admin::v1::RegionHealth {
        region: region.into(),
        endpoints: 3,
        ready: 3,
        percent,
        ..Default::default()
    };
    let service = ServiceHealth {
        service: "pay.shop".into(),
        state: mesh::health::state::DEGRADED.into(),
        problems: vec![HealthProblem {
            region: "eu".into(),
            cause: "hanging".into(),
            text: "3 of 3 endpoints stopped responding; us serves 87 %".into(),
            affects_clients: false,
            mitigation: "failover".into(),
        }],
        success_percent: Some(99.5),
        regions: vec![region("us", 87.0), region("eu", 13.0), region("ap", 0.0)],
        ..ServiceHealth::default()
    };
    ServiceHealthList {
        services: vec![service],
        ..ServiceHealthList::default()
    }
}
