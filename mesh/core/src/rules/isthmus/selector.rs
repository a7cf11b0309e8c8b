//! ServiceSelector, an Isthmus kind that selects a service's workloads by label. In Kubernetes the controller writes
//! one per Service; elsewhere users can. Deterministic, no I/O.

use std::{net::IpAddr, time::Duration};

use crate::{
    model::{ClusterId, Labels, Protocol, ServiceAccount, ServiceName, TopologyHints, check_direct_address},
    rules::{InferencePoolSpec, ObjectMetadata, SpecField},
};

/// Holds a Service's `sessionAffinity`. An annotation, because older proxies cannot read new fields.
pub const SESSION_AFFINITY_ANNOTATION: &str = "kubernetes.isthmus.dev/session-affinity";
/// Holds the `timeoutSeconds` of that affinity.
pub const AFFINITY_SECONDS_ANNOTATION: &str = "kubernetes.isthmus.dev/session-affinity-seconds";
/// Holds a Service's `internalTrafficPolicy`.
pub const INTERNAL_TRAFFIC_POLICY_ANNOTATION: &str = "kubernetes.isthmus.dev/internal-traffic-policy";
/// `"true"` if the Service's endpoints without a sidecar must be called with TLS.
pub const ENDPOINT_TLS_ANNOTATION: &str = "kubernetes.isthmus.dev/endpoint-tls";
/// `"true"` if the Service has no backends, and `accounts` are those of its last pods.
pub const NO_BACKENDS_ANNOTATION: &str = "kubernetes.isthmus.dev/no-backends";
/// Stands in for the selector of a Service that has none, because a ServiceSelector needs one. No pod can match it: the
/// value is not valid in a Kubernetes label.
pub const NO_SELECTOR: (&str, &str) = ("isthmus.dev/selector", "(none)");

/// A parsed ServiceSelector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSelectorSpec {
    pub service: ServiceName,
    /// Labels of the service's workloads, which must be in the object's namespace.
    pub labels: Labels,
    /// The service accounts whose workloads may register as endpoints of the service. Other accounts are rejected.
    pub accounts: Vec<ServiceAccount>,
    /// Whether the name resolves to the endpoints instead of a virtual IP.
    pub headless: bool,
    /// The Service's cluster IPs, at most one per IP family.
    pub cluster_ips: Box<[IpAddr]>,
    /// The cluster in which `cluster_ips` are valid.
    pub cluster: Option<ClusterId>,
    /// The service ports and their target ports.
    pub ports: Vec<SelectedPort>,
    /// `sessionAffinity: ClientIP`: each client keeps using one endpoint.
    pub has_session_affinity: bool,
    /// How long the affinity lasts without traffic; `None` for no limit.
    pub affinity_timeout: Option<Duration>,
    /// `internalTrafficPolicy: Local`: a pod uses only the endpoints on its node.
    pub is_node_local: bool,
    #[doc(hidden)]
    pub topology_hints: Option<Box<TopologyHints>>,
    /// Whether clients must use ordinary TLS for endpoints without a sidecar.
    pub has_endpoint_tls: bool,
    /// Whether the Service has no backends, although it may still list accounts.
    pub is_vacant: bool,
    pub has_personal_data: bool,
}

impl ServiceSelectorSpec {
    /// Selects the members of a pool. It admits no account, so it matches only WorkloadEntries.
    #[doc(hidden)]
    #[must_use]
    pub fn for_pool(pool: &InferencePoolSpec) -> Self {
        let ports = pool.ports.iter().map(|&number| SelectedPort {
            name: format!("{}-{number}", pool.protocol).into(),
            number,
            protocol: pool.protocol,
            target: TargetPort::Number(number),
        });
        Self {
            service: pool.service.clone(),
            labels: pool.labels.clone(),
            accounts: Vec::new(),
            headless: false,
            cluster_ips: Box::default(),
            cluster: None,
            ports: ports.collect(),
            has_session_affinity: false,
            affinity_timeout: None,
            is_node_local: false,
            topology_hints: None,
            has_endpoint_tls: false,
            is_vacant: false,
            has_personal_data: false,
        }
    }

    /// Lists, with commas, the accounts whose names are not labels. Older proxies cannot read those in `accounts`.
    #[doc(hidden)]
    pub const ACCOUNTS_ANNOTATION: &str = "kubernetes.isthmus.dev/long-accounts";

    /// `"true"` if pods declare the Service single-active. Unlike their label, clients see it while there is no endpoint.
    #[doc(hidden)]
    pub const SINGLE_ACTIVE_ANNOTATION: &str = "kubernetes.isthmus.dev/single-active";

    /// The accounts that an unparsed ServiceSelector lists.
    #[doc(hidden)]
    #[must_use]
    pub fn read_accounts(object: &serde_json::Value) -> Vec<ServiceAccount> {
        let listed = object["spec"]["accounts"].as_array().into_iter().flatten();
        let listed = listed.filter_map(|name| ServiceAccount::parse(name.as_str()?).ok());
        let annotation = object["metadata"]["annotations"][Self::ACCOUNTS_ANNOTATION].as_str();
        listed.chain(parse_long_accounts(annotation)).collect()
    }

    /// Whether this describes a Kubernetes Service in `cluster`. The selector of a headless Service names no cluster.
    #[must_use]
    pub fn is_service_in(&self, cluster: &ClusterId) -> bool {
        self.cluster.as_ref().map_or(self.headless, |own| own == cluster)
    }

    /// Whether the Kubernetes Service has pods or hand-written endpoints, ready or not.
    #[must_use]
    pub fn has_backends(&self) -> bool {
        // A Service with neither a selector nor endpoints is vacant, or has no ServiceSelector.
        !self.is_vacant && (!self.accounts.is_empty() || self.labels.get(NO_SELECTOR.0) == Some(NO_SELECTOR.1))
    }

    /// Returns the numeric target port of a service port. `None` if it is unknown or named.
    #[must_use]
    pub fn application_port(&self, port: u16) -> Option<u16> {
        let selected = self.ports.iter().find(|selected| selected.number == port)?;
        match selected.target {
            TargetPort::Number(number) => Some(number),
            TargetPort::Named(_) => None,
        }
    }
}

/// A service port of a ServiceSelector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelectedPort {
    /// The port's name. May be empty.
    pub name: Box<str>,
    /// The port that clients connect to.
    pub number: u16,
    pub protocol: Protocol,
    /// Where the application listens.
    pub target: TargetPort,
}

/// The workload port that a service port forwards to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetPort {
    Number(u16),
    /// A named port of the workload.
    Named(Box<str>),
}

/// Parses a ServiceSelector's `spec`.
pub(in crate::rules) fn read_service_selector(
    spec: &SpecField<'_>,
    own: &ObjectMetadata,
) -> Option<ServiceSelectorSpec> {
    let selector = spec.get("selector").required();
    let labels = selector.labels();
    selector.reject_if_empty("is empty; name a label of the workloads that serve it");
    let mut accounts: Vec<ServiceAccount> = spec.get("accounts").required().read_items(SpecField::parse);
    accounts.extend(parse_long_accounts(
        own.annotations.get(ServiceSelectorSpec::ACCOUNTS_ANNOTATION),
    ));
    let (cluster_ips, cluster) = (spec.get("clusterIPs").items_up_to(2), spec.get("cluster"));
    if !cluster_ips.is_empty() && !cluster.is_some() {
        cluster.reject("is missing; name the cluster that assigned the clusterIPs");
    }
    let ports = spec.get("ports").required();
    ports.reject_if_empty("is empty; a service has at least one port");
    let affinity_seconds = own.annotations.get(AFFINITY_SECONDS_ANNOTATION);
    let hints = own.annotations.get(TopologyHints::ANNOTATION);
    Some(ServiceSelectorSpec {
        service: own.service()?,
        labels,
        accounts,
        headless: spec.get("headless").flag(),
        cluster_ips: cluster_ips.iter().filter_map(read_address).collect(),
        cluster: cluster.parse(),
        ports: ports.read_items(read_port),
        has_session_affinity: own.annotations.get(SESSION_AFFINITY_ANNOTATION) == Some("ClientIP"),
        affinity_timeout: affinity_seconds
            .and_then(|text| text.parse().ok())
            .map(Duration::from_secs),
        is_node_local: own.annotations.get(INTERNAL_TRAFFIC_POLICY_ANNOTATION) == Some("Local"),
        topology_hints: hints.and_then(|text| serde_json::from_str(text).ok()),
        has_endpoint_tls: own.annotations.get(ENDPOINT_TLS_ANNOTATION) == Some("true"),
        is_vacant: own.annotations.get(NO_BACKENDS_ANNOTATION) == Some("true"),
        has_personal_data: false,
    })
}

/// Skips labels, so that registry nodes that ignore the annotation admit the same workloads.
fn parse_long_accounts(annotation: Option<&str>) -> impl Iterator<Item = ServiceAccount> {
    let names = annotation.into_iter().flat_map(|text| text.split(','));
    names.filter_map(|name| ServiceAccount::parse(name).ok().filter(|account| !account.is_label()))
}

fn read_address(item: &SpecField<'_>) -> Option<IpAddr> {
    let address: IpAddr = item.parse()?;
    if check_direct_address(address).is_err() {
        item.reject(format!("{address} cannot be the address of a Service in a cluster"));
    }
    Some(address)
}

fn read_port(item: &SpecField<'_>) -> Option<SelectedPort> {
    let number = item.get("port").required().port();
    let target = item.get("targetPort");
    let target = match target.raw().and_then(serde_json::Value::as_str) {
        Some(name) => Some(TargetPort::Named(name.into())),
        None if target.is_some() => target.port().map(TargetPort::Number),
        None => number.map(TargetPort::Number),
    };
    Some(SelectedPort {
        name: item.get("name").text().unwrap_or_default().into(),
        number: number?,
        protocol: item.get("protocol").parse().unwrap_or(Protocol::Http),
        target: target?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::{ConfigObject, ObjectId, Timestamp};
    use crate::rules::{ParsedObject, Spec, parse_object};

    #[test]
    fn service_selector_parses_a_kubernetes_service() {
        let object = |spec| {
            json!({
                "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector",
                "metadata": {"name": "pay.eu-1", "namespace": "shop"}, "spec": spec,
            })
        };
        let (read_object, findings) = parse_object(&object(json!({
            "selector": {"app": "pay"}, "accounts": ["pay"], "clusterIPs": ["10.96.0.7", "fd00::7"], "cluster": "eu",
            "ports": [{"name": "http", "port": 80, "targetPort": "web"}, {"name": "db", "port": 5432, "protocol": "tcp"}],
        })));
        assert!(findings.is_empty(), "{findings:?}");
        let Some((_, Spec::Selector(selector))) = read_object else {
            panic!("no selector")
        };
        assert_eq!(selector.service.to_string(), "pay.shop");
        let addresses: Vec<_> = selector.cluster_ips.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["10.96.0.7", "fd00::7"]);
        assert_eq!(selector.ports[0].target, TargetPort::Named("web".into()));
        assert_eq!(selector.ports[1].target, TargetPort::Number(5432));
        assert_eq!(
            (selector.ports[0].protocol, selector.ports[1].protocol),
            (Protocol::Http, Protocol::Tcp)
        );

        let (refused, findings) = parse_object(&object(json!({"selector": {}, "accounts": ["Pay"], "ports": []})));
        assert!(refused.is_none() && findings.len() == 3, "{findings:?}");
        for address in [
            "pay",
            "127.0.0.1",
            "169.254.169.254",
            "240.240.1.1",
            "::ffff:10.0.0.1",
            "::",
            "ff02::1",
        ] {
            let spec = json!({"selector": {"app": "pay"}, "accounts": [], "ports": [{"port": 80}], "cluster": "eu", "clusterIPs": [address]});
            let (_, findings) = parse_object(&object(spec));
            assert_eq!(
                (findings.len(), findings[0].path.as_str()),
                (1, "spec.clusterIPs[0]"),
                "{address}"
            );
        }
    }

    #[test]
    fn unknown_fields_in_stored_selector_are_ignored() {
        let body = |selector: &str| {
            format!(
                r#"{{"apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector", "metadata": {{"name": "pay", "namespace": "shop"}},
                "spec": {{"selector": {selector}, "accounts": [], "ports": [{{"port": 80}}], "new": 1}}}}"#
            )
        };
        let ruling = |selector: &str| {
            let id = ObjectId::new("ServiceSelector", "shop".parse().unwrap(), "pay", "eu".parse().unwrap());
            ParsedObject::parse(ConfigObject {
                id: id.unwrap(),
                body: body(selector).into(),
                created_at: Timestamp(1),
                generation: 1,
            })
        };
        assert!(matches!(ruling(r#"{"app": "pay"}"#).rule, Spec::Selector(_)));
        assert_eq!(ruling("7").rule, Spec::Nothing, "an invalid selector is not guessed at");
        let written: serde_json::Value = serde_json::from_str(&body(r#"{"app": "pay"}"#)).unwrap();
        assert!(
            parse_object(&written).0.is_none(),
            "new input with an unknown field is rejected"
        );
    }
}
