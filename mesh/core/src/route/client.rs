//! The client that routes are selected for. Deterministic, no I/O.

use crate::{
    model::{Labels, Namespace},
    rules::MatchScope,
};

/// The client attributes that rules can match on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClientAttributes {
    /// `None` if unspecified, as in an operator's query.
    pub namespace: Option<Namespace>,
    pub labels: Labels,
}

impl ClientAttributes {
    /// Returns a sample client without labels.
    pub(super) fn in_namespace(namespace: Option<&Namespace>) -> Self {
        let (namespace, labels) = (namespace.cloned(), Labels::default());
        Self { namespace, labels }
    }

    /// Whether a match with this scope applies to the client's traffic to `port`.
    pub(super) fn matches_scope(&self, scope: &MatchScope, port: u16) -> bool {
        // Port 0 marks a match that never applies.
        scope.port.is_none_or(|named| named == port && named != 0)
            && (scope.namespace.is_none() || scope.namespace == self.namespace)
            && self.labels.has_all(&scope.labels)
    }

    /// Whether an object that is exported to these namespaces (`None` for all) applies to this client.
    pub(super) fn is_in_namespaces(&self, clients: Option<&Vec<Namespace>>) -> bool {
        clients.is_none_or(|all| self.namespace.as_ref().is_some_and(|own| all.contains(own)))
    }
}
