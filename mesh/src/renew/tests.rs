use std::collections::{HashSet, VecDeque};

use parking_lot::Mutex;
use proto::registry::v1::certificates_server::{Certificates, CertificatesServer};
use rcgen::CertificateSigningRequestParams;
use rustls_pki_types::CertificateSigningRequestDer;
use tokio::{net::TcpListener, sync::mpsc};
use tonic::{Request, Response, Status, service::Routes};

use super::*;
use crate::{
    identity::{
        ClientAuth, JoinToken, SpiffeId, TokenKind, TokenSecret,
        testing::{self, TestCa},
    },
    model::{Namespace, RegionId, ServiceAccount},
    net::grpc::{GrpcCaller, GrpcServerOptions},
};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);
const REGISTRY: &str = "spiffe://eu/ns/isthmus-system/sa/registry";
const PAY: &str = "spiffe://eu/ns/shop/sa/pay";

/// Mock CA that issues certificates for `PAY` and reports each request to the test. Returns the queued `refusals`
/// first.
struct MockAuthority {
    ca: TestCa,
    life: Duration,
    refusals: Mutex<VecDeque<Status>>,
    csrs: Mutex<HashSet<Vec<u8>>>,
    asked: mpsc::Sender<(Option<SpiffeId>, String)>,
}

#[tonic::async_trait]
impl Certificates for MockAuthorityService {
    async fn issue(&self, request: Request<pb::IssueRequest>) -> Result<Response<pb::IssueReply>, Status> {
        let caller = GrpcCaller::from_request(&request).and_then(|caller| caller.id.clone());
        let request = request.into_inner();
        self.0.csrs.lock().insert(request.csr.to_vec());
        let _ = self.0.asked.send((caller, request.join_token)).await;
        let refusal = self.0.refusals.lock().pop_front();
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        let der = CertificateSigningRequestDer::from(request.csr.to_vec());
        let mut csr = CertificateSigningRequestParams::from_der(&der).unwrap();
        let mut params = testing::leaf_params(PAY);
        params.not_after = params.not_before + Duration::from_secs(60) + self.0.life;
        csr.params = params;
        let certificate = csr.signed_by(&self.0.ca.issuer).unwrap();
        Ok(Response::new(pb::IssueReply {
            chain: vec![certificate.der().to_vec().into()],
            bundles: vec![(*self.0.ca.bundle()).clone().into()],
            spiffe_id: PAY.to_owned(),
            not_after_ms: 0,
        }))
    }
}

#[derive(Clone)]
struct MockAuthorityService(Arc<MockAuthority>);

struct RenewalFixture {
    authority: Arc<MockAuthority>,
    asked: mpsc::Receiver<(Option<SpiffeId>, String)>,
    address: String,
    server: TaskSupervisor,
    directory: tempfile::TempDir,
}

impl RenewalFixture {
    async fn new(life: Duration) -> Self {
        let (asked, asks) = mpsc::channel(64);
        let authority = Arc::new(MockAuthority {
            ca: TestCa::new("eu"),
            life,
            refusals: Mutex::default(),
            csrs: Mutex::default(),
            asked,
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = TaskSupervisor::new(Shutdown::default());
        let mut options = GrpcServerOptions::new("authority", ClientAuth::Optional);
        options.drain = Duration::from_millis(10);
        let routes = Routes::new(CertificatesServer::new(MockAuthorityService(Arc::clone(&authority))));
        let identity = authority.ca.identity(REGISTRY, &[]);
        let serve = grpc::serve_grpc(
            listener,
            identity,
            options,
            routes,
            server.clone(),
            MetricsRegistry::default(),
        );
        server.spawn("authority", ExitPolicy::StopProcess, serve);
        Self {
            authority,
            asked: asks,
            address,
            server,
            directory: tempfile::tempdir().unwrap(),
        }
    }

    fn token_expiring_at(&self, expires_at: Timestamp) -> String {
        let token = JoinToken {
            kind: TokenKind::Workload,
            region: RegionId::parse("eu").unwrap(),
            trust_domain: TrustDomain::parse("eu").unwrap(),
            addresses: vec![self.address.clone()],
            anchors: vec![self.authority.ca.der()],
            secret: TokenSecret::generate().unwrap(),
            expires_at,
        };
        token.encode()
    }

    fn good_token(&self) -> String {
        self.token_expiring_at(clock::wall().plus(Duration::from_secs(600)))
    }

    fn build_identity_options(&self, token: Option<String>) -> ObtainIdentityOptions {
        ObtainIdentityOptions {
            retry: (Duration::from_millis(5), Duration::from_millis(20)),
            ..ObtainIdentityOptions::new(Some(self.directory.path().join("identity")), token, Vec::new())
        }
    }

    async fn stop_server(&self) {
        self.server.shutdown().trigger();
        self.server.join(TEST_TIMEOUT).await.unwrap();
    }

    async fn next_request(&mut self) -> (Option<SpiffeId>, String) {
        tokio::time::timeout(TEST_TIMEOUT, self.asked.recv())
            .await
            .expect("asked")
            .unwrap()
    }
}

async fn run_obtain_identity(
    settings: ObtainIdentityOptions,
) -> (
    Result<LocalIdentity, ObtainIdentityError>,
    TaskSupervisor,
    MetricsRegistry,
) {
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let identity = tokio::time::timeout(TEST_TIMEOUT, obtain_identity(settings, &tasks, &metrics)).await;
    (identity.expect("an end in time"), tasks, metrics)
}

async fn shutdown_tasks(tasks: TaskSupervisor) {
    tasks.shutdown().trigger();
    tasks.join(TEST_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn token_obtains_identity_and_restart_needs_no_registry() {
    let mut world = RenewalFixture::new(Duration::from_secs(3600)).await;
    let token = world.good_token();
    let (identity, tasks, _) = run_obtain_identity(world.build_identity_options(Some(format!(" {token}\n")))).await;
    assert_eq!(identity.unwrap().id().as_str(), PAY);
    assert_eq!(world.next_request().await, (None, token));
    shutdown_tasks(tasks).await;

    world.stop_server().await;
    let (identity, tasks, metrics) = run_obtain_identity(world.build_identity_options(None)).await;
    assert_eq!(identity.unwrap().id().as_str(), PAY);
    let rendered = metrics.render();
    assert!(rendered.contains("isthmus_certificate_seconds_left"), "{rendered}");
    shutdown_tasks(tasks).await;
}

#[tokio::test]
async fn svid_authenticates_its_own_renewal_and_is_saved() {
    let mut world = RenewalFixture::new(Duration::from_millis(2500)).await;
    let (identity, tasks, metrics) = run_obtain_identity(world.build_identity_options(Some(world.good_token()))).await;
    let identity = identity.unwrap();
    world.next_request().await;
    let first = identity.svid();
    let (caller, token) = world.next_request().await;
    assert_eq!(
        (caller, token.as_str()),
        (Some(identity.id()), ""),
        "the SVID authenticates the client"
    );
    let deadline = clock::now() + TEST_TIMEOUT;
    let saved = || Svid::load(&world.directory.path().join("identity")).ok().flatten();
    let is_saved = || saved().is_some_and(|saved| saved.chain() != first.chain());
    while identity.svid().chain() == first.chain() || !is_saved() {
        assert!(clock::now() < deadline, "not renewed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_ne!(identity.svid().key_pkcs8(), first.key_pkcs8());
    shutdown_tasks(tasks).await;
    assert!(metrics.render().contains("isthmus_certificate_renewed_total"));
}

#[tokio::test]
async fn join_retries_while_registry_is_unavailable() {
    let mut world = RenewalFixture::new(Duration::from_secs(3600)).await;
    for code in [
        Code::Unavailable,
        Code::Internal,
        Code::Unavailable,
        Code::DeadlineExceeded,
        Code::Unavailable,
    ] {
        world
            .authority
            .refusals
            .lock()
            .push_back(Status::new(code, "no leader"));
    }
    let (identity, tasks, _) = run_obtain_identity(world.build_identity_options(Some(world.good_token()))).await;
    identity.unwrap();
    for _ in 0..6 {
        world.next_request().await;
    }
    assert_eq!(world.authority.csrs.lock().len(), 1, "each attempt repeats the request");
    shutdown_tasks(tasks).await;
}

#[tokio::test]
async fn non_retryable_errors_are_returned() {
    let world = RenewalFixture::new(Duration::from_secs(3600)).await;
    let refuse = |times| {
        let mut refusals = world.authority.refusals.lock();
        *refusals = (0..times)
            .map(|_| Status::permission_denied("token is used up"))
            .collect();
    };
    let other_id = ObtainIdentityOptions {
        expected: Some((Namespace::parse("bank").unwrap(), ServiceAccount::parse("pay").unwrap())),
        ..world.build_identity_options(Some(world.good_token()))
    };
    for (name, settings, refusals, part) in [
        ("nothing", world.build_identity_options(None), 0, "no join token"),
        (
            "no token",
            world.build_identity_options(Some("hello".to_owned())),
            0,
            "invalid join token",
        ),
        (
            "expired",
            world.build_identity_options(Some(world.token_expiring_at(Timestamp(1)))),
            0,
            "invalid join token",
        ),
        (
            "refused",
            world.build_identity_options(Some(world.good_token())),
            4,
            "token is used up",
        ),
        ("another's", other_id, 0, "configuration has namespace bank"),
    ] {
        refuse(refusals);
        let (identity, tasks, _) = run_obtain_identity(settings).await;
        let error = identity.expect_err(name).to_string();
        assert!(error.contains(part), "{name}: {error}");
        shutdown_tasks(tasks).await;
    }
    // A few rejections are tolerated, since a node may not have replicated the token yet.
    refuse(2);
    let (identity, tasks, _) = run_obtain_identity(world.build_identity_options(Some(world.good_token()))).await;
    identity.unwrap();
    shutdown_tasks(tasks).await;
}

#[tokio::test]
async fn shutdown_cancels_join() {
    let world = RenewalFixture::new(Duration::from_secs(3600)).await;
    world.stop_server().await;
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let stop = tasks.shutdown().clone();
    tasks.spawn("stopper", ExitPolicy::Ignore, async move {
        tokio::time::sleep(Duration::from_millis(50)).await;
        stop.trigger();
    });
    let settings = world.build_identity_options(Some(world.good_token()));
    let waited = tokio::time::timeout(TEST_TIMEOUT, obtain_identity(settings, &tasks, &metrics))
        .await
        .expect("ends");
    assert!(matches!(waited, Err(ObtainIdentityError::Stopped)), "{waited:?}");
}

#[tokio::test]
async fn saved_identity_is_replaced_if_it_is_foreign_or_has_no_key() {
    let mut world = RenewalFixture::new(Duration::from_secs(3600)).await;
    let identity_directory = world.directory.path().join("identity");
    let other = TestCa::new("us");
    let foreign = || {
        other
            .svid("spiffe://us/ns/shop/sa/pay")
            .save(&identity_directory)
            .unwrap();
    };
    foreign();
    for spoil in [
        &(|| {}) as &dyn Fn(),
        &|| std::fs::write(identity_directory.join("key.pem"), "").unwrap(),
        &foreign,
    ] {
        spoil();
        let (identity, tasks, _) = run_obtain_identity(world.build_identity_options(Some(world.good_token()))).await;
        assert_eq!(identity.unwrap().id().as_str(), PAY);
        world.next_request().await;
        shutdown_tasks(tasks).await;
    }
    for name in ["bundles", "svid.pem"] {
        for text in [Some("eu eu 1 !!!\n"), None] {
            let path = identity_directory.join(name);
            text.map_or_else(|| std::fs::remove_file(&path), |text| std::fs::write(&path, text))
                .unwrap();
            let (identity, tasks, _) = run_obtain_identity(world.build_identity_options(None)).await;
            assert_eq!(identity.unwrap().id().as_str(), PAY, "{name} is restored from key.pem");
            shutdown_tasks(tasks).await;
        }
    }
}
