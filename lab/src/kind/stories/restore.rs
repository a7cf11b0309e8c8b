//! The story `restore`: the servers' registry loses all volumes, and is restored from a scheduled backup.

use admin_client::failure::{CliError, CliResult};

use crate::kind::{cluster::KindCluster, command::retry, namespace::POD_TIMEOUT, story::StoryRun};

const RESTORE: &str = "registry snapshot restore --backup latest";
/// A StatefulSet gives its claims the labels of its selector.
const LOSE_VOLUMES: &str = "delete persistentvolumeclaims,pods --selector app.kubernetes.io/name=isthmus-registry";

pub(super) fn lose_all_volumes(story: &StoryRun<'_>) -> CliResult {
    let (here, there, system) = (story.here(), story.there(), story.there().system());
    let usual = there.read_settings()?;
    let (cluster, restored) = (there.clone(), usual.clone());
    story.defer(move || {
        // The backups stay if the region still needs them.
        cluster.isthmus("status").run()?;
        let delete = "delete --ignore-not-found deployment/isthmus-backup persistentvolumeclaim/isthmus-backup";
        cluster.system().kubectl(delete).run()?;
        cluster.install(&restored)
    });
    // The backup pod is ready once it has a backup.
    there.install(&usual.with_value("backup.enabled=true"))?;

    let mut local = story.start_load(there.web(), "orders.shop", 50)?;
    let mut remote = story.start_load(here.web(), "orders.shop", 50)?;
    let is_refused = there.isthmus(RESTORE).run().is_err_and(|error| {
        ["exit status: 4", "has data"]
            .iter()
            .all(|it| error.to_string().contains(it))
    });
    story.verdict(is_refused, "a live region is not replaced");

    system.kubectl(LOSE_VOLUMES).run()?;
    system.wait_for_terminating_pods()?;
    let advice = wait_for_doctor(there, |report| report.contains(RESTORE));
    story.verdict(advice.is_ok(), "doctor names the command that restores");

    there.isthmus(RESTORE).run()?;
    let pending = [
        "no-quorum",
        "registry-lost",
        "restore-pending",
        "pods-disconnected",
        "peer-link-down",
    ];
    wait_for_doctor(there, |report| {
        report.contains("quorum") && !pending.iter().any(|name| report.contains(name))
    })?;
    // Clients find the new pods only through the restored registry, and the peer only through its link.
    there.shop().roll("orders")?;
    story.expect_no_new_failures(&format!("{there} is restored, then updates orders"), &mut local)?;
    story.expect_no_new_failures(&format!("{here} calls orders meanwhile"), &mut remote)
}

fn wait_for_doctor(cluster: &KindCluster, is_expected: impl Fn(&str) -> bool) -> CliResult {
    retry(POD_TIMEOUT, || {
        let mut doctor = cluster.isthmus("doctor").spawn()?;
        let _ = doctor.wait(); // Any fault makes it fail, also one that an earlier story left.
        let report: String = doctor.lines().into_iter().map(|line| line.text + "\n").collect();
        is_expected(&report)
            .then_some(())
            .ok_or_else(|| CliError::failed(format!("doctor reports:\n{report}")))
    })
}
