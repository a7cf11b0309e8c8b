//! Facts about the old mesh that its manifests do not contain. Deterministic, no I/O.

use std::{collections::BTreeMap, str::FromStr};

use crate::names::{AccountRef, ServiceRef};

/// The user's answers to what no manifest says.
#[derive(Clone, Debug, Default)]
pub struct MigrateOptions {
    /// The namespace of objects that name none. Default: `default`.
    pub namespace: Option<String>,
    /// The region in which the output will be applied.
    pub region: Option<String>,
    /// Whether the input is all that a cluster has, so that a missing object was not merely left out.
    pub is_whole_cluster: bool,
    /// If this is unknown, converters of access policies assume `Deny` and say so.
    pub default_policy: Option<DefaultPolicy>,
    /// Linkerd's `clusterNetworks`, as CIDR blocks.
    pub cluster_networks: Vec<String>,
    /// The services behind names that are not Kubernetes host names.
    pub services: BTreeMap<String, ServiceRef>,
    /// The service accounts behind the old mesh's identities.
    pub accounts: BTreeMap<String, AccountRef>,
    /// The regions behind the old mesh's datacenters, peers and clusters.
    pub regions: BTreeMap<String, String>,
    /// Regular expressions that no policy can express, each with a value to allow in its place.
    pub regex_values: Vec<(String, String)>,
    /// The values of CloudFormation's parameters, attributes and imports.
    pub parameters: BTreeMap<String, String>,
}

/// What the old mesh does with a request that no policy covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultPolicy {
    Allow,
    /// Allows every caller with a mesh identity.
    Authenticated,
    /// Allows callers from this cluster with a mesh identity.
    ClusterAuthenticated,
    /// Allows callers from this cluster.
    ClusterUnauthenticated,
    Deny,
}

impl FromStr for DefaultPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "allow" | "all-unauthenticated" | "audit" => Ok(Self::Allow),
            "all-authenticated" => Ok(Self::Authenticated),
            "cluster-authenticated" => Ok(Self::ClusterAuthenticated),
            "cluster-unauthenticated" => Ok(Self::ClusterUnauthenticated),
            "deny" => Ok(Self::Deny),
            _ => Err(format!("{text:?} is not allow, deny or a default policy of Linkerd")),
        }
    }
}
