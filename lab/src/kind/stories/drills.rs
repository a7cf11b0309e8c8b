//! Stories about drills, started by a command and by an object.

use std::time::Duration;

use admin_client::failure::CliResult;

use crate::kind::{command::sleep_seconds, manifest::include_manifest, story::StoryRun};

const GUARDED_DRILL: &str = include_manifest!("guard/drill.yaml");
const DELAY: &str = include_manifest!("guard/delay.yaml");

pub(super) fn evacuate_region(story: &StoryRun<'_>) -> CliResult {
    let here = story.here();
    let load = here.web().start("pay.shop", 200, 25)?;
    sleep_seconds(2);
    // Forced: pay-pods has no replica in another region to fail over to. The requests decide, not the drill's verdict.
    let drill = here.isthmus(&format!("drill evacuate --region {here} --for 10s --force"));
    let outcome = drill.timeout(Duration::from_secs(30)).run();
    let report = load.finish()?;
    let moved = report.requests().saturating_sub(report.responses_from(&here.region));
    let has_passed = moved > 1500 && report.is_clean();
    story.verdict(has_passed, &format!("{here} is evacuated for 10 s: {report}"));
    if !has_passed {
        outcome?;
    }
    Ok(())
}

pub(super) fn violate_guard(story: &StoryRun<'_>) -> CliResult {
    let here = story.here();
    story.apply(here, GUARDED_DRILL)?;
    let wait = here.kubectl("wait drill/guarded --for jsonpath={.status.phase}=Running");
    wait.run()?;
    here.isthmus("apply -f -").input(DELAY).run()?;
    story.defer_command(here.isthmus("delete VirtualService shop/pay"));
    let report = here.web().call("pay.shop", 50, 20)?;
    let message = here.kubectl("get drill/guarded --output jsonpath={.status.message}");
    let message = message.run()?;
    story.verdict(
        report.requests() > 0 && message.contains("violated the guard"),
        &format!("a Drill object ends when requests get slow: {message}"),
    );
    Ok(())
}
