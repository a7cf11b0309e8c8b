//! Decides whether a connection may go to a Service's cluster IP in plain text while the mesh has not loaded the
//! service's endpoints. Deterministic, no I/O.

use std::net::SocketAddr;

use super::{RouteSource, RouteTable, matcher::resolve_target, policy::requires_istio_mutual};
use crate::{
    access::{EffectiveMtlsModes, objects_in_scope},
    model::{Labels, Namespace},
    rules::{ServiceSelectorSpec, Spec, access::MtlsMode},
    view::View,
};

/// Whether `to` is a cluster IP that a client in the namespace `own` may dial without the mesh. The client would then
/// have no identity and apply no rules, so nothing may depend on either. The pods are unknown, so every policy that
/// could select one counts.
#[must_use]
pub fn may_dial_cluster_ip(view: &View, source: &RouteSource, own: &Namespace, to: SocketAddr) -> bool {
    let Some(selector) = view.selector_by_cluster_ip(to.ip()) else {
        return false;
    };
    let Ok(target) = resolve_target(&to.to_string(), view, own, &source.cluster) else {
        return false;
    };
    let Some(entry) = view.entry_of(&target.service) else {
        return false;
    };
    let has_quota = view.tenant_of(own).is_some_and(|it| it.quota.requests_per_second > 0.0);
    let port = (&target.service, target.port, None);
    !(has_quota
        || selector.has_endpoint_tls
        || RouteTable::compile(view, entry, &target, &source.client).has_rules()
        || requires_istio_mutual(entry, view.region(), port, &source.client)
        || has_server_policy(view, selector))
}

/// Whether a pod of the Service may require mutual TLS, or treat clients by their identity.
fn has_server_policy(view: &View, selector: &ServiceSelectorSpec) -> bool {
    let namespace = selector.service.namespace();
    let may_select = |labels: &Labels| {
        let mut labels = labels.iter();
        labels.all(|(key, value)| selector.labels.get(key).is_none_or(|known| known == value))
    };
    let mut objects = objects_in_scope(view, namespace).into_iter();
    let has_policy = objects.any(|parsed| match &parsed.rule {
        Spec::PeerMode(spec) if !spec.selector.is_empty() => {
            let mut modes = spec.ports.values().chain([&spec.mode]);
            may_select(&spec.selector) && modes.any(|mode| *mode == Some(MtlsMode::Strict))
        }
        // Wider modes override each other, and tokens are verified for any client.
        Spec::PeerMode(_) | Spec::Tokens(_) => false,
        rule => rule.inbound_selector().is_some_and(may_select),
    });
    // No port is 0, so this is the mode of all ports that have none of their own.
    let modes = EffectiveMtlsModes::for_labels(view, namespace, &selector.labels);
    has_policy || matches!(modes.for_port(0), Some((MtlsMode::Strict, _)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        model::{CatalogResource, ConfigObject, ObjectId, Tenant, TenantQuota, Timestamp},
        route::failover::fixture::TestMesh,
    };

    fn build_mesh() -> TestMesh {
        let body = json!({
            "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector", "metadata": {"name": "pay", "namespace": "shop"},
            "spec": {"selector": {"app": "pay"}, "accounts": ["pay"], "ports": [{"port": 80}],
                "cluster": "eu", "clusterIPs": ["10.96.0.7"]},
        });
        let mut mesh = TestMesh::new("");
        mesh.resources.push(CatalogResource::Object(ConfigObject {
            id: ObjectId::new("ServiceSelector", "shop".parse().unwrap(), "pay", "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        }));
        mesh
    }

    fn may_dial(mesh: &TestMesh, to: &str) -> bool {
        let own = "front".parse().unwrap();
        mesh.with_query("pay.shop", |query| {
            may_dial_cluster_ip(query.view, query.source, &own, to.parse().unwrap())
        })
    }

    #[test]
    fn cluster_ip_is_dialed_only_where_no_policy_is_weakened() {
        assert!(may_dial(&build_mesh(), "10.96.0.7:80"));
        assert!(!may_dial(&build_mesh(), "10.96.0.8:80"), "not a cluster IP");
        let security = |kind, namespace, spec: Value| ("security.istio.io", kind, namespace, spec);
        let peer = |namespace, spec| security("PeerAuthentication", namespace, spec);
        let networking = |kind, spec: Value| ("networking.istio.io", kind, "shop", spec);
        let strict = json!({"mode": "STRICT"});
        let labels = |key: &str, value: &str| json!({"matchLabels": {key: value}});
        let deny = |selector: Value| {
            let rules = json!([{"from": [{"source": {"namespaces": ["front"]}}]}]);
            let spec = json!({"selector": selector, "action": "DENY", "rules": rules});
            security("AuthorizationPolicy", "shop", spec)
        };
        let policy = |policy: Value| networking("DestinationRule", json!({"host": "pay", "trafficPolicy": policy}));
        let routes = json!({"hosts": ["pay"], "http": [{"route": [{"destination": {"host": "front"}}]}]});
        for ((group, kind, namespace, spec), expected) in [
            (peer("shop", json!({"mtls": strict})), false),
            (peer("istio-system", json!({"mtls": strict})), false),
            (peer("other", json!({"mtls": strict})), true),
            (peer("shop", json!({"mtls": {"mode": "PERMISSIVE"}})), true),
            (
                peer("shop", json!({"selector": labels("version", "v2"), "mtls": strict})),
                false,
            ),
            (
                peer("shop", json!({"selector": labels("app", "web"), "mtls": strict})),
                true,
            ),
            (deny(labels("app", "pay")), false),
            (deny(labels("app", "web")), true),
            (policy(json!({"tls": {"mode": "ISTIO_MUTUAL"}})), false),
            (policy(json!({"loadBalancer": {"simple": "RANDOM"}})), true),
            (networking("VirtualService", routes), false),
        ] {
            let mesh = build_mesh().object(group, kind, namespace, &spec);
            assert_eq!(
                may_dial(&mesh, "10.96.0.7:80"),
                expected,
                "{kind} in {namespace}: {spec}"
            );
        }
        let mut limited = build_mesh();
        limited.resources.push(CatalogResource::Tenant(Tenant {
            id: "front".parse().unwrap(),
            namespaces: ["front".parse().unwrap()].into(),
            quota: TenantQuota {
                requests_per_second: 10.0,
                ..TenantQuota::default()
            },
            region: "eu".parse().unwrap(),
        }));
        assert!(!may_dial(&limited, "10.96.0.7:80"));
    }
}
