//! An exported pod without a sidecar is in the catalog twice: with its own address, and behind the shared proxy. This
//! picks one of the two paths for a client in the pod's cluster. Deterministic, no I/O.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use super::{RankReason, RouteQuery, eligibility::check_eligible};
use crate::{
    access::{PolicyWorkload, find_workload_objects},
    model::{Endpoint, EndpointId},
    rules::Spec,
    view::summary::RuleFact,
};

/// The endpoints that duplicate another. The pod is called directly, unless the client may not do so or the shared
/// proxy enforces a policy for it.
pub(super) fn find_duplicates<'a>(query: &RouteQuery<'a>) -> BTreeMap<&'a EndpointId, RankReason> {
    if !query.entry.endpoints.values().any(|it| it.is_direct()) {
        return BTreeMap::new();
    }
    let endpoints = query.entry.endpoints.values();
    let local = endpoints.filter(|it| it.cluster == query.source.cluster && it.ports.contains(&query.port));
    let (direct, proxied): (Vec<&Arc<Endpoint>>, Vec<_>) = local.partition(|it| it.is_direct());
    // A dual-stack pod that is called at its second address names its first one, as the shared proxy does.
    let direct = direct
        .into_iter()
        .map(|it| (it.fronted_address().unwrap_or(it.address), it));
    let direct: BTreeMap<IpAddr, _> = direct.collect();
    let mut duplicates = BTreeMap::new();
    for shared in proxied {
        let pod = shared
            .fronted_address()
            .and_then(|address| direct.get(&address).copied());
        let Some(pod) = pod.filter(|pod| check_eligible(query, pod).is_ok()) else {
            continue;
        };
        let (unused, used) = if has_inbound_policy(query, shared) {
            (pod, shared)
        } else {
            (shared, pod)
        };
        duplicates.insert(&unused.id, RankReason::SamePod(used.id.clone()));
    }
    duplicates
}

fn has_inbound_policy(query: &RouteQuery<'_>, endpoint: &Endpoint) -> bool {
    let workload = PolicyWorkload::from_endpoint(endpoint);
    let mut objects = find_workload_objects(query.view, &workload);
    let selects = |fact: &RuleFact| matches!(fact, RuleFact::Policy(labels) | RuleFact::Tokens(labels) if workload.labels.has_all(labels));
    objects.any(|parsed| !matches!(parsed.rule, Spec::PeerMode(_)))
        || query.view.rule_summary(&workload.namespace).0.iter().any(selects)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        model::{DirectTarget, EndpointTransport, FRONTED_ADDRESS_LABEL},
        route::failover::fixture::TestMesh,
    };

    fn build_mesh() -> TestMesh {
        let mut mesh = TestMesh::new("eu-a-meshed eu-a-pod eu-a-shared");
        for endpoint in &mut mesh.endpoints {
            endpoint.identity = "spiffe://eu/ns/shop/sa/pay".parse().unwrap();
        }
        mesh.endpoints[1].address = [10, 1, 0, 2].into();
        mesh.endpoints[1].transport = EndpointTransport::Direct(Arc::new(DirectTarget {
            ports: [(80, 8080)].into(),
            ..DirectTarget::default()
        }));
        mesh.endpoints[2].labels = [(FRONTED_ADDRESS_LABEL, "10.1.0.2")].into_iter().collect();
        mesh
    }

    #[test]
    fn exported_pod_without_a_sidecar_counts_once_and_keeps_its_policies() {
        assert_eq!(build_mesh().shares(), "eu-a-meshed 50, eu-a-pod 50");
        for (kind, spec) in [
            ("PeerAuthentication", json!({"mtls": {"mode": "STRICT"}})),
            ("AuthorizationPolicy", json!({"rules": [{}]})),
        ] {
            let mesh = build_mesh().object("security.istio.io", kind, "shop", &spec);
            assert_eq!(mesh.shares(), "eu-a-meshed 50, eu-a-shared 50", "{kind}");
        }
    }

    #[test]
    fn dual_stack_pod_counts_once_in_a_service_of_its_second_family() {
        let mut mesh = build_mesh();
        mesh.endpoints[1].address = "fd00::2".parse().unwrap();
        mesh.endpoints[1].labels = mesh.endpoints[2].labels.clone();
        assert_eq!(mesh.shares(), "eu-a-meshed 50, eu-a-pod 50");
    }
}
