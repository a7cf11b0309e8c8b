//! `isthmus install` prints the Kubernetes manifests, `isthmus check` checks the cluster, and `isthmus coredns` prints
//! the multi-cluster DNS configuration. None of them changes the cluster.

use kubernetes::install::{
    self, ChartValues, CheckError, CheckSeverity, CorednsError, InstallError, InstallFinding, render_manifests,
};

use crate::{
    args::{IMAGE_REPOSITORY, InstallArgs, LOCAL_IMAGE_REPOSITORY},
    cmd::CommandContext,
    failure::{CliError, CliExitCode, CliResult},
    kubectl::advise_on_unreachable_api_server,
    render::{TextTable, pluralize, print_stderr, print_stdout},
};

pub(crate) fn print_install_manifests(args: &InstallArgs) -> CliResult {
    let failed = |error| match error {
        InstallError::Template { .. } => CliError::new(CliExitCode::Failed, error),
        error => CliError::new(CliExitCode::Usage, error),
    };
    let values = collect_chart_values(args).map_err(failed)?;
    print_stdout(&render_manifests(&values).map_err(failed)?)?;
    if let Some(finding) = install::warn_about_open_federation_port(&values) {
        print_stderr(&format!("isthmus: warning: {}\n  next: {}", finding.seen, finding.next));
    }
    if IMAGE_REPOSITORY == LOCAL_IMAGE_REPOSITORY && !args.set.iter().any(|it| it.starts_with("image.repository=")) {
        print_stderr(
            "isthmus: warning: this build names the image `isthmus`, which nodes cannot pull\n  \
             next: load it onto the nodes, or push it and add --set image.repository=REGISTRY/isthmus",
        );
    }
    Ok(())
}

fn collect_chart_values(args: &InstallArgs) -> Result<ChartValues, InstallError> {
    let mut values = match args.ha {
        true => ChartValues::highly_available(),
        false => ChartValues::default(),
    };
    values.set(&format!("image.repository={IMAGE_REPOSITORY}"))?;
    if let Some(region) = &args.region {
        values.set(&format!("region={region}"))?;
    }
    for assignment in &args.set {
        values.set(assignment)?;
    }
    Ok(values)
}

pub(crate) async fn print_coredns_config(context: &CommandContext, force: bool) -> CliResult {
    crate::kubeconfig::check_kubeconfig_size()?;
    let written = install::render_coredns_config(context.global.context.as_deref(), force).await;
    print_stdout(&written.map_err(|error| match error {
        CorednsError::Cluster(error) => map_connection_error(context, error),
        error => CliError::new(CliExitCode::Failed, error),
    })?)
}

fn map_connection_error(context: &CommandContext, error: CheckError) -> CliError {
    match error {
        CheckError::Config(_) => CliError::new(CliExitCode::Usage, error),
        CheckError::Away(kube::Error::Api(status)) if matches!(status.code, 401 | 403) => CliError::unreachable(
            format!("the cluster's API server rejects your credentials: {}", status.message),
        )
        .with_hint("log in to the cluster; `kubectl auth whoami` tests it"),
        CheckError::Away(kube::Error::Auth(error)) => CliError::new(CliExitCode::Unreachable, error)
            .context("cannot get credentials for the cluster")
            .with_hint("log in to the cluster; `kubectl auth whoami` tests it"),
        CheckError::Away(_) => CliError::new(CliExitCode::Unreachable, error)
            .with_hint(advise_on_unreachable_api_server(context.global.context.as_deref())),
    }
}

pub(crate) async fn check_cluster(context: &CommandContext) -> CliResult {
    crate::kubeconfig::check_kubeconfig_size()?;
    let findings = install::check_cluster(context.global.context.as_deref()).await;
    let findings = findings.map_err(|error| map_connection_error(context, error))?;
    context.print_output(&findings, |findings| render_check_table(findings))?;
    match findings.iter().filter(|one| one.level == CheckSeverity::Fault).count() {
        0 => Ok(()),
        faults => Err(CliError::failed(pluralize(faults as u64, "fault"))),
    }
}

fn render_check_table(findings: &[InstallFinding]) -> String {
    let mut table = TextTable::new("CHECK | LEVEL | FINDING | NEXT");
    for finding in findings {
        let level = format!("{:?}", finding.level).to_lowercase();
        table.add_row(&[&finding.check, &level, &finding.seen, &finding.next]);
    }
    table.render_or("")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::args::ConfigSource;

    /// Each pod's configuration arguments, by service account.
    fn collect_pod_settings() -> BTreeMap<String, ConfigSource> {
        let args = InstallArgs {
            region: Some("eu".to_owned()),
            ha: false,
            set: vec!["cluster=eu-1".to_owned()],
        };
        let manifests = render_manifests(&collect_chart_values(&args).unwrap()).unwrap();
        let documents = mesh::yaml::read_documents(&manifests).unwrap();
        let objects: Vec<_> = documents.iter().map(mesh::yaml::YamlDocument::value).collect();
        let pods = objects.iter().map(|object| &object["spec"]["template"]["spec"]);
        let pods = pods.filter_map(|pod| {
            Some((
                pod["serviceAccountName"].as_str()?,
                pod["containers"][0]["args"].as_array()?,
            ))
        });
        pods.map(|(account, args)| {
            let set = args.iter().filter_map(|arg| arg.as_str()?.strip_prefix("--set="));
            // Expand variables as the kubelet does. An empty value counts as unset.
            let set = set.map(|setting| {
                setting
                    .replace("$(POD_NAME)", "pod-0")
                    .replace("$(POD_IP)", "10.0.0.5")
                    .replace("$(ZONE)", "")
                    .replace("$(ANCHORS)", "")
            });
            let settings = ConfigSource {
                config: None,
                set: set.collect(),
            };
            (account.to_owned(), settings)
        })
        .collect()
    }

    #[test]
    fn pod_with_an_ipv6_address_listens_on_both_families() {
        let mut settings = collect_pod_settings();
        let mut read = |account: &str, addresses: &str| {
            let settings = settings.get_mut(account).unwrap();
            crate::daemon::widen_listeners(settings, addresses);
            settings.merged_toml().unwrap()
        };
        let unchanged = registry::Config::parse(&read("registry", "10.0.0.5")).unwrap().listen;
        assert!(unchanged.api.is_ipv4());
        let registry = registry::Config::parse(&read("registry", "10.0.0.5,fd00::5"))
            .unwrap()
            .listen;
        let controller = kubernetes::Config::parse(&read("controller", "fd00::5")).unwrap();
        let shared = proxy::Config::parse(&read("shared-proxy", "fd00::5")).unwrap();
        let gateway = format!("advertise = '[fd00::9]:15443'\n{}", read("gateway", "fd00::5"));
        let gateway = eastwest_gateway::Config::parse(&gateway).unwrap();
        let mut listeners = vec![
            registry.api,
            registry.raft,
            registry.federation,
            registry.dns,
            registry.probes.unwrap(),
        ];
        listeners.extend([controller.webhook, shared.inbound.listen, gateway.listen]);
        for admin in [&controller.admin, &shared.admin, &gateway.admin] {
            listeners.extend([admin.ready, admin.metrics]);
            assert!(admin.pages.ip().is_loopback());
        }
        for listener in listeners {
            assert!(listener.is_ipv6() && listener.ip().is_unspecified(), "{listener}");
        }
    }

    #[test]
    fn every_daemon_accepts_its_pod_configuration() {
        let mut settings = collect_pod_settings();
        let registry = registry::Config::parse(&settings["registry"].merged_toml().unwrap()).unwrap();
        assert_eq!(registry.node.cluster.as_str(), "eu-1");
        let controller = kubernetes::Config::parse(&settings["controller"].merged_toml().unwrap()).unwrap();
        assert_eq!(controller.image, format!("isthmus:{}", env!("CARGO_PKG_VERSION")));
        let shared = proxy::Config::parse(&settings["shared-proxy"].merged_toml().unwrap()).unwrap();
        assert_eq!(shared.workload.address, Some([10, 0, 0, 5].into()));
        // A real gateway pod discovers its advertised address before it parses its configuration, so supply one.
        let mut gateway = settings.remove("gateway").unwrap();
        gateway.set.push("advertise=192.0.2.1:15443".to_owned());
        let gateway = eastwest_gateway::Config::parse(&gateway.merged_toml().unwrap()).unwrap();
        assert_eq!(gateway.cluster.as_str(), "eu-1");
    }
}
