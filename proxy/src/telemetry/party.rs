//! Builds Istio's source and destination labels, and the OTLP resource attributes. Deterministic, no I/O.

use std::{collections::BTreeMap, fmt::Write};

use mesh::{
    identity::SpiffeId,
    model::{Endpoint, Protocol, RegionId, WorkloadId},
    rules::personal_data,
    telemetry::otlp::OtlpAttributes,
};

use super::TelemetryConfig;

/// Pod label that holds the name of the owning Deployment. Policies and Services never select on it.
pub(crate) const DEPLOYMENT_LABEL: &str = "isthmus.dev/deployment";

/// Placeholder for missing values, since tools skip series with empty labels.
pub(super) const UNKNOWN: &str = "unknown";
/// The version of a workload without a `version` label.
pub(super) const DEFAULT_VERSION: &str = "latest";

/// The telemetry labels of a source or destination workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WorkloadLabels {
    workload: String,
    namespace: String,
    app: String,
    pub(super) version: String,
    pub(super) region: String,
    /// The workload's SPIFFE ID.
    pub(super) principal: String,
    pub(super) has_personal_data: bool,
}

impl WorkloadLabels {
    /// Builds a workload's telemetry labels; `label` looks up one of its own labels. The workload name defaults to its
    /// Deployment's name, and then to its service account.
    pub(crate) fn new<'a>(id: &SpiffeId, region: &RegionId, label: impl Fn(&str) -> Option<&'a str>) -> Self {
        let (namespace, account) = id.workload().map_or_else(
            || (UNKNOWN.to_owned(), UNKNOWN.to_owned()),
            |(namespace, account)| (namespace.to_string(), account.to_string()),
        );
        let has_personal_data = personal_data::is_tagged(label(personal_data::KEY));
        let label = |key| label(key).filter(|value| !value.is_empty());
        let workload = label("workload").or_else(|| label(DEPLOYMENT_LABEL));
        let workload = workload.map_or(account, str::to_owned);
        Self {
            app: label("app").map_or_else(|| workload.clone(), str::to_owned),
            version: label("version").unwrap_or(DEFAULT_VERSION).to_owned(),
            region: region.to_string(),
            principal: id.to_string(),
            has_personal_data,
            workload,
            namespace,
        }
    }

    /// Labels for an endpoint. One without a proxy has no principal, and is named after its service by default.
    pub(super) fn for_endpoint(endpoint: &Endpoint) -> Self {
        let (service, region) = (&endpoint.service, &endpoint.locality.region);
        if !endpoint.is_direct() {
            return Self::new(&endpoint.identity, region, |key| endpoint.labels.get(key));
        }
        let label = |key: &str| {
            endpoint
                .labels
                .get(key)
                .or((key == DEPLOYMENT_LABEL).then_some(service.name()))
        };
        Self {
            namespace: service.namespace().to_string(),
            principal: UNKNOWN.to_owned(),
            ..Self::new(&endpoint.identity, region, label)
        }
    }

    /// Labels for a client in a trust domain outside the mesh. It can have any number of IDs, so they share one series.
    pub(crate) fn foreign(id: &SpiffeId) -> Self {
        Self {
            principal: id.trust_domain().id().to_string(),
            ..Self::unknown()
        }
    }

    /// Labels for an unidentified workload.
    pub(crate) fn unknown() -> Self {
        let unknown = || UNKNOWN.to_owned();
        Self {
            workload: unknown(),
            namespace: unknown(),
            app: unknown(),
            version: DEFAULT_VERSION.to_owned(),
            region: unknown(),
            principal: unknown(),
            has_personal_data: false,
        }
    }

    /// The OTLP resource attributes of the workload `id`. Kiali expects the service name `<app>.<namespace>`.
    pub(super) fn resource_attributes(&self, id: &WorkloadId, settings: &TelemetryConfig) -> OtlpAttributes {
        let own = format!("{}.{}", self.app, self.namespace);
        let mut attributes = BTreeMap::from([
            ("service.name", own.as_str()),
            ("service.namespace", &self.namespace),
            ("service.instance.id", id.as_str()),
            ("service.version", &self.version),
            ("cloud.region", &self.region),
        ]);
        attributes.extend(settings.attributes.iter().map(|(key, value)| (&**key, &**value)));
        attributes.extend(settings.service_name.as_deref().map(|name| ("service.name", name)));
        let mut resource = OtlpAttributes::for_resource();
        for (key, value) in attributes {
            resource.add_string(key, value);
        }
        resource
    }

    fn write_labels(&self, end: &str, text: &mut String) {
        for (label, value) in [
            ("workload", &self.workload),
            ("workload_namespace", &self.namespace),
            ("app", &self.app),
            ("version", &self.version),
            ("canonical_service", &self.app),
            ("canonical_revision", &self.version),
            ("cluster", &self.region),
            ("principal", &self.principal),
        ] {
            let _ = write!(text, ",{end}_{label}=\"{}\"", escape_label_value(value));
        }
    }
}

/// Which proxy reports a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetricReporter {
    /// Reported by the client's proxy.
    Source,
    /// Reported by the client's proxy, for a server without a proxy.
    Direct,
    /// Reported by the server's proxy.
    Destination,
    /// Reported by the server's proxy, for a client without mutual TLS.
    Plain,
}

/// Escapes a Prometheus label value, which workloads control.
fn escape_label_value(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// Formats the Prometheus labels of a client-destination pair. `service` is `<name>.<namespace>`, or a placeholder such
/// as `unknown`.
pub(super) fn format_traffic_labels(
    reporter: MetricReporter,
    source: &WorkloadLabels,
    destination: &WorkloadLabels,
    service: &str,
    protocol: Protocol,
) -> String {
    let mut text = String::with_capacity(1_024);
    let (reporter, security) = match reporter {
        MetricReporter::Source => ("source", UNKNOWN),
        MetricReporter::Direct => ("source", "none"),
        MetricReporter::Destination => ("destination", "mutual_tls"),
        MetricReporter::Plain => ("destination", "none"),
    };
    let protocol = match protocol {
        Protocol::Grpc => "grpc",
        protocol if protocol.is_http() => "http",
        _ => "tcp",
    };
    // Writing to a `String` cannot fail.
    let _ = write!(
        text,
        "reporter=\"{reporter}\",request_protocol=\"{protocol}\",connection_security_policy=\"{security}\""
    );
    source.write_labels("source", &mut text);
    destination.write_labels("destination", &mut text);
    let (full, name, namespace) = match service.split_once('.') {
        Some((name, namespace)) => (format!("{service}.svc.cluster.local"), name, namespace),
        None => (service.to_owned(), service, UNKNOWN),
    };
    let _ = write!(
        text,
        ",destination_service=\"{full}\",destination_service_name=\"{name}\",destination_service_namespace=\"{namespace}\""
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_workload_labels(id: &str) -> WorkloadLabels {
        let (id, region) = (SpiffeId::parse(id).unwrap(), RegionId::parse("eu").unwrap());
        WorkloadLabels::new(&id, &region, |key| match key {
            "version" => Some("v\"2"),
            _ => Some(""),
        })
    }

    #[test]
    fn client_reports_no_security_for_a_server_without_a_proxy() {
        let party = WorkloadLabels::unknown();
        let labels = format_traffic_labels(MetricReporter::Direct, &party, &party, "pay.shop", Protocol::Http);
        assert!(labels.starts_with("reporter=\"source\","), "{labels}");
        assert!(labels.contains("connection_security_policy=\"none\""), "{labels}");
    }

    #[test]
    fn traffic_metrics_have_all_istio_labels_and_none_is_empty() {
        let (web, pay) = (
            build_workload_labels("spiffe://eu/ns/shop/sa/web"),
            build_workload_labels("spiffe://eu/ns/shop/sa/pay"),
        );
        let labels = format_traffic_labels(MetricReporter::Destination, &web, &pay, "pay.shop", Protocol::Grpc);
        for label in [
            "reporter=\"destination\"",
            "source_workload=\"web\"",
            "source_workload_namespace=\"shop\"",
            "destination_canonical_revision=\"v\\\"2\"",
            "destination_cluster=\"eu\"",
            "destination_principal=\"spiffe://eu/ns/shop/sa/pay\"",
            "destination_service=\"pay.shop.svc.cluster.local\"",
            "destination_service_name=\"pay\"",
            "destination_service_namespace=\"shop\"",
            "request_protocol=\"grpc\"",
            "connection_security_policy=\"mutual_tls\"",
        ] {
            assert!(labels.split(',').any(|found| found == label), "{label} in {labels}");
        }
        assert!(!labels.contains("=\"\""), "{labels}");
        assert_eq!(labels.split(',').count(), 22);
    }
}
