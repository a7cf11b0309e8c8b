//! Connections that an application opens directly to a mesh pod, as clients of databases and other headless services
//! do. Maps an address and port to its service. Other clusters may reuse this cluster's addresses, so DNS returns
//! virtual addresses for their pods.

use std::{collections::HashMap, fs, net::SocketAddr, path::Path, sync::Arc};

use arc_swap::ArcSwap;
use mesh::{
    identity::ALPN_TCP_CLIENT,
    model::{
        ClusterId, Endpoint, EndpointId, EndpointTransport, PodAddresses, Port, Protocol, SHARED_PORT_LABEL, Service,
        ServiceName, View,
    },
    route::{FailoverPolicies, RouteTarget, matcher},
    rules::{ServiceSelectorSpec, Spec},
};
use parking_lot::Mutex;
use tokio::io::AsyncRead;

use super::connection::{DirectConnection, HttpOrRelayMode, new_direct_stream};
use crate::{
    http::{http1::Http1Reader, tunnel::TunnelStream},
    outbound::{
        inspector::{DetectedProtocol, detect_protocol},
        local_reply::OutboundError,
        routing::state::{OutboundState, OutboundWorker},
        upstream::dial::UpstreamEndpoint,
    },
};

/// Identifies a [`PodPort`] across views.
pub(crate) type PodPortKey = (EndpointId, u16);

/// One service port on one pod.
#[derive(Debug)]
pub(crate) struct PodPort {
    service: ServiceName,
    /// The service port, which may differ from the container port.
    port: u16,
    protocol: Protocol,
    endpoint: Arc<Endpoint>,
}

impl PodPort {
    pub(crate) fn new(target: &RouteTarget, endpoint: Endpoint) -> Self {
        Self {
            service: target.service.clone(),
            port: target.port,
            protocol: target.protocol,
            endpoint: Arc::new(endpoint),
        }
    }

    /// Fails if a FailoverPolicy forbids the pod's region to serve its service.
    fn check_region(&self, view: &View) -> Result<(), String> {
        let region = &self.endpoint.locality.region;
        let policy = FailoverPolicies::for_service(view, &self.service).excluded_by(region);
        policy.map_or(Ok(()), |policy| Err(format!("{policy} excludes region {region}")))
    }

    /// Whether the pod's lease has expired, so that another pod may have its address.
    pub(crate) fn may_be_gone(&self) -> bool {
        self.endpoint.unverified
    }

    pub(crate) fn key(&self) -> PodPortKey {
        (self.endpoint.id.clone(), self.port)
    }

    /// Formats `service:port`.
    pub(crate) fn authority(&self) -> String {
        format!("{}:{}", self.service, self.port)
    }

    /// The authority to route by, if a request sent to this pod's address names its service in `Host`. Clients of a
    /// headless service connect to pod addresses, but the service's route rules must still apply.
    pub(crate) fn service_authority(&self, shared: &OutboundState, host: &str) -> Option<String> {
        let name = matcher::parse_host_name(host, &shared.routes.builder.namespace).ok()?;
        (name.service == self.service).then(|| format!("{host}:{}", self.port))
    }
}

/// Maps addresses to pods. The index is rebuilt lazily after a view change.
pub(crate) struct PodDirectory {
    pub(crate) addresses: PodAddresses,
    /// Whether each endpoint also has virtual addresses of its own, for Consul's clients.
    pub(crate) has_endpoint_addresses: bool,
    index: ArcSwap<PodIndex>,
    /// Services with direct pod connections. Each open connection holds a clone of its service's `Arc`.
    active_services: Mutex<HashMap<ServiceName, Arc<()>>>,
}

/// Creates the virtual pod address mapping. Its key is persisted, because applications keep resolved addresses across
/// proxy restarts.
pub(crate) fn load_pod_addresses(cluster: ClusterId, data_dir: &Path) -> PodAddresses {
    let file = data_dir.join("address-key");
    let kept = fs::read(&file).ok().and_then(|bytes| bytes.try_into().ok());
    let key = kept.unwrap_or_else(|| {
        let key = fastrand::u128(..).to_le_bytes();
        // A write error is tolerable: without the saved key, applications have to resolve pod addresses again after a
        // proxy restart.
        let _ = fs::write(&file, key);
        key
    });
    PodAddresses::new(cluster, u128::from_le_bytes(key))
}

#[derive(Default)]
struct PodIndex {
    view: Option<Arc<View>>,
    pods: HashMap<SocketAddr, Option<Arc<PodPort>>>,
}

impl PodDirectory {
    pub(crate) fn new(addresses: PodAddresses) -> Self {
        Self {
            addresses,
            has_endpoint_addresses: false,
            index: ArcSwap::default(),
            active_services: Mutex::default(),
        }
    }

    /// Returns the services that had a connection since the last call. They must stay subscribed, since the application
    /// may never repeat its DNS query.
    pub(crate) fn take_used_services(&self) -> Vec<ServiceName> {
        let mut active = self.active_services.lock();
        let used = active.keys().cloned().collect();
        active.retain(|_, open| Arc::strong_count(open) > 1);
        used
    }

    /// Returns the pod at `to`, if its service's endpoints are in the view.
    pub(crate) fn find(&self, view: &Arc<View>, to: SocketAddr) -> Option<Arc<PodPort>> {
        let mut index = self.index.load_full();
        if index.view.as_ref().is_none_or(|seen| !Arc::ptr_eq(seen, view)) {
            index = Arc::new(PodIndex {
                view: Some(Arc::clone(view)),
                pods: index_pods(view, self),
            });
            self.index.store(Arc::clone(&index));
        }
        index.pods.get(&to).cloned().flatten()
    }
}

/// Indexes pods by address. An address shared by two pods maps to `None`, so that traffic never reaches the wrong one.
fn index_pods(view: &View, directory: &PodDirectory) -> HashMap<SocketAddr, Option<Arc<PodPort>>> {
    let addresses = &directory.addresses;
    let selectors = view.objects().filter_map(|parsed| match &parsed.rule {
        Spec::Selector(selector) if Some(parsed.object.id.region()) == view.region() => {
            Some((&selector.service, selector))
        }
        _ => None,
    });
    let selectors: HashMap<_, _> = selectors.collect();
    let mut pods = HashMap::new();
    for (name, entry) in view.services_with_endpoints() {
        let Some(service) = &entry.service else {
            continue;
        };
        let selector = selectors.get(name).map(|selector| &***selector);
        let has_proxy = |endpoint: &&Arc<Endpoint>| endpoint.transport == EndpointTransport::MutualTls;
        for endpoint in entry.endpoints.values().filter(has_proxy) {
            let is_near = addresses.is_local(endpoint);
            let is_served = |port: &&Port| endpoint.ports.contains(&port.number);
            for port in service.ports.iter().filter(is_served) {
                let mut targets: Vec<SocketAddr> = Vec::new();
                if let Some(target) = resolve_target_port(service, port, selector.filter(|_| is_near)) {
                    targets.extend(
                        addresses
                            .addresses_for(endpoint)
                            .into_iter()
                            .map(|ip| SocketAddr::new(ip, target)),
                    );
                }
                if directory.has_endpoint_addresses || endpoint.labels.get(SHARED_PORT_LABEL).is_some() {
                    targets.extend(
                        addresses
                            .endpoint_addresses(endpoint)
                            .map(|ip| SocketAddr::new(ip, port.number)),
                    );
                }
                if targets.is_empty() {
                    continue;
                }
                let pod = Arc::new(PodPort {
                    service: name.clone(),
                    port: port.number,
                    protocol: port.protocol,
                    endpoint: Arc::clone(endpoint),
                });
                for target in targets {
                    let known = pods.entry(target);
                    let known = known.or_insert_with(|| Some(Arc::clone(&pod)));
                    // The same pod may belong to several services.
                    let is_same = |known: &Arc<PodPort>| {
                        (&known.endpoint.cluster, known.endpoint.address) == (&endpoint.cluster, endpoint.address)
                    };
                    if !known.as_ref().is_some_and(is_same) {
                        *known = None;
                    } else if service.headless {
                        // If a pod is in several services, prefer the headless one: clients get pod addresses from it,
                        // so its rules apply.
                        *known = Some(Arc::clone(&pod));
                    }
                }
            }
        }
    }
    pods
}

/// The container port for a service port: the selector's target port, or the same number for a headless service.
fn resolve_target_port(service: &Service, port: &Port, selector: Option<&ServiceSelectorSpec>) -> Option<u16> {
    let selected = selector.and_then(|selector| selector.application_port(port.number));
    selected.or_else(|| service.headless.then_some(port.number))
}

/// Decides how to serve a connection to a specific pod: parsed as HTTP if its service's route rules may apply,
/// otherwise relayed as bytes.
pub(crate) async fn select_pod_proxy_mode(
    local: &OutboundWorker,
    pods: &PodDirectory,
    pod: &PodPort,
    reader: &mut Http1Reader<impl AsyncRead + Unpin + Send>,
) -> Result<HttpOrRelayMode, OutboundError> {
    let shared = &local.shared;
    if pod.protocol.is_http() {
        let route = local.find_route(&pod.authority()).await?.load();
        if route.table.has_rules() || route.traffic_policy.is_some() {
            let idle = shared.settings.load().tunnel_idle;
            // On an HTTP port the client always sends first, so wait for it up to the idle timeout.
            let _ = tokio::time::timeout(idle, reader.read_more()).await;
            match detect_protocol(reader, idle).await {
                DetectedProtocol::Http1(Some(host)) if pod.service_authority(shared, &host).is_none() => {}
                _ => return Ok(HttpOrRelayMode::Http),
            }
        }
    }
    Ok(HttpOrRelayMode::Relay(connect_to_pod(shared, pods, pod).await?))
}

/// Opens a mutual TLS connection to a pod.
pub(crate) async fn connect_to_pod(
    shared: &OutboundState,
    pods: &PodDirectory,
    pod: &PodPort,
) -> Result<DirectConnection, OutboundError> {
    shared.charge_tenant()?;
    let in_use = Arc::clone(pods.active_services.lock().entry(pod.service.clone()).or_default());
    let unreachable = |reason| OutboundError::unreachable(pod.authority(), reason);
    pod.check_region(&shared.views.load()).map_err(unreachable)?;
    let cluster = &pod.endpoint.cluster;
    let gateways = shared.routes.gateways_for_cluster(cluster);
    let upstream = UpstreamEndpoint {
        endpoint: Arc::clone(&pod.endpoint),
        stats: shared.routes.endpoint_stats(&pod.endpoint.id),
        gateways: gateways.ok_or_else(|| {
            unreachable(format!(
                "no gateway of cluster {cluster} is known, or a drill has cut it off"
            ))
        })?,
        has_others: false,
        allows_fallback: false,
        cluster_ip_peers: None,
        connect_timeout: None,
        connection_requests_max: None,
        outliers: None,
    };
    let (dialer, telemetry) = (&shared.pool.dialer, &shared.telemetry);
    let opened = dialer.open(&upstream, &pod.service, pod.port, ALPN_TCP_CLIENT);
    let opened = opened.await.map_err(|error| unreachable(error.to_string()))?;
    let edge = telemetry.outbound_metrics(&pod.service, Protocol::Tcp, Some(&pod.endpoint));
    let settings = shared.settings.load();
    let path = upstream.path_via(opened.gateway.as_ref(), None);
    let mut stream = TunnelStream::new(opened.stream, settings.tunnel_silence_max, settings.tunnel_idle);
    shared.pool.connections.add_tunnel(path, stream.abort_handle());
    Ok(DirectConnection {
        io: new_direct_stream(stream),
        flow: Arc::clone(&edge.flow),
        guard: Box::new((in_use, edge)),
    })
}

#[cfg(test)]
mod tests {
    use mesh::model::CatalogResource;
    use serde_json::json;

    use super::*;
    use crate::testing::ProxyTestMesh;

    #[tokio::test]
    async fn pod_address_resolves_to_its_service() {
        let mut world = ProxyTestMesh::new();
        let application = world.start_application("db").await;
        let workload = world.start_workload("ep-1", "db.shop", "eu", application);
        let dir = tempfile::tempdir().unwrap();
        // Reload the key each time, as after a restart.
        let seen_from = |cluster: &str| load_pod_addresses(cluster.parse().unwrap(), dir.path());
        let resolve = |world: &ProxyTestMesh, cluster: &str, to: &str| {
            let pod = PodDirectory::new(seen_from(cluster)).find(&world.views.load(), to.parse().unwrap());
            pod.map(|pod| (pod.service.to_string(), pod.port))
        };
        world.publish_catalog_view();
        assert_eq!(
            resolve(&world, "eu", "127.0.0.1:5432"),
            None,
            "the container port is unknown"
        );
        for resource in &mut world.resources {
            if let CatalogResource::Service(service) = resource {
                service.headless = service.name.name() == "db";
            }
        }
        world.publish_catalog_view();
        let db = Some(("db.shop".to_owned(), 5432));
        assert_eq!(resolve(&world, "eu", "127.0.0.1:5432"), db);
        assert_eq!(resolve(&world, "eu", "127.0.0.2:5432"), None, "another pod");
        assert_eq!(resolve(&world, "us", "127.0.0.1:5432"), None, "another network");
        for address in seen_from("us").addresses_for(&workload.endpoint) {
            let virtual_one = SocketAddr::new(address, 5432).to_string();
            assert_eq!(resolve(&world, "us", &virtual_one), db, "the virtual address from DNS");
            assert_eq!(resolve(&world, "eu", &virtual_one), None);
        }
        let spec =
            json!({"selector": {"app": "db"}, "accounts": ["db"], "ports": [{"port": 5432, "targetPort": 6000}]});
        world.put_object("isthmus.dev/v1", "ServiceSelector", "db", &spec);
        world.publish_catalog_view();
        assert_eq!(resolve(&world, "eu", "127.0.0.1:6000"), db);
        assert_eq!(resolve(&world, "eu", "127.0.0.1:5432"), None);
    }

    #[tokio::test]
    async fn pod_in_an_excluded_region_is_refused() {
        let mut world = ProxyTestMesh::new();
        let application = world.start_application("db").await;
        let workload = world.start_workload("ep-1", "db.shop", "us", application);
        let pod = PodPort {
            service: "db.shop".parse().unwrap(),
            port: 5432,
            protocol: Protocol::Tcp,
            endpoint: workload.endpoint.clone().into(),
        };
        world.publish_catalog_view();
        assert_eq!(pod.check_region(&world.views.load()), Ok(()));
        world.put_object(
            "isthmus.dev/v1",
            "FailoverPolicy",
            "db",
            &json!({"service": "db", "localOnly": true}),
        );
        world.publish_catalog_view();
        let refusal = pod.check_region(&world.views.load()).unwrap_err();
        assert_eq!(refusal, "FailoverPolicy shop/db excludes region us");
    }
}
