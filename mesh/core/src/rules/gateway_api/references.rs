//! ReferenceGrant and BackendTLSPolicy, and the Kubernetes objects that Gateways refer to: a ConfigMap's `ca.crt` and a
//! Namespace's labels. Deterministic, no I/O.

use std::sync::Arc;

use serde_json::Value;

use super::{
    fields::{MCS_GROUP, read_host_pattern, read_reference},
    inference_pool::InferencePoolSpec,
    route::GROUP,
};
use crate::{
    model::{Namespace, ServiceName},
    rules::{
        ObjectMetadata, SpecField,
        gateway::{BackendTlsPolicySpec, ReferenceGrantSpec, SubjectAltName},
    },
};

/// The key of a ConfigMap that holds CA certificates.
pub(in crate::rules) const CA_KEY: &str = "ca.crt";

pub(in crate::rules) fn read_reference_grant(spec: &SpecField<'_>) -> ReferenceGrantSpec {
    let from = spec.get("from").required().read_items(|item| {
        let (group, kind) = (item.get("group").required().text(), item.get("kind").required().text());
        let namespace: Namespace = item.get("namespace").required().parse()?;
        (group? == GROUP).then_some((Box::from(kind?), namespace))
    });
    let to = spec.get("to").required().read_items(|item| {
        let name = item.get("name").text().map(Box::from);
        let group = item.get("group").text().unwrap_or_default();
        match (group, item.get("kind").required().text()?) {
            ("", kind) | (InferencePoolSpec::GROUP, kind @ InferencePoolSpec::KIND) => Some((Box::from(kind), name)),
            (MCS_GROUP, "ServiceImport") => Some((Box::from("Service"), name)),
            _ => None,
        }
    });
    ReferenceGrantSpec { from, to }
}

pub(in crate::rules) fn read_backend_tls_policy(
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
) -> Option<BackendTlsPolicySpec> {
    let own = &metadata.namespace;
    let targets = spec.get("targetRefs").required();
    let targets = targets.read_items(|item| read_target(item, own));
    spec.get("options")
        .warn_if_present("has no effect: isthmus defines no options");
    let validation = spec.get("validation").required();
    let (references, system) = (
        validation.get("caCertificateRefs"),
        validation.get("wellKnownCACertificates"),
    );
    let authorities = references.read_items(|item| {
        let namespace = item.get("namespace");
        namespace.reject_if_present("is not supported: the ConfigMap must be in the policy's namespace");
        read_reference(item, own, "ConfigMap")
    });
    let uses_system = system.is_some() && system.one_of(&["System"]).is_some();
    if uses_system != references.items().is_empty() {
        references.reject("or wellKnownCACertificates must be set, but not both");
    }
    let subject_alt_names = validation.get("subjectAltNames").read_items(|item| {
        Some(match item.get("type").required().one_of(&["Hostname", "URI"])? {
            "Hostname" => SubjectAltName::Dns(item.get("hostname").required().text()?.into()),
            _ => SubjectAltName::Uri(item.get("uri").required().text()?.into()),
        })
    });
    let hostname = validation.get("hostname").required();
    if hostname.text().is_some_and(|text| text.starts_with('*')) {
        hostname.reject("is a wildcard; write the name to send as SNI");
    }
    Some(BackendTlsPolicySpec {
        targets,
        authorities,
        hostname: read_host_pattern(&hostname)?,
        subject_alt_names,
    })
}

fn read_target(field: &SpecField<'_>, own: &Namespace) -> Option<(ServiceName, Option<Box<str>>)> {
    let (name, section) = (field.get("name").required(), field.get("sectionName").text());
    let group = field.get("group").text().unwrap_or_default();
    let kind = field.get("kind").required().text()?;
    if !matches!((group, kind), ("", "Service") | (MCS_GROUP, "ServiceImport")) {
        field.warn("has no effect: it is not a Service or ServiceImport");
        return None;
    }
    let service = name.ok_or_reject(ServiceName::new(name.text()?, own.clone()))?;
    Some((service, section.map(Box::from)))
}

/// Whether the `data` of a ConfigMap has CA certificates.
pub(in crate::rules) fn has_ca_certificates(data: &Value) -> bool {
    data[CA_KEY].is_string()
}

/// Parses a ConfigMap's `ca.crt`. Returns `None` unless all of it is certificates.
pub(in crate::rules) fn read_ca_certificates(object: &SpecField<'_>) -> Option<Arc<str>> {
    object.skip_keys(&["data", "binaryData", "immutable"]);
    let field = object.get("data").get(CA_KEY);
    let text = crate::input::separate_pem_sections(field.text()?);
    if text.contains("PRIVATE KEY") {
        return field.reject_as_none("contains a private key, which every workload could read; remove it");
    }
    let blocks = pem::parse_many(&text).unwrap_or_default();
    let is_certificate = |block: &pem::Pem| x509_parser::parse_x509_certificate(block.contents()).is_ok();
    if blocks.is_empty() || !blocks.iter().all(is_certificate) {
        field.warn("is not a list of PEM certificates, so Gateways and policies that name it are not accepted");
        return None;
    }
    Some(text.into())
}
