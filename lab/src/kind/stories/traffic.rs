//! Stories about the shop's requests while its pods and policies change.

use std::net::IpAddr;

use admin_client::failure::CliResult;

use crate::kind::{command::sleep_seconds, load_report::LoadReport, manifest::include_manifest, story::StoryRun};

const LEDGER: &str = include_manifest!("ledger.yaml");

pub(super) fn call_own_region(story: &StoryRun<'_>) -> CliResult {
    for cluster in story.clusters {
        let report = cluster.web().call("pay.shop", 100, 5)?;
        story.expect_no_failures(&format!("{cluster} calls pay"), &report);
    }
    Ok(())
}

pub(super) fn call_other_region(story: &StoryRun<'_>) -> CliResult {
    let (here, there) = (story.here(), story.there());
    let report = here.web().call("orders.shop", 100, 5)?;
    story.expect_no_failures(&format!("{here} calls orders, which only {there} has"), &report);
    Ok(())
}

pub(super) fn update_servers(story: &StoryRun<'_>) -> CliResult {
    let mut load = story.start_load(story.here().web(), "orders.shop", 500)?;
    story.there().shop().roll("orders")?;
    let what = "orders is updated under 500 requests/s from another cluster";
    story.expect_no_new_failures(what, &mut load)
}

pub(super) fn lose_local_pods(story: &StoryRun<'_>) -> CliResult {
    let here = story.here();
    let mut load = story.start_load(here.web(), "pay.shop", 200)?;
    story.remove_pods("pay", 2)?;
    here.shop().wait_for_rollout("deployment/pay")?;
    here.shop().wait_for_terminating_pods()?;
    story.expect_no_new_failures(&format!("{here} loses its pods of pay"), &mut load)
}

/// Neither side has a sidecar. Calls the address, because not every CoreDNS resolves multi-cluster names.
pub(super) fn call_without_sidecars(story: &StoryRun<'_>) -> CliResult {
    let caller = story.here().plain_caller();
    let target = match caller.namespace.read_address("serviceimport/stock", ".spec.ips[0]")? {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]:80"),
    };
    let mut load = story.start_load(caller, &target, 200)?;
    story.there().namespace("old").roll("stock")?;
    let what = "pods without a sidecar are updated while others call them from another cluster";
    story.expect_no_new_failures(what, &mut load)
}

/// Only the other cluster has the Service, and its pod addresses are unreachable from this one.
pub(super) fn call_headless_service(story: &StoryRun<'_>) -> CliResult {
    let (here, there, service) = (story.here(), story.there(), "ledger.shop.svc.clusterset.local");
    story.apply(there, LEDGER)?;
    there.shop().wait_for_rollout("statefulset/ledger")?;
    let web = here.web();
    web.wait_for(&format!("ledger-1.{there}.{service}:8080"), LoadReport::is_clean)?;
    let report = web.call(&format!("{service}:8080"), 100, 3)?;
    story.expect_no_failures(&format!("{here} calls {service}, which only {there} has"), &report);
    for pod in ["ledger-0", "ledger-1"] {
        let report = web.call(&format!("{pod}.{there}.{service}:8080"), 100, 3)?;
        story.verdict(
            report.is_clean() && report.responses_from(pod) == report.requests(),
            &format!("{here} calls {pod}.{there}.{service}: {report}"),
        );
    }
    Ok(())
}

/// Clients without a sidecar are refused. Mesh traffic and Kubernetes probes are unaffected.
pub(super) fn require_mutual_tls(story: &StoryRun<'_>) -> CliResult {
    let here = story.here();
    story.require_mutual_tls("shop")?;
    sleep_seconds(2);
    let plain = here.plain_caller().call("pay.shop.svc.cluster.local/buy", 50, 4)?;
    let by_address = here.web().call("pay-pods.shop:8080/buy", 50, 4)?;
    let mut load = story.start_load(here.web(), "pay.shop", 200)?;
    here.shop().roll("pay")?;
    let report = load.take_report()?;
    story.verdict(
        plain.requests() > 0 && plain.failed() == plain.requests() && by_address.is_clean() && report.is_clean(),
        &format!(
            "mutual TLS is required: {} of {} requests without it refused; a sidecar calls the addresses of pods: \
             {by_address}; pay is updated: {report}",
            plain.failed(),
            plain.requests(),
        ),
    );
    Ok(())
}

pub(super) fn exceed_quota(story: &StoryRun<'_>) -> CliResult {
    let here = story.here();
    let set = here.isthmus("tenants set shop --namespaces shop --requests-per-second 50");
    set.run()?;
    story.defer_command(here.isthmus("tenants remove shop"));
    sleep_seconds(2);
    let report = here.web().call("pay.shop", 200, 10)?;
    story.verdict(
        report.is_clean() && (1201..1600).contains(&report.responses_from("refused")),
        &format!("a tenant with 50 requests/s sends 200: {report}"),
    );
    Ok(())
}
