//! Converts rate limits that each replica enforces alone to one that the replicas share. Deterministic, no I/O.

use serde_json::json;

use crate::{
    input::Input,
    names::LabelMap,
    output::{Output, match_labels},
    source::Field,
};

/// The limit of one replica, for one descriptor key of a RequestLimit.
pub(crate) struct ReplicaLimit<'a> {
    pub(crate) key: &'a str,
    pub(crate) unit: &'a str,
    pub(crate) requests: u64,
    pub(crate) burst: Option<u64>,
}

pub(crate) fn add_request_limit(
    input: &Input<'_>,
    output: &mut Output,
    origin: &Field<'_>,
    selector: &LabelMap,
    limits: &[ReplicaLimit<'_>],
) {
    let (namespace, name) = (origin.source.namespace(), origin.source.name());
    let workloads = input.select_workloads(namespace, selector).into_iter();
    let replicas = workloads
        .map(|workload| workload.replicas)
        .fold(0, u64::saturating_add)
        .max(1);
    origin.note(format!(
        "is shared by all replicas and ports, so it is multiplied by {replicas}; adjust it when you scale"
    ));
    let scale = |count: u64| count.saturating_mul(replicas);
    let descriptors = limits.iter().map(|limit| {
        let rate =
            json!({"unit": limit.unit, "requests_per_unit": scale(limit.requests), "burst": limit.burst.map(scale)});
        json!({"key": limit.key, "rate_limit": rate})
    });
    let descriptors: Vec<_> = descriptors.collect();
    output.add(
        origin,
        "RequestLimit",
        namespace,
        name,
        json!({"selector": match_labels(selector), "descriptors": descriptors}),
    );
}
