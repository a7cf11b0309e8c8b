//! Decides how a Service or a pod may be called while the registry cannot say which pods there are. Deterministic, no I/O.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::{
    RouteSource, RouteTable, RouteTarget, find_subset,
    matcher::resolve_target,
    policy::{policy_for_port, requires_istio_mutual},
};
use crate::{
    access::{EffectiveMtlsModes, objects_in_scope},
    model::{DirectTarget, Endpoint, EndpointId, EndpointState, EndpointTransport, Labels, Namespace},
    rules::{ServiceSelectorSpec, Spec, access::MtlsMode},
    spiffe::TrustDomain,
    view::{ServiceEntry, View, summary::RuleFact},
};

/// Each endpoint has its own connections, so several spread the load and let a retry reach another pod.
const CLUSTER_IP_ENDPOINTS: usize = 4;

/// Returns the target's service with its cluster IP in place of its endpoints. They use mutual TLS if a policy could
/// depend on it, and otherwise plain text, because the pods may have no sidecar. `None` if the cluster IP could lead to
/// a standby or a pod outside the target, or cannot carry the mutual TLS.
#[must_use]
pub fn build_cluster_ip_entry(
    view: &View,
    source: &RouteSource,
    domain: &TrustDomain,
    target: &RouteTarget,
) -> Option<ServiceEntry> {
    let (service, port, subset) = (&target.service, target.port, target.subset.as_deref());
    if view.is_single_active_in(service, &source.cluster) {
        return None;
    }
    let (selector, namespace) = (view.kubernetes_service(service, &source.cluster)?, service.namespace());
    let (mut entry, address) = (
        ServiceEntry::clone(view.entry_of(service)?),
        *selector.cluster_ips.first()?,
    );
    let has_all_pods = |name| {
        let subset = find_subset(&entry, view, service, &source.client, name);
        subset.is_some_and(|subset| selector.labels.has_all(&subset.labels))
    };
    let is_local = entry.service.as_ref()?.origins.contains(view.region()?)
        && target
            .region
            .as_ref()
            .is_none_or(|region| *region == source.locality.region)
        && selector.ports.iter().any(|listed| listed.number == port);
    let unloaded = UnloadedRules::find(view, &entry, selector, target);
    // A route with a wildcard host would take the place of the service's own.
    let has_other_routes = unloaded.has_routes && RouteTable::compile(view, &entry, target, &source.client).has_rules();
    if !is_local || !subset.is_none_or(has_all_pods) || unloaded.leads_elsewhere || has_other_routes {
        return None;
    }
    let needs_identity = selector.has_endpoint_tls
        || unloaded.needs_identity
        || requires_istio_mutual(&entry, view, (service, port, subset), &source.client)
        || policy_for_port(&entry, view, (service, port, subset), &source.client)
            .tls
            .is_some()
        || has_server_policy(view, selector);
    // On a TCP port that admits plain text, TLS belongs to the application.
    let accepts_mutual_tls = target.protocol.is_http()
        || is_strict(
            view,
            namespace,
            &selector.labels,
            selector.application_port(port).unwrap_or(0),
        );
    let transport = match needs_identity {
        true => accepts_mutual_tls.then_some(EndpointTransport::MutualTls)?,
        false => EndpointTransport::Direct(Arc::new(DirectTarget {
            ports: [(port, port)].into(),
            ..DirectTarget::default()
        })),
    };
    let bits = match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    };
    // Routes share connections by endpoint ID, so each transport has its own.
    let prefix = format!("cluster-ip-{bits:x}-{}", transport.as_str());
    for index in 0..CLUSTER_IP_ENDPOINTS {
        let endpoint = Endpoint {
            id: EndpointId::parse(&format!("{prefix}-{index}")).ok()?,
            service: service.clone(),
            locality: source.locality.clone(),
            cluster: source.cluster.clone(),
            address,
            inbound_port: port,
            state: EndpointState::Ready,
            weight: 100,
            capacity_rps: 0,
            labels: selector.labels.clone(),
            // A placeholder: the pod may have any of the selector's accounts.
            identity: domain.id(),
            ports: vec![port],
            unverified: false,
            hostname: String::new(),
            transport: transport.clone(),
        };
        entry.endpoints.insert(endpoint.id.clone(), Arc::new(endpoint));
    }
    Some(entry)
}

/// Whether `port` may be `STRICT` at a pod with unknown labels in `namespace`, or in any namespace if that is unknown.
#[must_use]
pub fn may_require_mutual_tls(view: &View, namespace: Option<&Namespace>, port: u16) -> bool {
    view.local_objects().any(|parsed| match (&parsed.rule, namespace) {
        (Spec::PeerMode(spec), _) => is_strict(
            view,
            namespace.unwrap_or(parsed.object.id.namespace()),
            &spec.selector,
            port,
        ),
        (_, None) => parsed.guardrail().is_some(),
        (_, Some(_)) => false,
    }) || namespace.is_some_and(|namespace| is_strict(view, namespace, &Labels::default(), port))
}

/// No port is 0, so that stands for all ports without a mode of their own.
fn is_strict(view: &View, namespace: &Namespace, labels: &Labels, port: u16) -> bool {
    let modes = EffectiveMtlsModes::for_labels(view, namespace, labels);
    matches!(modes.for_port(port), Some((MtlsMode::Strict, _)))
}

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
    let unloaded = UnloadedRules::find(view, entry, selector, &target);
    !(has_quota
        || unloaded.has_routes
        || unloaded.needs_identity
        || selector.has_endpoint_tls
        || RouteTable::compile(view, entry, &target, &source.client).has_rules()
        || requires_istio_mutual(entry, view, port, &source.client)
        || policy_for_port(entry, view, port, &source.client).tls.is_some()
        || has_server_policy(view, selector))
}

/// Whether a pod of the Service may require mutual TLS, or treat clients by their identity.
fn has_server_policy(view: &View, selector: &ServiceSelectorSpec) -> bool {
    let namespace = selector.service.namespace();
    let may_select = |labels: &Labels| may_select_pod(labels, selector);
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
    has_policy || is_strict(view, namespace, &selector.labels, 0)
}

fn may_select_pod(labels: &Labels, selector: &ServiceSelectorSpec) -> bool {
    let mut labels = labels.iter();
    labels.all(|(key, value)| selector.labels.get(key).is_none_or(|known| known == value))
}

/// What the summary of a Service's namespace says about a call.
#[derive(Default)]
struct UnloadedRules {
    needs_identity: bool,
    has_routes: bool,
    /// The routes lead to a subset or another port.
    leads_elsewhere: bool,
}

impl UnloadedRules {
    fn find(view: &View, entry: &ServiceEntry, selector: &ServiceSelectorSpec, target: &RouteTarget) -> Self {
        // A sidecar gets all of a service's routing rules, or none.
        let is_loaded = entry.rulings.values().any(|parsed| parsed.rule.is_routing_rule());
        let is_target = |name: &str| !is_loaded && name == target.service.name();
        let is_routed = |name: &str| is_target(name) && target.protocol.is_http();
        let mut rules = Self::default();
        for fact in view.rule_summary(target.service.namespace()).0 {
            match fact {
                RuleFact::Policy(labels) => rules.needs_identity |= may_select_pod(&labels, selector),
                RuleFact::MutualTls(name) => rules.needs_identity |= is_target(&name),
                RuleFact::PlainRoutes(name, port) if is_routed(&name) => {
                    rules.has_routes = true;
                    rules.leads_elsewhere |= port.is_some_and(|port| port != target.port);
                }
                RuleFact::SubsetRoutes(name) => rules.leads_elsewhere |= is_routed(&name),
                RuleFact::UnknownRoutes => rules.leads_elsewhere |= !is_loaded,
                RuleFact::PlainRoutes(..) | RuleFact::Tokens(_) => {}
            }
        }
        rules.has_routes |= rules.leads_elsewhere;
        rules
    }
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
            (policy(json!({"tls": {"mode": "SIMPLE"}})), false),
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
