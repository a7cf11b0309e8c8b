//! Configuration objects for resources that also have CLI commands: tenants, service exports and import policies. The
//! registry stores these as typed catalog records, not as JSON. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::oidc::{OidcBinding, OidcIssuer, render_spec};
use crate::{
    model::{ExportAudience, Namespace, RegionId, ServiceName, Tenant, TenantId, TenantQuota},
    rules::{API_VERSION, ObjectMetadata, SpecField},
};

/// A parsed object that the registry stores as a typed catalog record.
#[derive(Clone, Debug, PartialEq)]
pub enum RecordSpec {
    /// A `Tenant`, equivalent to `isthmus tenants set`.
    Tenant(TenantId, BTreeSet<Namespace>, TenantQuota),
    /// A `ServiceExport`, equivalent to `isthmus export`: a service and the peer regions that may see it.
    Export(ServiceName, ExportAudience),
    /// An `ImportPolicy`, equivalent to `isthmus peer accept`. Without one, everything is imported.
    Import(RegionId, BTreeSet<ServiceName>),
    /// An `OidcIssuer` and its name.
    OidcIssuer(String, Box<OidcIssuer>),
    /// An `OidcBinding` and its name.
    OidcBinding(String, Box<OidcBinding>),
}

impl RecordSpec {
    /// Renders the record as a Kubernetes-style object.
    #[must_use]
    pub fn to_object(&self) -> Value {
        let (kind, metadata, spec) = match self {
            Self::Tenant(id, namespaces, quota) => {
                let mut spec = json!({"namespaces": namespaces});
                for (key, limit) in [
                    ("requestsPerSecond", to_json_number(quota.requests_per_second)),
                    ("burst", to_json_number(quota.burst)),
                    ("services", quota.services.into()),
                    ("endpoints", quota.endpoints.into()),
                ] {
                    // Omit a limit of 0: an absent field means unlimited.
                    if limit != 0 {
                        spec[key] = limit;
                    }
                }
                ("Tenant", json!({"name": id.as_str()}), spec)
            }
            Self::Export(service, to) => {
                let metadata = json!({"name": service.name(), "namespace": service.namespace().as_str()});
                let spec = match to {
                    ExportAudience::Regions(regions) => json!({"to": regions}),
                    ExportAudience::Nobody | ExportAudience::Everybody => json!({}),
                };
                ("ServiceExport", metadata, spec)
            }
            Self::Import(peer, services) => {
                let spec = json!({"services": services});
                ("ImportPolicy", json!({"name": peer.as_str()}), spec)
            }
            Self::OidcIssuer(name, it) => ("OidcIssuer", json!({"name": name}), render_spec(it)),
            Self::OidcBinding(name, it) => ("OidcBinding", json!({"name": name}), render_spec(it)),
        };
        json!({"apiVersion": API_VERSION, "kind": kind, "metadata": metadata, "spec": spec})
    }
}

impl From<&Tenant> for RecordSpec {
    fn from(tenant: &Tenant) -> Self {
        Self::Tenant(tenant.id.clone(), tenant.namespaces.clone(), tenant.quota)
    }
}

/// Converts to a JSON number, as an integer if there is no fraction.
fn to_json_number(value: f64) -> Value {
    if value.fract() == 0.0 && value.abs() < 1e15 {
        Value::from(value as i64)
    } else {
        value.into()
    }
}

/// Parses a ServiceExport of Isthmus or of the Multi-Cluster Services API.
pub(in crate::rules) fn read_export(
    object: &SpecField<'_>,
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
) -> Option<RecordSpec> {
    let to = if metadata.group == "isthmus.dev" {
        if object.peek().and_then(|object| object.get("spec")) == Some(&Value::Null) {
            spec.reject(
                "has no value, which would export to all peers; add `to`, or write `spec: {}` if that is intended",
            );
        }
        read_export_audience(&spec.get("to"))
    } else {
        let text = "is not supported: peers see only the labels of endpoints";
        spec.warn_keys(&["exportedLabels", "exportedAnnotations"], text);
        Some(ExportAudience::Everybody)
    };
    let service = ServiceName::new(&metadata.name, metadata.namespace.clone());
    let service = object.get("metadata").get("name").ok_or_reject(service)?;
    Some(RecordSpec::Export(service, to?))
}

/// Reports object metadata that would be lost, because a catalog record cannot store it.
pub(in crate::rules) fn check_metadata(object: &SpecField<'_>, metadata: &ObjectMetadata, has_namespace: bool) {
    let fields = object.get("metadata");
    for (key, entries) in [("labels", &metadata.labels), ("annotations", &metadata.annotations)] {
        if entries.iter().any(|(name, _)| name != super::expiry::ANNOTATION) {
            fields
                .get(key)
                .warn_keep_checking("is not stored for objects of this kind");
        }
    }
    let namespace = fields.get("namespace");
    if namespace.text().is_some_and(|name| !name.is_empty()) && !has_namespace {
        namespace.reject("does not belong here: this kind is not namespaced; remove it");
    }
}

pub(in crate::rules) fn read_tenant(object: &SpecField<'_>, spec: &SpecField<'_>) -> Option<RecordSpec> {
    let namespaces = spec.get("namespaces");
    if namespaces.items().is_empty() {
        namespaces.reject("is missing; name the namespaces that the tenant owns");
    }
    let rate = |key: &str| {
        let field = spec.get(key);
        let rate = field.number()?;
        if rate < 0.0 {
            field.reject("is negative; leave it out for no limit");
        }
        Some(rate)
    };
    let count = |key: &str| spec.get(key).integer().unwrap_or(0);
    let requests_per_second = rate("requestsPerSecond").unwrap_or(0.0);
    let quota = TenantQuota {
        requests_per_second,
        burst: rate("burst").unwrap_or(requests_per_second),
        services: count("services"),
        endpoints: count("endpoints"),
    };
    let namespaces = namespaces.read_items(SpecField::parse).into_iter().collect();
    let id = object.get("metadata").get("name").parse()?;
    Some(RecordSpec::Tenant(id, namespaces, quota))
}

/// Parses a ServiceExport's `to` field. If it is absent, the service is exported to every peer region.
fn read_export_audience(to: &SpecField<'_>) -> Option<ExportAudience> {
    if !to.is_some() {
        return Some(ExportAudience::Everybody);
    }
    let regions = BTreeSet::<RegionId>::from_iter(to.read_items(SpecField::parse));
    if regions.is_empty() {
        return to.reject_as_none("names no region; name some, leave it out for all, or delete the object");
    }
    Some(ExportAudience::Regions(regions))
}

pub(in crate::rules) fn read_import_policy(object: &SpecField<'_>, spec: &SpecField<'_>) -> Option<RecordSpec> {
    let services = spec.get("services");
    services.reject_if_absent("is missing; name the services to import, or delete the object to import everything");
    let services = services.read_items(SpecField::parse).into_iter().collect();
    let peer = object.get("metadata").get("name").parse()?;
    Some(RecordSpec::Import(peer, services))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Spec, parse_object};

    fn parse_record(object: &Value) -> RecordSpec {
        match parse_object(object) {
            (Some((_, Spec::Record(record))), findings) if findings.is_empty() => record,
            other => panic!("{object}: {other:?}"),
        }
    }

    #[test]
    fn records_round_trip() {
        let quota = TenantQuota {
            requests_per_second: 12.5,
            burst: 100.0,
            services: 3,
            endpoints: 0,
        };
        let service: ServiceName = "pay.shop".parse().expect("valid");
        let regions = |names: &[&str]| names.iter().map(|name| name.parse().expect("valid")).collect();
        for written in [
            RecordSpec::Tenant(
                "acme".parse().expect("valid"),
                ["shop".parse().expect("valid")].into(),
                quota,
            ),
            RecordSpec::Export(service.clone(), ExportAudience::Everybody),
            RecordSpec::Export(service.clone(), ExportAudience::Regions(regions(&["us", "ap"]))),
            RecordSpec::Import("us".parse().expect("valid"), [service.clone()].into()),
            RecordSpec::Import("us".parse().expect("valid"), BTreeSet::new()),
        ] {
            assert_eq!(parse_record(&written.to_object()), written);
        }
        let mcs = json!({"apiVersion": "multicluster.x-k8s.io/v1beta1", "kind": "ServiceExport",
            "metadata": {"name": "pay", "namespace": "shop"}});
        assert_eq!(
            parse_record(&mcs),
            RecordSpec::Export(service, ExportAudience::Everybody)
        );
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let refused = |kind: &str, spec: Value| {
            let object = json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": "us"}, "spec": spec});
            let (read, findings) = parse_object(&object);
            assert!(read.is_none());
            findings.into_iter().map(|finding| finding.path).collect::<Vec<_>>()
        };
        assert_eq!(
            refused("Tenant", json!({"burst": -1})),
            ["spec.namespaces", "spec.burst"]
        );
        assert_eq!(refused("ImportPolicy", json!({})), ["spec.services"]);
        assert_eq!(refused("ServiceExport", json!({"to": []})), ["spec.to"]);
        assert_eq!(refused("ServiceExport", Value::Null), ["spec"]);
    }
}
