//! Runs a whole proxy against an in-process fake registry with one service and one workload identity.

use std::{cell::Cell, net::SocketAddr, path::Path, time::Duration};

use mesh::{
    identity::{ClientAuth, JoinToken, LocalIdentity, Svid, TokenKind, TokenSecret, TrustBundle, TrustDomain},
    model::{RegionId, Timestamp},
    net::grpc::{self, GrpcServerOptions},
    renew::ObtainIdentityError,
    runtime::clock,
};
use proto::registry::v1::{
    self as pb,
    agent_message::Kind as AgentKind,
    certificates_server::{Certificates, CertificatesServer},
    register_server::{Register, RegisterServer},
    watch_server::{Watch, WatchServer},
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SanType,
};
use rustls::pki_types::CertificateSigningRequestDer;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, service::Routes};

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn build_leaf_params(id: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.subject_alt_names = vec![SanType::URI(id.try_into().unwrap())];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(u64::try_from(clock::wall().0).unwrap());
    params.not_before = now - Duration::from_secs(60);
    params.not_after = now + Duration::from_secs(3600);
    params
}

struct FakeRegionState {
    anchor: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
    /// Messages received from agents, except heartbeats.
    received: mpsc::Sender<AgentKind>,
}

impl FakeRegionState {
    fn bundle(&self) -> TrustBundle {
        let (domain, region) = (TrustDomain::parse("eu").unwrap(), RegionId::parse("eu").unwrap());
        TrustBundle::new(domain, region, 1, vec![self.anchor.clone()]).unwrap()
    }
}

#[derive(Clone)]
struct FakeRegistryService(Arc<FakeRegionState>);

#[tonic::async_trait]
impl Certificates for FakeRegistryService {
    async fn issue(&self, request: Request<pb::IssueRequest>) -> Result<Response<pb::IssueReply>, Status> {
        let der = CertificateSigningRequestDer::from(request.into_inner().csr.to_vec());
        let mut csr = CertificateSigningRequestParams::from_der(&der).unwrap();
        csr.params = build_leaf_params("spiffe://eu/ns/shop/sa/pay");
        let certificate = csr.signed_by(&self.0.issuer).unwrap();
        Ok(Response::new(pb::IssueReply {
            chain: vec![certificate.der().to_vec().into()],
            bundles: vec![self.0.bundle().into()],
            ..pb::IssueReply::default()
        }))
    }
}

#[tonic::async_trait]
impl Watch for FakeRegistryService {
    type SubscribeStream = ReceiverStream<Result<pb::Update, Status>>;

    async fn subscribe(
        &self,
        _request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let (updates, outgoing) = mpsc::channel(4);
        let service = pb::Service {
            name: "cart".to_owned(),
            namespace: "shop".to_owned(),
            virtual_ips: vec!["240.240.0.9".to_owned()],
            ..pb::Service::default()
        };
        let update = pb::Update {
            region: "eu".to_owned(),
            held: Some(pb::Held {
                incarnation: 1,
                revision: 5,
            }),
            full: true,
            upserts: vec![pb::Resource {
                kind: Some(pb::resource::Kind::Service(service)),
            }],
            ..pb::Update::default()
        };
        updates.send(Ok(update)).await.unwrap();
        tokio::task::yield_now().await;
        // This task keeps the stream open until the client disconnects.
        let tasks = TaskSupervisor::new(Shutdown::default());
        tasks.spawn("watch", ExitPolicy::Ignore, async move { updates.closed().await });
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

#[tonic::async_trait]
impl Register for FakeRegistryService {
    type AttachStream = ReceiverStream<Result<pb::AgentReply, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        use pb::agent_reply::Kind;
        let (replies, outgoing) = mpsc::channel(4);
        let (mut messages, received) = (request.into_inner(), self.0.received.clone());
        let tasks = TaskSupervisor::new(Shutdown::default());
        tasks.spawn("register", ExitPolicy::Ignore, async move {
            while let Ok(Some(message)) = messages.message().await {
                let kind = message.kind.unwrap();
                let reply = match &kind {
                    AgentKind::Heartbeat(_) => continue,
                    AgentKind::Attach(_) => Kind::Attached(pb::Attached {
                        lease_ttl_ms: 3000,
                        endpoint_ids: vec!["ep-1".to_owned()],
                        revision: 6,
                        nodes: Vec::new(),
                    }),
                    _ => Kind::CommittedRevision(7),
                };
                received.send(kind).await.unwrap();
                if replies.send(Ok(pb::AgentReply { kind: Some(reply) })).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

struct FakeRegistryHandle {
    address: String,
    tasks: TaskSupervisor,
    received: mpsc::Receiver<AgentKind>,
    token: String,
}

async fn start_fake_registry() -> FakeRegistryHandle {
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI("spiffe://eu".try_into().unwrap())];
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate().unwrap();
    let anchor = params.self_signed(&key).unwrap().der().to_vec();
    let (received, receiver) = mpsc::channel(64);
    let region = Arc::new(FakeRegionState {
        anchor: anchor.clone(),
        issuer: Issuer::new(params, key),
        received,
    });
    let own = KeyPair::generate().unwrap();
    let certificate = build_leaf_params("spiffe://eu/ns/isthmus-system/sa/registry")
        .signed_by(&own, &region.issuer)
        .unwrap();
    let svid = Svid::parse(vec![certificate.der().to_vec()], own.serialize_der()).unwrap();
    let identity = LocalIdentity::new(svid, [Arc::new(region.bundle())]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let tasks = TaskSupervisor::new(Shutdown::default());
    let mut options = GrpcServerOptions::new("registry", ClientAuth::Optional);
    options.drain = Duration::from_millis(10);
    let shared = FakeRegistryService(region);
    let routes = Routes::new(CertificatesServer::new(shared.clone()))
        .add_service(WatchServer::new(shared.clone()))
        .add_service(RegisterServer::new(shared));
    let server = grpc::serve_grpc(
        listener,
        identity,
        options,
        routes,
        tasks.clone(),
        MetricsRegistry::default(),
    );
    tasks.spawn("registry", ExitPolicy::StopProcess, server);
    let token = JoinToken {
        kind: TokenKind::Workload,
        region: RegionId::parse("eu").unwrap(),
        trust_domain: TrustDomain::parse("eu").unwrap(),
        addresses: vec![address.clone()],
        anchors: vec![anchor],
        secret: TokenSecret::generate().unwrap(),
        expires_at: Timestamp(clock::wall().0 + 60_000),
    };
    FakeRegistryHandle {
        address,
        tasks,
        received: receiver,
        token: token.encode(),
    }
}

impl FakeRegistryHandle {
    async fn expect_message(&mut self, what: &str, is_match: impl Fn(&AgentKind) -> bool) {
        let mut others = Vec::new();
        let search = async {
            while let Some(kind) = self.received.recv().await {
                if is_match(&kind) {
                    return;
                }
                others.push(kind);
            }
            panic!("the agent message channel closed");
        };
        let is_received = tokio::time::timeout(TEST_TIMEOUT, search).await.is_ok();
        assert!(is_received, "did not receive {what}; got {others:?}");
    }
}

/// A configuration with every listener on an ephemeral port and the application at `app`.
fn build_test_config(registry: &str, token: Option<&str>, data: &Path, app: SocketAddr) -> Config {
    let token = token.map_or_else(String::new, |token| format!("[identity]\ntoken = '{token}'"));
    let any = "'127.0.0.1:0'";
    let text = format!(
        "region = 'eu'\ncluster = 'eu-1'\nregistry = ['{registry}']\ndata_dir = '{}'\n\
         [workload]\nid = 'pay-1'\nnamespace = 'shop'\nservice_account = 'pay'\n{token}\n\
         [[service]]\nname = 'pay'\nport = 80\napp = '{app}'\n[service.health]\ninterval = '20ms'\n\
         [inbound]\nlisten = {any}\n[outbound]\nlisten = {any}\n[dns]\nlisten = {any}\n\
         [admin]\nready = {any}\nmetrics = {any}\npages = {any}\n\
         [drain]\ndelay = '10ms'\ndeadline = '2s'\napplication = '5s'\n",
        data.display()
    );
    Config::parse(&text).unwrap()
}

/// Runs a proxy with a child application until it exits.
async fn run_test_proxy(config: Config, command: Option<Vec<String>>, stop: Shutdown) -> Result<ProxyExit, Error> {
    match start(config, stop).await {
        Err(Error::Identity(ObtainIdentityError::Stopped)) => Ok(ProxyExit::Stopped(None)),
        started => started?.run_with_application(command.unwrap(), &[]).await,
    }
}

async fn send_http_request(address: SocketAddr, method: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("{method} {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut response)).await;
    read.expect("a response").unwrap();
    response
}

fn is_state_message(kind: &AgentKind, wanted: pb::EndpointState) -> bool {
    match kind {
        AgentKind::Attach(workload) => workload.state() == wanted,
        AgentKind::State(change) => change.state() == wanted,
        _ => false,
    }
}

#[tokio::test]
async fn workload_registers_drains_and_deregisters() {
    let directory = tempfile::tempdir().unwrap();
    let mut registry = start_fake_registry().await;
    let app = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = build_test_config(
        &registry.address,
        Some(&registry.token),
        directory.path(),
        app.local_addr().unwrap(),
    );
    let stop = Shutdown::default();
    let running = start(config, stop.clone()).await.unwrap();
    // The workload may register before or after its first health check ends, so accept the ready state in either
    // message.
    let services = Cell::new(0);
    let is_ready = |kind: &AgentKind| {
        if let AgentKind::Attach(workload) = kind {
            services.set(workload.services.len());
        }
        is_state_message(kind, pb::EndpointState::Ready)
    };
    registry.expect_message("ready", is_ready).await;
    assert_eq!(services.get(), 1);

    let pages = running.addresses.pages;
    let ready = async {
        while !send_http_request(running.addresses.ready, "GET", "/ready")
            .await
            .starts_with("HTTP/1.1 200")
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, ready).await.expect("ready");
    assert!(send_http_request(pages, "GET", "/view").await.contains("cart"));
    let settings = send_http_request(pages, "GET", "/config").await;
    assert!(
        settings.contains("pay-1") && !settings.contains(&registry.token),
        "{settings}"
    );
    assert!(
        send_http_request(running.addresses.metrics, "GET", "/metrics")
            .await
            .contains("isthmus_view_revision 5")
    );
    assert!(
        send_http_request(pages, "GET", "/why")
            .await
            .starts_with("HTTP/1.1 400")
    );
    assert!(
        send_http_request(pages, "GET", "/why?to=nowhere.shop")
            .await
            .starts_with("HTTP/1.1 404")
    );

    assert!(
        send_http_request(pages, "POST", "/drain")
            .await
            .starts_with("HTTP/1.1 202")
    );
    registry
        .expect_message("draining", |kind| is_state_message(kind, pb::EndpointState::Draining))
        .await;
    assert!(send_http_request(pages, "GET", "/ready").await.contains("draining"));
    stop.trigger();
    tokio::time::timeout(TEST_TIMEOUT, running.finish())
        .await
        .expect("an end")
        .unwrap();
    registry
        .expect_message("detach", |kind| matches!(kind, AgentKind::Detach(_)))
        .await;
    registry.tasks.shutdown().trigger();
}

#[tokio::test]
async fn a_restart_needs_no_registry() {
    let directory = tempfile::tempdir().unwrap();
    let registry = start_fake_registry().await;
    let app = "127.0.0.1:1".parse().unwrap();
    let stop = Shutdown::default();
    let first = build_test_config(&registry.address, Some(&registry.token), directory.path(), app);
    let running = start(first, stop.clone()).await.unwrap();
    let view_is_there = async {
        while running.subscription().views().load().region().is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, view_is_there).await.expect("a view");
    stop.trigger();
    running.finish().await.unwrap();
    registry.tasks.shutdown().trigger();
    registry.tasks.join(TEST_TIMEOUT).await.unwrap();

    let stop = Shutdown::default();
    let second = build_test_config(&registry.address, None, directory.path(), app);
    let running = tokio::time::timeout(TEST_TIMEOUT, start(second, stop.clone()))
        .await
        .expect("a start")
        .unwrap();
    assert!(
        send_http_request(running.addresses.ready, "GET", "/ready")
            .await
            .starts_with("HTTP/1.1 200")
    );
    assert!(
        send_http_request(running.addresses.pages, "GET", "/view")
            .await
            .contains("cart")
    );
    assert!(!running.subscription().is_connected());
    stop.trigger();
    running.finish().await.unwrap();
}

#[tokio::test]
async fn proxy_exits_when_application_exits() {
    let directory = tempfile::tempdir().unwrap();
    let mut registry = start_fake_registry().await;
    let app = "127.0.0.1:1".parse().unwrap();
    let shell = |script: &str| Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), script.to_owned()]);
    let settings = build_test_config(&registry.address, Some(&registry.token), directory.path(), app);
    // Keep the application alive until the workload attaches; otherwise there is no detach to observe.
    let go = directory.path().join("go");
    let script = format!("while [ ! -e '{}' ]; do sleep 0.02; done; exit 7", go.display());
    let ended = run_test_proxy(settings.clone(), shell(&script), Shutdown::default());
    let attached = async {
        registry
            .expect_message("attach", |kind| matches!(kind, AgentKind::Attach(_)))
            .await;
        std::fs::write(&go, "").unwrap();
    };
    let (ended, ()) = tokio::join!(tokio::time::timeout(TEST_TIMEOUT, ended), attached);
    assert_eq!(ended.expect("an end").unwrap(), ProxyExit::Application(7));
    registry
        .expect_message("detach", |kind| matches!(kind, AgentKind::Detach(_)))
        .await;

    let missing = run_test_proxy(
        settings.clone(),
        Some(vec!["/nonexistent/app".to_owned()]),
        Shutdown::default(),
    );
    let error = tokio::time::timeout(TEST_TIMEOUT, missing)
        .await
        .expect("an end")
        .expect_err("no program");
    assert!(error.to_string().contains("/nonexistent/app"), "{error}");

    let stop = Shutdown::default();
    stop.trigger();
    let stopped = run_test_proxy(
        settings,
        shell("trap 'exit 0' TERM; while :; do sleep 0.02; done"),
        stop,
    );
    let ended = tokio::time::timeout(TEST_TIMEOUT, stopped)
        .await
        .expect("an end")
        .unwrap();
    // Shutdown may start before the shell sets its trap, or before the application is spawned.
    assert!(matches!(ended, ProxyExit::Stopped(None | Some(0 | 143))), "{ended:?}");
}

#[tokio::test]
async fn port_in_use_fails_startup() {
    let directory = tempfile::tempdir().unwrap();
    let registry = start_fake_registry().await;
    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut settings = build_test_config(
        &registry.address,
        Some(&registry.token),
        directory.path(),
        "127.0.0.1:1".parse().unwrap(),
    );
    settings.outbound.listen = taken.local_addr().unwrap();
    let started = tokio::time::timeout(TEST_TIMEOUT, start(settings, Shutdown::default()))
        .await
        .expect("an end");
    let error = started.err().expect("a taken port").to_string();
    assert_eq!(error, "outbound cannot listen");
}
