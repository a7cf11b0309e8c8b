//! What kubectl prints about pods. Deterministic, no I/O.

use std::net::IpAddr;

use admin_client::failure::{CliResult, OrFail};
use serde_json::Value;

/// The `--output` of a watch whose lines [`PodEvent::parse`] reads.
pub(super) const WATCH_FORMAT: &str =
    r#"jsonpath={.metadata.name} {.status.conditions[?(@.type=="Ready")].status} {.metadata.labels.role}{"\n"}"#;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PodStatus {
    pub(super) name: String,
    /// One address per family, the cluster's primary family first.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) node: String,
    pub(super) is_ready: bool,
    pub(super) is_terminating: bool,
}

/// Reads the output of `kubectl get pods --output json`.
pub(super) fn parse_pod_list(json: &str) -> CliResult<Vec<PodStatus>> {
    let list: Value = serde_json::from_str(json).or_fail_with("invalid list of pods from kubectl")?;
    Ok(iter_array(&list["items"]).map(parse_pod).collect())
}

fn parse_pod(pod: &Value) -> PodStatus {
    let (metadata, status) = (&pod["metadata"], &pod["status"]);
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let address = |value: &Value| value.as_str()?.parse::<IpAddr>().ok();
    let addresses = iter_array(&status["podIPs"]).filter_map(|entry| address(&entry["ip"]));
    let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    PodStatus {
        name: text(&metadata["name"]),
        addresses: addresses.collect(),
        node: text(&pod["spec"]["nodeName"]),
        is_ready: iter_array(&status["conditions"]).any(is_ready),
        is_terminating: metadata["deletionTimestamp"].is_string(),
    }
}

fn iter_array(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// A pod's state as a watch reported it. A condition's own timestamp has only whole seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PodEvent {
    pub(super) at_ms: i64,
    pub(super) name: String,
    pub(super) is_ready: bool,
    /// The value of the label `role`, or empty.
    pub(super) role: String,
}

impl PodEvent {
    pub(super) fn parse(at_ms: i64, line: &str) -> Self {
        let mut fields = line.split(' ');
        Self {
            at_ms,
            name: fields.next().unwrap_or_default().to_owned(),
            is_ready: fields.next() == Some("True"),
            role: fields.next().unwrap_or_default().to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_read_with_and_without_a_status() {
        let json = r#"{"items": [
            {"metadata": {"name": "a", "deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"nodeName": "n"},
             "status": {"podIPs": [{"ip": "fd00::5"}, {"ip": "10.244.0.5"}],
                        "conditions": [{"type": "Ready", "status": "True"}]}},
            {"metadata": {"name": "b"}, "status": {"conditions": [{"type": "PodScheduled", "status": "True"}]}}]}"#;
        let pods = parse_pod_list(json).unwrap();
        let running = PodStatus {
            name: "a".to_owned(),
            addresses: vec!["fd00::5".parse().unwrap(), "10.244.0.5".parse().unwrap()],
            node: "n".to_owned(),
            is_ready: true,
            is_terminating: true,
        };
        assert_eq!(pods[0], running);
        assert!(!pods[1].is_ready && !pods[1].is_terminating && pods[1].addresses.is_empty());
    }

    #[test]
    fn event_without_a_ready_condition_keeps_its_role() {
        let event = PodEvent::parse(1, "a  primary");
        assert_eq!((event.is_ready, event.role.as_str()), (false, "primary"));
        assert!(PodEvent::parse(1, "a True ").is_ready);
    }
}
