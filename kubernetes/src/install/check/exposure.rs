//! Where other regions connect, and whether the federation port is open to more than them.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use kube::{Api, Client, ResourceExt, api::ListParams};
use mesh::identity::system::NAMESPACE;
use serde_json::json;

use super::finding::{CheckResult, CheckSeverity, InstallFinding};
use crate::{
    cluster::{ServiceExposure, find_service_exposure, with_api_timeout},
    install::values::ChartValues,
};

/// The annotation that preceded `spec.loadBalancerSourceRanges`.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// Nodes of one cluster are configured alike, so a sample shows whether they have public addresses.
const NODES_MAX: u32 = 50;

pub(super) async fn check_external_services(client: &Client) -> CheckResult {
    let services = Api::<Service>::namespaced(client.clone(), NAMESPACE);
    let gateway = with_api_timeout(services.get("isthmus-gateway")).await?;
    let federation = with_api_timeout(services.get("isthmus-federation")).await?;
    let mut findings = vec![
        check_external_address("gateway", &gateway),
        check_external_address("federation", &federation),
    ];
    findings.extend(check_load_balancer_sources(&federation));
    if has_type(&federation, "NodePort") {
        let nodes = Api::<Node>::all(client.clone());
        findings.extend(
            match with_api_timeout(nodes.list(&ListParams::default().limit(NODES_MAX))).await {
                Ok(nodes) => check_node_addresses(&nodes.items),
                Err(error) => Some(InstallFinding::unknown("exposure", &error)),
            },
        );
    }
    Ok(findings)
}

/// The warning that `isthmus check` will give if these values open the federation port to everybody.
#[must_use]
pub fn warn_about_open_federation_port(values: &ChartValues) -> Option<InstallFinding> {
    let values = &values.as_json()["federation"]["service"];
    let service = json!({
        "metadata": {"annotations": values["annotations"]},
        "spec": {"type": values["type"], "loadBalancerSourceRanges": values["loadBalancerSourceRanges"]},
    });
    check_load_balancer_sources(&serde_json::from_value(service).ok()?)
}

fn has_type(service: &Service, kind: &str) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some(kind)
}

/// Reports the address at which other regions reach a Service.
fn check_external_address(check: &'static str, service: &Service) -> InstallFinding {
    let seen = match find_service_exposure(service) {
        Some(ServiceExposure::Address(address)) => format!("other regions connect to {address}"),
        Some(ServiceExposure::NodePort(port)) => format!("other regions connect to port {port} of the nodes"),
        Some(ServiceExposure::ClusterIp(address)) => {
            format!("other regions connect to the cluster IP {address}; if they cannot, set {check}.advertise")
        }
        None => {
            let next = format!("wait, or add to isthmus install: --set {check}.service.type=NodePort");
            let seen = "the load balancer has no address yet";
            return InstallFinding::new(CheckSeverity::Warning, check, seen, next);
        }
    };
    InstallFinding::ok(check, seen)
}

fn check_load_balancer_sources(service: &Service) -> Option<InstallFinding> {
    if !has_type(service, "LoadBalancer") || has_source_ranges(service) || is_internal(service) {
        return None;
    }
    let seen = "the load balancer of Service isthmus-federation opens port 15016 to everybody";
    let next = "allow only your peers with --set 'federation.service.loadBalancerSourceRanges=[\"CIDR\"]', or make it \
                internal with federation.service.annotations";
    Some(InstallFinding::new(CheckSeverity::Warning, "exposure", seen, next))
}

fn has_source_ranges(service: &Service) -> bool {
    let listed = service
        .spec
        .iter()
        .flat_map(|spec| spec.load_balancer_source_ranges.iter().flatten());
    let mut ranges: Vec<_> = listed.map(String::as_str).collect();
    if let (true, Some(annotated)) = (ranges.is_empty(), service.annotations().get(SOURCE_RANGES)) {
        ranges.extend(annotated.split(',').filter(|range| !range.trim().is_empty()));
    }
    !ranges.is_empty() && !ranges.iter().any(|range| range.trim().ends_with("/0"))
}

/// Whether a load balancer is internal: by its addresses if it has any, otherwise by its provider's annotation.
fn is_internal(service: &Service) -> bool {
    let ingress = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let addresses: Vec<_> = ingress
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ip.as_deref())
        .collect();
    if !addresses.is_empty() && addresses.into_iter().all(is_private) {
        return true;
    }
    service.annotations().iter().any(|(key, value)| {
        let value = value.to_lowercase();
        let is_switch = key.ends_with("-internal") || key.ends_with("-internal-load-balancer");
        let is_kind = key.ends_with("-type") || key.ends_with("-scheme");
        (is_switch && ["true", "0.0.0.0/0"].contains(&value.as_str()))
            || (is_kind && ["internal", "intranet", "private"].contains(&value.as_str()))
    })
}

fn is_private(address: &str) -> bool {
    match address.parse() {
        // The second range is 100.64.0.0/10, from RFC 6598.
        Ok(IpAddr::V4(address)) => address.is_private() || matches!(address.octets(), [100, 64..128, ..]),
        Ok(IpAddr::V6(address)) => address.is_unique_local(),
        Err(_) => false,
    }
}

/// A node port is open to every client that can reach a node.
fn check_node_addresses(nodes: &[Node]) -> Option<InstallFinding> {
    let statuses = nodes.iter().filter_map(|node| node.status.as_ref());
    let mut addresses = statuses.flat_map(|status| status.addresses.iter().flatten());
    let public = addresses.find(|one| one.type_ == "ExternalIP" && !is_private(&one.address))?;
    let seen = format!(
        "a node port opens port 15016 on public addresses such as {}",
        public.address
    );
    let next = "make sure that the nodes' firewall allows only your peers";
    Some(InstallFinding::new(CheckSeverity::Warning, "exposure", seen, next))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::finding::testing::*, *};

    #[test]
    fn missing_external_address_is_reported() {
        let service = |kind: &str, ingress: Value| {
            parse_test_object::<Service>(json!({
                "metadata": {},
                "spec": {"type": kind, "ports": [{"port": 15443, "nodePort": 30443}]},
                "status": {"loadBalancer": {"ingress": ingress}},
            }))
        };
        let balanced = service("LoadBalancer", json!([{"ip": "192.0.2.1"}]));
        assert_finding(
            &check_external_address("gateway", &balanced),
            CheckSeverity::Ok,
            "other regions connect to 192.0.2.1:15443",
            "",
        );
        let opened = service("NodePort", Value::Null);
        assert_finding(
            &check_external_address("gateway", &opened),
            CheckSeverity::Ok,
            "other regions connect to port 30443 of the nodes",
            "",
        );
        let pending = service("LoadBalancer", Value::Null);
        let next = "--set gateway.service.type=NodePort";
        assert_finding(
            &check_external_address("gateway", &pending),
            CheckSeverity::Warning,
            "the load balancer has no address yet",
            next,
        );
    }

    #[test]
    fn install_warns_until_the_federation_port_is_restricted() {
        for (assignment, warns) in [
            ("nodePort=0", true),
            ("type=ClusterIP", false),
            (r#"loadBalancerSourceRanges=["203.0.113.0/24"]"#, false),
            (r#"loadBalancerSourceRanges=["203.0.113.0/24", "::/0"]"#, true),
            (
                r#"annotations={"networking.gke.io/load-balancer-type": "Internal"}"#,
                false,
            ),
            (
                r#"annotations={"service.beta.kubernetes.io/aws-load-balancer-scheme": "internal"}"#,
                false,
            ),
            (
                r#"annotations={"service.beta.kubernetes.io/aws-load-balancer-scheme": "internet-facing"}"#,
                true,
            ),
            (
                r#"annotations={"service.beta.kubernetes.io/azure-load-balancer-internal": "true"}"#,
                false,
            ),
            (
                r#"annotations={"service.beta.kubernetes.io/azure-load-balancer-internal": "false"}"#,
                true,
            ),
            (
                r#"annotations={"service.beta.kubernetes.io/load-balancer-source-ranges": "10.0.0.0/8"}"#,
                false,
            ),
        ] {
            let mut values = ChartValues::default();
            values.set(&format!("federation.service.{assignment}")).unwrap();
            assert_eq!(
                warn_about_open_federation_port(&values).is_some(),
                warns,
                "{assignment}"
            );
        }
    }

    #[test]
    fn only_public_addresses_are_open_to_everybody() {
        for (address, warns) in [
            ("192.0.2.1", true),
            ("2001:db8::1", true),
            ("172.18.0.9", false),
            ("fd00::1", false),
        ] {
            let status = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
            let service =
                parse_test_object(json!({"metadata": {}, "spec": {"type": "LoadBalancer"}, "status": status}));
            assert_eq!(check_load_balancer_sources(&service).is_some(), warns, "{address}");
            let status = json!({"addresses": [{"type": "ExternalIP", "address": address}]});
            let node = parse_test_object(json!({"metadata": {}, "status": status}));
            assert_eq!(check_node_addresses(&[node]).is_some(), warns, "{address}");
        }
    }
}
