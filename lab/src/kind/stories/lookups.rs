//! The story `lookups`: a glibc client resolves a name for every call. The cluster's DNS does not know the name, so a
//! query that bypasses the sidecar fails.

use admin_client::failure::CliResult;

use crate::kind::{manifest::include_manifest, story::StoryRun};

const CLIENT: &str = include_manifest!("lookups/client.yaml");
const SERVICE: &str = include_manifest!("lookups/service.yaml");
const SCRIPT: &str = include_manifest!("lookups/client.py");
/// Enough for the client to reuse source ports of the sidecar's forwarded queries many times.
const CALLS: u32 = 800;

pub(super) fn resolve_for_every_call(story: &StoryRun<'_>) -> CliResult {
    story.apply(story.there(), SERVICE)?;
    let namespace = story.create_namespace("lab-lookups", CLIENT)?;
    namespace.wait_for_pods(&["client"])?;
    namespace.wait_for_output(
        "client",
        "curl --silent --fail http://invoices.shop && echo reached",
        "reached",
    )?;

    for name in [
        "invoices.shop",
        "invoices.shop.svc.cluster.local",
        "invoices.shop.svc.clusterset.local",
    ] {
        let report = namespace
            .exec("client", "python3 -c")
            .arg(SCRIPT)
            .arg(name)
            .arg(CALLS.to_string())
            .run()?;
        let text = format!("{CALLS} calls that each look up {name}: {report}");
        story.verdict(report == format!("{CALLS} ok"), &text);
    }
    Ok(())
}
