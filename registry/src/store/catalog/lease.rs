//! The leases that proxies and gateways hold. They are stored in the log, so their fields never change.
//! Deterministic, no I/O.

use std::{fmt, net::IpAddr};

use mesh::{
    identity::SpiffeId,
    model::{
        ClusterId, EndpointId, EndpointState, Gateway, GatewayId, Labels, Namespace, NodeId, Port, ServiceAccount,
        ServiceName, WorkloadId, Zone,
    },
};
use serde::{Deserialize, Serialize};

/// Identifies the workload or gateway that holds a lease.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LeaseHolderId {
    Workload(WorkloadId),
    Gateway(GatewayId),
}

impl fmt::Display for LeaseHolderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Workload(id) => write!(f, "workload {id}"),
            Self::Gateway(id) => write!(f, "gateway {id}"),
        }
    }
}

/// A workload's registration, as sent by its agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadLease {
    /// The workload's ID, stable across proxy restarts.
    pub id: WorkloadId,
    /// The namespace, account and identity come from the certificate.
    pub namespace: Namespace,
    pub service_account: ServiceAccount,
    pub identity: SpiffeId,
    /// The workload's cluster, which determines the network that it is on.
    pub cluster: ClusterId,
    /// The workload's failure domain.
    pub zone: Zone,
    /// The address of the workload's inbound proxy.
    pub address: IpAddr,
    pub inbound_port: u16,
    /// The services that the workload serves; empty for a pure client.
    pub services: Vec<WorkloadService>,
    /// The state that the workload reports.
    pub state: EndpointState,
    pub labels: Labels,
    /// Load balancing weight, 1 to 1000.
    pub weight: u32,
    /// Capacity in requests per second; 0 if not declared.
    pub capacity_rps: u32,
    /// The hostname for per-endpoint DNS names; may be empty.
    pub hostname: String,
    /// The registry node that holds the registration stream.
    pub holder: NodeId,
}

/// A service that a workload serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadService {
    /// The service's name, in the workload's namespace.
    pub name: ServiceName,
    pub ports: Vec<Port>,
    /// Whether the service is headless: its name resolves to endpoints instead of a virtual IP.
    pub headless: bool,
    /// The endpoint's ID: unique in the mesh, chosen by the proposer and kept across reattachments.
    pub endpoint: EndpointId,
}

/// A gateway and the node that holds its stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayLease {
    pub gateway: Gateway,
    /// The registry node that holds the registration stream.
    pub holder: NodeId,
}
