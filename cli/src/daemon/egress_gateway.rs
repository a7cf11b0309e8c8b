//! `isthmus egress-gateway`: runs the gateway, or prints the NetworkPolicy that makes it mandatory.

use std::process::ExitCode;

use super::{
    config, hot_restart::run_restartable, init_logging, launch, pod, reload::ReloadableConfig, serve_proxy,
    stop_on_signals,
};
use crate::{
    args::{EgressGatewayArgs, EgressGatewayCommand},
    failure::CliResult,
    render,
};

const NETWORK_POLICY: &str = "\
# Lets the pods of a namespace connect only to pods of this cluster, which includes DNS and the egress gateway.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: isthmus-egress}
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - to: [{namespaceSelector: {}}]
";

pub(crate) async fn run_egress_gateway(args: EgressGatewayArgs) -> CliResult<ExitCode> {
    if let Some(EgressGatewayCommand::NetworkPolicy { peer }) = &args.command {
        render::print_stdout(&format_network_policy(peer))?;
        return Ok(ExitCode::SUCCESS);
    }
    init_logging(&args.log)?;
    launch::raise_own_file_limit();
    let stop = stop_on_signals()?;
    let mut settings = config::listen_on_pod_families(args.settings);
    if args.kubernetes {
        pod::add_trust_config(&mut settings, &stop).await?;
    }
    let (file, config) = ReloadableConfig::read(settings, config::parse_egress_gateway_config)?;
    let identity = config.identity.clone();
    let gateway = Box::pin(serve_proxy(file, config, &[], stop.clone()));
    run_restartable("egress-gateway", &identity, &stop, gateway).await
}

fn format_network_policy(peers: &[String]) -> String {
    let rule = |cidr| format!("    - {{to: [{{ipBlock: {{cidr: \"{cidr}\"}}}}], ports: [{{port: 15443}}]}}\n");
    let rules: String = peers.iter().map(rule).collect();
    format!("{NETWORK_POLICY}{rules}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn network_policy_leaves_the_cluster_only_for_peers() {
        let documents = mesh::yaml::read_documents(&format_network_policy(&["2001:db8::/32".to_owned()])).unwrap();
        let peer = json!({"to": [{"ipBlock": {"cidr": "2001:db8::/32"}}], "ports": [{"port": 15443}]});
        let expected = json!([{"to": [{"namespaceSelector": {}}]}, peer]);
        assert_eq!(documents[0].value()["spec"]["egress"], expected);
    }
}
