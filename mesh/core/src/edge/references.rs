//! Resolves references between objects: ReferenceGrants, namespace labels and CA certificates. Deterministic, no I/O.

use std::sync::Arc;

use super::condition::Problem;
use crate::{
    model::{Namespace, ObjectId, ServiceName},
    rules::{
        InferencePoolSpec, RouteDestination, Spec,
        gateway::{NAMESPACE_NAME_LABEL, NamespaceFilter, NamespacedName, ObjectReference},
    },
    view::View,
};

pub(super) fn allows_namespace(view: &View, filter: &NamespaceFilter, namespace: &Namespace) -> bool {
    match filter {
        NamespaceFilter::None => false,
        NamespaceFilter::Only(only) => only == namespace,
        NamespaceFilter::All => true,
        NamespaceFilter::Selector(requirements) => {
            let object = view.local_object("Namespace", namespace, namespace.as_str());
            let label = |key: &str| match object.map(|parsed| &parsed.rule) {
                _ if key == NAMESPACE_NAME_LABEL => Some(namespace.as_str()),
                Some(Spec::NamespaceLabels(labels)) => labels.get(key),
                _ => None,
            };
            requirements.iter().all(|it| it.matches(label(&it.key)))
        }
    }
}

/// Checks that `from` may refer to an object: it is in the same namespace, or a ReferenceGrant allows it.
fn check_grant(view: &View, from: &ObjectId, kind: &str, namespace: &Namespace, name: &str) -> Result<(), Problem> {
    let is_source = |(kind, namespace): &(Box<str>, Namespace)| **kind == *from.kind() && namespace == from.namespace();
    let is_target =
        |(to, only): &(Box<str>, Option<Box<str>>)| **to == *kind && only.as_deref().is_none_or(|only| only == name);
    let is_granted = || {
        let mut grants = view.local_objects_in("ReferenceGrant", namespace);
        grants.any(|parsed| match &parsed.rule {
            // The version that could not be read may have withdrawn the access.
            Spec::ReferenceGrant(grant) if parsed.unreadable().is_none() => {
                grant.from.iter().any(is_source) && grant.to.iter().any(is_target)
            }
            _ => false,
        })
    };
    if namespace == from.namespace() || is_granted() {
        return Ok(());
    }
    let message = format!(
        "{kind} {namespace}/{name} is in another namespace; add a ReferenceGrant there from {} in {}",
        from.kind(),
        from.namespace()
    );
    Err(Problem::new("RefNotPermitted", message))
}

/// Returns the service that a Gateway API route may use as a backend.
pub(super) fn resolve_backend<'a>(
    view: &View,
    route: &ObjectId,
    to: &'a RouteDestination,
) -> Result<&'a ServiceName, Problem> {
    let unsupported = || Problem::new("InvalidKind", format!("{} is not a Service or ServiceImport", to.host));
    let service = to.host.service().ok_or_else(unsupported)?;
    // A destination does not keep its kind, and a ServiceImport needs no port either.
    let names_pools = || {
        view.object(route)
            .is_some_and(|it| it.object.body.contains(InferencePoolSpec::GROUP))
    };
    let (kind, name) = match InferencePoolSpec::name_for(service) {
        Some(pool) if view.backend_pool(to).is_some() => (InferencePoolSpec::KIND, pool),
        // Its service may exist without it, and must not be served without the picker.
        Some(pool) if to.port.is_none() && names_pools() => {
            let message = format!("InferencePool {}/{pool} is not found", service.namespace());
            return Err(Problem::new("BackendNotFound", message));
        }
        _ => ("Service", service.name()),
    };
    check_grant(view, route, kind, service.namespace(), name)?;
    Ok(service)
}

/// Iterates over a backend's service and, for an InferencePool, that of its endpoint picker.
pub(super) fn with_picker<'a>(view: &'a View, service: &'a ServiceName) -> impl Iterator<Item = &'a ServiceName> {
    let picker = view.inference_pool(service).and_then(|pool| pool.picker.host.service());
    std::iter::once(service).chain(picker)
}

/// Returns the Secret that `from` may use. `invalid` is the reason to report for another kind.
pub(super) fn resolve_secret(
    view: &View,
    from: &ObjectId,
    reference: &ObjectReference,
    invalid: &'static str,
) -> Result<NamespacedName, Problem> {
    let ObjectReference { kind, target, .. } = reference;
    if !reference.is_core("Secret") {
        let message = format!("{kind} {target} is not a Secret of the core group");
        return Err(Problem::new(invalid, message));
    }
    check_grant(view, from, kind, &target.namespace, &target.name)?;
    Ok(target.clone())
}

/// Returns the PEM of each valid reference to CA certificates, and the first problem. `invalid_kind` is the reason to
/// report for a kind other than ConfigMap.
pub(super) fn resolve_authorities(
    view: &View,
    from: &ObjectId,
    references: &[ObjectReference],
    invalid_kind: &'static str,
) -> (Vec<Arc<str>>, Option<Problem>) {
    split_problems(references.iter().map(|reference| {
        let ObjectReference { kind, target, .. } = reference;
        if !reference.is_core("ConfigMap") {
            let message = format!("{kind} {target} is not a ConfigMap of the core group");
            return Err(Problem::new(invalid_kind, message));
        }
        check_grant(view, from, kind, &target.namespace, &target.name)?;
        let object = view.local_object(kind, &target.namespace, &target.name);
        if let Some(Spec::CaCertificates(pem)) = object.map(|parsed| &parsed.rule) {
            return Ok(Arc::clone(pem));
        }
        let message = format!("ConfigMap {target} is not found, or has no PEM certificate in ca.crt");
        Err(Problem::new("InvalidCACertificateRef", message))
    }))
}

/// Returns the values and the first problem.
pub(super) fn split_problems<T>(results: impl Iterator<Item = Result<T, Problem>>) -> (Vec<T>, Option<Problem>) {
    let (mut values, mut first) = (Vec::new(), None);
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(problem) => first = first.or(Some(problem)),
        }
    }
    (values, first)
}
