//! The rules and policies that scenarios apply, as an operator would write them.

use serde_json::{Value, json};

use super::{client::SESSION_HEADER, load::ClientSpec, scenario::RoutingRule, topology::Region};

/// The DestinationRule or FailoverPolicy for the clients in `eu`.
pub(super) fn routing_manifest(rule: RoutingRule) -> Value {
    let weighted = |weights: [u32; 3], suffix: &str| -> Value {
        let used = Region::ALL.into_iter().zip(weights).filter(|(_, weight)| *weight > 0);
        used.map(|(region, weight)| (format!("{region}{suffix}"), weight))
            .collect()
    };
    match rule {
        RoutingRule::StickySessions => {
            destination_rule(json!({ "consistentHash": { "httpHeaderName": SESSION_HEADER } }))
        }
        RoutingRule::Distribute(weights) => {
            let distribute = json!([{ "from": "eu/*", "to": weighted(weights, "/*") }]);
            destination_rule(json!({ "localityLbSetting": { "distribute": distribute } }))
        }
        RoutingRule::DenyRegion(region) => failover_policy("deniedRegions", json!([region.name()])),
        RoutingRule::RegionWeights(weights) => failover_policy("weights", weighted(weights, "")),
    }
}

/// Allows only the default client's service account, by its `cluster.local` principal.
pub(super) fn authorization_policy() -> Value {
    let principal = format!("cluster.local/ns/shop/sa/{}", ClientSpec::DEFAULT.service_account);
    let spec = json!({ "rules": [{ "from": [{ "source": { "principals": [principal] } }] }] });
    manifest("security.istio.io/v1", "AuthorizationPolicy", spec)
}

fn destination_rule(load_balancer: Value) -> Value {
    let spec = json!({ "host": "pay.shop.svc.cluster.local", "trafficPolicy": { "loadBalancer": load_balancer } });
    manifest("networking.istio.io/v1", "DestinationRule", spec)
}

fn failover_policy(field: &str, value: Value) -> Value {
    let mut spec = json!({ "service": "pay" });
    spec[field] = value;
    manifest("isthmus.dev/v1", "FailoverPolicy", spec)
}

fn manifest(api_version: &str, kind: &str, spec: Value) -> Value {
    json!({ "apiVersion": api_version, "kind": kind, "metadata": { "name": "pay", "namespace": "shop" }, "spec": spec })
}
