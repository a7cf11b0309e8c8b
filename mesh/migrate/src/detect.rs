//! Recognizes the mesh that a document was written for. Deterministic, no I/O.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::cloud_formation::has_mesh_resources;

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
const DOMAINS: [(&str, SourceMesh); 9] = [
    ("appmesh.k8s.aws", SourceMesh::AppMesh),
    ("cilium.io", SourceMesh::Cilium),
    ("io.cilium", SourceMesh::Cilium),
    ("consul.hashicorp.com", SourceMesh::Consul),
    ("istio.io", SourceMesh::Istio),
    ("istio-injection", SourceMesh::Istio),
    ("linkerd.io", SourceMesh::Linkerd),
    ("smi-spec.io", SourceMesh::Smi),
    ("openservicemesh.io", SourceMesh::Smi),
];

/// A resource of the API also has its parents' names, so children come first.
pub(crate) const APP_MESH_KINDS: [&str; 8] = [
    "route",
    "gatewayRoute",
    "virtualNode",
    "virtualService",
    "virtualRouter",
    "virtualGateway",
    "backendGroup",
    "mesh",
];

/// Recognizes a template, the input of `aws appmesh create-*` with or without names, and the output of `describe-*`.
fn is_app_mesh(document: &Value) -> bool {
    let is_named = |kind: &str| document[format!("{kind}Name")].is_string() || document[kind]["meshName"].is_string();
    let keys = [
        "listeners",
        "backends",
        "provider",
        "httpRoute",
        "http2Route",
        "grpcRoute",
        "tcpRoute",
    ];
    let has_spec = keys.into_iter().any(|key| document["spec"].get(key).is_some());
    has_spec || APP_MESH_KINDS.into_iter().any(is_named) || has_mesh_resources(document)
}

impl SourceMesh {
    /// Uses the API group, because the meshes use the same names for different kinds.
    #[must_use]
    pub fn detect(document: &Value) -> Option<Self> {
        match document["apiVersion"].as_str() {
            Some(version) => Self::from_key(version),
            None if document["Kind"].is_string() || (document["kind"].is_string() && document["name"].is_string()) => {
                Some(Self::Consul)
            }
            None if is_app_mesh(document) => Some(Self::AppMesh),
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
