//! The address that a Gateway asks for, and the addresses that its Service has. Deterministic, no I/O.

use std::net::IpAddr;

use serde_json::{Value, json};
use thiserror::Error;

/// Why a Gateway's `spec.addresses` cannot be given to a Service.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(super) enum GatewayAddressError {
    #[error("spec.addresses[{0}].type: only IPAddress is supported")]
    UnsupportedType(usize),
    #[error("spec.addresses[{0}].value: not an IP address")]
    InvalidValue(usize),
    #[error("spec.addresses: a Service can request only one address; remove the others")]
    TooMany,
}

/// The address that a Gateway's `spec` asks for. An entry without a value accepts any address.
pub(super) fn read_requested_address(spec: &Value) -> Result<Option<IpAddr>, GatewayAddressError> {
    let entries = || spec["addresses"].as_array().into_iter().flatten();
    let is_unsupported = |entry: &Value| entry["type"].as_str().is_some_and(|kind| kind != "IPAddress");
    if let Some(at) = entries().position(is_unsupported) {
        return Err(GatewayAddressError::UnsupportedType(at));
    }
    let mut requested = None;
    for (at, entry) in entries().enumerate() {
        let Some(text) = entry["value"].as_str().filter(|text| !text.is_empty()) else {
            continue;
        };
        let address = text.parse().map_err(|_| GatewayAddressError::InvalidValue(at))?;
        if requested.replace(address).is_some() {
            return Err(GatewayAddressError::TooMany);
        }
    }
    Ok(requested)
}

/// A Service's addresses, as entries of a Gateway's `status.addresses`.
pub(super) fn list_service_addresses(service: &Value) -> Vec<Value> {
    /// The Gateway API's limit.
    const ADDRESSES_MAX: usize = 16;
    let entry = |kind: &str, value: &Value| {
        let value = value.as_str().filter(|value| !matches!(*value, "" | "None"))?;
        Some(json!({"type": kind, "value": value}))
    };
    if service["spec"]["type"] != "LoadBalancer" {
        return entry("IPAddress", &service["spec"]["clusterIP"]).into_iter().collect();
    }
    let assigned = service["status"]["loadBalancer"]["ingress"]
        .as_array()
        .into_iter()
        .flatten();
    assigned
        .filter_map(|one| entry("IPAddress", &one["ip"]).or_else(|| entry("Hostname", &one["hostname"])))
        .take(ADDRESSES_MAX)
        .collect()
}

/// Whether `text` is a string that spells `address`.
pub(super) fn is_same_address(text: &Value, address: IpAddr) -> bool {
    text.as_str().and_then(|text| text.parse().ok()) == Some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_ip_address_can_be_requested() {
        let read = |addresses: Value| read_requested_address(&json!({"addresses": addresses}));
        let (one, other) = (json!({"value": "192.0.2.1"}), json!({"value": "192.0.2.2"}));
        assert_eq!(read(json!([{"type": "IPAddress"}])), Ok(None));
        assert_eq!(read(json!([one])), Ok(Some([192, 0, 2, 1].into())));
        assert_eq!(read(json!([one, other])), Err(GatewayAddressError::TooMany));
        assert_eq!(read(json!([{"value": "x"}])), Err(GatewayAddressError::InvalidValue(0)));
        assert_eq!(
            read(json!([one, other, {"type": "Hostname", "value": "shop.example"}])),
            Err(GatewayAddressError::UnsupportedType(2))
        );
    }

    #[test]
    fn load_balancer_never_publishes_its_cluster_ip() {
        let mut service = json!({"spec": {"type": "ClusterIP", "clusterIP": "10.96.0.9"}});
        let expected = json!({"type": "IPAddress", "value": "10.96.0.9"});
        assert_eq!(list_service_addresses(&service), [expected]);
        service["spec"]["type"] = "LoadBalancer".into();
        assert!(list_service_addresses(&service).is_empty());
        service["status"] = json!({"loadBalancer": {"ingress": [{"hostname": "lb.example"}]}});
        let expected = json!({"type": "Hostname", "value": "lb.example"});
        assert_eq!(list_service_addresses(&service), [expected]);
    }
}
