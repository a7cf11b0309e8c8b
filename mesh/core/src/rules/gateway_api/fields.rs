//! Parses the references and header names that routes and their filters share. Deterministic, no I/O.

use std::sync::Arc;

use http::HeaderName;

use super::inference_pool::{InferencePoolSpec, derive_pool_service};
use crate::{
    model::{Namespace, ObjectId, ServiceName},
    rules::{
        RouteDestination, RuleHost, SpecField,
        gateway::{NamespacedName, ObjectReference},
        matching::host::parse_host_pattern,
        routing::fields::parse_header_name,
    },
};

/// The API group of the Multi-Cluster Services API.
pub(super) const MCS_GROUP: &str = "multicluster.x-k8s.io";

/// What Linkerd calls the API group of a Service, which has no name.
pub(super) const CORE_GROUP: &str = "core";

/// Names a kind that is not supported, with its group if it could be mistaken for one that is.
pub(super) fn describe_kind(group: &str, kind: &str) -> String {
    match kind {
        "Service" | "ServiceImport" => format!("{kind} of the group {group:?}"),
        _ => kind.to_owned(),
    }
}

/// Parses the `name` and `namespace` of a service reference.
pub(super) fn read_service(field: &SpecField<'_>, own: &Namespace) -> Option<ServiceName> {
    let name = field.get("name").required();
    let namespace = field.get("namespace").present();
    let namespace = namespace.map_or_else(|| Some(own.clone()), |namespace| namespace.parse())?;
    name.ok_or_reject(ServiceName::new(name.text()?, namespace))
}

/// Parses a backend reference. One of an unknown kind is kept by name and never resolves.
pub(super) fn read_destination(field: &SpecField<'_>, own: &Namespace) -> Option<RouteDestination> {
    let (group, kind, port) = (field.get("group"), field.get("kind"), field.get("port"));
    let kind_text = kind.text().unwrap_or("Service");
    let group_text = group.text().unwrap_or_default();
    let host = match (group_text, kind_text) {
        ("" | CORE_GROUP, "Service") => {
            port.reject_if_absent("is missing; write the number of the service's port");
            RuleHost::Service(read_service(field, own)?)
        }
        (MCS_GROUP, "ServiceImport") => RuleHost::Service(read_service(field, own)?),
        (InferencePoolSpec::GROUP, InferencePoolSpec::KIND) => {
            // Earlier releases stored any other field, and any name. The pool decides the port.
            field.mark_all_read();
            let pool = read_namespaced_name(field, own)?;
            let host = match derive_pool_service(&pool.name, &pool.namespace) {
                Ok(service) => RuleHost::Service(service),
                Err(error) => {
                    field.get("name").warn(error);
                    RuleHost::Outside(format!("{kind_text} {}", pool.name).into())
                }
            };
            return Some(RouteDestination {
                host,
                port: None,
                subset: None,
            });
        }
        ("networking.istio.io", "Hostname") => {
            // Earlier releases stored any other field.
            field.mark_all_read();
            RuleHost::Outside(field.get("name").required().text()?.to_ascii_lowercase().into())
        }
        _ => {
            let name = field.get("name").required().text()?;
            field.warn(format!(
                "is a {}, which cannot be a backend: its requests are answered with an error",
                describe_kind(group_text, kind_text)
            ));
            RuleHost::Outside(format!("{kind_text} {name}").into())
        }
    };
    Some(RouteDestination {
        host,
        port: port.port(),
        subset: None,
    })
}

pub(super) fn read_header_name(field: &SpecField<'_>) -> Option<HeaderName> {
    field.reject_if_absent("is missing");
    parse_header_name(field, field.text()?)
}

/// Parses the `name` and `namespace` of a reference to an object.
pub(super) fn read_namespaced_name(field: &SpecField<'_>, own: &Namespace) -> Option<NamespacedName> {
    let (name, namespace) = (field.get("name").required(), field.get("namespace").present());
    let namespace = namespace.map_or_else(|| Some(own.clone()), |namespace| namespace.parse())?;
    name.ok_or_reject(ObjectId::check_name(name.text()?))?;
    Some(NamespacedName::new(namespace, name.text()?))
}

/// Parses a reference to a Secret or ConfigMap. Another kind is kept, so that the status can report it.
pub(super) fn read_reference(field: &SpecField<'_>, own: &Namespace, expected: &str) -> Option<ObjectReference> {
    let reference = ObjectReference {
        group: field.get("group").text().unwrap_or_default().into(),
        kind: field.get("kind").text().unwrap_or(expected).into(),
        target: read_namespaced_name(field, own)?,
    };
    if !reference.is_core(expected) {
        field.warn_keep_checking(format!("is not a {expected} of the group \"\", so it cannot be used"));
    }
    Some(reference)
}

/// Parses a host name, which may begin with `*.`.
pub(super) fn read_host_pattern(field: &SpecField<'_>) -> Option<Arc<str>> {
    field.ok_or_reject(parse_host_pattern(field.text()?))
}
