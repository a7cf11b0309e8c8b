//! The story `peer`: two regions are joined by a Peer object, and separated by deleting it. Other peers are unaffected.

use admin_client::failure::CliResult;

use crate::kind::{cluster::KindCluster, load_report::LoadReport, manifest::include_manifest, story::StoryRun};

const PEER: &str = include_manifest!("peer.yaml");

pub(super) fn peer_by_object(story: &StoryRun<'_>) -> CliResult {
    let (here, there) = (story.here(), story.there());
    let (object, secret) = (format!("peers.isthmus.dev/{there}"), format!("peer-{there}"));
    let delete_object = || here.kubectl("delete --ignore-not-found --timeout 60s").arg(&object);
    let delete_secret = || here.system().kubectl("delete secret --ignore-not-found").arg(&secret);
    let pair = (here.clone(), there.clone());
    story.defer(move || rejoin(&pair.0, &pair.1));
    story.defer_command(delete_object());
    story.defer_command(delete_secret());

    here.isthmus("peer remove").arg(&there.region).run()?;
    there.isthmus("peer remove").arg(&here.region).run()?;
    let other_peers = list_peers(here)?;
    let token = there.isthmus("peer token --for").arg(&here.region).run()?;
    let create = format!("create secret generic {secret} --from-file token=/dev/stdin");
    here.system().kubectl(&create).input(token).run()?;
    here.apply(&here.render(PEER, &[("PEER", &there.region)])?)?;
    let wait = here.kubectl("wait --for condition=Connected --timeout 90s");
    let is_connected = wait.arg(&object).run().is_ok();
    let message = here.system().read_field(&object, ".status.conditions[0].message")?;
    if !is_connected {
        story.verdict(false, &format!("{here} joins {there} by an object ({message})"));
        return Ok(());
    }
    delete_secret().run()?;

    here.web().wait_for("orders.shop", LoadReport::is_clean)?;
    let report = here.web().call("orders.shop", 100, 10)?;
    delete_object().run()?;
    let is_removed = list_peers(here)? == other_peers;
    story.verdict(
        is_removed && report.is_clean(),
        &format!(
            "{here} joins {there} by an object ({message}), {} of 1 peers removed with it: {report}",
            u8::from(is_removed)
        ),
    );
    Ok(())
}

/// The first column of `isthmus peer list`.
fn list_peers(cluster: &KindCluster) -> CliResult<Vec<String>> {
    let table = cluster.isthmus("peer list").run()?;
    let names = table.lines().filter_map(|line| line.split_whitespace().next());
    Ok(names.map(str::to_owned).collect())
}

/// Restores the peering, whichever side still has it.
fn rejoin(here: &KindCluster, there: &KindCluster) -> CliResult {
    here.isthmus("peer remove").arg(&there.region).run_ignoring_failure();
    there.isthmus("peer remove").arg(&here.region).run_ignoring_failure();
    here.join(there)?;
    here.web().wait_for("orders.shop", LoadReport::is_clean)
}
