//! Converts Kubernetes objects to registry objects. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use kube::core::DynamicObject;
use mesh::rules::ObjectKind;
use serde_json::{Value, json};

use super::super::{
    kinds::InstalledKind,
    objects::{MANAGED_BY, RegistryObjectKey},
};
use crate::{
    discovery::ObjectName,
    rule_object::{GATEWAY_API, LAST_APPLIED, list_service_parents},
};

/// False for an object of the Gateway API without a Service parent. It belongs to the gateway reconciler or to another
/// controller.
pub(super) fn is_mesh_rule(source: &InstalledKind, object: &DynamicObject) -> bool {
    source.resource.group != GATEWAY_API || list_service_parents(&object.data).next().is_some()
}

pub(super) fn to_registry_object(
    source: &InstalledKind,
    object: &DynamicObject,
) -> Option<(RegistryObjectKey, Arc<Value>)> {
    is_mesh_rule(source, object).then(|| convert_object(source, object))?
}

/// The name of a kind in the registry, where both kinds of Gateway may have objects of the same name.
pub(super) fn to_registry_kind(source: &InstalledKind) -> &'static str {
    ObjectKind::stored_name(&source.resource.group, source.kind)
}

/// Strips the status and server-set metadata, except the creation time.
pub(in crate::controller) fn convert_object(
    source: &InstalledKind,
    object: &DynamicObject,
) -> Option<(RegistryObjectKey, Arc<Value>)> {
    let ObjectName { namespace, name } = ObjectName::from_metadata(&object.metadata);
    let name = RegistryObjectKey::new(to_registry_kind(source), &namespace, &name);
    let mut labels = object.metadata.labels.clone().unwrap_or_default();
    labels.insert(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned());
    let mut annotations: BTreeMap<_, _> = object.metadata.annotations.clone().unwrap_or_default();
    annotations.remove(LAST_APPLIED);
    let mut rule = object.data.clone();
    let fields = rule.as_object_mut()?;
    fields.remove("status");
    fields.insert("apiVersion".to_owned(), source.resource.api_version.as_str().into());
    fields.insert("kind".to_owned(), source.kind.into());
    let mut metadata = json!({"name": name.name, "namespace": name.namespace, "labels": labels});
    if !annotations.is_empty() {
        metadata["annotations"] = json!(annotations);
    }
    if let Some(created) = &object.metadata.creation_timestamp {
        // The creation time resolves rule conflicts, regardless of the order in which the registry receives them.
        metadata["creationTimestamp"] = json!(created);
    }
    fields.insert("metadata".to_owned(), metadata);
    Some((name, rule.into()))
}
