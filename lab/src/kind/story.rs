//! The state of a running story: its clusters, its verdicts, and what to undo when it ends.

use std::{
    cell::{Cell, RefCell},
    path::Path,
};

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;

use super::{
    cluster::KindCluster, command::ToolCommand, image::load_software_image, load_report::LoadReport,
    manifest::include_manifest, namespace::LabNamespace,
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
    has_failed: Cell<bool>,
}

impl<'a> StoryRun<'a> {
    pub(super) fn new(name: &'static str, clusters: &'a [KindCluster], chart: Option<&'a Path>) -> Self {
        Self {
            name,
            clusters,
            chart,
            cleanups: RefCell::default(),
            has_failed: Cell::new(false),
        }
    }

    /// Runs the story and then its cleanups, the last one first, whatever fails. Returns whether everything passed.
    pub(super) fn execute(self, story: fn(&StoryRun<'_>) -> CliResult) -> bool {
        let started = clock::now();
        if let Err(error) = story(&self) {
            self.report_error(&error);
        }
        for cleanup in self.cleanups.take().into_iter().rev() {
            if let Err(error) = cleanup() {
                self.report_error(&error.context("cleanup failed"));
            }
        }
        self.report("took", &format!("{} s", started.elapsed().as_secs()));
        !self.has_failed.get()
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
        self.has_failed.set(self.has_failed.get() || !has_passed);
        self.report(if has_passed { "ok" } else { "FAILED" }, text);
    }

    /// Passes if requests were sent and none of them failed.
    pub(super) fn expect_no_failures(&self, what: &str, report: &LoadReport) {
        self.verdict(report.is_clean(), &format!("{what}: {report}"));
    }

    pub(super) fn skip(&self, reason: &str) {
        self.report("skipped", reason);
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
        self.verdict(false, &error.to_string().replace('\n', "\n    "));
    }

    fn report(&self, status: &str, text: &str) {
        let line = format!("{status:<7} {}: {text}", self.name);
        self.here().options.report(&line);
    }
}
