//! A small in-process mesh for tests: regions with their own CA, workloads with an application each, a gateway that
//! splices by SNI, and a client proxy whose view the test controls.

mod application;
mod client;
mod drills;
mod gateway;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use mesh::{
    identity::{LocalIdentity, SpiffeId, Svid, TrustBundle, TrustDomain},
    model::{
        CatalogResource, CatalogUpdate, ClusterId, ConfigObject, Cursor, Endpoint, EndpointCoverage, EndpointId,
        EndpointState, ExportAudience, Gateway, GatewayId, Incarnation, Labels, Locality, Namespace, ObjectId, Port,
        Protocol, RegionId, RegionStatus, Revision, Service, ServiceName, Timestamp, View, WorkloadId, Zone,
    },
    net::silence::SilenceLimit,
    ops::MetricsRegistry,
    route::{ClientAttributes, RampConfig, RouteSource, eject},
    runtime::{DrainTracker, ExitPolicy, Shutdown, TaskSupervisor, WorkerConfig, WorkerPool, clock},
    subscribe::{EndpointLoader, RegistryConnectivity, ViewPublisher, ViewReader, WatchInterest, demand},
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};

use self::application::serve_application;
pub(crate) use self::client::{
    TestResponse, collect_responder_names, connect_inbound, eventually, send_raw_inbound, send_raw_request,
    send_test_get, send_test_request,
};
use crate::{
    http::memory::MemoryBudget,
    inbound, outbound,
    telemetry::{self, ProxyTelemetry, WorkloadLabels},
};

/// Generous timeout for slow machines.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A region's certificate authority.
pub(crate) struct TestRegionCa {
    pub(crate) domain: TrustDomain,
    certificate: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

impl TestRegionCa {
    pub(crate) fn new(domain: &str) -> Self {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(format!("spiffe://{domain}").try_into().unwrap())];
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap().der().to_vec();
        Self {
            domain: TrustDomain::parse(domain).unwrap(),
            certificate,
            issuer: Issuer::new(params, key),
        }
    }

    pub(crate) fn bundle(&self) -> Arc<TrustBundle> {
        let region = RegionId::parse(self.domain.as_str()).unwrap();
        Arc::new(TrustBundle::new(self.domain.clone(), region, 1, vec![self.certificate.clone()]).unwrap())
    }

    pub(crate) fn id(&self, account: &str) -> SpiffeId {
        SpiffeId::parse(&format!("spiffe://{}/ns/shop/sa/{account}", self.domain)).unwrap()
    }

    pub(crate) fn identity(&self, account: &str, bundles: &[Arc<TrustBundle>]) -> LocalIdentity {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.subject_alt_names = vec![SanType::URI(self.id(account).as_str().try_into().unwrap())];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        let now = epoch + Duration::from_millis(u64::try_from(clock::wall().0).unwrap());
        params.not_before = now - Duration::from_secs(60);
        params.not_after = now + Duration::from_secs(3600);
        let key = KeyPair::generate().unwrap();
        let leaf = params.signed_by(&key, &self.issuer).unwrap();
        let svid = Svid::parse(vec![leaf.der().to_vec()], key.serialize_der()).unwrap();
        LocalIdentity::new(svid, bundles.iter().cloned()).unwrap()
    }
}

/// An application and its inbound proxy.
pub(crate) struct TestWorkload {
    pub(crate) endpoint: Endpoint,
    pub(crate) inbound: inbound::InboundProxy,
    pub(crate) tasks: TaskSupervisor,
    pub(crate) application: TestApplication,
}

/// Handle to a test application server.
#[derive(Clone)]
pub(crate) struct TestApplication {
    pub(crate) address: SocketAddr,
    pub(crate) requests: Arc<AtomicU64>,
    /// While set, the application responds with 500.
    pub(crate) is_failing: Arc<AtomicBool>,
    stop: Shutdown,
}

impl TestApplication {
    pub(crate) fn stop(&self) {
        self.stop.trigger();
    }
}

/// The in-process mesh of one test.
pub(crate) struct ProxyTestMesh {
    pub(crate) regions: BTreeMap<&'static str, TestRegionCa>,
    pub(crate) publisher: ViewPublisher,
    pub(crate) views: ViewReader,
    /// The services that client proxies subscribe to. `contact` is the state of their registry connection.
    pub(crate) interest: watch::Sender<WatchInterest>,
    pub(crate) contact: Arc<RegistryConnectivity>,
    /// The services whose endpoints are included in the published catalog views.
    pub(crate) coverage: EndpointCoverage,
    pub(crate) metrics: MetricsRegistry,
    pub(crate) tasks: TaskSupervisor,
    pub(crate) workers: WorkerPool,
    pub(crate) resources: Vec<CatalogResource>,
    /// The telemetry configuration of proxies that are started later.
    pub(crate) telemetry: telemetry::TelemetryConfig,
    /// If set, all proxies share it, as the two sides of one sidecar do.
    pub(crate) sidecar_telemetry: Option<Arc<ProxyTelemetry>>,
    /// The capacity of workloads that are started later.
    pub(crate) capacity_rps: u32,
    pub(crate) tunnel_silence_max: SilenceLimit,
    pub(crate) connection_age: Duration,
    /// Makes the workloads that are started later pods with this address.
    pub(crate) pod_address: Option<std::net::IpAddr>,
    /// Taken by the next client proxy.
    pub(crate) pod_dialer: Option<outbound::egress::pod_address::PodAddressDialer>,
    revision: u64,
}

impl ProxyTestMesh {
    /// Creates a mesh with the regions `eu` and `us` and three default services.
    pub(crate) fn new() -> Self {
        let regions = ["eu", "us"].map(|region| (region, TestRegionCa::new(region))).into();
        let (publisher, views) = ViewPublisher::new(View::default());
        let contact = Arc::new(RegistryConnectivity::new(None));
        contact.set_connected(true);
        let tasks = TaskSupervisor::new(Shutdown::default());
        let mut world = Self {
            regions,
            publisher,
            views,
            interest: watch::Sender::new(WatchInterest::everything()),
            contact,
            coverage: EndpointCoverage::All,
            metrics: MetricsRegistry::default(),
            workers: WorkerPool::start(WorkerConfig::new(NonZeroUsize::MIN), &tasks).unwrap(),
            tasks,
            resources: Vec::new(),
            telemetry: telemetry::TelemetryConfig::default(),
            sidecar_telemetry: None,
            connection_age: inbound::InboundConfig::default().connection_age,
            capacity_rps: 0,
            tunnel_silence_max: SilenceLimit::DEFAULT,
            pod_address: None,
            pod_dialer: None,
            revision: 0,
        };
        for region in ["eu", "us"] {
            world.resources.push(CatalogResource::Region(RegionStatus {
                region: RegionId::parse(region).unwrap(),
                trust_domain: TrustDomain::parse(region).unwrap(),
                round_trip: None,
                heard_at: Timestamp(0),
                connected: true,
            }));
        }
        world.add_service("pay.shop", 80, Protocol::Http);
        world.add_service("grpc.shop", 80, Protocol::Grpc);
        world.add_service("db.shop", 5432, Protocol::Tcp);
        world
    }

    pub(crate) fn add_service(&mut self, name: &str, port: u16, protocol: Protocol) {
        let name = ServiceName::parse(name).unwrap();
        self.resources.push(CatalogResource::Service(Service {
            virtual_ips: mesh::model::compute_virtual_ips(&name, 0).to_vec(),
            name,
            ports: vec![Port {
                name: String::new(),
                number: port,
                protocol,
            }],
            origins: Vec::new(),
            created_at: Timestamp(1),
            conflict: String::new(),
            peer_ports: Vec::new(),
            headless: false,
            exported_to: ExportAudience::Everybody,
        }));
    }

    /// Adds an object to the namespace `shop`, replacing any of the same kind and name.
    pub(crate) fn put_object(&mut self, api: &str, kind: &str, name: &str, spec: &serde_json::Value) {
        let namespace = Namespace::parse("shop").unwrap();
        let id = ObjectId::new(kind, namespace, name, RegionId::parse("eu").unwrap()).unwrap();
        let body = serde_json::json!({
            "apiVersion": api, "kind": kind, "metadata": {"name": name, "namespace": "shop"}, "spec": spec,
        });
        self.resources
            .retain(|other| !matches!(other, CatalogResource::Object(object) if object.id == id));
        self.resources.push(CatalogResource::Object(ConfigObject {
            id,
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        }));
    }

    pub(crate) fn bundles(&self) -> Vec<Arc<TrustBundle>> {
        self.regions.values().map(TestRegionCa::bundle).collect()
    }

    pub(crate) fn identity(&self, region: &str, account: &str) -> LocalIdentity {
        self.regions[region].identity(account, &self.bundles())
    }

    /// Starts an inbound proxy for `application` and adds it as an endpoint of `service` in `region`, which is also its
    /// cluster.
    pub(crate) fn start_workload(
        &mut self,
        id: &str,
        service: &str,
        region: &str,
        application: TestApplication,
    ) -> TestWorkload {
        let service = ServiceName::parse(service).unwrap();
        let defined = self.resources.iter().find_map(|resource| match resource {
            CatalogResource::Service(defined) if defined.name == service => defined.ports.first().cloned(),
            _ => None,
        });
        let port = defined.unwrap();
        let served = inbound::InboundService {
            service: service.clone(),
            endpoint: EndpointId::parse(id).ok(),
            ports: vec![inbound::ServedPort {
                port: port.number,
                protocol: port.protocol,
                application: application.address,
            }],
            allow: None,
        };
        let tasks = TaskSupervisor::new(self.tasks.shutdown().child());
        let deps = inbound::InboundDeps {
            memory: MemoryBudget::default(),
            identity: self.identity(region, service.name()),
            views: self.views.clone(),
            spending: Arc::default(),
            metrics: self.metrics.clone(),
            telemetry: self.build_telemetry(region, service.name()),
            workers: WorkerPool::start(WorkerConfig::new(NonZeroUsize::MIN), &tasks).unwrap(),
            tasks: tasks.clone(),
            accept: tasks.shutdown().clone(),
            drain: DrainTracker::default(),
        };
        let settings = inbound::InboundConfig {
            listen: ([127, 0, 0, 1], 0).into(),
            capacity_rps: self.capacity_rps,
            tunnel_silence_max: self.tunnel_silence_max,
            connection_age: self.connection_age,
            pod_address: self.pod_address,
            ..inbound::InboundConfig::default()
        };
        let inbound = inbound::InboundProxy::new(settings, vec![served], deps).unwrap();
        inbound.assume_starved(application.address, false);
        let endpoint = Endpoint {
            id: EndpointId::parse(id).unwrap(),
            service: service.clone(),
            locality: build_locality(region, "a"),
            cluster: ClusterId::parse(region).unwrap(),
            address: inbound.address().ip(),
            inbound_port: inbound.address().port(),
            state: EndpointState::Ready,
            weight: 100,
            capacity_rps: 0,
            labels: Labels::default(),
            identity: self.regions[region].id(service.name()),
            ports: vec![port.number],
            unverified: false,
            hostname: String::new(),
            transport: mesh::model::EndpointTransport::MutualTls,
        };
        self.resources.push(CatalogResource::from(endpoint.clone()));
        TestWorkload {
            endpoint,
            inbound,
            tasks,
            application,
        }
    }

    pub(crate) fn build_telemetry(&self, region: &str, account: &str) -> Arc<ProxyTelemetry> {
        if let Some(shared) = &self.sidecar_telemetry {
            return Arc::clone(shared);
        }
        let id = self.regions[region].id(account);
        let party = WorkloadLabels::new(&id, &RegionId::parse(region).unwrap(), |_| None);
        let workload = WorkloadId::parse(account).unwrap();
        ProxyTelemetry::new(party, &workload, self.telemetry.clone(), 0, &self.metrics, &self.tasks)
    }

    /// Adds a gateway at `address` for the region's cluster.
    pub(crate) fn add_gateway(&mut self, id: &str, region: &str, address: SocketAddr) {
        self.resources.push(CatalogResource::Gateway(Gateway {
            id: GatewayId::parse(id).unwrap(),
            region: RegionId::parse(region).unwrap(),
            cluster: ClusterId::parse(region).unwrap(),
            address: address.to_string(),
            state: EndpointState::Ready,
            identity: self.regions[region].id("gateway"),
        }));
    }

    /// Publishes `resources` to the proxies as a new catalog view.
    pub(crate) fn publish_catalog_view(&mut self) {
        self.revision += 1;
        let held = Cursor {
            incarnation: Incarnation(1),
            revision: Revision(self.revision),
        };
        let view = View::default().with_update(CatalogUpdate {
            region: RegionId::parse("eu").unwrap(),
            held,
            full: true,
            upserts: self.resources.clone(),
            removed: Vec::new(),
            committed_at: None,
        });
        self.publisher.publish(view.with_coverage(self.coverage.clone()));
    }

    /// An outbound configuration with short ejection and recovery times.
    pub(crate) fn outbound_config() -> outbound::OutboundConfig {
        outbound::OutboundConfig {
            listen: ([127, 0, 0, 1], 0).into(),
            connect_timeout: Duration::from_secs(2),
            eject: eject::EjectionConfig {
                base: Duration::from_millis(300),
                ..eject::EjectionConfig::default()
            },
            demand: demand::EndpointLoaderConfig {
                wait: Duration::from_millis(500),
                ..demand::EndpointLoaderConfig::default()
            },
            pace: RampConfig {
                hold: Duration::from_millis(200),
                ramp: Duration::from_millis(400),
            },
            ..outbound::OutboundConfig::default()
        }
    }

    /// Publishes the catalog view and starts an outbound proxy for the client `web` in region `eu`.
    pub(crate) fn start_client_proxy(&mut self, settings: outbound::OutboundConfig) -> outbound::OutboundProxy {
        let identity = self.identity("eu", "web");
        self.start_client_proxy_as(settings, identity)
    }

    pub(crate) fn start_client_proxy_as(
        &mut self,
        settings: outbound::OutboundConfig,
        identity: LocalIdentity,
    ) -> outbound::OutboundProxy {
        self.publish_catalog_view();
        let telemetry = self.build_telemetry("eu", "web");
        let demand = EndpointLoader::new(
            settings.demand,
            settings.pinned(),
            self.views.clone(),
            self.interest.clone(),
            Arc::clone(&self.contact),
            &self.metrics,
        );
        let deps = outbound::OutboundDeps {
            secrets: None,
            pod_dialer: self.pod_dialer.take(),
            pods: mesh::model::PodAddresses::new(ClusterId::parse("eu").unwrap(), 0),
            memory: MemoryBudget::default(),
            demand,
            identity,
            source: RouteSource {
                locality: build_locality("eu", "a"),
                cluster: ClusterId::parse("eu").unwrap(),
                client: ClientAttributes {
                    namespace: Namespace::parse("shop").ok(),
                    labels: Labels::default(),
                },
            },
            namespace: Namespace::parse("shop").unwrap(),
            spending: Arc::default(),
            metrics: self.metrics.clone(),
            telemetry,
            tasks: self.tasks.clone(),
            workers: self.workers.clone(),
            accept: self.tasks.shutdown().clone(),
            drain: DrainTracker::default(),
        };
        outbound::OutboundProxy::new(settings, deps).unwrap()
    }

    /// Starts an HTTP application that responds with `name` by default.
    pub(crate) async fn start_application(&self, name: &'static str) -> TestApplication {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let application = TestApplication {
            address: listener.local_addr().unwrap(),
            requests: Arc::default(),
            is_failing: Arc::default(),
            stop: self.tasks.shutdown().child(),
        };
        let (tasks, serving) = (self.tasks.clone(), application.clone());
        self.tasks.spawn("application", ExitPolicy::Ignore, async move {
            loop {
                let stream = tokio::select! {
                    () = serving.stop.triggered() => return,
                    accepted = listener.accept() => accepted.unwrap().0,
                };
                let serving = serving.clone();
                tasks.spawn("application", ExitPolicy::Ignore, async move {
                    let stop = serving.stop.clone();
                    tokio::select! {
                        () = stop.triggered() => {}
                        () = serve_application(stream, name, serving) => {}
                    }
                });
            }
        });
        application
    }

    /// Starts an application that runs `serve` on each connection. `serve` must increment the request counter itself.
    pub(crate) async fn start_custom_application<F, S>(&self, serve: F) -> TestApplication
    where
        F: Fn(TcpStream, Arc<AtomicU64>) -> S + Send + 'static,
        S: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let application = TestApplication {
            address: listener.local_addr().unwrap(),
            requests: Arc::default(),
            is_failing: Arc::default(),
            stop: self.tasks.shutdown().child(),
        };
        let (tasks, requests) = (self.tasks.clone(), Arc::clone(&application.requests));
        self.tasks.spawn("custom", ExitPolicy::Ignore, async move {
            while let Ok((stream, _)) = listener.accept().await {
                tasks.spawn("custom", ExitPolicy::Ignore, serve(stream, Arc::clone(&requests)));
            }
        });
        application
    }
}

pub(crate) fn build_locality(region: &str, zone: &str) -> Locality {
    Locality {
        region: RegionId::parse(region).unwrap(),
        zone: Zone::parse(zone).unwrap(),
    }
}
