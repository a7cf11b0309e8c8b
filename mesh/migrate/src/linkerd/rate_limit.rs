//! Converts an HTTPLocalRateLimitPolicy, which each replica enforces alone, to a RequestLimit, which the replicas
//! share. Deterministic, no I/O.

use std::collections::BTreeMap;

use serde_json::json;

use super::{clients::read_kind, server::Server};
use crate::{
    input::Input,
    output::{Output, match_labels},
    source::Field,
};

pub(super) fn convert_rate_limit(
    input: &Input<'_>,
    output: &mut Output,
    spec: &Field<'_>,
    server: &Server<'_>,
    admits_unmeshed: bool,
) {
    let (namespace, name, identity) = (spec.source.namespace(), spec.source.name(), spec.get("identity"));
    let overrides = read_overrides(input, &spec.get("overrides"));
    let mut limits = Vec::from_iter(read_rate(&spec.get("total")).map(|rate| ("generic_key", None, rate)));
    if let Some(rate) = read_rate(&identity) {
        limits.push(("caller", None, rate));
        // `caller` counts only requests with an identity. This key counts all, so it must leave room for the overrides.
        if admits_unmeshed {
            identity.note(
                "also limits each client address, to the highest rate of any caller, because callers without an \
                 identity have no common counter",
            );
            limits.push(("remote_address", None, overrides.values().copied().fold(rate, u64::max)));
        }
    }
    limits.extend(overrides.iter().map(|(caller, rate)| ("caller", Some(caller), *rate)));
    for port in server.ports.iter().filter(|_| !limits.is_empty()) {
        let replicas = input.count_replicas(namespace, &port.selector);
        spec.note(format!(
            "is shared by all replicas and ports, so it is multiplied by {replicas}; adjust it when you scale"
        ));
        let descriptors = limits.iter().map(|(key, value, rate)| {
            let limit = json!({"unit": "second", "requests_per_unit": rate.saturating_mul(replicas)});
            json!({"key": key, "value": value, "rate_limit": limit})
        });
        let limit = json!({"selector": match_labels(&port.selector), "descriptors": descriptors.collect::<Vec<_>>()});
        output.add(spec, "RequestLimit", namespace, name, limit);
    }
}

/// In Linkerd, 0 sets no limit.
fn read_rate(limit: &Field<'_>) -> Option<u64> {
    limit.get("requestsPerSecond").integer().filter(|rate| *rate > 0)
}

/// The rate of each caller. The last override that names it applies.
fn read_overrides(input: &Input<'_>, overrides: &Field<'_>) -> BTreeMap<String, u64> {
    let mut rates = BTreeMap::new();
    for item in overrides.items() {
        let Some(region) = &input.options.region else {
            item.error("is not converted, because a caller's name includes its region; pass --region");
            continue;
        };
        let clients = item.get("clientRefs").required().items();
        if clients.len() > 1 {
            item.note("is divided evenly among its clients, which cannot share a counter");
        }
        let rate = read_rate(&item);
        for client in &clients {
            let account = match read_kind(client) {
                "ServiceAccount" => client.account(),
                _ => client.fail("is not a ServiceAccount"),
            };
            let caller = account.map(|account| format!("{region}/ns/{}/sa/{}", account.namespace, account.name));
            rates.extend(caller.zip(rate.map(|rate| (rate / clients.len() as u64).max(1))));
        }
    }
    rates
}
