//! Test harness: regions, nodes and agents over real sockets, each node in its own directory.

use std::{
    net::SocketAddr,
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use mesh::{
    identity::{ExpectedPeer, JoinToken, KeyRequest, LocalIdentity, Svid, SystemRole, TokenKind, TrustBundle},
    net::grpc::{self, ChannelTimeouts, ClientCredentials},
    runtime::Shutdown,
};
use proto::{
    admin::v1::{self as admin, admin_client::AdminClient},
    registry::v1::{
        self as pb, agent_message, agent_reply, certificates_client::CertificatesClient,
        register_client::RegisterClient,
    },
};
use registry::{Config, NodeEnvironment, Running};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, transport::Channel};

/// Free ports below the kernel's ephemeral range, so that no other socket gets one before the node binds it. Each
/// process starts at its own offset and hands out each port once.
pub(crate) fn pick_free_ports<const N: usize>() -> [u16; N] {
    const PORTS: Range<u32> = 10_000..15_000;
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let mut free = PORTS
        .map(|_| std::process::id() % 50 * 100 + TAKEN.fetch_add(1, Ordering::Relaxed))
        .map(|offset| u16::try_from(PORTS.start + offset % (PORTS.end - PORTS.start)).unwrap())
        .filter(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok());
    [(); N].map(|()| free.next().expect("a port in the range is free"))
}

pub(crate) fn build_config(data_dir: &Path, extra: &str) -> Config {
    build_region_config("eu", data_dir, extra)
}

pub(crate) fn build_region_config(region: &str, data_dir: &Path, extra: &str) -> Config {
    let [api, raft, federation] = pick_free_ports();
    let text = format!(
        "region = '{region}'\ndata_dir = '{}'\n\
         [listen]\napi = '127.0.0.1:{api}'\nraft = '127.0.0.1:{raft}'\nfederation = '127.0.0.1:{federation}'\n\
         http = '127.0.0.1:0'\ndns = '127.0.0.1:0'\n{extra}",
        data_dir.display()
    );
    Config::parse(&text).unwrap()
}

pub(crate) async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    for _ in 0..400 {
        if let Some(value) = check().await {
            return value;
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    panic!("not within ten seconds: {what}");
}

/// A single-node region.
pub(crate) struct TestRegistryRegion {
    pub(crate) _dir: TempDir,
    pub(crate) config: Config,
    pub(crate) stop: Shutdown,
    pub(crate) running: Running,
}

impl TestRegistryRegion {
    pub(crate) async fn start(extra: &str) -> Self {
        Self::start_named("eu", extra).await
    }

    pub(crate) async fn start_named(region: &str, extra: &str) -> Self {
        Self::start_with_environment(region, extra, NodeEnvironment::real).await
    }

    pub(crate) async fn start_with_environment(
        region: &str,
        extra: &str,
        machine: impl FnOnce(&Config) -> NodeEnvironment,
    ) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = build_region_config(region, &folder.path().join("data"), extra);
        Box::pin(registry::init_region(&config)).await.unwrap();
        let stop = Shutdown::default();
        let starting = registry::start_on(machine(&config), config.clone(), None, stop.clone());
        let running = Box::pin(starting).await.unwrap();
        tokio::time::timeout(test_support::TEST_TIMEOUT, running.ready.wait())
            .await
            .unwrap();
        Self {
            _dir: folder,
            config,
            stop,
            running,
        }
    }

    pub(crate) fn bundle(&self) -> Arc<TrustBundle> {
        let (region, domain) = (self.config.region.clone(), self.config.trust_domain.clone());
        let state = self.running.replica().state();
        let anchors = state.own_bundle().unwrap().anchors().map(|der| der.to_vec()).collect();
        Arc::new(TrustBundle::new(domain, region, 1, anchors).unwrap())
    }

    pub(crate) async fn channel(&self, credentials: impl Into<ClientCredentials>) -> Channel {
        let expect = ExpectedPeer::System(SystemRole::Registry, self.config.trust_domain.clone());
        let address = self.running.addresses.api.to_string();
        grpc::dial_grpc(&address, &credentials.into(), &expect, ChannelTimeouts::default())
            .await
            .unwrap()
    }

    pub(crate) async fn channel_with_svid(&self, svid: Svid) -> Channel {
        self.channel(LocalIdentity::new(svid, [self.bundle()]).unwrap()).await
    }

    pub(crate) async fn connect_as_operator(&self) -> AdminClient<Channel> {
        let svid = Svid::load(&self.config.data_dir.join("operator")).unwrap().unwrap();
        AdminClient::new(self.channel_with_svid(svid).await)
    }

    pub(crate) async fn create_join_token(&self, namespace: &str, service_account: &str, uses: u32) -> String {
        let request = admin::CreateTokenRequest {
            namespace: namespace.into(),
            service_account: service_account.into(),
            ttl_seconds: 60,
            uses,
        };
        self.connect_as_operator()
            .await
            .create_token(request)
            .await
            .unwrap()
            .into_inner()
            .token
    }

    /// Exchanges a join token for a certificate for the workload `pay-1`, as its proxy would.
    pub(crate) async fn redeem_join_token(&self, token: &str) -> Result<Svid, Status> {
        self.svid_for_workload(token, "pay-1").await
    }

    /// Like `svid`, for any workload. An empty ID simulates an old proxy.
    pub(crate) async fn svid_for_workload(&self, token: &str, workload: &str) -> Result<Svid, Status> {
        self.svid_for_key(token, workload, &KeyRequest::generate().unwrap())
            .await
    }

    pub(crate) async fn svid_for_key(&self, token: &str, workload: &str, key: &KeyRequest) -> Result<Svid, Status> {
        let bootstrap = JoinToken::decode(token, TokenKind::Workload)
            .unwrap()
            .bootstrap_trust()
            .unwrap();
        let request = pb::IssueRequest {
            csr: key.der().to_vec().into(),
            join_token: token.into(),
            workload_id: workload.into(),
            pod: String::new(),
        };
        let reply = CertificatesClient::new(self.channel(bootstrap).await)
            .issue(request)
            .await?
            .into_inner();
        Ok(key
            .complete(reply.chain.iter().map(|der| der.to_vec()).collect())
            .unwrap())
    }

    pub(crate) async fn http_get(&self, path: &str) -> (u16, String) {
        fetch_http(self.running.addresses.http, path).await
    }

    pub(crate) async fn shutdown(self) -> (TempDir, Config) {
        self.stop.trigger();
        self.running.wait_until_stopped().await.unwrap();
        (self._dir, self.config)
    }
}

pub(crate) async fn fetch_http(address: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let code = response[9..12].parse().unwrap();
    (code, response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

pub(crate) fn build_workload(id: &str) -> pb::Workload {
    let port = pb::Port {
        name: String::new(),
        number: 80,
        protocol: "http".into(),
    };
    pb::Workload {
        id: id.into(),
        namespace: "shop".into(),
        service_account: "pay".into(),
        cluster: "eu-a".into(),
        zone: "a".into(),
        address: "127.0.0.1".into(),
        inbound_port: 15006,
        services: vec![pb::WorkloadService {
            name: "pay".into(),
            ports: vec![port],
            headless: false,
        }],
        state: pb::EndpointState::Ready.into(),
        ..pb::Workload::default()
    }
}

/// The client side of an agent's registration stream.
pub(crate) struct TestAgent {
    pub(crate) out: mpsc::Sender<pb::AgentMessage>,
    pub(crate) replies: tonic::Streaming<pb::AgentReply>,
}

impl TestAgent {
    pub(crate) async fn attach(channel: Channel, first: agent_message::Kind) -> Result<Self, Status> {
        let (out, messages) = mpsc::channel(8);
        out.send(pb::AgentMessage { kind: Some(first) }).await.unwrap();
        let replies = RegisterClient::new(channel)
            .attach(ReceiverStream::new(messages))
            .await?;
        Ok(Self {
            out,
            replies: replies.into_inner(),
        })
    }

    pub(crate) async fn next(&mut self) -> Result<agent_reply::Kind, Status> {
        let reply = tokio::time::timeout(test_support::TEST_TIMEOUT, self.replies.message())
            .await
            .unwrap()?;
        Ok(reply.expect("an answer").kind.expect("of a kind"))
    }

    pub(crate) async fn send_and_receive(&mut self, kind: agent_message::Kind) -> Result<agent_reply::Kind, Status> {
        self.out.send(pb::AgentMessage { kind: Some(kind) }).await.unwrap();
        self.next().await
    }
}

pub(crate) async fn fetch_endpoints(admin: &mut AdminClient<Channel>) -> Option<Vec<pb::Endpoint>> {
    let request = admin::ListEndpointsRequest {
        read: None,
        service: "pay.shop".into(),
    };
    Some(admin.list_endpoints(request).await.ok()?.into_inner().endpoints)
}
