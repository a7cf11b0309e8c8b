//! Names of services and service accounts. Deterministic, no I/O.

use std::{collections::BTreeMap, fmt, str::FromStr};

use mesh_core::model::{Namespace, ObjectId};
use serde_json::{Value, json};

/// Policies in this namespace apply to the whole region.
pub(crate) const ROOT_NAMESPACE: &str = "isthmus-system";

/// Every workload of this region, and of the peers that are declared the same mesh.
pub(crate) const MESH_PRINCIPALS: &str = "cluster.local/*";

pub(crate) const GATEWAY_API: &str = "gateway.networking.k8s.io";

pub(crate) type LabelMap = BTreeMap<String, String>;

pub(crate) fn is_root_namespace(namespace: &str) -> bool {
    [ROOT_NAMESPACE, "istio-system"].contains(&namespace)
}

pub(crate) fn is_dns_label(text: &str) -> bool {
    Namespace::parse(text).is_ok()
}

/// Whether `labels` has every entry of `selector`.
pub(crate) fn selects(selector: &LabelMap, labels: &LabelMap) -> bool {
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// A service, written `NAME.NAMESPACE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceRef {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl ServiceRef {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        Self { namespace, name }
    }

    /// Parses a Kubernetes host name, such as `pay`, `pay.shop` or `pay.shop.svc.cluster.local`.
    pub(crate) fn from_host(host: &str, own_namespace: &str) -> Option<Self> {
        let labels: Vec<&str> = host.trim_end_matches('.').split('.').collect();
        let (name, namespace) = match labels[..] {
            [name] => (name, own_namespace),
            [name, namespace] | [name, namespace, "svc", ..] => (name, namespace),
            _ => return None,
        };
        (is_dns_label(name) && is_dns_label(namespace)).then(|| Self::new(namespace, name))
    }

    pub(crate) fn host(&self) -> String {
        format!("{self}.svc.cluster.local")
    }

    /// The name of an object in `namespace` that configures this service.
    pub(crate) fn object_name(&self, namespace: &str) -> String {
        if self.namespace == namespace {
            self.name.clone()
        } else {
            self.to_string()
        }
    }

    /// The `route` of a VirtualService rule that sends everything to this service.
    pub(crate) fn route(&self) -> Value {
        json!([{"destination": {"host": self.host()}}])
    }
}

impl fmt::Display for ServiceRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.name, self.namespace)
    }
}

impl FromStr for ServiceRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::from_host(text, "").ok_or_else(|| format!("{text:?} is not SERVICE.NAMESPACE"))
    }
}

/// A service account, written `NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AccountRef {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl AccountRef {
    /// Rejects invalid names: a `*` would be a wildcard in a policy.
    pub(crate) fn new(namespace: &str, name: &str) -> Option<Self> {
        let is_valid = is_dns_label(namespace) && ObjectId::check_name(name).is_ok();
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        is_valid.then_some(Self { namespace, name })
    }

    /// The value for `principals`. Unlike `serviceAccounts`, it does not match the same name in every peer.
    pub(crate) fn principal(&self) -> String {
        format!("cluster.local/ns/{}/sa/{}", self.namespace, self.name)
    }
}

impl FromStr for AccountRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let account = text
            .split_once('/')
            .and_then(|(namespace, name)| Self::new(namespace, name));
        account.ok_or_else(|| format!("{text:?} is not NAMESPACE/ACCOUNT"))
    }
}
