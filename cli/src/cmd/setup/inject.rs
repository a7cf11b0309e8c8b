//! `isthmus inject`: adds sidecars to manifests, with the same code as the webhook.

use std::path::Path;

use kubernetes::{
    cluster::{KubeClusterClient, RegionTrust},
    inject::{InjectedManifests, InjectionConfig},
};
use mesh::{
    identity::encode_pem,
    input::{BOM, one_line},
};
use rustls_pki_types::{CertificateDer, pem::PemObject};

use crate::{
    args::InjectArgs,
    cmd::{CommandContext, objects::files},
    failure::{CliError, CliExitCode, CliResult},
    render::{print_stderr, print_stdout},
};

pub(crate) async fn run(context: &CommandContext, args: InjectArgs) -> CliResult {
    let path = args.manifests.as_deref().or(args.file.as_deref());
    let text = files::read_input_text(path.expect("clap requires one of the two"))?;
    let trust = match load_trust_args(&args)? {
        Some(trust) => trust,
        None => fetch_cluster_trust(context.global.context.as_deref()).await?,
    };
    let mesh = InjectionConfig {
        cni: args.cni,
        ..InjectionConfig::new(&trust, args.image)
    };
    let manifests =
        InjectedManifests::inject(&text, &mesh).map_err(|error| CliError::new(CliExitCode::Usage, error))?;
    for result in manifests.said.iter().filter(|result| result.skipped.is_some()) {
        print_stderr(&one_line(&result.to_string()));
    }
    print_stdout(&manifests.text)
}

/// The region name, cluster name and root certificates from `--region`, `--cluster` and `--roots`, if given.
fn load_trust_args(args: &InjectArgs) -> CliResult<Option<RegionTrust>> {
    let (Some(region), Some(cluster), Some(roots)) = (&args.region, &args.cluster, &args.roots) else {
        return Ok(None);
    };
    let bad = |option: &str, error: String| CliError::usage(format!("{option}: {error}"));
    Ok(Some(RegionTrust {
        region: region.parse().map_err(|error| bad("--region", format!("{error}")))?,
        cluster: cluster.parse().map_err(|error| bad("--cluster", format!("{error}")))?,
        trust_domain: region.parse().map_err(|error| bad("--region", format!("{error}")))?,
        roots: read_certificates(roots)?,
    }))
}

/// Extracts only the certificates from a file: the result goes into every pod, and the file may also hold a private
/// key.
fn read_certificates(path: &Path) -> CliResult<String> {
    let text = files::read_input_text(path)?.replace(BOM, "");
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => Ok(found.iter().map(|der| encode_pem("CERTIFICATE", der)).collect()),
        _ => {
            let text = format!("--roots: {} has no certificates in PEM form", path.display());
            Err(CliError::usage(text))
        }
    }
}

/// Reads the region name, cluster name and root certificates from the cluster of a kubectl context, by default the
/// current one.
async fn fetch_cluster_trust(context: Option<&str>) -> CliResult<RegionTrust> {
    crate::kubeconfig::check_kubeconfig_size()?;
    let found = async {
        let client = kubernetes::connect_context(context).await?;
        anyhow::Ok(KubeClusterClient::with_client(client).fetch_trust().await?)
    };
    let found = found.await.map_err(|error| {
        CliError::new(CliExitCode::Unreachable, error)
            .context("cannot read the region from the cluster")
            .with_hint("give --region, --cluster and --roots")
    })?;
    found.ok_or_else(|| CliError::not_found("the cluster has no region yet").with_hint("isthmus check"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use proxy::Config;
    use serde_json::{Value, json};

    use super::*;
    use crate::args::{Cli, CliCommand};

    fn parse_inject_args(args: &[&str]) -> Option<InjectArgs> {
        match Cli::try_parse_from([&["isthmus", "inject", "-f", "-"], args].concat())
            .ok()?
            .command
        {
            CliCommand::Inject(args) => Some(args),
            _ => None,
        }
    }

    #[test]
    fn region_cluster_and_roots_are_required_together() {
        assert!(parse_inject_args(&["--region", "eu", "--cluster", "eu-1", "--roots", "roots.pem"]).is_some());
        assert!(parse_inject_args(&["--image", "isthmus:1"]).is_some());
        assert!(
            parse_inject_args(&["--region", "eu"]).is_none() && parse_inject_args(&["--roots", "roots.pem"]).is_none()
        );
    }

    #[test]
    fn injected_arguments_parse_as_valid_commands() {
        let roots = tempfile::NamedTempFile::new().unwrap();
        let authority = rcgen::generate_simple_self_signed(["eu".to_owned()]).unwrap();
        std::fs::write(roots.path(), authority.cert.pem()).unwrap();
        let path = roots.path().to_str().unwrap();
        let args = parse_inject_args(&["--region", "eu", "--cluster", "eu-1", "--roots", path]).unwrap();
        let pod = json!({
            "kind": "Pod", "metadata": {"name": "pay", "labels": {"app.kubernetes.io/name": "pay"}},
            "spec": {"containers": [{
                "name": "pay", "ports": [{"name": "web", "containerPort": 8080}],
                "readinessProbe": {"httpGet": {"port": "web", "path": "/ready"}},
            }]},
        });
        let mesh = InjectionConfig::new(&load_trust_args(&args).unwrap().unwrap(), args.image);
        let injected = InjectedManifests::inject(&pod.to_string(), &mesh).unwrap();
        let pod = mesh::yaml::read_documents(&injected.text).unwrap()[0].value();
        let arguments = |at: usize| {
            let args = pod["spec"]["initContainers"][at]["args"].as_array().unwrap().iter();
            args.filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>()
        };
        let capture = Cli::try_parse_from([vec!["isthmus".to_owned()], arguments(0)].concat());
        assert!(matches!(capture.unwrap().command, CliCommand::Capture(_)));

        let mut proxy = arguments(1);
        for (name, here) in [
            ("$(POD_NAME)", "123"),
            ("$(POD_NAMESPACE)", "shop"),
            ("$(SERVICE_ACCOUNT)", "pay"),
            ("$(POD_IP)", "10.0.0.5"),
            // The zone is empty, as in Kubernetes before 1.35.
            ("$(ZONE)", ""),
        ] {
            proxy
                .iter_mut()
                .for_each(|argument| *argument = argument.replace(name, here));
        }
        let CliCommand::Proxy(args) = Cli::try_parse_from([vec!["isthmus".to_owned()], proxy].concat())
            .unwrap()
            .command
        else {
            panic!("not the proxy's");
        };
        let settings = args.settings.merged_toml().unwrap();
        let config = Config::parse(&settings).unwrap_or_else(|faults| panic!("{faults}\n{settings}"));
        assert_eq!(config.workload.ports["web"], 8080);
        assert_eq!(config.workload.labels["app.kubernetes.io/name"], "pay");
        assert_eq!(config.workload.ready.len(), 1);
        assert!(config.outbound.capture && config.identity.pod.is_some());
    }

    #[test]
    fn only_the_certificates_of_the_roots_file_reach_the_pods() {
        let roots = tempfile::NamedTempFile::new().unwrap();
        let authority = rcgen::generate_simple_self_signed(["eu".to_owned()]).unwrap();
        let text = format!(
            "{BOM}{}$(NAME)\n{}",
            authority.cert.pem(),
            authority.signing_key.serialize_pem()
        );
        std::fs::write(roots.path(), text.replace('\n', "\r\n")).unwrap();
        assert_eq!(read_certificates(roots.path()).unwrap(), authority.cert.pem());
    }
}
