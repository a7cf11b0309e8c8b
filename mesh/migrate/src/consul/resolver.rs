//! The subsets, load balancing and failover of a service resolver. `chain` follows its redirect. Deterministic, no I/O.

use serde_json::{Value, json};

use super::{
    entries::{ConfigEntries, ConfigEntry},
    regions::{FAILOVER_NOTE, read_regions, resolve_region},
};
use crate::{
    names::{LabelMap, ServiceRef},
    output::{Output, non_empty},
    source::Field,
};

pub(super) fn convert(entries: &ConfigEntries<'_>, entry: &ConfigEntry<'_>, output: &mut Output) {
    let body = &entry.body;
    let Some(service) = entry
        .service
        .as_ref()
        .filter(|it| entries.require_meshed(body, it).is_some())
    else {
        return body.ignore();
    };
    let subsets = body.get("subsets").entries();
    let subsets: Vec<Value> = subsets.iter().filter_map(|(name, it)| read_subset(name, it)).collect();
    let timeout = read_duration(&body.get("connectTimeout"));
    let parts = [
        non_empty(subsets).map(|subsets| json!({"subsets": subsets})),
        timeout.map(|it| json!({"trafficPolicy": {"connectionPool": {"tcp": {"connectTimeout": it}}}})),
        read_load_balancer(&body.get("loadBalancer")).map(|it| json!({"trafficPolicy": {"loadBalancer": it}})),
    ];
    for part in parts.into_iter().flatten() {
        output.destination_rule(body, service, part);
    }
    body.get("prioritizeByLocality").note_if_nonzero("is always on");
    let (order, fallback) = read_failover(entries, service, &body.get("failover"));
    let allowed = read_regions(entries, &body.get("redirect")).and_then(non_empty);
    if !order.is_empty() || allowed.is_some() || !fallback.is_empty() {
        let (order, fallback) = (non_empty(order), non_empty(fallback));
        let spec = json!({"service": service.name, "order": order, "allowedRegions": allowed, "fallback": fallback});
        output.add(body, "FailoverPolicy", &service.namespace, &service.name, spec);
    }
}

fn read_subset(name: &str, subset: &Field<'_>) -> Option<Value> {
    subset
        .get("onlyPassing")
        .note_if_nonzero("has no effect: an endpoint is either healthy or not");
    let filter = subset.get("filter");
    let terms = filter.nonempty_text().into_iter().flat_map(|text| text.split(" and "));
    let mut labels = LabelMap::new();
    for term in terms {
        let Some((key, value)) = parse_meta_test(term).filter(|(key, _)| !labels.contains_key(*key)) else {
            return filter.fail("is not `Service.Meta.KEY == VALUE` joined by `and`; write the subset with labels");
        };
        filter.note("selects by workload labels, which must repeat the service's metadata");
        labels.insert(key.to_owned(), value.to_owned());
    }
    Some(json!({"name": name, "labels": labels}))
}

fn parse_meta_test(term: &str) -> Option<(&str, &str)> {
    let (key, value) = term.trim().strip_prefix("Service.Meta.")?.split_once("==")?;
    let (key, value) = (key.trim(), value.trim().trim_matches(['"', '`']));
    let is_word = |text: &str| !text.is_empty() && text.chars().all(|it| it.is_alphanumeric() || "-_.".contains(it));
    (is_word(key) && is_word(value)).then_some((key, value))
}

fn read_load_balancer(field: &Field<'_>) -> Option<Value> {
    for key in ["ringHashConfig", "leastRequestConfig"] {
        field.get(key).note_if_nonzero("is not configurable");
    }
    let policy = field.get("policy");
    match policy.nonempty_text()? {
        name @ ("random" | "round_robin" | "least_request") => Some(json!({"simple": name.to_uppercase()})),
        "ring_hash" | "maglev" => {
            let keys = field.get("hashPolicies").items();
            for other in keys.iter().skip(1) {
                other.note_if_present("is left out: only the first key is hashed");
            }
            match keys.first() {
                Some(key) => read_hash_key(key).map(|key| json!({"consistentHash": key})),
                None => Some(json!({"simple": "RANDOM"})),
            }
        }
        _ => policy.fail("is not a known policy"),
    }
}

fn read_hash_key(key: &Field<'_>) -> Option<Value> {
    key.get("terminal").ignore();
    if key.get("sourceIP").is_true() {
        return Some(json!({"useSourceIp": true}));
    }
    let (name, cookie) = (key.get("fieldValue").required().text()?, key.get("cookieConfig"));
    match key.get("field").required().text()? {
        "header" => Some(json!({"httpHeaderName": name})),
        "query_parameter" => Some(json!({"httpQueryParameterName": name})),
        "cookie" => {
            let session = (cookie.get("session").is_true()).then(|| "0s".to_owned());
            let ttl = read_duration(&cookie.get("ttl")).or(session);
            Some(json!({"httpCookie": {"name": name, "ttl": ttl, "path": cookie.get("path").nonempty_text()}}))
        }
        _ => key.fail("has a field other than header, cookie and query_parameter"),
    }
}

/// Consul's API prints some durations as nanoseconds, and 0 for one that is not set.
pub(super) fn read_duration(field: &Field<'_>) -> Option<String> {
    match field.nonzero()?.raw().as_u64() {
        Some(nanos) => Some(format!("{}ms", nanos.div_ceil(1_000_000))),
        None => field.duration().filter(|text| text != "0s"),
    }
}

/// Returns the `order` and the `fallback` of a FailoverPolicy.
fn read_failover(entries: &ConfigEntries<'_>, service: &ServiceRef, field: &Field<'_>) -> (Vec<String>, Vec<Value>) {
    let (mut order, mut fallback) = (Vec::new(), Vec::new());
    for (subset, failover) in field.entries() {
        if subset != "*" {
            failover.note("applies to all subsets");
        }
        failover
            .get("policy")
            .note_if_nonzero("is left out: regions are tried in the listed order");
        for target in std::iter::once(failover.clone()).chain(failover.get("targets").items()) {
            let to_subset = target.get("serviceSubset").nonempty_text();
            let Some(to) = entries.resolve_target(&target, service) else {
                continue;
            };
            let datacenters = target.get("datacenters").items();
            let mut regions: Vec<_> = datacenters
                .iter()
                .filter_map(|it| resolve_region(entries, it))
                .collect();
            regions.extend(read_regions(entries, &target).unwrap_or_default());
            if to != *service || to_subset.is_some_and(|it| it != subset) {
                target
                    .note("is used only when no region can serve the service; its own FailoverPolicy picks the region");
                let item = json!({"service": to.host(), "subset": to_subset});
                if entries.require_meshed(&target, &to).is_some() && !fallback.contains(&item) {
                    fallback.push(item);
                }
                continue;
            }
            for region in regions {
                failover.note(FAILOVER_NOTE);
                if !order.contains(&region) {
                    order.push(region);
                }
            }
        }
    }
    (order, fallback)
}
