//! Recognizes the mesh that a document was written for. Deterministic, no I/O.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

/// A mesh to migrate from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum SourceMesh {
    AppMesh,
    Cilium,
    Consul,
    Istio,
    Linkerd,
    Smi,
}

/// The domains of each mesh's API groups, labels and annotations.
const DOMAINS: [(&str, SourceMesh); 8] = [
    ("appmesh.k8s.aws", SourceMesh::AppMesh),
    ("cilium.io", SourceMesh::Cilium),
    ("io.cilium", SourceMesh::Cilium),
    ("consul.hashicorp.com", SourceMesh::Consul),
    ("istio.io", SourceMesh::Istio),
    ("linkerd.io", SourceMesh::Linkerd),
    ("smi-spec.io", SourceMesh::Smi),
    ("openservicemesh.io", SourceMesh::Smi),
];

impl SourceMesh {
    /// Goes by the API group, because the meshes use the same names for different kinds.
    #[must_use]
    pub fn detect(document: &Value) -> Option<Self> {
        match document["apiVersion"].as_str() {
            Some(version) => Self::from_key(version),
            None if document["Kind"].is_string() => Some(Self::Consul),
            None if document["meshName"].is_string() => Some(Self::AppMesh),
            None => None,
        }
    }

    /// The owner of an `apiVersion`, label or annotation.
    pub(crate) fn from_key(key: &str) -> Option<Self> {
        let prefix = key.split('/').next()?;
        DOMAINS.into_iter().find_map(|(domain, mesh)| {
            let rest = prefix.strip_suffix(domain)?;
            (rest.is_empty() || rest.ends_with('.')).then_some(mesh)
        })
    }
}

impl fmt::Display for SourceMesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AppMesh => "App Mesh",
            Self::Cilium => "Cilium",
            Self::Consul => "Consul",
            Self::Istio => "Istio",
            Self::Linkerd => "Linkerd",
            Self::Smi => "SMI",
        })
    }
}
