//! The guardrails of a view, and which of their exceptions are in effect. Deterministic, no I/O.

use std::sync::Arc;

use super::View;
use crate::{
    model::{Namespace, Timestamp},
    rules::{ParsedObject, Spec, guardrail::GuardrailException},
};

impl View {
    /// Returns the view with the guardrail exceptions that are in effect at `now`. A new view grants none. An expiry
    /// counts as a change of the objects, so everything that was compiled from them is compiled again.
    #[must_use]
    pub fn at_time(mut self, now: Timestamp) -> Self {
        let exceptions = self
            .guardrails()
            .filter_map(|it| it.guardrail())
            .flat_map(|it| &it.exceptions);
        let next = exceptions.map(|it| it.expires_at).filter(|at| *at > now).min();
        self.next_exception_expiry = next;
        self
    }

    /// When [`Self::at_time`] must be called again.
    #[must_use]
    pub fn next_exception_expiry(&self) -> Option<Timestamp> {
        self.next_exception_expiry
    }

    /// Iterates over this region's guardrails, by kind and name.
    pub fn guardrails(&self) -> impl Iterator<Item = &Arc<ParsedObject>> {
        self.guardrails.values()
    }

    #[must_use]
    pub fn is_exception_active(&self, exception: &GuardrailException) -> bool {
        self.next_exception_expiry
            .is_some_and(|next| exception.expires_at >= next)
    }

    /// Returns the exception that releases `namespace` from a guardrail for the longest time.
    #[must_use]
    pub fn find_exception<'a>(
        &self,
        policy: &'a ParsedObject,
        namespace: &Namespace,
    ) -> Option<&'a GuardrailException> {
        let exceptions = policy.guardrail()?.exceptions.iter();
        let active = exceptions.filter(|it| it.namespace == *namespace && self.is_exception_active(it));
        active.max_by_key(|it| it.expires_at)
    }

    /// Whether an exception turns a policy off for `namespace`. That is only so for DENY: the other kinds remain the
    /// region's default, which the namespace can then override.
    #[must_use]
    pub fn is_waived(&self, policy: &ParsedObject, namespace: &Namespace) -> bool {
        matches!(policy.rule, Spec::Policy(_)) && self.find_exception(policy, namespace).is_some()
    }

    /// Returns a guardrail that requires mutual TLS in `namespace`.
    pub(crate) fn find_mtls_guardrail(&self, namespace: &Namespace) -> Option<&Arc<ParsedObject>> {
        let mut guardrails = self.guardrails();
        guardrails.find(|it| matches!(it.rule, Spec::PeerMode(_)) && self.find_exception(it, namespace).is_none())
    }

    /// Appends the guardrails for requests to `namespace`, and its exceptions, to the explanation of a verdict.
    #[must_use]
    pub fn explain_with_guardrails(&self, explanation: String, namespace: &Namespace) -> String {
        let inbound = self.guardrails().filter(|it| it.rule.inbound_selector().is_some());
        let notes = inbound.map(|it| match self.find_exception(it, namespace) {
            Some(exception) => format!("guardrail {} has {exception}", it.object.id),
            None => format!("guardrail {} applies", it.object.id),
        });
        let parts = std::iter::once(explanation).filter(|it| !it.is_empty()).chain(notes);
        parts.collect::<Vec<_>>().join("; ")
    }
}
