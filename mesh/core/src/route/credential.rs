//! Decides which proxies may use the Secret that a DestinationRule names. Deterministic, no I/O.

use super::client::ClientAttributes;
use crate::{
    rules::{TlsCredential, access::is_root_namespace},
    view::View,
};

/// The kind of proxy that originates TLS.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CredentialUser {
    /// Needs a rule of its own namespace that selects it.
    Sidecar,
    /// Needs a rule of its own namespace or of a root namespace.
    Gateway,
}

impl CredentialUser {
    /// The rule must be one of this region: neither a peer nor a server's owner may choose among a client's keys.
    #[must_use]
    pub fn may_use(self, view: &View, client: &ClientAttributes, credential: &TlsCredential) -> bool {
        let owner = &credential.rule_namespace;
        let local = view.local_object("DestinationRule", owner, &credential.rule_name);
        let Some(rule) = local.and_then(|it| it.rule.destination_rule()) else {
            return false;
        };
        let is_entitled = match self {
            Self::Sidecar => !rule.workloads.is_empty() && client.uses_rule(owner, rule),
            Self::Gateway => client.namespace.as_ref() == Some(owner) || is_root_namespace(owner),
        };
        is_entitled && rule.credentials().any(|it| it == credential)
    }
}
