//! SameMesh, an Isthmus kind that names the peers whose workloads `cluster.local` matches in this region's policies.
//! Deterministic, no I/O.

use serde_json::{Value, json};

use super::{ROOT_NAMESPACES, is_root_namespace};
use crate::{
    model::RegionId,
    rules::{ObjectMetadata, SpecField, metadata::wrap_spec},
    spiffe::TrustDomain,
};

/// A parsed SameMesh. The peers of all such objects add up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SameMeshSpec {
    pub peers: Vec<RegionId>,
}

impl SameMeshSpec {
    /// The name of the kind.
    pub const KIND: &str = "SameMesh";
    /// The namespace of the objects that Isthmus writes.
    pub const NAMESPACE: &str = ROOT_NAMESPACES[1];

    /// Builds the object to apply.
    #[must_use]
    pub fn to_object(&self, name: &str) -> Value {
        wrap_spec(Self::KIND, Self::NAMESPACE, name, &json!({"peers": self.peers}))
    }
}

/// Parses a SameMesh, given the whole object.
pub(in crate::rules) fn read_same_mesh(object: &SpecField<'_>, metadata: &ObjectMetadata) -> SameMeshSpec {
    if !is_root_namespace(&metadata.namespace) {
        let namespace = object.get("metadata").get("namespace");
        namespace.reject("is not a root namespace, but a SameMesh applies to the whole region; write isthmus-system");
    }
    let peers = object.get("spec").get("peers").required();
    SameMeshSpec {
        peers: peers.read_items(SpecField::parse),
    }
}

/// The trust domains that `cluster.local` stands for at one workload.
#[derive(Clone, Debug, Default)]
pub(crate) struct MeshDomains {
    /// The workload's trust domain and its aliases. A policy that names one of them matches clients of all.
    pub(crate) aliases: Vec<TrustDomain>,
    /// Peers of the same mesh. A policy that names one of them matches only that peer's clients.
    pub(crate) peers: Vec<TrustDomain>,
}

impl MeshDomains {
    pub(super) fn contains(&self, domain: &str) -> bool {
        self.aliases.iter().chain(&self.peers).any(|own| own.as_str() == domain)
    }
}
