//! Keeps proxies that cannot use an egress gateway from going around it. For them, the EgressPolicy that names it denies
//! everything, but ServiceEntries and other EgressPolicies would still allow hosts. Deterministic, no I/O.

use mesh::{
    model::{CatalogResource, CatalogUpdate, ConfigObject, Namespace, ResourceKey},
    rules::access::is_root_namespace,
};
use serde_json::Value;

use crate::store::catalog::CatalogState;

const POLICY_KIND: &str = "EgressPolicy";

/// Withholds the objects that allow external hosts from one proxy, while its namespace must use a gateway.
#[derive(Debug)]
pub(crate) struct LegacyEgressFilter {
    namespace: Namespace,
    pub(crate) is_active: bool,
}

impl LegacyEgressFilter {
    pub(crate) fn new(namespace: Namespace) -> Self {
        Self {
            namespace,
            is_active: false,
        }
    }

    /// Follows an update that leads to `state`. Returns whether the proxy needs a snapshot in its place.
    pub(crate) fn observe(&mut self, update: &CatalogUpdate, state: &CatalogState) -> bool {
        let is_policy = |it: &CatalogResource| matches!(it, CatalogResource::Object(it) if it.id.kind() == POLICY_KIND);
        let is_policy_key = |key: &ResourceKey| matches!(key, ResourceKey::Object(id) if id.kind() == POLICY_KIND);
        let was_active = self.is_active;
        if update.full || update.upserts.iter().any(is_policy) || update.removed.iter().any(is_policy_key) {
            self.is_active = must_use_gateway(state, &self.namespace);
        }
        self.is_active != was_active && !update.full
    }
}

/// Turns the objects that allow external hosts into removals.
pub(crate) fn withhold_direct_egress(mut update: CatalogUpdate) -> CatalogUpdate {
    update.upserts.retain(|resource| {
        let CatalogResource::Object(object) = resource else {
            return true;
        };
        let kind = object.id.kind();
        let is_withheld = kind == "ServiceEntry" || kind == POLICY_KIND && !names_gateway(object);
        if is_withheld && !update.full {
            update.removed.push(ResourceKey::Object(object.id.clone()));
        }
        !is_withheld
    });
    update
}

/// The policies of a namespace replace those of the root namespaces.
fn must_use_gateway(state: &CatalogState, namespace: &Namespace) -> bool {
    let policies = state.objects_of_kind(POLICY_KIND);
    let (own, mut inherited): (Vec<_>, Vec<_>) = policies.partition(|it| it.id.namespace() == namespace);
    inherited.retain(|it| own.is_empty() && is_root_namespace(it.id.namespace()));
    own.iter().chain(&inherited).any(names_gateway)
}

fn names_gateway(policy: &ConfigObject) -> bool {
    serde_json::from_str::<Value>(&policy.body).is_ok_and(|policy| !policy["spec"]["gateway"].is_null())
}
