//! What Consul's clients know about an instance beyond its endpoint. It is JSON in reserved labels, which every release
//! stores and federates. Deterministic, no I/O.

use std::{collections::BTreeMap, net::SocketAddr};

use serde::{Deserialize, Serialize};

pub use crate::model::service_state_label;
use crate::model::{Labels, ServiceName};

/// Followed by `<service>.<part>`.
const LABEL_PREFIX: &str = "isthmus.dev/consul.";
/// The registry's limit for a label's value.
const PART_BYTES_MAX: usize = 256;
/// Half of a workload's labels.
pub const METADATA_LABELS_MAX: usize = 32;

/// The Consul attributes of one service of a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceMetadata {
    /// The workload's ID.
    pub node: String,
    pub id: String,
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    /// The weights while passing and while warning.
    pub weights: Option<(u16, u16)>,
    /// The service port that the application registered.
    pub port: Option<u16>,
    /// Where the application listens, by service port.
    pub applications: BTreeMap<u16, SocketAddr>,
}

fn format_label_key(service: &ServiceName, part: usize) -> String {
    format!("{LABEL_PREFIX}{}.{part}", service.name())
}

impl InstanceMetadata {
    #[must_use]
    pub fn to_labels(&self, service: &ServiceName) -> Vec<(String, String)> {
        let json = serde_json::to_string(self).expect("all map keys are strings or numbers");
        let mut labels: Vec<(String, String)> = Vec::new();
        for character in json.chars() {
            match labels.last_mut() {
                Some((_, part)) if part.len() + character.len_utf8() <= PART_BYTES_MAX => part.push(character),
                _ => labels.push((format_label_key(service, labels.len()), character.to_string())),
            }
        }
        labels
    }

    /// Returns the default if the labels are missing or invalid.
    #[must_use]
    pub fn from_labels(labels: &Labels, service: &ServiceName) -> Self {
        let parts = (0..METADATA_LABELS_MAX).map_while(|part| labels.get(&format_label_key(service, part)));
        serde_json::from_str(&parts.collect::<String>()).unwrap_or_default()
    }
}

/// A workload's labels without the metadata of its other services, which may not be exported to the same peers.
#[must_use]
pub fn labels_for_service(labels: &Labels, service: &ServiceName) -> Labels {
    let is_kept = |key: &str| {
        let rest = key.strip_prefix(LABEL_PREFIX);
        rest.is_none_or(|rest| rest.split('.').next() == Some(service.name()))
    };
    if labels.iter().all(|(key, _)| is_kept(key)) {
        return labels.clone();
    }
    labels.iter().filter(|(key, _)| is_kept(key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_metadata_round_trips_and_stays_with_its_service() {
        let [pay, payroll] = ["pay.shop", "payroll.shop"].map(|name| ServiceName::parse(name).unwrap());
        let metadata = InstanceMetadata {
            tags: vec!["z=1".to_owned(), "€".repeat(1000), "a,\"b".to_owned()],
            applications: [(80, "127.0.0.1:8080".parse().unwrap())].into(),
            ..InstanceMetadata::default()
        };
        let labels: Labels = [&pay, &payroll]
            .into_iter()
            .flat_map(|name| metadata.to_labels(name))
            .collect();
        assert!(labels.iter().all(|(_, value)| value.len() <= PART_BYTES_MAX));
        let own = labels_for_service(&labels, &pay);
        assert_eq!(InstanceMetadata::from_labels(&own, &pay), metadata);
        assert_eq!(own.len() * 2, labels.len());
    }
}
