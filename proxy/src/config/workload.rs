//! Parses `[workload]`, the identity and attributes of the application.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use mesh::{
    model::{ClusterId, Namespace, ServiceAccount, WorkloadId, infer_pod_owner},
    ops::ConfigSection,
};

use super::health_check::{ForwardedProbes, HealthCheckKind};
use crate::telemetry::DEPLOYMENT_LABEL;

/// `[workload]`: the application's identity and attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadConfig {
    /// `workload.id`: unique in the mesh and stable across restarts. Required unless `workload.pod` names a Kubernetes
    /// pod, in which case it is derived from the pod name, namespace and cluster.
    pub id: WorkloadId,
    /// `workload.pod`: the name of the Kubernetes pod. Its current labels and EndpointSlices then replace
    /// `workload.labels` and `workload.ready`, if the registry reports them. Default none.
    pub pod: Option<String>,
    /// `workload.namespace`: together with the service account, forms the identity. Required.
    pub namespace: Namespace,
    /// `workload.service_account`. Default `default`, as in Kubernetes.
    pub service_account: ServiceAccount,
    /// `workload.address`: where the cluster's network reaches the inbound listener. Default: the address of
    /// `inbound.listen` or, if that is 0.0.0.0, the machine's current address on its route to the registry.
    pub address: Option<IpAddr>,
    /// `workload.hostname`: this endpoint's DNS label in headless services. Default: derived from the address.
    pub hostname: String,
    /// `workload.weight`: relative load balancing weight, 1 to 1000. Default 100.
    pub weight: u32,
    /// `workload.capacity_rps`: requests per second that the workload can handle; the excess is redirected to other
    /// endpoints. Default 0, which means unlimited.
    pub capacity_rps: u32,
    /// `[workload.labels]`: arbitrary key-value pairs. Default: none, except that a pod gets a label with its
    /// Deployment's name.
    pub labels: BTreeMap<String, String>,
    /// `workload.ports`: named application ports that a ServiceSelector can target. Default none.
    pub ports: BTreeMap<String, u16>,
    /// `workload.ready`: readiness checks for label-selected services, all of which must pass: `http:8080/healthz`,
    /// `tcp:9090` or `grpc:9090/SERVICE`. Default: a TCP check of the service's port.
    pub ready: Vec<(HealthCheckKind, SocketAddr)>,
    /// `workload.asked`: Kubernetes probes and hooks that are forwarded to the application through `/application/…` on
    /// `admin.ready`, in the same format as `ready`. Default none.
    pub asked: ForwardedProbes,
}

impl WorkloadConfig {
    /// Reads the `[workload]` table. Records an error and returns `None` if a required value is missing or invalid.
    pub(super) fn read(section: &ConfigSection, cluster: Option<&ClusterId>) -> Option<Self> {
        let namespace = section.required("namespace");
        let pod: Option<String> = section.optional("pod");
        let id = match &pod {
            Some(pod) => cluster.and_then(|cluster| Some(WorkloadId::for_pod(cluster, namespace.as_ref()?, pod))),
            None => section.required("id"),
        };
        let account = section.optional("service_account");
        let address: Option<String> = section.optional("address");
        let address = address.and_then(|text| {
            let parsed = text.parse::<IpAddr>();
            let unusable = |ip: &IpAddr| ip.is_unspecified() || ip.is_multicast();
            if parsed.as_ref().map_or(true, unusable) {
                let advice = "write for example \"10.0.0.5\"";
                let error = format!("{text:?} is not an address that others could reach; {advice}");
                section.add_error("address", error);
            }
            parsed.ok()
        });
        let hostname: String = section.get_or("hostname", String::new());
        if !hostname.is_empty() && WorkloadId::parse(&hostname).is_err() {
            let error = format!("{hostname:?} is not a DNS label; use lower-case letters, digits and '-'");
            section.add_error("hostname", error);
        }
        let weight = section.get_or("weight", 100);
        if !(1..=1000).contains(&weight) {
            section.add_error("weight", format!("{weight} is not from 1 to 1000"));
        }
        let labels = section.get_or("labels", BTreeMap::new());
        let capacity_rps = section.get_or("capacity_rps", 0);
        let ports = section.get_or("ports", BTreeMap::new());
        let host = address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let checks = |key: &str| {
            let given: Vec<String> = section.get_or(key, Vec::new());
            let read = given.into_iter().filter_map(|text| {
                let check = HealthCheckKind::parse(&text, host);
                if check.is_none() {
                    let error =
                        "is not a probe; write http:8080/healthz, https:8443/healthz, tcp:9090 or grpc:9090/SERVICE";
                    section.add_error(key, format!("{text:?} {error}"));
                }
                Some((text, check?))
            });
            read.collect::<Vec<_>>()
        };
        let ready = checks("ready").into_iter().map(|(_, check)| check).collect();
        let asked = checks("asked").into_iter().collect();
        section.finish_section();
        let mut workload = Self {
            id: id?,
            pod: pod.clone(),
            namespace: namespace?,
            service_account: account.or_else(|| ServiceAccount::parse("default").ok())?,
            address,
            hostname,
            weight,
            capacity_rps,
            labels,
            ports,
            ready,
            asked,
        };
        workload.add_deployment_label(pod.as_deref().unwrap_or_default());
        Some(workload)
    }

    /// Adds the label with the pod's Deployment name, which Istio tooling uses to identify the workload.
    pub(crate) fn add_deployment_label(&mut self, pod: &str) {
        if let Some(owner) = infer_pod_owner(pod) {
            let label = self.labels.entry(DEPLOYMENT_LABEL.to_owned());
            label.or_insert_with(|| owner.to_owned());
        }
    }
}
