//! The client that routes are selected for. Deterministic, no I/O.

use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::{
    model::{
        ClusterId, Labels, Locality, Namespace,
        place::{is_label_match, place_labels},
    },
    rules::{DestinationRuleSpec, MatchScope, gateway::NamespacedName},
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

    /// Adds the labels of the client's place, for `sourceLabels`. Its own labels win.
    #[doc(hidden)]
    #[must_use]
    pub fn placed_in(&self, locality: &Locality, cluster: &ClusterId) -> Self {
        let place = place_labels(locality, cluster)
            .into_iter()
            .filter(|(key, _)| self.labels.get(key).is_none());
        Self {
            namespace: self.namespace.clone(),
            labels: self.labels.iter().chain(place).collect(),
        }
    }

    fn has_source_labels(&self, scope: &MatchScope) -> bool {
        let mut labels = scope.labels.iter();
        labels.all(|(key, wanted)| {
            self.labels
                .get(key)
                .is_some_and(|actual| is_label_match(key, actual, wanted))
        })
    }

    /// Whether a match with this scope applies to the client's traffic to `port`.
    pub(super) fn matches_scope(&self, scope: &MatchScope, port: u16) -> bool {
        // Port 0 marks a match that never applies.
        scope.port.is_none_or(|named| named == port && named != 0)
            && (scope.namespace.is_none() || scope.namespace == self.namespace)
            && self.has_source_labels(scope)
    }

    /// Whether a match with this scope applies to an ingress, on `port` of an Istio Gateway.
    pub(crate) fn matches_gateway_scope(&self, scope: &MatchScope, gateway: &NamespacedName, port: u16) -> bool {
        let listed = scope.gateways.as_deref();
        let is_named =
            |(namespace, name): &(Namespace, Arc<str>)| (namespace, name) == (&gateway.namespace, &gateway.name);
        listed.is_none_or(|it| it.names.iter().any(is_named))
            && listed
                .map_or(scope.port, |it| it.port)
                .is_none_or(|named| named == port)
            && scope.addresses.is_empty()
            && (scope.namespace.is_none() || scope.namespace == self.namespace)
            && self.has_source_labels(scope)
    }

    /// Whether a DestinationRule of `namespace` is exported to this client and selects it.
    pub(super) fn uses_rule(&self, namespace: &Namespace, rule: &DestinationRuleSpec) -> bool {
        let is_selected = self.namespace.as_ref() == Some(namespace) && self.labels.has_all(&rule.workloads);
        self.is_in_namespaces(rule.clients.as_ref()) && (rule.workloads.is_empty() || is_selected)
    }

    /// Whether an object that is exported to these namespaces (`None` for all) applies to this client.
    pub(super) fn is_in_namespaces(&self, clients: Option<&Vec<Namespace>>) -> bool {
        clients.is_none_or(|all| self.namespace.as_ref().is_some_and(|own| all.contains(own)))
    }
}

/// The current attributes of a client whose labels can change, as a pod's do. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct LiveClient(Arc<ArcSwap<ClientAttributes>>);

impl LiveClient {
    /// The same `Arc` is returned until the labels change.
    #[must_use]
    pub fn load(&self) -> Arc<ClientAttributes> {
        self.0.load_full()
    }

    /// Replaces the labels, and returns whether they changed.
    #[must_use]
    pub fn set_labels(&self, labels: Labels) -> bool {
        let before = self.load();
        let is_changed = before.labels != labels;
        if is_changed {
            let namespace = before.namespace.clone();
            self.0.store(Arc::new(ClientAttributes { namespace, labels }));
        }
        is_changed
    }
}

impl From<ClientAttributes> for LiveClient {
    fn from(client: ClientAttributes) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(client)))
    }
}

impl PartialEq for LiveClient {
    fn eq(&self, other: &Self) -> bool {
        self.load() == other.load()
    }
}
