//! Compares two versions of a workload's policies, for requests whose attributes are unknown. Deterministic, no I/O.

use std::slice;

use super::{AccessPolicies, NamedPolicy, group_by_target};
use crate::rules::access::{AccessRequest, PolicyAction, UnspecifiedMode};

impl AccessPolicies {
    /// Returns `false` only if these policies allow all that `earlier` allows, of the requests that `call` describes.
    pub(in crate::access) fn may_deny_more(&self, earlier: &Self, call: Option<&AccessRequest<'_>>) -> bool {
        let denies_more = self
            .deny
            .iter()
            .any(|it| !self.is_covered(it, earlier, &earlier.deny, call));
        let asks_more = self.custom.iter().any(|(named, provider)| {
            let mut same = earlier.custom.iter().filter(|it| it.1 == *provider);
            !self.is_covered(named, earlier, &[], call)
                && !same.any(|it| self.is_covered(named, earlier, slice::from_ref(&it.0), call))
        });
        let worst = call.map(|it| it.with_unspecified(UnspecifiedMode::Against));
        let admits_all = |group: &[NamedPolicy]| {
            let mut rules = group.iter().flat_map(|it| &it.policy.rules);
            rules.any(|it| it.is_unconditional()) || worst.is_some_and(|it| self.first_match(group, &it).is_some())
        };
        // A request that was allowed has passed every earlier group, so it is enough to cover one.
        let admits_same = |group: &[NamedPolicy]| {
            group_by_target(&earlier.allow).any(|old| old.iter().all(|it| earlier.is_covered(it, self, group, call)))
        };
        let allows_same = group_by_target(&self.allow).all(|group| admits_all(group) || admits_same(group));
        let allows_all = group_by_target(&self.allow).all(admits_all);
        let accepts_same_tokens = self.issuers.is_empty() == earlier.issuers.is_empty()
            && earlier.issuers.iter().all(|it| self.issuers.contains(it));
        let is_open = allows_all && self.issuers.is_empty() && self.deny.is_empty();
        // Equal rules match other callers once `cluster.local` has another meaning.
        let has_same_callers = call.is_some() || earlier.is_empty() || self.mesh.peers == earlier.mesh.peers;
        let keeps_access = has_same_callers && accepts_same_tokens && allows_same;
        let allows_less = !is_open && !keeps_access;
        denies_more || asks_more || allows_less
    }

    /// Whether the `policies` of `other` match every request that the policy `own` can match.
    fn is_covered(
        &self,
        own: &NamedPolicy,
        other: &Self,
        policies: &[NamedPolicy],
        call: Option<&AccessRequest<'_>>,
    ) -> bool {
        let is_allow = own.policy.action == PolicyAction::Allow;
        let matching = if is_allow {
            UnspecifiedMode::For
        } else {
            UnspecifiedMode::Against
        };
        own.policy.rules.iter().all(|rule| {
            let mut others = policies.iter().flat_map(|it| &it.policy.rules);
            call.is_some_and(|it| !rule.matches(&it.with_unspecified(matching), &self.mesh, is_allow))
                || others.any(|it| it.covers(rule, call, &other.mesh, is_allow))
        })
    }
}
