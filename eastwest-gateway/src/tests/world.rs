//! Test fixtures: model objects, a certificate authority, a gateway with a published view, clients and backends.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use mesh::{
    identity::{
        ALPN_NONE, ALPN_TCP_CLIENT, ClientAuth, ExpectedPeer, KeyRequest, LocalIdentity, SpiffeId, Svid, TrustBundle,
        TrustDomain,
    },
    model::{
        CatalogResource, CatalogUpdate, ClusterId, Cursor, Endpoint, EndpointId, EndpointState, Incarnation, Labels,
        Locality, Port, Protocol, RegionId, Revision, Service, ServiceName, Timestamp, View, Zone,
    },
    net::listen::listen_tcp,
    runtime::Shutdown,
    subscribe::ViewPublisher,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::pki_types::{CertificateSigningRequestDer, ServerName};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::{
    app::{Addresses, GatewayRuntime, RunningDataPlane},
    config::Config,
};

/// Generous timeout for slow machines. Passing tests never wait this long.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn test_cluster_id() -> ClusterId {
    ClusterId::parse("eu-1").unwrap()
}

pub(crate) fn test_region_id() -> RegionId {
    RegionId::parse("eu").unwrap()
}

pub(crate) fn build_test_service(name: &str) -> Service {
    Service {
        name: ServiceName::parse(name).unwrap(),
        ports: vec![Port {
            name: String::new(),
            number: 80,
            protocol: Protocol::Tcp,
        }],
        virtual_ips: Vec::new(),
        origins: vec![test_region_id()],
        created_at: Timestamp(1),
        conflict: String::new(),
        peer_ports: Vec::new(),
        exported_to: mesh::model::ExportAudience::Everybody,
        headless: false,
    }
}

pub(crate) fn build_test_endpoint(id: &str, service: &str, inbound_port: u16) -> Endpoint {
    Endpoint {
        id: EndpointId::parse(id).unwrap(),
        service: ServiceName::parse(service).unwrap(),
        locality: Locality {
            region: test_region_id(),
            zone: Zone::parse("a").unwrap(),
        },
        cluster: test_cluster_id(),
        address: IpAddr::V4(Ipv4Addr::LOCALHOST),
        inbound_port,
        state: EndpointState::Ready,
        weight: 100,
        capacity_rps: 0,
        labels: Labels::default(),
        identity: build_workload_id("eu"),
        ports: vec![80],
        unverified: false,
        hostname: String::new(),
        transport: mesh::model::EndpointTransport::MutualTls,
    }
}

pub(crate) fn build_test_view(
    services: impl IntoIterator<Item = Service>,
    endpoints: impl IntoIterator<Item = Endpoint>,
) -> View {
    let services = services.into_iter().map(CatalogResource::Service);
    let upserts = services
        .chain(endpoints.into_iter().map(CatalogResource::from))
        .collect();
    View::default().with_update(CatalogUpdate {
        region: test_region_id(),
        held: Cursor {
            incarnation: Incarnation(1),
            revision: Revision(1),
        },
        full: true,
        upserts,
        removed: Vec::new(),
        committed_at: None,
    })
}

fn build_workload_id(domain: &str) -> SpiffeId {
    SpiffeId::parse(&format!("spiffe://{domain}/ns/shop/sa/pay")).unwrap()
}

/// A trust domain and its certificate authority.
pub(crate) struct TestTrustDomain {
    name: TrustDomain,
    issuer: Issuer<'static, KeyPair>,
    bundle: Arc<TrustBundle>,
}

impl TestTrustDomain {
    pub(crate) fn new(name: &str) -> Self {
        let name = TrustDomain::parse(name).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name.as_str());
        params.subject_alt_names = vec![SanType::URI(format!("spiffe://{name}").try_into().unwrap())];
        let key = KeyPair::generate().unwrap();
        let root = params.self_signed(&key).unwrap();
        let bundle = TrustBundle::new(name.clone(), test_region_id(), 1, vec![root.der().to_vec()]).unwrap();
        Self {
            name,
            issuer: Issuer::new(params, key),
            bundle: Arc::new(bundle),
        }
    }

    pub(crate) fn name(&self) -> &TrustDomain {
        &self.name
    }

    pub(crate) fn bundle(&self) -> Arc<TrustBundle> {
        Arc::clone(&self.bundle)
    }

    pub(crate) fn svid(&self, account: &str) -> Svid {
        let request = KeyRequest::generate().unwrap();
        let chain = vec![self.sign(request.der(), account)];
        request.complete(chain).unwrap()
    }

    /// Signs `csr` and returns the DER leaf certificate.
    pub(crate) fn sign(&self, csr: &[u8], account: &str) -> Vec<u8> {
        let der = CertificateSigningRequestDer::from(csr.to_vec());
        let mut csr = CertificateSigningRequestParams::from_der(&der).unwrap();
        csr.params.subject_alt_names = vec![SanType::URI(
            format!("spiffe://{}{account}", self.name).try_into().unwrap(),
        )];
        csr.params.is_ca = IsCa::ExplicitNoCa;
        csr.params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        csr.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        csr.signed_by(&self.issuer).unwrap().der().to_vec()
    }

    /// Issues an identity that trusts this domain and `others`.
    pub(crate) fn identity(&self, account: &str, others: &[&Self]) -> LocalIdentity {
        let bundles = others.iter().map(|other| other.bundle()).chain([self.bundle()]);
        LocalIdentity::new(self.svid(account), bundles).unwrap()
    }

    pub(crate) fn workload_identity(&self) -> LocalIdentity {
        self.identity("/ns/shop/sa/pay", &[])
    }
}

pub(crate) struct TestGateway {
    pub(crate) domain: TestTrustDomain,
    pub(crate) identity: LocalIdentity,
    pub(crate) publisher: ViewPublisher,
    pub(crate) addresses: Addresses,
    pub(crate) runtime: GatewayRuntime,
    pub(crate) data_path: RunningDataPlane,
}

impl TestGateway {
    /// Starts a gateway with `view`. `settings` is TOML appended to the base configuration.
    pub(crate) fn start(view: View, settings: &str) -> Self {
        let text = format!(
            "region = 'eu'\ncluster = 'eu-1'\nid = 'gateway-1'\nlisten = '127.0.0.1:0'\nadvertise = 'localhost:15443'\n\
             registry = ['127.0.0.1:1']\ndata_dir = '/nowhere'\n\
             [admin]\nready = '127.0.0.1:0'\nmetrics = '127.0.0.1:0'\npages = '127.0.0.1:0'\n{settings}"
        );
        let config = Config::parse(&text).unwrap();
        let domain = TestTrustDomain::new("eu");
        let (publisher, views) = ViewPublisher::new(view);
        let runtime = GatewayRuntime::new(Shutdown::default());
        let identity = domain.identity("/ns/isthmus-system/sa/gateway", &[]);
        let admin = runtime.start_admin(&config).unwrap();
        let data_path =
            RunningDataPlane::start(&config, admin, views, identity.clone(), |_| None, runtime.clone()).unwrap();
        Self {
            domain,
            identity,
            publisher,
            addresses: data_path.addresses,
            runtime,
            data_path,
        }
    }

    pub(crate) async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.addresses.tunnels).await.unwrap()
    }

    /// Returns the value of the series `name` (with labels, as rendered), or 0 if it is absent.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let text = self.runtime.metrics.render();
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.map_or(0, |value| value.parse::<f64>().unwrap() as u64)
    }

    /// Connects by mutual TLS through the gateway as an outbound proxy would.
    pub(crate) async fn open_tunnel(&self, name: &str) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
        let identity = self.domain.workload_identity();
        let expect = ExpectedPeer::TrustDomain(self.domain.name().clone());
        let connector = TlsConnector::from(identity.client_config(&expect, ALPN_TCP_CLIENT));
        let name = ServerName::try_from(name.to_owned()).unwrap();
        connector.connect(name, self.connect().await).await
    }
}

/// Encodes a real rustls ClientHello.
pub(crate) fn encode_client_hello(name: &str, alpn: &[&[u8]]) -> Vec<u8> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|token| token.to_vec()).collect();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut client = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes).unwrap();
    bytes
}

/// Reads until the gateway closes and returns the TLS alert description, if one was sent.
pub(crate) async fn read_alert(stream: &mut TcpStream) -> Option<u8> {
    let mut received = Vec::new();
    // A reset counts as no alert.
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut received)).await;
    let _ = read.expect("the gateway closes");
    match received.as_slice() {
        [] => None,
        [21, 3, 3, 0, 2, 2, description] => Some(*description),
        other => panic!("no alert: {other:?}"),
    }
}

/// Binds a plain TCP listener that acts as an endpoint.
pub(crate) fn bind_backend() -> (TcpListener, u16) {
    let listener = listen_tcp(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

/// Returns a port with no listener.
pub(crate) fn find_unused_port() -> u16 {
    bind_backend().1
}

/// Accepts one mutual TLS connection as an inbound proxy would.
pub(crate) async fn accept_tls(
    listener: &TcpListener,
    identity: &LocalIdentity,
) -> tokio_rustls::server::TlsStream<TcpStream> {
    let (stream, _) = listener.accept().await.unwrap();
    let acceptor = TlsAcceptor::from(identity.server_config(ClientAuth::Required, ALPN_NONE));
    acceptor.accept(stream).await.unwrap()
}

/// Polls until `met` returns true. Panics with `what` on timeout.
pub(crate) async fn wait_until_true(what: &str, mut met: impl FnMut() -> bool) {
    let waiting = async {
        while !met() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for: {what}"));
}

/// Sends `GET path` to an admin listener and returns the raw response.
pub(crate) async fn get_admin_page(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}
