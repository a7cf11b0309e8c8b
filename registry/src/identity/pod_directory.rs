//! What a registry node knows about the pods of its Kubernetes cluster. Each node watches the API server by itself, and
//! nothing of this is stored or replicated.

use std::net::IpAddr;

use mesh::model::{Labels, Namespace, ServiceAccount};
use proto::registry::v1 as pb;
use thiserror::Error;
use tokio::sync::watch;

/// Looks up pods in a local copy of the cluster's state, which may be behind the API server. No call waits.
pub trait PodDirectory: Send + Sync + 'static {
    /// The pod that has an address. Never one that has finished or is on the host network.
    fn pod_by_address(&self, address: IpAddr) -> Result<Option<ClusterPod>, PodDirectoryError>;
    /// A pod that has not finished, with the Services whose EndpointSlices list it.
    fn pod_by_name(&self, namespace: &Namespace, name: &str) -> Result<Option<PodSnapshot>, PodDirectoryError>;
    /// Notifies whenever the result of [`Self::pod_by_name`] may have changed.
    fn watch_pod(&self, namespace: &Namespace, name: &str) -> watch::Receiver<()>;
    /// The addresses for which [`Self::pod_by_address`] finds a pod.
    fn list_addresses(&self) -> Result<Vec<IpAddr>, PodDirectoryError> {
        Err(PodDirectoryError::NotSynced)
    }
    /// Whether an address is the cluster IP of a Service.
    fn is_cluster_ip(&self, _address: IpAddr) -> Result<bool, PodDirectoryError> {
        Ok(false)
    }
    /// Whether an address is that of a node.
    fn is_node_address(&self, _address: IpAddr) -> Result<bool, PodDirectoryError> {
        Ok(false)
    }
    /// Whether the copy is complete and the API server is reachable.
    fn is_current(&self) -> bool {
        true
    }
}

/// A pod of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterPod {
    pub namespace: Namespace,
    pub name: String,
    pub service_account: ServiceAccount,
    pub labels: Labels,
    /// One address per IP family, the primary one first. Empty until the kubelet reports them.
    pub addresses: Vec<IpAddr>,
    pub has_sidecar: bool,
    pub is_terminating: bool,
}

/// A pod and its Services at one moment.
#[derive(Clone, Debug, PartialEq)]
pub struct PodSnapshot {
    pub pod: ClusterPod,
    pub version: pb::ObservedVersion,
    pub memberships: pb::PodMemberships,
    /// `None` while the NetworkPolicies have not been read.
    pub open_ports: Option<pb::OpenPorts>,
}

/// Why the directory cannot tell whether a pod exists.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum PodDirectoryError {
    #[error("the registry node has not yet read the cluster's pods")]
    NotSynced,
    /// Holds the resource's name in RBAC rules.
    #[error("the registry is not allowed to list and watch {0}; upgrade the Helm chart")]
    Forbidden(&'static str),
}
