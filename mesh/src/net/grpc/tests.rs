mod limits;

use std::time::Duration;

use proto::registry::v1::{
    IssueReply, IssueRequest,
    certificates_client::CertificatesClient,
    certificates_server::{Certificates, CertificatesServer},
};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, service::Routes, transport::Channel};

use super::*;
use crate::{
    identity::{CertVerifyError, ClientAuth, ExpectedPeer, LocalIdentity, testing::TestCa},
    model::RegionId,
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor},
};

const REGISTRY: &str = "spiffe://eu/ns/isthmus-system/sa/registry";
const CART: &str = "spiffe://us/ns/shop/sa/cart";

/// Responds with the client's SPIFFE ID, or an empty chain if it has none. Never responds to the token `hang`.
struct EchoIdentityService;

#[tonic::async_trait]
impl Certificates for EchoIdentityService {
    async fn issue(&self, request: Request<IssueRequest>) -> Result<Response<IssueReply>, Status> {
        let caller = GrpcCaller::from_request(&request).cloned().expect("served by us");
        if request.get_ref().join_token == "hang" {
            std::future::pending::<()>().await;
        }
        let chain = caller.id.iter().map(|id| id.to_string().into()).collect();
        Ok(Response::new(IssueReply {
            chain,
            ..IssueReply::default()
        }))
    }
}

struct TestGrpcServer {
    address: String,
    identity: LocalIdentity,
    tasks: TaskSupervisor,
    metrics: MetricsRegistry,
}

async fn start_test_server(identity: LocalIdentity, client_auth: ClientAuth) -> TestGrpcServer {
    start_server_with(
        identity,
        GrpcServerOptions::new("test", client_auth),
        Routes::new(CertificatesServer::new(EchoIdentityService)),
    )
    .await
}

async fn start_server_with(identity: LocalIdentity, mut options: GrpcServerOptions, routes: Routes) -> TestGrpcServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    options.drain = Duration::from_millis(200);
    let server = serve_grpc(
        listener,
        identity.clone(),
        options,
        routes,
        tasks.clone(),
        metrics.clone(),
    );
    tasks.spawn("test", ExitPolicy::StopProcess, server);
    TestGrpcServer {
        address,
        identity,
        tasks,
        metrics,
    }
}

impl TestGrpcServer {
    async fn dial(&self, credentials: impl Into<ClientCredentials>) -> Result<Channel, GrpcDialError> {
        let expect = ExpectedPeer::System(SystemRole::Registry, self.identity.trust_domain());
        dial_grpc(&self.address, &credentials.into(), &expect, ChannelTimeouts::default()).await
    }
}

async fn call_echo_service(channel: &Channel, token: &str) -> Result<Vec<String>, Status> {
    let request = IssueRequest {
        join_token: token.to_owned(),
        ..IssueRequest::default()
    };
    let reply = CertificatesClient::new(channel.clone())
        .issue(request)
        .await?
        .into_inner();
    Ok(reply
        .chain
        .iter()
        .map(|id| String::from_utf8(id.to_vec()).unwrap())
        .collect())
}

/// Starts a server in `eu` and creates a client identity in `us`, each trusting the other.
async fn start_federated_pair() -> (TestCa, TestCa, TestGrpcServer, LocalIdentity) {
    let (eu, us) = (TestCa::new("eu"), TestCa::new("us"));
    let server = start_test_server(eu.identity(REGISTRY, &[&us]), ClientAuth::Optional).await;
    let client = us.identity(CART, &[&eu]);
    (eu, us, server, client)
}

#[tokio::test]
async fn handler_receives_client_identity() {
    let (eu, _us, server, client) = start_federated_pair().await;
    let channel = server.dial(client).await.unwrap();
    assert_eq!(call_echo_service(&channel, "").await.unwrap(), [CART]);
    let domain = server.identity.trust_domain();
    let bootstrap =
        crate::identity::BootstrapTrust::new(domain.clone(), &RegionId::parse("eu").unwrap(), vec![eu.der()]);
    let channel = server.dial(bootstrap.unwrap()).await.unwrap();
    assert!(
        call_echo_service(&channel, "").await.unwrap().is_empty(),
        "a bootstrap client has no identity"
    );
    let caller = |text: &str| GrpcCaller {
        id: Some(SpiffeId::parse(text).unwrap()),
        name: None,
        address: "127.0.0.1:1".parse().unwrap(),
    };
    assert_eq!(caller(REGISTRY).role(&domain), Some(SystemRole::Registry));
    assert_eq!(
        caller("spiffe://us/ns/isthmus-system/sa/registry").role(&domain),
        None,
        "another region's"
    );
}

#[tokio::test]
async fn dial_error_reports_the_cause() {
    let (_eu, us, server, client) = start_federated_pair().await;
    let expect = ExpectedPeer::System(SystemRole::Gateway, server.identity.trust_domain());
    let credentials = ClientCredentials::from(client);
    let error = dial_grpc(&server.address, &credentials, &expect, ChannelTimeouts::default()).await;
    let error = error.expect_err("it is the registry");
    assert!(
        matches!(error.certificate_error(), Some(CertVerifyError::Unexpected { .. })),
        "{error}"
    );
    let stranger = us.identity(CART, &[]);
    let error = server.dial(stranger).await.expect_err("unknown domain");
    assert!(
        matches!(error.certificate_error(), Some(CertVerifyError::UnknownTrustDomain(_))),
        "{error}"
    );
    let free = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    let error = dial_grpc(&free, &credentials, &expect, ChannelTimeouts::default())
        .await
        .expect_err("nobody");
    assert!(error.to_string().contains("refused"), "{error}");
    for bad in ["registry", "registry:x", ":1", "a b:1"] {
        let error = dial_grpc(bad, &credentials, &expect, ChannelTimeouts::default()).await;
        assert!(matches!(error, Err(GrpcDialError::Address(_))), "{bad}");
    }
}

#[tokio::test]
async fn connect_any_skips_dead_addresses() {
    let (_eu, _us, server, client) = start_federated_pair().await;
    let free = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    let expect = ExpectedPeer::System(SystemRole::Registry, server.identity.trust_domain());
    let credentials = ClientCredentials::from(client);
    let addresses = [free.clone(), server.address.clone()];
    for _ in 0..4 {
        let channel = connect_any_node(&addresses, &credentials, &expect, ChannelTimeouts::default()).await;
        assert_eq!(call_echo_service(&channel.unwrap(), "").await.unwrap(), [CART]);
    }
    let none = connect_any_node(&[], &credentials, &expect, ChannelTimeouts::default()).await;
    assert!(matches!(none, Err(GrpcDialError::NoAddress)));
    assert!(
        connect_any_node(&[free], &credentials, &expect, ChannelTimeouts::default())
            .await
            .is_err()
    );
}

#[tokio::test]
async fn removing_peer_bundle_closes_connection() {
    let (eu, us, server, client) = start_federated_pair().await;
    let channel = server.dial(client.clone()).await.unwrap();
    let hanging = call_echo_service(&channel, "hang");
    let removal = async {
        assert_eq!(
            call_echo_service(&channel, "").await.unwrap(),
            [CART],
            "the connection is open"
        );
        assert!(server.identity.replace_bundles([eu.bundle()]));
    };
    let (hung, ()) = tokio::time::timeout(test_support::TEST_TIMEOUT, async { tokio::join!(hanging, removal) })
        .await
        .expect("pending calls are aborted too");
    assert!(hung.is_err());
    assert!(
        call_echo_service(&channel, "").await.is_err(),
        "the client cannot reconnect"
    );
    assert!(
        server
            .metrics
            .render()
            .contains("isthmus_connections_swept_total{listener=\"test\"} 1"),
        "{}",
        server.metrics.render()
    );
    server.identity.replace_bundles([eu.bundle(), us.bundle()]);
    let channel = server.dial(client.clone()).await.unwrap();
    let hanging = call_echo_service(&channel, "hang");
    let removal = async {
        assert_eq!(call_echo_service(&channel, "").await.unwrap(), [CART]);
        assert!(client.replace_bundles([]));
    };
    let (hung, ()) = tokio::time::timeout(test_support::TEST_TIMEOUT, async { tokio::join!(hanging, removal) })
        .await
        .expect("the client closes its side too");
    assert!(hung.is_err());
}

#[tokio::test]
async fn unrelated_bundle_change_keeps_connection() {
    let (eu, us, server, client) = start_federated_pair().await;
    let channel = server.dial(client).await.unwrap();
    assert_eq!(call_echo_service(&channel, "").await.unwrap(), [CART]);
    assert!(
        server
            .identity
            .replace_bundles([eu.bundle(), us.bundle(), TestCa::new("ap").bundle()])
    );
    assert_eq!(call_echo_service(&channel, "").await.unwrap(), [CART]);
    assert!(
        server
            .metrics
            .render()
            .contains("isthmus_connections{listener=\"test\"} 1"),
        "still the same connection: {}",
        server.metrics.render()
    );
}

#[tokio::test(start_paused = true)]
async fn idle_client_hits_handshake_timeout() {
    use tokio::io::AsyncReadExt;
    let (_eu, _us, server, _client) = start_federated_pair().await;
    let begun = crate::runtime::clock::now();
    let mut stranger = tokio::net::TcpStream::connect(&server.address).await.unwrap();
    let mut byte = [0];
    let read = tokio::time::timeout(Duration::from_secs(60), stranger.read(&mut byte));
    assert_eq!(read.await.expect("hung up on").unwrap_or(0), 0);
    let waited = crate::runtime::clock::now() - begun;
    assert!(
        waited >= Duration::from_secs(10),
        "closed before the handshake timeout: {waited:?}"
    );
    let metrics = server.metrics.render();
    assert!(
        metrics.contains("isthmus_handshake_failed_total{listener=\"test\"} 1"),
        "{metrics}"
    );
}

#[tokio::test]
async fn shutdown_aborts_calls_after_drain_deadline() {
    let (_eu, _us, server, client) = start_federated_pair().await;
    let channel = server.dial(client).await.unwrap();
    assert!(call_echo_service(&channel, "").await.is_ok());
    let hanging = call_echo_service(&channel, "hang");
    let stop = async {
        tokio::task::yield_now().await;
        server.tasks.shutdown().trigger();
        server.tasks.join(test_support::TEST_TIMEOUT * 2).await
    };
    let (hung, joined) = tokio::time::timeout(test_support::TEST_TIMEOUT, async { tokio::join!(hanging, stop) })
        .await
        .expect("cut at the drain's deadline");
    assert!(hung.is_err());
    joined.expect("clean shutdown");
}

#[tokio::test]
async fn revoked_client_loses_open_calls_and_is_told_why() {
    let (_, _, server, client) = start_federated_pair().await;
    let channel = server.dial(client.clone()).await.unwrap();
    let revoke = async {
        call_echo_service(&channel, "").await.unwrap();
        let revoked = crate::identity::RevocationId::covering(&client.id(), None);
        server.identity.replace_revocations(revoked.collect());
    };
    let both = async { tokio::join!(call_echo_service(&channel, "hang"), revoke) };
    let (hung, ()) = tokio::time::timeout(test_support::TEST_TIMEOUT, both).await.unwrap();
    assert!(hung.is_err());

    let channel = server.dial(client.clone()).await.unwrap();
    let refusal = call_echo_service(&channel, "").await.unwrap_err();
    assert_eq!(refusal.metadata().get("isthmus-reason").unwrap(), "revoked");
    // Released proxies match this text.
    assert!(refusal.message().ends_with("is revoked"), "{refusal}");

    server.identity.replace_revocations(Default::default());
    let channel = server.dial(client).await.unwrap();
    assert_eq!(call_echo_service(&channel, "").await.unwrap(), [CART]);
}
