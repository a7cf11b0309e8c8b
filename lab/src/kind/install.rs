//! Installs, changes and removes Isthmus in a cluster, with `isthmus install` or with Helm.

use std::{
    fs,
    path::{Path, PathBuf},
};

use admin_client::failure::{CliError, CliResult, OrFail};

use super::{
    cluster::KindCluster,
    command::{ToolCommand, require_program},
    image::split_image_name,
    namespace::LabNamespace,
    settings::{CONFIG_MAP, InstallSettings, build_helm_values},
};

/// Checks that Helm can install from a directory, and returns its absolute path.
pub(super) fn find_chart(directory: &Path) -> CliResult<PathBuf> {
    if !directory.join("Chart.yaml").is_file() {
        return Err(CliError::not_found(format!(
            "{} has no Chart.yaml; pass a chart's directory to --chart, such as deploy/helm/isthmus",
            directory.display()
        )));
    }
    require_program("helm", "--chart needs it on PATH")?;
    Ok(directory.canonicalize()?)
}

impl KindCluster {
    pub(super) fn read_settings(&self) -> CliResult<InstallSettings> {
        let get = format!("get configmap {CONFIG_MAP} --ignore-not-found --output jsonpath={{.data.settings}}");
        InstallSettings::parse(&self.namespace("default").kubectl(&get).run()?)
    }

    pub(super) fn store_settings(&self, settings: &InstallSettings) -> CliResult {
        self.apply(&settings.to_config_map().to_string())
    }

    pub(super) fn system(&self) -> LabNamespace {
        self.namespace("isthmus-system")
    }

    /// Renders the manifests without contacting the cluster. Fails if the chart rejects a value.
    pub(super) fn render_chart(&self, settings: &InstallSettings) -> CliResult<String> {
        if let Some(chart) = &settings.chart {
            return self.helm_with_values("template", chart, settings)?.run();
        }
        let image = split_image_name(&self.options.image)?;
        let mut install = self.isthmus(if settings.is_highly_available {
            "install --ha"
        } else {
            "install"
        });
        for assignment in settings.list_assignments(&self.region, image, |_| true) {
            install = install.arg("--set").arg(assignment);
        }
        install.run()
    }

    /// Installs or upgrades Isthmus, and waits for its components.
    pub(super) fn install(&self, settings: &InstallSettings) -> CliResult {
        if let Some(chart) = &settings.chart {
            let upgrade = self.helm_with_values("upgrade --install --create-namespace", chart, settings)?;
            upgrade.run()?;
        } else {
            self.apply(&self.render_chart(settings)?)?;
        }
        self.system().wait_for_rollouts()
    }

    /// Like [`Self::install`], and also waits until the previous controller can no longer inject a pod.
    pub(super) fn reinstall(&self, settings: &InstallSettings) -> CliResult {
        self.install(settings)?;
        self.system().wait_for_terminating_pods()
    }

    /// Deletes Isthmus and its data. The caller checks what is left.
    pub(super) fn uninstall(&self, settings: &InstallSettings) -> CliResult {
        let delete = |what| self.kubectl("delete --ignore-not-found --timeout 180s").words(what);
        if settings.chart.is_some() {
            self.helm("uninstall isthmus").run()?;
            delete("namespace isthmus-system").run_ignoring_failure();
        }
        // Helm keeps the CRDs, and with them the users' objects.
        delete("-f -")
            .input(self.render_chart(settings)?)
            .run_ignoring_failure();
        Ok(())
    }

    fn helm_with_values(&self, verb: &str, chart: &Path, settings: &InstallSettings) -> CliResult<ToolCommand> {
        let file = chart.join("values.yaml");
        let defaults = fs::read_to_string(&file).or_fail_with(format!("cannot read {}", file.display()))?;
        let has_section = |name: &str| defaults.lines().any(|line| line.strip_suffix(':') == Some(name));
        let image = split_image_name(&self.options.image)?;
        let values = build_helm_values(&settings.list_assignments(&self.region, image, has_section))?;
        let mut command = self.helm(verb).arg("isthmus").arg(chart);
        if settings.is_highly_available {
            command = command.arg("--values").arg(chart.join("values-ha.yaml"));
        }
        Ok(command.words("--values -").input(values.to_string()))
    }
}
