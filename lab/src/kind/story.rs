//! The state of a running story: its clusters, its verdicts, and what to undo when it ends.

use std::{cell::RefCell, path::Path};

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;

use super::{
    cluster::KindCluster,
    command::{ToolCommand, map_in_parallel, sleep_seconds},
    diagnostics::CpuMonitor,
    image::load_software_image,
    junit::{Outcome, StoryResult},
    load::{LoadClient, RunningLoad, UNTIL_POD_ENDS},
    load_report::LoadReport,
    manifest::include_manifest,
    namespace::LabNamespace,
};

const STRICT: &str = include_manifest!("strict.yaml");

type Cleanup = Box<dyn FnOnce() -> CliResult>;

pub(super) struct StoryRun<'a> {
    name: &'static str,
    /// All clusters, ordered by region. Never empty.
    pub(super) clusters: &'a [KindCluster],
    /// The directory of `--chart`.
    pub(super) chart: Option<&'a Path>,
    cleanups: RefCell<Vec<Cleanup>>,
    checks: RefCell<Vec<(Outcome, String)>>,
    cpu: CpuMonitor,
}

impl<'a> StoryRun<'a> {
    pub(super) fn new(name: &'static str, clusters: &'a [KindCluster], chart: Option<&'a Path>) -> Self {
        Self {
            name,
            clusters,
            chart,
            cleanups: RefCell::default(),
            checks: RefCell::default(),
            cpu: CpuMonitor::start(&clusters[0]),
        }
    }

    /// Runs the story and then its cleanups, the last one first, whatever fails. A story that does not pass
    /// leaves its logs under `results`.
    pub(super) fn execute(self, story: impl FnOnce(&Self) -> CliResult, results: Option<&Path>) -> StoryResult {
        let started = clock::now();
        if let Err(error) = story(&self) {
            self.report_error(&error);
        }
        // Before the cleanups, which delete pods.
        let mut unsaved = results;
        let mut save_logs_once = || {
            let has_failed = self
                .checks
                .borrow()
                .iter()
                .any(|(outcome, _)| *outcome >= Outcome::TooSlow);
            if let Some(results) = unsaved.take_if(|_| has_failed) {
                self.save_logs(&results.join(self.name));
            }
        };
        save_logs_once();
        for cleanup in self.cleanups.take().into_iter().rev() {
            if let Err(error) = cleanup() {
                self.report_error(&error.context("cleanup failed"));
                save_logs_once();
            }
        }
        self.report("took", &format!("{} s", started.elapsed().as_secs()));
        StoryResult {
            name: self.name,
            checks: self.checks.take(),
            duration: started.elapsed(),
        }
    }

    /// The first region, in which the clients run.
    pub(super) fn here(&self) -> &'a KindCluster {
        &self.clusters[0]
    }

    /// The last region, the only one that has `orders` and `stock`.
    pub(super) fn there(&self) -> &'a KindCluster {
        &self.clusters[self.clusters.len() - 1]
    }

    pub(super) fn verdict(&self, has_passed: bool, text: &str) {
        self.judge(has_passed, true, text);
    }

    /// Like [`Self::verdict`], with a limit on time. A lack of CPU excuses a miss only if it delayed the requests too.
    pub(super) fn timed_verdict(&self, is_correct: bool, took_ms: i64, limit_ms: i64, report: &LoadReport, text: &str) {
        self.judge(
            is_correct && report.explains_delay(took_ms - limit_ms),
            took_ms < limit_ms,
            text,
        );
    }

    /// Only lateness can be the machine's fault.
    fn judge(&self, is_correct: bool, is_in_time: bool, text: &str) {
        if is_correct && is_in_time {
            self.record(Outcome::Passed, text);
        } else if is_correct && let Some(percent) = self.cpu.find_shortage() {
            self.record(
                Outcome::TooSlow,
                &format!("{text}; processes waited for a CPU up to {percent}% of the time"),
            );
        } else {
            self.record(Outcome::Failed, text);
        }
    }

    /// Passes if requests were sent and none of them failed.
    pub(super) fn expect_no_failures(&self, what: &str, report: &LoadReport) {
        self.judge(
            report.is_clean_but_for_timeouts(),
            report.is_clean(),
            &format!("{what}: {report}"),
        );
    }

    /// Sends `rate` requests per second until the story ends, so that the load covers a change of any length.
    pub(super) fn start_load(&self, client: LoadClient, target: &str, rate: u32) -> CliResult<RunningLoad> {
        let load = client.start(target, rate, UNTIL_POD_ENDS);
        self.defer(move || client.replace_pod());
        load
    }

    /// Passes if no request of a running load has failed since its last report, nor fails in the next seconds.
    pub(super) fn expect_no_new_failures(&self, what: &str, load: &mut RunningLoad) -> CliResult {
        sleep_seconds(3);
        self.expect_no_failures(what, &load.take_report()?);
        Ok(())
    }

    pub(super) fn skip(&self, reason: &str) {
        self.record(Outcome::Skipped, reason);
    }

    /// Runs `cleanup` when the story ends.
    pub(super) fn defer(&self, cleanup: impl FnOnce() -> CliResult + 'static) {
        self.cleanups.borrow_mut().push(Box::new(cleanup));
    }

    pub(super) fn defer_command(&self, command: ToolCommand) {
        self.defer(move || command.run().map(drop));
    }

    /// Applies a manifest until the story ends.
    pub(super) fn apply(&self, cluster: &KindCluster, template: &str) -> CliResult {
        let manifest = cluster.render(template, &[])?;
        self.defer_command(cluster.kubectl("delete --ignore-not-found -f -").input(&manifest));
        cluster.apply(&manifest)
    }

    /// Applies a manifest that creates the namespace `name` in the first region and may use the software image. The
    /// namespace is deleted when the story ends, while the next one runs.
    pub(super) fn create_namespace(&self, name: &'static str, template: &str) -> CliResult<LabNamespace> {
        let here = self.here();
        load_software_image(here)?;
        let delete = format!("delete namespace {name} --ignore-not-found");
        here.kubectl(&delete).words("--timeout 180s").run()?;
        self.defer_command(here.kubectl(&delete).words("--wait=false"));
        here.apply(&here.render(template, &[])?)?;
        Ok(here.namespace(name))
    }

    /// Requires mutual TLS in a namespace of the first region until the story ends.
    pub(super) fn require_mutual_tls(&self, namespace: &str) -> CliResult {
        let here = self.here();
        let policy = here.render(STRICT, &[("NAMESPACE", namespace)])?;
        here.isthmus("apply -f -").input(policy).run()?;
        self.defer_command(
            here.isthmus("delete PeerAuthentication default --namespace")
                .arg(namespace),
        );
        Ok(())
    }

    /// Scales a Deployment of the first region's shop to zero until the story ends.
    pub(super) fn remove_pods(&self, deployment: &'static str, usual_replicas: usize) -> CliResult {
        let shop = self.here().shop();
        self.defer(move || {
            shop.scale(deployment, usual_replicas)?;
            shop.wait_for_rollout(&format!("deployment/{deployment}"))
        });
        self.here().shop().scale(deployment, 0)
    }

    fn report_error(&self, error: &CliError) {
        let text = error.to_string();
        let is_timeout = text.lines().next().is_some_and(|line| line.contains("timed out"));
        self.judge(is_timeout, false, &text.replace('\n', "\n    "));
    }

    fn save_logs(&self, directory: &Path) {
        let saved = map_in_parallel(self.clusters, |cluster| {
            cluster.save_logs(&directory.join(&cluster.region))
        });
        if let Err(error) = saved.into_iter().collect::<CliResult>() {
            self.report(
                "warning",
                &format!("cannot save logs in {}: {error}", directory.display()),
            );
        }
    }

    fn record(&self, outcome: Outcome, text: &str) {
        self.checks.borrow_mut().push((outcome, text.to_owned()));
        self.report(&outcome.to_string(), text);
    }

    fn report(&self, status: &str, text: &str) {
        let line = format!("{status:<7} {}: {text}", self.name);
        self.here().options.report(&line);
    }
}
