//! The lab's ingress: a Gateway in the first region that leads to `pay.shop`.

use admin_client::failure::CliResult;

use super::{
    cluster::KindCluster, command::retry, load_report::LoadReport, manifest::include_manifest,
    namespace::EFFECT_TIMEOUT, settings::InstallSettings,
};

const INGRESS: &str = include_manifest!("ingress.yaml");
const NAMESPACE: &str = "edge";
const GATEWAY: &str = "gateways.gateway.networking.k8s.io/public";
/// The name of the Gateway's Deployment and Service.
const NAME: &str = "public-isthmus";
/// Where the cluster's pods reach the ingress.
pub(super) const INGRESS_HOST: &str = "public-isthmus.edge.svc.cluster.local";
const REQUIRED_CRDS: [&str; 3] = [
    "crd/gatewayclasses.gateway.networking.k8s.io",
    "crd/gateways.gateway.networking.k8s.io",
    "crd/httproutes.gateway.networking.k8s.io",
];
/// kind has no load balancers.
const CHART_VALUES: [&str; 2] = ["ingress.enabled=true", "ingress.service.type=ClusterIP"];

/// Adds the chart values for an ingress. Returns false if the chart has none, or the user has turned it off.
pub(super) fn enable_ingress(settings: &mut InstallSettings) -> bool {
    let chart = settings.chart.as_deref();
    let is_supported = chart.is_none_or(|chart| chart.join("templates/ingress.yaml").is_file());
    let mut values = settings.values.iter().rev();
    if !is_supported || values.find_map(|value| value.strip_prefix("ingress.enabled=")) == Some("false") {
        return false;
    }
    // The user's values come last, and win.
    settings.values.splice(..0, CHART_VALUES.map(str::to_owned));
    true
}

impl KindCluster {
    /// Applies the Gateway API's CRDs from a file, directory or URL.
    pub(super) fn install_gateway_api(&self, source: &str) -> CliResult {
        // Some of them are too large for the annotation that a client-side apply writes.
        let apply = self.kubectl("apply --server-side --force-conflicts -f");
        apply.arg(source).run()?;
        let wait = self.kubectl("wait --for condition=Established --timeout 60s");
        wait.words(&REQUIRED_CRDS.join(" ")).run().map(drop)
    }

    pub(super) fn has_gateway_api(&self) -> CliResult<bool> {
        let get = self.kubectl("get --ignore-not-found --output name");
        Ok(get.words(&REQUIRED_CRDS.join(" ")).run()?.lines().count() == REQUIRED_CRDS.len())
    }

    /// Whether the lab's Gateway exists. Needs the Gateway API.
    pub(super) fn has_ingress(&self) -> CliResult<bool> {
        let get = self
            .namespace(NAMESPACE)
            .kubectl("get --ignore-not-found --output name");
        Ok(!get.arg(GATEWAY).run()?.is_empty())
    }

    /// Creates the Gateway and its route, and waits until requests pass.
    pub(super) fn start_ingress(&self) -> CliResult {
        self.apply(INGRESS)?;
        let (namespace, deployment) = (self.namespace(NAMESPACE), format!("deployment/{NAME}"));
        retry(EFFECT_TIMEOUT, || namespace.kubectl("get").arg(&deployment).run())?;
        namespace.wait_for_rollout(&deployment)?;
        self.plain_caller().wait_for(INGRESS_HOST, LoadReport::is_clean)
    }

    /// Deletes the Gateway, if there is one. Kubernetes then deletes its pods and its Service.
    pub(super) fn remove_ingress(&self) -> CliResult {
        if self.has_gateway_api()? {
            self.kubectl("delete --ignore-not-found -f -").input(INGRESS).run()?;
        }
        Ok(())
    }

    /// The commands that show the ingress in a browser, with a heading.
    pub(super) fn describe_ingress(&self) -> String {
        let (context, open) = (
            self.context(),
            if cfg!(target_os = "macos") { "open" } else { "xdg-open" },
        );
        format!(
            "\nOpen pay.shop in a browser, through the ingress of {self}:\n  \
             kubectl --context {context} --namespace {NAMESPACE} port-forward service/{NAME} 8080:80 & \
             sleep 2; {open} http://localhost:8080/"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingress_is_enabled_unless_the_user_or_an_older_chart_prevents_it() {
        let mut settings = InstallSettings::default().with_value("ingress.service.type=NodePort");
        assert!(enable_ingress(&mut settings));
        let expected = [CHART_VALUES[0], CHART_VALUES[1], "ingress.service.type=NodePort"];
        assert_eq!(settings.values, expected);
        assert!(!enable_ingress(&mut settings.with_value("ingress.enabled=false")));
        settings.chart = Some(env!("CARGO_MANIFEST_DIR").into());
        assert!(!enable_ingress(&mut settings));
        settings.chart = Some(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/helm/isthmus").into());
        assert!(enable_ingress(&mut settings));
    }
}
