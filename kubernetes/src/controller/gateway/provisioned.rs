//! Follows the objects that the controller has created for Gateways, and plans the writes that make them as wanted.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::{StreamExt, stream::SelectAll};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Service, ServiceAccount},
    rbac::v1::{Role, RoleBinding},
};
use kube::{
    Client, ResourceExt,
    core::{ApiResource, DynamicObject},
    runtime::reflector::{ObjectRef, Store},
};
use serde_json::Value;

use super::{
    super::{
        follow::{WatchChangeStream, is_store_synced, reflect_kind},
        objects::{MANAGED_BY, hash_text},
        pending_write::PendingKubeWrite,
    },
    address::is_same_address,
    resources::{GATEWAY_ANNOTATION, HASH_ANNOTATION, INGRESS_LABEL},
};
use crate::discovery::ObjectName;

pub(super) struct ProvisionedObjects {
    /// In the order of creation: a binding needs its Role, and a pod needs all others.
    stores: Vec<(ApiResource, Store<DynamicObject>)>,
    events: SelectAll<WatchChangeStream>,
}

impl ProvisionedObjects {
    pub(super) fn new(client: &Client) -> Self {
        let kinds = [
            ApiResource::erase::<ServiceAccount>(&()),
            ApiResource::erase::<Role>(&()),
            ApiResource::erase::<RoleBinding>(&()),
            ApiResource::erase::<Service>(&()),
            ApiResource::erase::<Deployment>(&()),
        ];
        let labels = format!("{INGRESS_LABEL},{}={}", MANAGED_BY.0, MANAGED_BY.1);
        let (mut stores, mut events) = (Vec::new(), SelectAll::new());
        for kind in kinds {
            let (store, changes) = reflect_kind(client, &kind, &labels);
            stores.push((kind, store));
            events.push(changes);
        }
        Self { stores, events }
    }

    /// Waits until an object has changed. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        if self.events.next().await.is_none() {
            std::future::pending::<()>().await;
        }
    }

    pub(super) fn is_synced(&self) -> bool {
        self.stores.iter().all(|(_, store)| is_store_synced(store))
    }

    pub(super) fn find(&self, kind: &str, name: &ObjectName) -> Option<Arc<DynamicObject>> {
        let (resource, store) = self.stores.iter().find(|(resource, _)| resource.kind == kind)?;
        store.get(&ObjectRef::new_with(&name.name, resource.clone()).within(&name.namespace))
    }

    /// Applies the `wanted` objects that have changed. Deletes the others, unless `is_kept` says otherwise for their
    /// kind and their Gateway's name.
    pub(super) fn plan_writes(
        &self,
        wanted: &[Value],
        is_kept: impl Fn(&str, &ObjectName) -> bool,
    ) -> Vec<PendingKubeWrite> {
        let mut writes = Vec::new();
        for (resource, store) in &self.stores {
            let mut names = BTreeSet::new();
            for object in wanted.iter().filter(|object| object["kind"] == resource.kind) {
                let text = |key: &str| object["metadata"][key].as_str().unwrap_or_default();
                let name = ObjectName::new(text("namespace"), text("name"));
                writes.extend(plan_update(
                    resource,
                    object,
                    self.find(&resource.kind, &name).as_deref(),
                ));
                names.insert(name);
            }
            for held in store.state() {
                let gateway = held.annotations().get(GATEWAY_ANNOTATION);
                let Some((namespace, name)) = gateway.and_then(|gateway| gateway.split_once('/')) else {
                    continue;
                };
                let is_wanted = names.contains(&ObjectName::from_metadata(&held.metadata))
                    || is_kept(&resource.kind, &ObjectName::new(namespace, name));
                if !is_wanted && held.metadata.deletion_timestamp.is_none() {
                    writes.push(PendingKubeWrite::delete(resource, &held));
                }
            }
        }
        writes
    }
}

fn plan_update(resource: &ApiResource, wanted: &Value, held: Option<&DynamicObject>) -> Option<PendingKubeWrite> {
    let hash = hash_text(&wanted.to_string());
    if let Some(held) = held {
        // Edits to permissions are reverted. Other fields cannot be compared, since Kubernetes adds to them.
        let is_current = held.annotations().get(HASH_ANNOTATION) == Some(&hash)
            && ["rules", "subjects"]
                .into_iter()
                .all(|key| held.data[key] == wanted[key]);
        if held.metadata.deletion_timestamp.is_some() || is_current {
            return None;
        }
        // A cluster IP is immutable, so the Service is created again.
        let address = wanted["spec"]["clusterIP"].as_str().and_then(|text| text.parse().ok());
        if address.is_some_and(|address| !is_same_address(&held.data["spec"]["clusterIP"], address)) {
            return Some(PendingKubeWrite::delete(resource, held));
        }
    }
    let mut object = wanted.clone();
    object["metadata"]["annotations"][HASH_ANNOTATION] = hash.into();
    Some(PendingKubeWrite::apply_unless_foreign(resource, object))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn edited_permissions_are_applied_again() {
        for (resource, key) in [
            (ApiResource::erase::<Role>(&()), "rules"),
            (ApiResource::erase::<RoleBinding>(&()), "subjects"),
        ] {
            let wanted = json!({"metadata": {"name": "public", "namespace": "shop"}, key: ["ours"]});
            let mut held: DynamicObject = serde_json::from_value(wanted.clone()).unwrap();
            held.annotations_mut()
                .insert(HASH_ANNOTATION.to_owned(), hash_text(&wanted.to_string()));
            assert_eq!(plan_update(&resource, &wanted, Some(&held)), None);
            held.data[key] = json!(["ours", "theirs"]);
            assert_eq!(
                plan_update(&resource, &wanted, Some(&held)),
                plan_update(&resource, &wanted, None)
            );
        }
    }
}
