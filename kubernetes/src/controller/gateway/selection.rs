//! Decides which of the cluster's objects an ingress needs in the registry. Gateways of other classes and their routes
//! cost nothing. Deterministic, no I/O.

use std::collections::BTreeSet;

use kube::{ResourceExt, core::DynamicObject};
use serde_json::Value;

use super::{
    super::kinds::ClusterObject,
    class::{CLASS, is_own_class},
};
use crate::{discovery::ObjectName, pod::get_json_array, rule_object::GATEWAY_API};

/// The Gateways of our class, and the ListenerSets that name one of them.
#[derive(Debug, Default)]
pub(super) struct OwnParents {
    pub(super) gateways: BTreeSet<ObjectName>,
    listener_sets: BTreeSet<ObjectName>,
}

impl OwnParents {
    pub(super) fn find(objects: &[ClusterObject<'_>]) -> Self {
        let mut own = Self::default();
        if filter_kind(objects, "GatewayClass").any(|class| class.name_any() == CLASS && !is_own_class(class)) {
            return own;
        }
        let name = |object: &DynamicObject| ObjectName::from_metadata(&object.metadata);
        let gateways = filter_kind(objects, "Gateway").filter(|it| it.data["spec"]["gatewayClassName"] == CLASS);
        own.gateways = gateways.map(name).collect();
        let sets = filter_kind(objects, "ListenerSet").filter(|set| own.has(set, &set.data["spec"]["parentRef"]));
        own.listener_sets = sets.map(name).collect();
        own
    }

    /// Whether a parent reference of `object` names one of them.
    pub(super) fn has(&self, object: &DynamicObject, parent: &Value) -> bool {
        let names = match parent["kind"].as_str() {
            _ if parent["group"].as_str().is_some_and(|group| group != GATEWAY_API) => return false,
            None | Some("Gateway") => &self.gateways,
            Some("ListenerSet") => &self.listener_sets,
            Some(_) => return false,
        };
        names.contains(&resolve_reference(object, parent))
    }

    /// Whether the ingress of one of these Gateways may need the object.
    pub(super) fn needs(&self, (source, object): &ClusterObject<'_>) -> bool {
        if source.resource.group != GATEWAY_API {
            return false;
        }
        match source.kind {
            "GatewayClass" => false,
            "Gateway" => self.gateways.contains(&ObjectName::from_metadata(&object.metadata)),
            "ListenerSet" => self
                .listener_sets
                .contains(&ObjectName::from_metadata(&object.metadata)),
            "ReferenceGrant" | "BackendTLSPolicy" => !self.gateways.is_empty(),
            _ => {
                let mut parents = get_json_array(&object.data["spec"], "parentRefs").iter();
                parents.any(|parent| self.has(object, parent))
            }
        }
    }
}

/// What decides whether a route is selected, and what is selected with it.
#[derive(Debug, Default)]
pub(super) struct RouteSelection {
    pub(super) own: OwnParents,
    /// See [`list_selectable_namespaces`].
    pub(super) namespaces: Option<BTreeSet<String>>,
}

impl RouteSelection {
    pub(super) fn is_independent_route(&self, entry @ (source, object): &ClusterObject<'_>) -> bool {
        let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
        let has_labels = self.namespaces.as_ref().is_none_or(|all| all.contains(namespace));
        source.kind.ends_with("Route") && has_labels && self.own.needs(entry)
    }
}

/// The objects of one kind of the Gateway API.
pub(super) fn filter_kind<'a>(
    objects: &'a [ClusterObject<'_>],
    kind: &'static str,
) -> impl Iterator<Item = &'a DynamicObject> {
    let objects = objects.iter();
    objects.filter_map(move |(source, object)| {
        (source.kind == kind && source.resource.group == GATEWAY_API).then_some(&**object)
    })
}

/// What a reference names. It is in the namespace of `object`, unless it says otherwise.
fn resolve_reference(object: &DynamicObject, reference: &Value) -> ObjectName {
    let namespace = reference["namespace"].as_str().or(object.metadata.namespace.as_deref());
    ObjectName::new(
        namespace.unwrap_or_default(),
        reference["name"].as_str().unwrap_or_default(),
    )
}

/// The ConfigMaps with the CA certificates of the `needed` objects. A Gateway gets one from another namespace only with
/// a ReferenceGrant, because every workload can read the copy.
pub(super) fn list_ca_config_maps(needed: &[ClusterObject<'_>]) -> BTreeSet<ObjectName> {
    let read = |object: &DynamicObject, parent: &Value| -> Vec<ObjectName> {
        let references = get_json_array(&parent["validation"], "caCertificateRefs").iter();
        let references = references.filter(|it| it["kind"] == "ConfigMap" && is_core_group(it));
        references.map(|it| resolve_reference(object, it)).collect()
    };
    let mut names = BTreeSet::new();
    for policy in filter_kind(needed, "BackendTLSPolicy") {
        names.extend(read(policy, &policy.data["spec"]));
    }
    let grants = ReferenceGrants::find(needed, "Gateway", "ConfigMap");
    for gateway in filter_kind(needed, "Gateway") {
        let frontend = &gateway.data["spec"]["tls"]["frontend"];
        let per_port = get_json_array(frontend, "perPort").iter().map(|port| &port["tls"]);
        let referenced = per_port
            .chain([&frontend["default"]])
            .flat_map(|tls| read(gateway, tls));
        names.extend(referenced.filter(|name| grants.permit(gateway, name)));
    }
    names
}

/// Pairs of a Gateway and a Secret that the cluster's own objects let it use. The registry cannot decide this alone: it
/// also has the objects of `isthmus apply`, whose authors may have no access to the cluster's Secrets.
pub(super) fn list_permitted_secrets(objects: &[ClusterObject<'_>]) -> BTreeSet<(ObjectName, ObjectName)> {
    let mut permitted = BTreeSet::new();
    for kind in ["Gateway", "ListenerSet"] {
        let grants = ReferenceGrants::find(objects, kind, "Secret");
        for object in filter_kind(objects, kind) {
            let spec = &object.data["spec"];
            let gateway = match kind {
                "Gateway" => ObjectName::from_metadata(&object.metadata),
                _ => resolve_reference(object, &spec["parentRef"]),
            };
            let listeners = get_json_array(spec, "listeners").iter();
            let references = listeners.flat_map(|listener| get_json_array(&listener["tls"], "certificateRefs"));
            for reference in references.chain(spec.pointer("/tls/backend/clientCertificateRef")) {
                let secret = resolve_reference(object, reference);
                if grants.permit(object, &secret) {
                    permitted.insert((gateway.clone(), secret));
                }
            }
        }
    }
    permitted
}

/// The ReferenceGrants, as they apply to references from one kind to one core kind.
struct ReferenceGrants<'a> {
    all: Vec<&'a DynamicObject>,
    from_kind: &'static str,
    to_kind: &'static str,
}

impl<'a> ReferenceGrants<'a> {
    fn find(objects: &'a [ClusterObject<'_>], from_kind: &'static str, to_kind: &'static str) -> Self {
        let all = filter_kind(objects, "ReferenceGrant").collect();
        Self {
            all,
            from_kind,
            to_kind,
        }
    }

    /// A reference within a namespace needs no grant.
    fn permit(&self, object: &DynamicObject, target: &ObjectName) -> bool {
        let from = object.metadata.namespace.as_deref().unwrap_or_default();
        let is_from =
            |it: &Value| it["group"] == GATEWAY_API && it["kind"] == self.from_kind && it["namespace"] == from;
        let is_to = |it: &Value| {
            is_core_group(it)
                && it["kind"] == self.to_kind
                && it["name"].as_str().is_none_or(|name| name == &*target.name)
        };
        let grants = |grant: &&DynamicObject| {
            grant.metadata.namespace.as_deref() == Some(&*target.namespace)
                && get_json_array(&grant.data["spec"], "from").iter().any(is_from)
                && get_json_array(&grant.data["spec"], "to").iter().any(is_to)
        };
        from == &*target.namespace || self.all.iter().any(grants)
    }
}

fn is_core_group(reference: &Value) -> bool {
    matches!(reference["group"].as_str(), None | Some("" | "core"))
}

/// The namespaces whose labels a selector may be compared with; `None` unless some listener has a selector.
pub(super) fn list_selectable_namespaces(needed: &[ClusterObject<'_>]) -> Option<BTreeSet<String>> {
    let has_selector = |(_, object): &ClusterObject<'_>| {
        let spec = &object.data["spec"];
        let routes = get_json_array(spec, "listeners").iter().map(|it| &it["allowedRoutes"]);
        let mut allowed = routes.chain([&spec["allowedListeners"]]);
        allowed.any(|allowed| allowed["namespaces"]["from"] == "Selector")
    };
    if !needed.iter().any(has_selector) {
        return None;
    }
    let children = needed
        .iter()
        .filter(|(source, _)| source.kind == "ListenerSet" || source.kind.ends_with("Route"));
    Some(children.filter_map(|(_, object)| object.namespace()).collect())
}
