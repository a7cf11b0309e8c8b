//! The story `ingress`: a client without a sidecar enters through a Gateway while its region loses the backend.

use admin_client::failure::CliResult;

use crate::kind::{command::sleep_seconds, ingress::INGRESS_HOST, story::StoryRun};

pub(super) fn fail_over(story: &StoryRun<'_>) -> CliResult {
    let (here, caller) = (story.here(), story.here().plain_caller());
    if !here.has_gateway_api()? {
        story.skip(&format!(
            "{here} lacks the Gateway API's CRDs; run isthmus kind up --gateway-api FILE"
        ));
        return Ok(());
    }
    if !here.has_ingress()? {
        story.skip(&format!("{here} lacks the lab's Gateway; run isthmus kind up again"));
        return Ok(());
    }
    // A region that has just recovered gets no requests yet.
    caller.wait_for(INGRESS_HOST, |report| {
        report.is_clean() && report.responses_from(&here.region) == report.requests()
    })?;
    let report = caller.call(INGRESS_HOST, 100, 2)?;
    story.expect_no_failures(&format!("the ingress of {here} calls pay"), &report);
    if story.clusters.len() == 1 {
        story.skip("failover needs two regions");
        return Ok(());
    }

    let mut load = story.start_load(caller, INGRESS_HOST, 100)?;
    story.remove_pods("pay", 2)?;
    let pods_gone = here
        .shop()
        .kubectl("wait pods --selector app=pay --for delete --timeout 120s");
    // Some versions of kubectl fail if no pod is left. The verdict checks who responds at the end.
    pods_gone.run_ignoring_failure();
    sleep_seconds(3);
    let report = load.take_report()?;
    story.verdict(
        report.is_clean() && report.current_backend().is_some_and(|region| region != here.region),
        &format!("{here} loses its pods of pay, and its ingress reaches another region: {report}"),
    );
    Ok(())
}
