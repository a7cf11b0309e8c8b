//! Merges all clusters' exports of a service into one import, and computes each export's conditions. Conflicts are
//! resolved identically everywhere: the oldest export wins, with ties broken by cluster name. Deterministic, no I/O.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec, SessionAffinityConfig};
use kube::core::DynamicObject;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    super::condition::StatusCondition,
    pods::{PodsByAddressFamily, ServiceImportPort},
};

/// Labels or annotations.
type MetadataMap = BTreeMap<String, String>;

/// Maximum size of one export's annotations, which are sent to every proxy in every region.
const ANNOTATIONS_BYTES_MAX: usize = 16 * 1024;
/// Maximum ports per export, because each takes a shared proxy port in every cluster.
const PORTS_MAX: usize = 100;

/// One cluster's export of a service, as replicated to other clusters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClusterServiceExport {
    /// The exporting region's name.
    #[serde(skip)]
    pub(super) cluster: String,
    /// When the ServiceExport was created, in seconds since 1970.
    pub(super) created_at: i64,
    /// The ServiceExport's `exportedLabels`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) labels: MetadataMap,
    /// The ServiceExport's `exportedAnnotations`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) annotations: MetadataMap,
    pub(super) spec: ServiceImportSpec,
    /// The service's pods, if it is headless.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) pods: PodsByAddressFamily,
}

/// The `spec` of a ServiceImport, without the addresses that each cluster gives it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceImportSpec {
    #[serde(rename = "type")]
    pub(super) kind: ServiceImportType,
    pub(super) ports: Vec<ServiceImportPort>,
    /// The Service's `sessionAffinity`: `None` or `ClientIP`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) session_affinity: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) session_affinity_config: Option<SessionAffinityConfig>,
    /// The Service's `internalTrafficPolicy`: `Cluster` or `Local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) internal_traffic_policy: Option<String>,
    /// The Service's `trafficDistribution`, for example `PreferClose`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) traffic_distribution: Option<String>,
    /// The IP families (`IPv4`, `IPv6`), in the order of the Service's addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) ip_families: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ServiceImportType {
    /// One virtual IP for the endpoints of all clusters.
    ClusterSetIP,
    /// No virtual IP; clients connect to endpoint addresses.
    Headless,
}

/// Why a ServiceExport is invalid.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(super) enum InvalidExportError {
    #[error("there is no Service of this name in the namespace")]
    NoService,
    #[error("a Service of type ExternalName cannot be exported")]
    ServiceType,
    #[error("spec.exportedLabels or spec.exportedAnnotations has an invalid key or value, or exceeds 16 KiB")]
    Metadata,
    #[error("the Service has more than {PORTS_MAX} ports")]
    TooManyPorts,
}

/// Validates a ServiceExport and its Service. An error becomes the `Valid` condition.
pub(super) fn parse_export(
    cluster: &str,
    export: &DynamicObject,
    service: Option<&ServiceSpec>,
) -> Result<ClusterServiceExport, InvalidExportError> {
    let spec = service.ok_or(InvalidExportError::NoService)?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return Err(InvalidExportError::ServiceType);
    }
    let texts = |key: &str| serde_json::from_value::<MetadataMap>(export.data["spec"][key].clone()).unwrap_or_default();
    let (labels, annotations) = (texts("exportedLabels"), texts("exportedAnnotations"));
    let is_value = |text: &String| text.is_empty() || text.len() <= 63 && is_name_segment(text);
    let has_valid_keys = labels.keys().chain(annotations.keys()).all(|key| is_metadata_key(key));
    let bytes: usize = annotations.iter().map(|(key, text)| key.len() + text.len()).sum();
    if !has_valid_keys || !labels.values().all(is_value) || bytes > ANNOTATIONS_BYTES_MAX {
        return Err(InvalidExportError::Metadata);
    }
    if spec.ports.as_ref().is_some_and(|ports| ports.len() > PORTS_MAX) {
        return Err(InvalidExportError::TooManyPorts);
    }
    let created = export.metadata.creation_timestamp.as_ref();
    Ok(ClusterServiceExport {
        cluster: cluster.to_owned(),
        // An export without a timestamp was just created, so it sorts last.
        created_at: created.map_or(i64::MAX, |at| at.0.as_second()),
        labels,
        annotations,
        spec: ServiceImportSpec::from_service_spec(spec),
        pods: PodsByAddressFamily::new(),
    })
}

/// Whether this is a valid Kubernetes label or annotation key: `example.com/name` or `name`.
fn is_metadata_key(key: &str) -> bool {
    let (prefix, name) = key.split_once('/').unwrap_or(("a", key));
    let is_dns_label = |part: &str| is_name_segment(part) && part.to_lowercase() == part;
    prefix.split('.').all(is_dns_label) && prefix.len() <= 253 && name.len() <= 63 && is_name_segment(name)
}

/// Whether the text has only letters, digits, `-`, `_` and `.`, and starts and ends with a letter or digit.
fn is_name_segment(text: &str) -> bool {
    let is_edge = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(is_edge) && text.ends_with(is_edge) && text.chars().all(|c| is_edge(c) || "-_.".contains(c))
}

impl ServiceImportSpec {
    pub(super) fn from_service_spec(spec: &ServiceSpec) -> Self {
        Self {
            kind: match spec.cluster_ip.as_deref() {
                Some("None") => ServiceImportType::Headless,
                _ => ServiceImportType::ClusterSetIP,
            },
            ports: spec.ports.iter().flatten().map(to_import_port).collect(),
            session_affinity: spec.session_affinity.clone(),
            session_affinity_config: spec.session_affinity_config.clone(),
            internal_traffic_policy: spec.internal_traffic_policy.clone(),
            traffic_distribution: spec.traffic_distribution.clone(),
            ip_families: spec.ip_families.clone().unwrap_or_default(),
        }
    }
}

fn to_import_port(port: &ServicePort) -> ServiceImportPort {
    ServiceImportPort {
        name: port.name.clone().unwrap_or_default(),
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        app_protocol: port.app_protocol.clone(),
        port: port.port,
    }
}

/// The ServiceImport that results from merging all exports of a service.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct MergedImport {
    /// The oldest export's spec, with the union of all ports.
    pub(super) spec: ServiceImportSpec,
    /// Taken from the oldest export.
    pub(super) labels: MetadataMap,
    /// Taken from the oldest export.
    pub(super) annotations: MetadataMap,
    /// The exporting clusters, oldest export first.
    pub(super) clusters: Vec<String>,
    /// Reasons for the `Conflict` condition.
    pub(super) conflicts: Vec<&'static str>,
}

impl MergedImport {
    /// Merges the exports of one service. Returns `None` if there are none.
    pub(super) fn from_exports(mut exports: Vec<ClusterServiceExport>) -> Option<Self> {
        exports.sort_by(|a, b| (a.created_at, &a.cluster).cmp(&(b.created_at, &b.cluster)));
        let oldest = exports.first()?.clone();
        let ports = merge_ports(&exports);
        let conflicts = find_export_conflicts(&exports, &oldest, &ports);
        Some(Self {
            spec: ServiceImportSpec { ports, ..oldest.spec },
            labels: oldest.labels,
            annotations: oldest.annotations,
            clusters: exports.into_iter().map(|export| export.cluster).collect(),
            conflicts,
        })
    }
}

/// The reasons for the `Conflict` condition: the fields in which any export differs from the merged import.
fn find_export_conflicts(
    all: &[ClusterServiceExport],
    oldest: &ClusterServiceExport,
    ports: &[ServiceImportPort],
) -> Vec<&'static str> {
    macro_rules! differs {
    ($($field:ident).+) => {
        all.iter().any(|export| export.$($field).+ != oldest.$($field).+)
    };
}
    let has_other_ports = all
        .iter()
        .any(|export| sort_ports(&export.spec.ports) != sort_ports(ports));
    let reasons = [
        has_other_ports.then_some("PortConflict"),
        differs!(spec.kind).then_some("TypeConflict"),
        differs!(spec.session_affinity).then_some("SessionAffinityConflict"),
        differs!(spec.session_affinity_config).then_some("SessionAffinityConfigConflict"),
        differs!(labels).then_some("LabelsConflict"),
        differs!(annotations).then_some("AnnotationsConflict"),
        differs!(spec.internal_traffic_policy).then_some("InternalTrafficPolicyConflict"),
        differs!(spec.traffic_distribution).then_some("TrafficDistributionConflict"),
        differs!(spec.ip_families).then_some("IPFamilyConflict"),
    ];
    reasons.into_iter().flatten().collect()
}

/// The union of all exports' ports. If names, or number and protocol, collide, the older export wins.
fn merge_ports(exports: &[ClusterServiceExport]) -> Vec<ServiceImportPort> {
    let mut ports: Vec<ServiceImportPort> = Vec::new();
    for port in exports.iter().flat_map(|export| &export.spec.ports) {
        let collides = |other: &ServiceImportPort| {
            other.name == port.name || (&other.protocol, other.port) == (&port.protocol, port.port)
        };
        if !ports.iter().any(collides) {
            ports.push(port.clone());
        }
    }
    if ports.len() > 1 {
        // Kubernetes requires names when there are several ports.
        for port in ports.iter_mut().filter(|port| port.name.is_empty()) {
            port.name = format!("port-{}", port.port);
        }
    }
    ports
}

fn sort_ports(ports: &[ServiceImportPort]) -> Vec<&ServiceImportPort> {
    let mut ports: Vec<_> = ports.iter().collect();
    ports.sort();
    ports
}

/// The conditions of a ServiceExport. All exports of a service have the same conflicts. `import` is `None` until the
/// registry has the export.
pub(super) fn build_export_conditions(
    read: Result<&ClusterServiceExport, InvalidExportError>,
    import: Option<&MergedImport>,
) -> Vec<StatusCondition> {
    if let Err(error) = read {
        let reason = match error {
            InvalidExportError::NoService => "NoService",
            InvalidExportError::ServiceType => "InvalidServiceType",
            InvalidExportError::Metadata => "InvalidMetadata",
            InvalidExportError::TooManyPorts => "TooManyPorts",
        };
        return vec![
            StatusCondition::new("Valid", false, reason, error.to_string()),
            StatusCondition::new("Ready", false, "Failed", "the export is not valid"),
        ];
    }
    let valid = StatusCondition::new("Valid", true, "Valid", "the Service can be exported");
    let Some(import) = import else {
        let text = "the registry does not have the export yet";
        return vec![valid, StatusCondition::new("Ready", false, "Pending", text)];
    };
    let conflict = match import.conflicts.as_slice() {
        [] => StatusCondition::new("Conflict", false, "NoConflicts", "the exports of all clusters match"),
        reasons => {
            let clusters = import.clusters.join(", ");
            let oldest = import.clusters.first().map_or("", String::as_str);
            let text = format!("the exports of {clusters} differ; the oldest, from {oldest}, takes precedence");
            StatusCondition::new("Conflict", true, &reasons.join(","), text)
        }
    };
    let text = "the Service is exported to the other clusters";
    vec![valid, StatusCondition::new("Ready", true, "Exported", text), conflict]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn sample_service(change: impl FnOnce(&mut Value)) -> ServiceSpec {
        let mut service = json!({
            "type": "ClusterIP", "clusterIP": "10.0.0.1", "ipFamilies": ["IPv4"], "internalTrafficPolicy": "Cluster",
            "sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 10}},
            "ports": [{"name": "tcp", "port": 42, "protocol": "TCP"}, {"name": "udp", "port": 42, "protocol": "UDP"}],
        });
        change(&mut service);
        serde_json::from_value(service).unwrap()
    }

    fn build_test_export(cluster: &str, second: u8, service: &ServiceSpec) -> ClusterServiceExport {
        let object = json!({"metadata": {"creationTimestamp": format!("2026-10-01T10:00:{second:02}Z")}});
        parse_export(cluster, &serde_json::from_value(object).unwrap(), Some(service)).unwrap()
    }

    fn list_import_ports(import: &MergedImport) -> Vec<(&str, i32)> {
        import
            .spec
            .ports
            .iter()
            .map(|port| (port.name.as_str(), port.port))
            .collect()
    }

    fn find_condition_status(conditions: &[StatusCondition], about: &str) -> (bool, String) {
        let found = conditions
            .iter()
            .find(|condition| condition.condition_type == about)
            .unwrap();
        (found.is_true, found.reason.clone())
    }

    #[test]
    fn invalid_metadata_and_too_many_ports_are_rejected() {
        let with = |spec: serde_json::Value| {
            let object = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            parse_export("eu", &object, Some(&sample_service(|_| {}))).map(drop)
        };
        assert_eq!(
            with(json!({"exportedLabels": {"example.com/team": "pay-1", "empty": ""}})),
            Ok(())
        );
        for bad in [
            json!({"exportedLabels": {"bad key!!": "x"}}),
            json!({"exportedLabels": {"team": "-"}}),
            json!({"exportedLabels": {"Example.com/team": "x"}}),
            json!({"exportedAnnotations": {"/x": "x"}}),
            json!({"exportedAnnotations": {"x": "x".repeat(20_000)}}),
        ] {
            assert_eq!(with(bad.clone()), Err(InvalidExportError::Metadata), "{bad}");
        }
        let many: Vec<_> = (1..=101)
            .map(|port| json!({"name": format!("p{port}"), "port": port}))
            .collect();
        let many = sample_service(|service| service["ports"] = json!(many));
        let object = serde_json::from_value(json!({"metadata": {}})).unwrap();
        assert_eq!(
            parse_export("eu", &object, Some(&many)).map(drop),
            Err(InvalidExportError::TooManyPorts)
        );
    }

    #[test]
    fn single_export_is_imported_unchanged() {
        let own = build_test_export("eu", 1, &sample_service(|_| {}));
        let mut travelled: ClusterServiceExport = serde_json::from_str(&json!(own).to_string()).unwrap();
        travelled.cluster = "eu".into();
        assert_eq!(travelled, own, "nothing gets lost between clusters");
        let import = MergedImport::from_exports(vec![travelled]).unwrap();
        assert_eq!(
            (&import.spec, import.clusters.as_slice()),
            (&own.spec, &["eu".to_owned()][..])
        );
        let conditions = build_export_conditions(Ok(&own), Some(&import));
        assert_eq!(
            find_condition_status(&conditions, "Conflict"),
            (false, "NoConflicts".into())
        );
        assert_eq!(find_condition_status(&conditions, "Ready"), (true, "Exported".into()));
        assert_eq!(MergedImport::from_exports(vec![]), None);
    }

    #[test]
    fn ports_are_merged_and_oldest_export_wins_conflicts() {
        let old = build_test_export("us", 1, &sample_service(|_| {}));
        let more = sample_service(|spec| {
            spec["ports"] = json!([{"name": "tcp", "port": 42}, {"name": "stcp", "port": 142, "protocol": "SCTP"}])
        });
        let import = MergedImport::from_exports(vec![build_test_export("eu", 2, &more), old.clone()]).unwrap();
        assert_eq!(list_import_ports(&import), [("tcp", 42), ("udp", 42), ("stcp", 142)]);
        assert_eq!(
            (import.clusters.join(","), import.conflicts),
            ("us,eu".into(), vec!["PortConflict"])
        );

        let unnamed = sample_service(|spec| spec["ports"] = json!([{"port": 80}]));
        let import = MergedImport::from_exports(vec![build_test_export("eu", 2, &unnamed), old.clone()]).unwrap();
        assert_eq!(list_import_ports(&import), [("tcp", 42), ("udp", 42), ("port-80", 80)]);
        assert_eq!(
            list_import_ports(&MergedImport::from_exports(vec![build_test_export("eu", 2, &unnamed)]).unwrap()),
            [("", 80)]
        );

        let other = build_test_export(
            "eu",
            2,
            &sample_service(|spec| spec["ports"] = json!([{"name": "tcp", "port": 43}])),
        );
        assert_eq!(
            list_import_ports(&MergedImport::from_exports(vec![other, old]).unwrap()),
            [("tcp", 42), ("udp", 42)]
        );
    }

    #[test]
    fn every_export_reports_the_conflicts() {
        let headless = sample_service(|spec| {
            spec["clusterIP"] = "None".into();
            spec["sessionAffinity"] = "None".into();
        });
        let both = vec![
            build_test_export("eu", 2, &headless),
            build_test_export("us", 2, &sample_service(|_| {})),
            build_test_export("ap", 3, &headless),
        ];
        let import = MergedImport::from_exports(both.clone()).unwrap();
        assert_eq!(
            import.spec.kind,
            ServiceImportType::Headless,
            "ties are broken by cluster name"
        );
        for export in &both {
            let conditions = build_export_conditions(Ok(export), Some(&import));
            let expected = (true, "TypeConflict,SessionAffinityConflict".into());
            assert_eq!(find_condition_status(&conditions, "Conflict"), expected);
        }
    }

    #[test]
    fn invalid_export_reports_reason() {
        let object = serde_json::from_value(json!({"metadata": {}})).unwrap();
        let external = sample_service(|spec| spec["type"] = "ExternalName".into());
        for (service, reason) in [(None, "NoService"), (Some(&external), "InvalidServiceType")] {
            let error = parse_export("eu", &object, service).unwrap_err();
            assert_eq!(
                find_condition_status(&build_export_conditions(Err(error), None), "Valid"),
                (false, reason.into())
            );
        }
    }
}
