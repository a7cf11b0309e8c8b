//! The egress guardrails of one client: a limit on what all other egress objects can allow. Deterministic, no I/O.

use std::sync::Arc;

use super::{canonicalize_host, entries::ServiceEntries, list_policies};
use crate::{
    model::{ObjectId, ServiceName, Timestamp},
    route::ClientAttributes,
    rules::{ParsedObject, Spec, access::is_root_namespace},
    view::View,
};

/// The EgressPolicies that a client's namespace cannot loosen. Each of them must allow a destination.
#[derive(Clone, Debug, Default)]
pub(in crate::route) struct EgressGuardrails {
    /// Oldest first.
    pub(super) policies: Vec<Arc<ParsedObject>>,
    /// The ServiceEntries of the root namespaces, which have the same authors as the guardrails.
    root_entries: ServiceEntries,
}

impl EgressGuardrails {
    pub(in crate::route) fn compile(view: &View, client: &ClientAttributes) -> Self {
        let egress = view.guardrails().filter(|it| matches!(it.rule, Spec::Egress(_)));
        let mut policies: Vec<_> = ParsedObject::oldest_first(egress).into_iter().cloned().collect();
        if let Some(namespace) = &client.namespace {
            policies.retain(|it| view.find_exception(it, namespace).is_none());
        }
        if policies.is_empty() {
            return Self::default();
        }
        let mut entries = ParsedObject::oldest_first(view.local_objects_of("ServiceEntry"));
        entries.retain(|it| is_root_namespace(it.object.id.namespace()));
        let root_entries = ServiceEntries::compile(view, &entries, client);
        Self { policies, root_entries }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    /// The required gateway, and the guardrail that names it.
    pub(in crate::route) fn gateway(&self) -> Option<(&ObjectId, &ServiceName)> {
        list_policies(&self.policies).find_map(|(id, it)| Some((id, it.gateway.as_ref()?)))
    }

    /// The error is the guardrail that denies the destination.
    pub(in crate::route) fn check_allowed(&self, host: &str, port: u16, now: Timestamp) -> Result<(), &ObjectId> {
        match list_policies(&self.policies).find(|(_, it)| it.denies && !it.grants(host, port, now)) {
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
