//! Stories about how fast clients follow pods that come and go.

use std::collections::BTreeMap;

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;

use crate::kind::{
    command::{retry, sleep_seconds},
    load::{LoadClient, UNTIL_POD_ENDS},
    load_report::LoadReport,
    manifest::include_manifest,
    namespace::EFFECT_TIMEOUT,
    pod::PodEvent,
    settings::InstallSettings,
    story::StoryRun,
};

const RELABEL_SERVICE: &str = include_manifest!("relabel/service.yaml");
const RELABEL_PODS: &str = include_manifest!("relabel/pods.yaml");
const HUNG_POD: &str = include_manifest!("hung.yaml");
const SATURATED_WORKLOADS: &str = include_manifest!("saturated/workloads.yaml");
const BUSY_POD: &str = include_manifest!("saturated/busy.yaml");

/// Clients must follow a pod's change within this time.
const PROPAGATION_MS_MAX: i64 = 1000;

/// Measures the time from a pod becoming ready until a client in another region gets its first response from it.
pub(super) fn add_pods(story: &StoryRun<'_>) -> CliResult {
    const PODS: usize = 10;
    let (here, there) = (story.here(), story.there());
    let shop = there.shop();
    story.defer_command(shop.kubectl("scale deployment/fresh --replicas 0"));
    shop.scale("fresh", 1)?;
    shop.wait_for_rollout("deployment/fresh")?;
    there.isthmus("export fresh.shop --to all").run()?;
    let watch = shop.watch_pods("fresh")?;
    here.web().wait_for("fresh.shop", LoadReport::is_clean)?;
    let mut load = story.start_load(here.web(), "fresh.shop", 500)?;
    for replicas in 2..=PODS + 1 {
        sleep_seconds(3);
        shop.scale("fresh", replicas)?;
    }
    shop.wait_for_rollout("deployment/fresh")?;
    // Longer than the limit, so that a pod without requests misses it.
    sleep_seconds(3);
    let report = load.take_report()?;
    let slowest = find_slowest_arrival_ms(&watch.events(), &report);
    story.timed_verdict(
        report.is_clean(),
        slowest,
        PROPAGATION_MS_MAX,
        &report,
        &format!(
            "{PODS} new pods in {there}, each called from {here} at most {slowest} ms after it was ready: {report}"
        ),
    );
    Ok(())
}

/// The longest wait for a first request, among the pods that became ready during the load.
fn find_slowest_arrival_ms(events: &[PodEvent], report: &LoadReport) -> i64 {
    let mut ready_at = BTreeMap::new();
    for event in events.iter().filter(|event| event.is_ready) {
        ready_at.entry(&event.name).or_insert(event.at_ms);
    }
    let new = ready_at.into_iter().filter(|(_, at_ms)| *at_ms > report.start_ms());
    new.map(|(pod, at_ms)| report.arrival_ms(pod, at_ms)).max().unwrap_or(0)
}

/// Measures the time until no request reaches a pod that loses its label, and one that turns unready. Both count from
/// when a watch of the pod reports the change.
pub(super) fn remove_pods_from_service(story: &StoryRun<'_>) -> CliResult {
    let (here, there) = (story.here(), story.there());
    let shop = there.shop();
    let callers = &[there, here][..story.clusters.len().min(2)];
    for cluster in callers {
        story.apply(cluster, RELABEL_SERVICE)?;
    }
    story.apply(there, RELABEL_PODS)?;
    shop.set_readiness_gate("gated", "True")?;
    shop.wait_for_pods(&["demoted", "promoted", "gated"])?;
    retry(EFFECT_TIMEOUT, || there.isthmus("export relabel.shop --to all").run())?;
    story.defer_command(there.isthmus("unexport relabel.shop"));
    for cluster in callers {
        cluster.web().wait_for("relabel.shop", |report| {
            report.is_clean() && report.responses_from("demoted") > 0 && report.responses_from("gated") > 0
        })?;
    }

    let watch = shop.watch_pods("relabel")?;
    let loads = callers.iter().map(|one| one.web().start("relabel.shop", 200, 18));
    let loads = loads.collect::<CliResult<Vec<_>>>()?;
    sleep_seconds(1);
    shop.kubectl("label --overwrite pod promoted role=primary").run()?;
    shop.kubectl("label --overwrite pod demoted role=replica").run()?;
    sleep_seconds(3);
    shop.set_readiness_gate("gated", "False")?;

    for (cluster, load) in callers.iter().zip(loads) {
        let (report, events) = (load.finish()?, watch.events());
        for (pod, what) in [("demoted", "loses its label"), ("gated", "turns unready")] {
            let took = measure_removal_ms(pod, &events, &report)?;
            story.timed_verdict(
                report.is_clean(),
                took,
                PROPAGATION_MS_MAX,
                &report,
                &format!("a pod in {there} {what}; requests from {cluster} reach it for {took} ms more: {report}"),
            );
        }
    }
    Ok(())
}

/// The time from when a pod stopped being a ready primary until its last response.
fn measure_removal_ms(pod: &str, events: &[PodEvent], report: &LoadReport) -> CliResult<i64> {
    let has_left = |event: &&PodEvent| event.name == pod && !(event.is_ready && event.role == "primary");
    let left_at = events.iter().find(has_left).map(|event| event.at_ms);
    // A load that ends soon after the change could not show a slow removal.
    let observed = report.start_ms()..report.end_ms() - 2 * PROPAGATION_MS_MAX;
    let left_at = left_at.filter(|at_ms| observed.contains(at_ms));
    let left_at = left_at.ok_or_else(|| CliError::failed(format!("pod {pod} did not change during the load")))?;
    let took = report.removal_ms(pod, left_at);
    took.ok_or_else(|| CliError::failed(format!("pod {pod} got no requests: {report}")))
}

/// Stops a sidecar's process, and lets it continue before its liveness probe restarts it after two minutes.
pub(super) fn stop_sidecar(story: &StoryRun<'_>) -> CliResult {
    let namespace = story.create_namespace("lab-hung", HUNG_POD)?;
    namespace.wait_for_pods(&["server"])?;
    let measure_seconds = |signal: &str, status: &str| -> CliResult<u64> {
        namespace
            .exec("server", &format!("pkill -{signal} --exact isthmus"))
            .run()?;
        let started = clock::now();
        let wait = format!("wait pod/server --for condition=Ready={status} --timeout 90s");
        namespace.kubectl(&wait).run()?;
        Ok(started.elapsed().as_secs())
    };
    let unready = measure_seconds("STOP", "False")?;
    let ready = measure_seconds("CONT", "True")?;
    let restarts = namespace.read_field("pod/server", ".status.initContainerStatuses[-1:].restartCount")?;
    story.verdict(
        restarts == "0",
        &format!("a pod is unready {unready} s after its sidecar stops, and ready {ready} s after it continues; {restarts} restarts"),
    );
    Ok(())
}

/// Rolling updates while another pod uses all spare CPU. The sidecars have the chart's default resources.
pub(super) fn update_on_saturated_node(story: &StoryRun<'_>) -> CliResult {
    const UPDATES: u32 = 5;
    let here = story.here();
    let usual = here.read_settings()?;
    let unchanged_sidecars = InstallSettings {
        has_default_sidecar_resources: true,
        ..usual.clone()
    };
    // Frees CPU requests: a node with two cores has few left.
    story.remove_pods("web", 1)?;
    let cluster = here.clone();
    story.defer(move || cluster.reinstall(&usual));
    here.reinstall(&unchanged_sidecars)?;

    let namespace = story.create_namespace("lab-saturated", SATURATED_WORKLOADS)?;
    namespace.wait_for_rollouts()?;
    let request = ".items[0].spec.initContainers[-1:].resources.requests.cpu";
    let request = namespace.read_field("pods", request)?;
    let client = LoadClient {
        namespace: namespace.clone(),
        deployment: "client",
    };
    client.wait_for("server.lab-saturated", LoadReport::is_clean)?;
    story.apply(here, BUSY_POD)?;
    namespace.wait_for_pods(&["busy"])?;

    let mut load = client.start("server.lab-saturated", 500, UNTIL_POD_ENDS)?;
    for update in 1..=UPDATES {
        namespace.restart("server")?;
        if update == UPDATES {
            namespace.wait_for_terminating_pods()?;
        }
        let what =
            format!("update {update} of {UPDATES} at 500 requests/s on a saturated node, sidecars request {request}");
        // The lack of CPU is the story's own doing, and excuses no timeout.
        let report = load.take_report()?;
        story.verdict(report.is_clean(), &format!("{what}: {report}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_events(events: &[(i64, &str)]) -> Vec<PodEvent> {
        events.iter().map(|(at, line)| PodEvent::parse(*at, line)).collect()
    }

    fn parse_report() -> LoadReport {
        LoadReport::parse(["1000 requests=2 a=2", "1500 requests=2 a=1 b=1", "4900 requests=2 b=2"])
    }

    #[test]
    fn arrival_counts_from_the_first_ready_event_of_new_pods() {
        let events = parse_events(&[(10, "a True"), (1100, "b False"), (1200, "b True"), (1400, "b True")]);
        assert_eq!(find_slowest_arrival_ms(&events, &parse_report()), 300);
        let never_called = parse_events(&[(2000, "c True")]);
        assert_eq!(find_slowest_arrival_ms(&never_called, &parse_report()), 3000);
    }

    #[test]
    fn removal_counts_from_the_label_or_the_ready_condition() {
        for change in ["a True replica", "a False primary"] {
            let events = parse_events(&[(10, "a True primary"), (20, "b True replica"), (1200, change)]);
            assert_eq!(measure_removal_ms("a", &events, &parse_report()).unwrap(), 400);
        }
    }

    #[test]
    fn removal_that_the_load_could_not_observe_is_an_error() {
        for (pod, at_ms) in [("a", 900), ("a", 4000), ("c", 1200)] {
            let events = parse_events(&[(at_ms, &format!("{pod} False primary"))]);
            assert!(measure_removal_ms(pod, &events, &parse_report()).is_err(), "{at_ms}");
        }
    }
}
