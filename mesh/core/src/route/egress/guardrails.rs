//! The egress guardrails of one client: a limit on what all other egress objects can allow. Deterministic, no I/O.

use std::sync::Arc;

use super::{canonicalize_host, entries::ServiceEntries};
use crate::{
    model::{ObjectId, ServiceName, Timestamp},
    route::ClientAttributes,
    rules::{EgressPolicySpec, ParsedObject, Spec, access::is_root_namespace},
    view::View,
};

/// The EgressPolicies that a client's namespace cannot loosen. Each of them must allow a destination.
#[derive(Clone, Debug, Default)]
pub(in crate::route) struct EgressGuardrails {
    /// Oldest first.
    policies: Vec<Arc<ParsedObject>>,
    /// The ServiceEntries of the root namespaces, which have the same authors as the guardrails.
    root_entries: ServiceEntries,
}

impl EgressGuardrails {
    pub(in crate::route) fn compile(view: &View, client: &ClientAttributes) -> Self {
        let egress = view.guardrails().filter(|it| matches!(it.rule, Spec::Egress(_)));
        let mut policies: Vec<_> = egress.cloned().collect();
        if let Some(namespace) = &client.namespace {
            policies.retain(|it| view.find_exception(it, namespace).is_none());
        }
        if policies.is_empty() {
            return Self::default();
        }
        policies.sort_by(|one, other| one.creation_order().cmp(&other.creation_order()));
        let mut entries: Vec<_> = view.local_objects_of("ServiceEntry").collect();
        entries.retain(|it| is_root_namespace(it.object.id.namespace()));
        entries.sort_by_key(|it| it.creation_order());
        let root_entries = ServiceEntries::compile(view, &entries, client);
        Self { policies, root_entries }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    fn specs(&self) -> impl Iterator<Item = (&ObjectId, &EgressPolicySpec)> {
        self.policies.iter().filter_map(|parsed| match &parsed.rule {
            Spec::Egress(egress) => Some((&parsed.object.id, egress)),
            _ => None,
        })
    }

    /// The required gateway, and the guardrail that names it.
    pub(in crate::route) fn gateway(&self) -> Option<(&ObjectId, &ServiceName)> {
        self.specs().find_map(|(id, it)| Some((id, it.gateway.as_ref()?)))
    }

    /// The error is the guardrail that denies the destination.
    pub(in crate::route) fn check_allowed(&self, host: &str, port: u16, now: Timestamp) -> Result<(), &ObjectId> {
        match self.specs().find(|(_, it)| it.denies && !it.grants(host, port, now)) {
            Some((id, _)) if self.root_entries.find(&canonicalize_host(host), port).is_none() => Err(id),
            _ => Ok(()),
        }
    }

    /// Whether a root namespace wrote the entry for a host, or an equal one, so that its endpoints need no further check.
    pub(super) fn trusts_entry(&self, entries: &ServiceEntries, host: &str, port: u16) -> bool {
        let root = self.root_entries.find(host, port);
        entries.is_from_root(host, port) || root.is_some() && root == entries.find(host, port)
    }
}
