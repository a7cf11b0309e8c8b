//! Decides which endpoints without a proxy the shared proxy serves to other clusters. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh::{
    model::{
        ClusterId, DirectSource, Endpoint, EndpointState, ExportAudience, NODE_LABEL, NODE_ZONE_LABEL, Port,
        ServiceName, View,
    },
    rules::{
        ServiceSelectorSpec, Spec,
        access::{EffectiveMtlsModes, MtlsMode, PolicyWorkload},
        personal_data,
    },
};

/// An endpoint that is not a pod, and the ports on which it may be served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FrontedEndpoint {
    pub(super) endpoint: Endpoint,
    /// Each service port with the application's port.
    pub(super) ports: Vec<(Port, u16)>,
}

/// What the exported services of a cluster need from its shared proxy.
#[derive(Debug, Default)]
pub(super) struct FrontingPlan {
    /// The services whose endpoints the view must hold.
    pub(super) services: BTreeSet<ServiceName>,
    pub(super) endpoints: Vec<FrontedEndpoint>,
    /// The addresses of pods that serve a ServiceExport of their own namespace. They are served as pods.
    pub(super) pods: BTreeSet<IpAddr>,
    /// The endpoints that other clusters cannot reach, with the reason.
    pub(super) refused: BTreeMap<(ServiceName, IpAddr), &'static str>,
}

/// `pod_at` returns the `NAMESPACE/NAME` of the pod that has an address.
pub(super) fn plan_fronting<N: AsRef<str>>(
    view: &View,
    cluster: &ClusterId,
    pod_at: impl Fn(IpAddr) -> Option<N>,
) -> FrontingPlan {
    let (mut selectors, mut service_exports) = (BTreeMap::new(), BTreeSet::new());
    for parsed in view.objects().filter(|it| Some(it.object.id.region()) == view.region()) {
        match &parsed.rule {
            // Clients of a headless service connect to its endpoints' own addresses.
            Spec::Selector(it) if !it.headless && it.cluster.as_ref().is_none_or(|own| own == cluster) => {
                selectors.insert(&it.service, it);
            }
            Spec::Exported(service) => {
                service_exports.insert(service);
            }
            _ => {}
        }
    }
    let mut plan = FrontingPlan::default();
    for (name, selector) in selectors {
        let exported = view.service(name);
        let Some((_, entry)) = exported.filter(|(service, _)| service.exported_to != ExportAudience::Nobody) else {
            continue;
        };
        plan.services.insert(name.clone());
        let direct = entry.endpoints.values().filter(|it| it.is_direct());
        for endpoint in direct.filter(|it| it.cluster == *cluster && it.state == EndpointState::Ready) {
            let address = endpoint.address;
            let is_neighbor = |pod: &N| pod.as_ref().split('/').next() == Some(name.namespace().as_str());
            // The shared proxy may reach every namespace, so it must not lead around a NetworkPolicy.
            let fronted = match pod_at(address) {
                Some(pod) if is_neighbor(&pod) => {
                    plan.pods.extend(service_exports.contains(name).then_some(address));
                    continue;
                }
                Some(_) => Err("a pod of another namespace has its address"),
                None if view.selector_by_cluster_ip(address).is_some() => Err("its address is a Service's cluster IP"),
                None if is_listed_as_pod(endpoint) => continue,
                None => front_endpoint(view, selector, endpoint),
            };
            match fronted {
                Ok(fronted) => plan.endpoints.push(fronted),
                Err(reason) => drop(plan.refused.insert((name.clone(), address), reason)),
            }
        }
    }
    plan
}

/// Whether the controller took the endpoint's labels from a pod, which is new, gone or on the host's network.
fn is_listed_as_pod(endpoint: &Endpoint) -> bool {
    let source = endpoint.direct_target().map(|target| target.source);
    source == Some(DirectSource::EndpointSlice)
        && endpoint
            .labels
            .iter()
            .any(|(key, _)| ![NODE_LABEL, NODE_ZONE_LABEL, personal_data::KEY].contains(&key))
}

/// Leaves out the ports where STRICT applies: the last hop leaves the cluster without mutual TLS.
fn front_endpoint(
    view: &View,
    selector: &ServiceSelectorSpec,
    endpoint: &Endpoint,
) -> Result<FrontedEndpoint, &'static str> {
    let workload = PolicyWorkload {
        namespace: endpoint.service.namespace().clone(),
        labels: endpoint.labels.clone(),
        mesh: Vec::new(),
    };
    let modes = EffectiveMtlsModes::compile(view, &workload);
    let ports = selector.ports.iter().filter_map(|port| {
        let application = endpoint.direct_target()?.port(port.number)?;
        let is_strict = matches!(modes.for_port(application), Some((MtlsMode::Strict, _)));
        (!is_strict).then(|| (Port::for_selected(&port.name, port.number, port.protocol), application))
    });
    let ports: Vec<_> = ports.collect();
    if ports.is_empty() {
        return Err("a STRICT PeerAuthentication applies to it, or it has none of the service's ports");
    }
    Ok(FrontedEndpoint {
        endpoint: endpoint.clone(),
        ports,
    })
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;

    use mesh::model::{CatalogResource, DirectTarget, EndpointTransport, Labels, Locality};
    use serde_json::json;

    use super::*;
    use crate::testing::ProxyTestMesh;

    /// An endpoint of `pay.shop` whose application has the ports 8080 and 8081.
    pub(in crate::shared) fn build_endpoint(address: &str, source: DirectSource) -> Endpoint {
        Endpoint {
            id: format!("direct-{}", address.replace('.', "-")).parse().unwrap(),
            service: "pay.shop".parse().unwrap(),
            locality: Locality {
                region: "eu".parse().unwrap(),
                zone: "a".parse().unwrap(),
            },
            cluster: "eu".parse().unwrap(),
            address: address.parse().unwrap(),
            inbound_port: 8080,
            state: EndpointState::Ready,
            weight: 100,
            capacity_rps: 0,
            labels: Labels::from_iter([("app", "pay")]),
            identity: "spiffe://eu/no-proxy".parse().unwrap(),
            ports: vec![80, 81],
            unverified: false,
            hostname: String::new(),
            transport: EndpointTransport::Direct(Arc::new(DirectTarget {
                ports: [(80, 8080), (81, 8081)].into(),
                tls: None,
                source,
            })),
        }
    }

    fn build_mesh(endpoints: impl IntoIterator<Item = Endpoint>) -> ProxyTestMesh {
        let mut world = ProxyTestMesh::new();
        let selector = json!({"selector": {"app": "pay"}, "accounts": [], "cluster": "eu", "clusterIPs": ["10.96.0.1"],
            "ports": [{"name": "a", "port": 80}, {"name": "b", "port": 81}]});
        world.put_object("isthmus.dev/v1", "ServiceSelector", "pay", &selector);
        world.put_object("isthmus.dev/v1", "ClusterExport", "pay", &json!({}));
        world.resources.extend(endpoints.into_iter().map(CatalogResource::from));
        world
    }

    /// Plans for a cluster with the pods `shop/own` at 10.1.0.1 and `bank/vault` at 10.1.0.2.
    fn describe_plan(world: &mut ProxyTestMesh) -> String {
        world.publish_catalog_view();
        let pod_at = |address: IpAddr| match address.to_string().as_str() {
            "10.1.0.1" => Some("shop/own"),
            "10.1.0.2" => Some("bank/vault"),
            _ => None,
        };
        let plan = plan_fronting(&world.views.load(), &"eu".parse().unwrap(), pod_at);
        let served = plan.endpoints.iter().flat_map(|it| {
            let ports = it.ports.iter();
            ports.map(|(_, port)| format!("{}:{port}", it.endpoint.address))
        });
        let pods = plan.pods.iter().map(|address| format!("pod {address}"));
        let refused = plan.refused.keys().map(|(_, address)| format!("not {address}"));
        served.chain(pods).chain(refused).collect::<Vec<_>>().join(", ")
    }

    #[tokio::test]
    async fn addresses_of_other_namespaces_and_of_services_are_never_fronted() {
        let entries = ["192.0.2.1", "10.1.0.1", "10.1.0.2", "10.96.0.1"];
        let entries = entries.map(|address| build_endpoint(address, DirectSource::WorkloadEntry));
        let deleted_pod = build_endpoint("10.1.0.3", DirectSource::EndpointSlice);
        let hand_written = Endpoint {
            labels: Labels::default(),
            ..build_endpoint("192.0.2.2", DirectSource::EndpointSlice)
        };
        let elsewhere = Endpoint {
            cluster: "eu-2".parse().unwrap(),
            ..build_endpoint("192.0.2.3", DirectSource::WorkloadEntry)
        };
        let mut world = build_mesh(entries.into_iter().chain([deleted_pod, hand_written, elsewhere]));
        assert_eq!(
            describe_plan(&mut world),
            "192.0.2.1:8080, 192.0.2.1:8081, 192.0.2.2:8080, 192.0.2.2:8081, pod 10.1.0.1, not 10.1.0.2, not 10.96.0.1"
        );
        for resource in &mut world.resources {
            if let CatalogResource::Service(service) = resource {
                service.exported_to = ExportAudience::Nobody;
            }
        }
        assert_eq!(describe_plan(&mut world), "");
    }

    #[tokio::test]
    async fn ports_where_strict_applies_are_not_fronted() {
        let mut world = build_mesh([build_endpoint("192.0.2.1", DirectSource::WorkloadEntry)]);
        let strict = json!({"mode": "STRICT"});
        let by_port = json!({"selector": {"matchLabels": {"app": "pay"}}, "portLevelMtls": {"8080": strict}});
        for (spec, expected) in [(by_port, "192.0.2.1:8081"), (json!({"mtls": strict}), "not 192.0.2.1")] {
            world.put_object("security.istio.io/v1", "PeerAuthentication", "default", &spec);
            assert_eq!(describe_plan(&mut world), expected);
        }
    }
}
