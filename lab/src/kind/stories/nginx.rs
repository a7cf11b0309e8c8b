//! The story `nginx`: nginx with a sidecar is the ingress on a node port, in front of the shop under STRICT.

use std::net::SocketAddr;

use admin_client::failure::{CliResult, OrFail};

use crate::kind::{command::sleep_seconds, load_report::LoadReport, manifest::include_manifest, story::StoryRun};

const NGINX: &str = include_manifest!("nginx.yaml");

pub(super) fn serve_as_ingress(story: &StoryRun<'_>) -> CliResult {
    let (here, caller) = (story.here(), story.here().plain_caller());
    story.require_mutual_tls("shop")?;
    let namespace = story.create_namespace("lab-nginx", NGINX)?;
    namespace.wait_for_pods(&["nginx"])?;
    let node = namespace.read_address("pod/nginx", ".status.hostIP")?;
    let port = namespace.read_field("service/nginx", ".spec.ports[0].nodePort")?;
    let port = port.parse::<u16>().or_fail_with("the Service nginx has no node port")?;
    let ingress = SocketAddr::new(node, port).to_string();

    let is_refused = |report: &LoadReport| report.requests() > 0 && report.failed() == report.requests();
    caller.wait_for("pay.shop.svc.cluster.local", is_refused)?;
    caller.wait_for(&ingress, LoadReport::is_clean)?;
    for (path, backend) in [("/", "the Service pay"), ("/pods", "the addresses of pay's pods")] {
        let report = caller.call(&format!("{ingress}{path}"), 100, 2)?;
        story.expect_no_failures(&format!("nginx on a node port calls {backend} under STRICT"), &report);
    }
    if story.clusters.len() == 1 {
        story.skip("failover needs two regions");
        return Ok(());
    }

    let load = caller.start(&ingress, 100, 12)?;
    sleep_seconds(1);
    story.remove_pods("pay", 2)?;
    let report = load.finish()?;
    story.verdict(
        report.is_clean() && report.current_backend() != Some(&here.region),
        &format!("{here} loses its pods of pay, and nginx reaches another region: {report}"),
    );
    Ok(())
}
