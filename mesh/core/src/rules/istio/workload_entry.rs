//! WorkloadEntry: a workload without a proxy, such as a managed database. The services whose selectors match its labels
//! get it as an endpoint. Deterministic, no I/O.

use std::{collections::BTreeMap, net::IpAddr};

use crate::{
    model::{ClusterId, DirectTls, LABELS_MAX, Labels, Zone, check_direct_address},
    rules::{ObjectMetadata, SelectedPort, SpecField, TargetPort, matching::host::parse_host_pattern},
};

/// The limit of an endpoint's labels.
const LABEL_BYTES_MAX: usize = 256;
/// An endpoint weighs at most ten times the default.
const WEIGHT_MAX: u32 = 10;

/// A parsed WorkloadEntry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadEntrySpec {
    pub address: IpAddr,
    /// The application's ports by name.
    pub ports: BTreeMap<Box<str>, u16>,
    /// The labels of `spec` and `metadata`; the latter win.
    pub labels: Labels,
    /// The cluster whose clients can reach the address, from `network`.
    pub cluster: Option<ClusterId>,
    pub zone: Option<Zone>,
    /// The load balancing weight, where a workload with a proxy has 100 by default.
    pub weight: u32,
    pub tls: Option<DirectTls>,
}

impl WorkloadEntrySpec {
    /// The application's port for a service port; `None` if the entry does not serve it.
    #[must_use]
    pub fn application_port(&self, port: &SelectedPort) -> Option<u16> {
        match &port.target {
            TargetPort::Named(name) => self.ports.get(name).copied(),
            TargetPort::Number(number) => Some(*self.ports.get(&port.name).unwrap_or(number)),
        }
    }
}

/// Parses a WorkloadEntry. Returns `None` if it is invalid or has no effect.
pub(in crate::rules) fn read_workload_entry(
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
) -> Option<WorkloadEntrySpec> {
    let address = read_address(&spec.get("address").required());
    let ports = spec.get("ports").entries();
    let ports = ports
        .iter()
        .filter_map(|(name, port)| Some(((*name).into(), port.port()?)));
    let labels_field = spec.get("labels");
    let own_labels = labels_field.labels();
    let labels: BTreeMap<&str, &str> = own_labels.iter().chain(metadata.labels.iter()).collect();
    let is_long = |(key, value): (&&str, &&str)| key.len().max(value.len()) > LABEL_BYTES_MAX;
    if labels.len() > LABELS_MAX || labels.iter().any(is_long) {
        labels_field.reject(format!("exceeds {LABELS_MAX} labels of {LABEL_BYTES_MAX} bytes each"));
    }
    let locality = spec.get("locality");
    let zone = locality.text().and_then(|text| text.split('/').nth(1));
    let zone = zone.and_then(|zone| locality.ok_or_reject(Zone::parse(zone)));
    spec.get("serviceAccount").warn_if_present(
        "has no effect: the workload is called without mutual TLS; to give it an identity, run a proxy next to it",
    );
    // As in Istio, a missing weight or 0 counts as 1, which is also the weight of a pod.
    let weight = spec.get("weight").integer_in(0..=u32::MAX).unwrap_or(1);
    if weight > WEIGHT_MAX {
        spec.get("weight")
            .warn(format!("counts as {WEIGHT_MAX}, the maximum; scale the weights down"));
    }
    let weight = weight.clamp(1, WEIGHT_MAX) * 100;
    let tls = DirectTls::from_annotations(|key| metadata.annotations.get(key));
    let (ports, cluster) = (ports.collect(), spec.get("network").parse());
    Some(WorkloadEntrySpec {
        tls: spec.ok_or_reject(tls)?,
        address: address?,
        ports,
        labels: labels.into_iter().collect(),
        cluster,
        zone,
        weight,
    })
}

fn read_address(field: &SpecField<'_>) -> Option<IpAddr> {
    let Ok(address) = field.text()?.parse() else {
        let text = field.text()?;
        if parse_host_pattern(text).is_ok() && text.contains(char::is_alphabetic) && !text.contains('*') {
            field.warn("is a host name, so the entry gets no traffic; write an IP address, or a ServiceEntry");
            return None;
        }
        return field.reject_as_none("is not an IP address; for a host name, write a ServiceEntry");
    };
    field.ok_or_reject(check_direct_address(address).map(|()| address))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        model::Protocol,
        rules::{FieldFinding, Spec, parse_object},
    };

    fn parse_entry(annotations: &Value, spec: &Value) -> (Option<WorkloadEntrySpec>, Vec<FieldFinding>) {
        let metadata = json!({"name": "db", "namespace": "shop", "labels": {"app": "db"}, "annotations": annotations});
        let object = json!({"apiVersion": "networking.istio.io/v1", "kind": "WorkloadEntry", "metadata": metadata, "spec": spec});
        match parse_object(&object) {
            (Some((_, Spec::WorkloadEntry(entry))), findings) => (Some(WorkloadEntrySpec::clone(&entry)), findings),
            (_, findings) => (None, findings),
        }
    }

    #[test]
    fn workload_entry_maps_service_ports_by_name() {
        let spec = json!({"address": "10.2.0.7", "ports": {"sql": 6432}, "labels": {"app": "old", "role": "primary"},
            "locality": "eu/b/rack", "weight": 2});
        let (entry, findings) = parse_entry(&json!({"isthmus.dev/tls-server-name": "db.example.com"}), &spec);
        assert!(findings.is_empty(), "{findings:?}");
        let entry = entry.unwrap();
        assert_eq!(entry.labels, Labels::from_iter([("app", "db"), ("role", "primary")]));
        assert_eq!((entry.zone.as_ref().map(Zone::as_str), entry.weight), (Some("b"), 200));
        assert_eq!(entry.tls.as_ref().map(|tls| &*tls.server_name), Some("db.example.com"));
        for (name, target, expected) in [
            ("sql", TargetPort::Number(5432), Some(6432)),
            ("other", TargetPort::Number(5432), Some(5432)),
            ("other", TargetPort::Named("sql".into()), Some(6432)),
            ("sql", TargetPort::Named("other".into()), None),
        ] {
            let port = SelectedPort {
                name: name.into(),
                number: 1,
                protocol: Protocol::Tcp,
                target,
            };
            assert_eq!(entry.application_port(&port), expected, "{port:?}");
        }
    }

    #[test]
    fn workload_entry_rejects_malformed_addresses_and_addresses_of_the_client_itself() {
        for address in [
            "10.0.0.256",
            "unix:///run/db",
            "127.0.0.1",
            "::ffff:127.0.0.1",
            "169.254.0.9",
            "240.240.0.1",
        ] {
            let (_, findings) = parse_entry(&json!({}), &json!({"address": address}));
            let is_reported = |finding: &FieldFinding| finding.is_error() && finding.path == "spec.address";
            assert!(findings.iter().any(is_reported), "{address}: {findings:?}");
        }
    }
}
