//! How an endpoint is reached: through its proxy, or directly if it has none.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use serde::{Deserialize, Serialize};

use super::is_virtual_address;

/// How clients connect to an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum EndpointTransport {
    /// Mutual TLS to the endpoint's inbound proxy.
    #[default]
    MutualTls,
    /// Plain text or ordinary TLS to the application, which has no proxy. Nothing verifies the endpoint's `identity`,
    /// and no access policy is enforced. Only clients in the endpoint's cluster can reach it.
    Direct(Arc<DirectTarget>),
}

impl EndpointTransport {
    /// The name shown to operators: `mtls`, `tls` or `plaintext`.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::MutualTls => "mtls",
            Self::Direct(target) if target.tls.is_some() => "tls",
            Self::Direct(_) => "plaintext",
        }
    }
}

/// The application behind an endpoint without a proxy. Stored in the catalog, so its fields must never change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DirectTarget {
    /// The application's port for each service port that the endpoint serves.
    pub ports: BTreeMap<u16, u16>,
    /// `None` for plain text.
    pub tls: Option<DirectTls>,
    pub source: DirectSource,
}

impl DirectTarget {
    /// The application's port for a service port; `None` if the endpoint does not serve it.
    #[must_use]
    pub fn port(&self, service_port: u16) -> Option<u16> {
        self.ports.get(&service_port).copied()
    }
}

/// Ordinary TLS to an endpoint without a proxy. The client presents no certificate.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DirectTls {
    /// The SNI, and the name that the server's certificate must have.
    pub server_name: Box<str>,
    /// Path of the CA certificates on the client proxy's file system. Defaults to the system roots.
    pub roots: Option<Box<str>>,
}

/// What declares an endpoint without a proxy. Stored by position, so add variants only at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DirectSource {
    /// A Kubernetes EndpointSlice: a pod without a sidecar, or a hand-written address.
    #[default]
    EndpointSlice,
    /// An Istio WorkloadEntry.
    WorkloadEntry,
}

impl DirectSource {
    /// The kind of the declaring object.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::EndpointSlice => "EndpointSlice",
            Self::WorkloadEntry => "WorkloadEntry",
        }
    }
}

/// Checks the address of an endpoint without a proxy.
///
/// # Errors
/// Fails for an address that would lead a client to its own host or link, or back into the mesh.
pub fn check_direct_address(address: IpAddr) -> Result<(), String> {
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    let is_local = address.is_unspecified() || address.is_loopback();
    if is_special || is_local || address.is_multicast() || is_virtual_address(address) {
        return Err(format!(
            "{address} is a loopback, link-local or other special address; use the one at which clients reach the workload"
        ));
    }
    Ok(())
}
