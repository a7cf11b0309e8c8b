//! Authenticates pods by their service account token instead of a join token. The service account alone determines the
//! identity. Pure, except for calls through [`PodAuthenticator`].

use futures_util::future::BoxFuture;
use mesh::{
    identity::{SystemRole, system},
    model::{Namespace, ServiceAccount},
};
use thiserror::Error;

use crate::store::catalog::TokenGrant;

#[doc(hidden)]
pub use crate::compat::authority_pods::*;

/// Verifies pod identities with the Kubernetes API server.
pub trait PodAuthenticator: Send + Sync + 'static {
    /// Returns the identity that a service account token belongs to.
    fn whose<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<PodIdentity, PodAuthError>>;
    /// Looks up a pod that a shared proxy may act for: it must exist and have no sidecar. The returned `pod`
    /// distinguishes it from later pods of the same name.
    fn bare<'a>(&'a self, namespace: &'a Namespace, name: &'a str) -> BoxFuture<'a, Result<PodIdentity, PodAuthError>>;
}

/// A Kubernetes service account and, optionally, a pod that uses it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodIdentity {
    pub namespace: Namespace,
    pub service_account: ServiceAccount,
    /// The pod that the token is bound to; `None` for a manually created token.
    pub pod: Option<String>,
}

/// Why a pod could not be authenticated.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum PodAuthError {
    /// The token is unknown, expired, or for another audience or subject.
    #[error("{0}")]
    Refused(String),
    /// The API server is unavailable.
    #[error("the cluster's API server cannot check it: {0}")]
    Away(String),
}

impl PodIdentity {
    /// Whether this is a shared proxy, which may act for pods without a sidecar.
    #[must_use]
    pub fn is_shared_proxy(&self) -> bool {
        self.namespace.as_str() == system::NAMESPACE
            && self.service_account.as_str() == system::SHARED_PROXY
            && self.pod.is_some()
    }

    /// The join token grant that is equivalent to this identity.
    #[must_use]
    pub fn grant(&self) -> TokenGrant {
        let is_registry = self.service_account.as_str() == SystemRole::Registry.as_str();
        if self.namespace.as_str() == system::NAMESPACE && is_registry {
            return TokenGrant::Node;
        }
        let is_viewer = self.namespace.as_str() == system::NAMESPACE && self.service_account.as_str() == system::VIEWER;
        let reader = is_viewer
            .then(|| SystemRole::OperatorRead.as_str().parse().ok())
            .flatten();
        TokenGrant::Workload {
            namespace: self.namespace.clone(),
            service_account: reader.unwrap_or_else(|| self.service_account.clone()),
        }
    }
}

/// Whether `word` looks like a service account token. Those are JWTs; join tokens are not.
#[must_use]
pub fn is_pod_token(word: &str) -> bool {
    word.starts_with("eyJ") && word.matches('.').count() == 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_system_namespaces_viewer_account_gets_the_read_role() {
        for (namespace, granted) in [("isthmus-system", "operator-read"), ("shop", "isthmus-viewer")] {
            let holder = PodIdentity {
                namespace: namespace.parse().unwrap(),
                service_account: system::VIEWER.parse().unwrap(),
                pod: None,
            };
            let expected = TokenGrant::Workload {
                namespace: holder.namespace.clone(),
                service_account: granted.parse().unwrap(),
            };
            assert_eq!(holder.grant(), expected);
        }
    }

    #[test]
    fn only_the_registrys_own_account_becomes_a_node() {
        for (namespace, account, is_node) in [
            ("isthmus-system", "registry", true),
            ("isthmus-system", "gateway", false),
            ("shop", "registry", false),
        ] {
            let holder = PodIdentity {
                namespace: namespace.parse().unwrap(),
                service_account: account.parse().unwrap(),
                pod: None,
            };
            assert_eq!(holder.grant() == TokenGrant::Node, is_node, "{namespace}/{account}");
            assert!(!holder.is_shared_proxy(), "{namespace}/{account}");
        }
        assert!(is_pod_token("eyJhbGciOiJSUzI1NiJ9.eyJhdWQiOlsiaXN0aG11cyJdfQ.c2ln"));
        assert!(!is_pod_token("isthmus-workload-v1.eyJ") && !is_pod_token("eyJhbGci"));
    }
}
