//! Federation tests with real sockets and certificates. Each region has one node and no Raft.

mod drills;
mod failures;
mod partitions;
mod streams;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use mesh::{
    identity::{
        ClientAuth, ExpectedPeer, JoinToken, KeyRequest, LocalIdentity, SystemRole, TokenKind, TokenSecret, system,
    },
    model::{CatalogResource, Cursor, ExportAudience, NodeId, RegionId, ResourceKey, Timestamp},
    net::grpc::{ChannelTimeouts, ClientCredentials, GrpcServerOptions, dial_grpc, serve_grpc},
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor, WallClock, clock},
};
use proto::{
    federation::v1::{AcceptRequest, Hello, PeerMessage, federation_client::FederationClient, peer_message::Kind},
    registry::v1 as pb,
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::{FederationHandle, LocalRegion, PeerLinkDeps, export};
use crate::{
    identity::authority::IssuingCa,
    store::{
        catalog::{
            CatalogCommand, CommandReply, TokenGrant, TokenRecord, WorkloadLease,
            testing::{
                TestCatalog, build_export_audience, build_gateway_lease, build_tenant, build_workload_lease,
                export_command as export_to, parse_id, parse_region, region_trust_domain,
            },
        },
        raft::propose,
        transient::quota::{
            RateLimitKey,
            coordinator::{QuotaCoordinator, QuotaUsageReport},
        },
        watch::{CatalogPublisher, PublishedEntry, WatchHub},
    },
};

/// A single-node region that commits immediately, without Raft.
struct FakeLocalRegion {
    world: Mutex<TestCatalog>,
    hub: Arc<WatchHub>,
    is_leader: AtomicBool,
    has_unreachable_node: AtomicBool,
    leader: watch::Sender<Option<NodeId>>,
    address: String,
    /// Addresses of nodes added later.
    more_addresses: Mutex<Vec<String>>,
    leader_address: Mutex<Option<String>>,
    clock: WallClock,
    quota_coordinator: QuotaCoordinator,
}

impl FakeLocalRegion {
    fn commit(&self, command: CatalogCommand) -> CommandReply {
        self.commit_all(vec![command]).remove(0)
    }

    /// Commits all commands as one batch.
    fn commit_all(&self, commands: Vec<CatalogCommand>) -> Vec<CommandReply> {
        let mut world = self.world.lock().unwrap();
        world.at = self.clock.wall().0;
        let applied = world.apply(commands);
        self.hub.publish(PublishedEntry {
            state: Arc::new(world.state.clone()),
            revision: mesh::model::Revision(world.revision),
            at: Timestamp(world.at),
            changes: applied.changes,
            reset: false,
        });
        applied.replies
    }
}

impl LocalRegion for FakeLocalRegion {
    fn propose(&self, command: CatalogCommand) -> BoxFuture<'_, Result<CommandReply, propose::ProposeError>> {
        async move { Ok(self.commit(command)) }.boxed()
    }

    fn catch_up(&self) -> BoxFuture<'_, Result<(), propose::ProposeError>> {
        async { Ok(()) }.boxed()
    }

    fn is_leader(&self) -> bool {
        self.is_leader.load(Ordering::SeqCst)
    }

    fn has_unreachable_node(&self) -> bool {
        self.has_unreachable_node.load(Ordering::SeqCst)
    }

    fn leader_changed(&self) -> watch::Receiver<Option<NodeId>> {
        self.leader.subscribe()
    }

    fn addresses(&self) -> Vec<String> {
        let mut addresses = vec![self.address.clone()];
        addresses.extend(self.more_addresses.lock().unwrap().clone());
        addresses
    }

    fn leader_address(&self) -> Option<String> {
        self.leader_address.lock().unwrap().clone()
    }

    fn desk(&self) -> &QuotaCoordinator {
        &self.quota_coordinator
    }
}

struct FederatedTestRegion {
    name: RegionId,
    home: Arc<FakeLocalRegion>,
    hub: Arc<WatchHub>,
    identity: LocalIdentity,
    federation: FederationHandle,
    tasks: TaskSupervisor,
}

impl Drop for FederatedTestRegion {
    fn drop(&mut self) {
        self.tasks.shutdown().trigger();
    }
}

impl FederatedTestRegion {
    async fn start(name: &str) -> Self {
        let (name, own) = (parse_region(name), region_trust_domain(name));
        let now = clock::wall();
        let (authority, root) = IssuingCa::create(&name, &own, now).unwrap();
        let request = KeyRequest::generate().unwrap();
        let chain = authority.issue(
            request.der(),
            &system::registry_id(&own),
            Duration::from_secs(3600),
            now,
        );
        let svid = request.complete(chain.unwrap()).unwrap();
        let bundle = root.bundle(1).unwrap();
        let identity = LocalIdentity::new(svid, [Arc::new(bundle.clone())]).unwrap();
        let metrics = MetricsRegistry::default();
        let hub = WatchHub::new(&metrics);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let home = Arc::new(FakeLocalRegion {
            world: Mutex::new(TestCatalog {
                state: crate::store::catalog::CatalogState::default(),
                revision: 0,
                at: 0,
            }),
            hub: Arc::clone(&hub),
            has_unreachable_node: AtomicBool::new(false),
            is_leader: AtomicBool::new(true),
            leader: watch::Sender::new(None),
            address: listener.local_addr().unwrap().to_string(),
            more_addresses: Mutex::default(),
            leader_address: Mutex::default(),
            clock: WallClock::system(),
            quota_coordinator: QuotaCoordinator::new(&metrics),
        });
        home.commit(CatalogCommand::Init {
            region: name.clone(),
            trust_domain: own,
            incarnation: mesh::model::Incarnation(7),
            bundle,
            authority: authority.to_record(),
        });
        let tasks = TaskSupervisor::new(Shutdown::default());
        let shared: Arc<dyn LocalRegion> = home.clone();
        let links = PeerLinkDeps {
            home: shared,
            hub: Arc::clone(&hub),
            dial: Arc::new(super::dial::GrpcPeerDialer(identity.clone(), Arc::clone(&hub))),
            clock: WallClock::system(),
            tasks: tasks.clone(),
            // These tests do not read the peer's traffic reports or tap queries.
            words: mpsc::channel(1).0,
            metrics: metrics.clone(),
        };
        let federation = FederationHandle::start_with_trust_sync(links, identity.clone());
        let routes = tonic::service::Routes::new(federation.server());
        let options = GrpcServerOptions::new("federation", ClientAuth::Optional);
        let serving = serve_grpc(listener, identity.clone(), options, routes, tasks.clone(), metrics);
        tasks.spawn("federation-listener", ExitPolicy::Ignore, serving);
        Self {
            name,
            home,
            hub,
            identity,
            federation,
            tasks,
        }
    }

    fn commit_command(&self, command: CatalogCommand) {
        let reply = self.home.commit(command);
        assert!(!matches!(reply, CommandReply::Refused(_)), "{reply:?}");
    }

    fn peering_token(&self, for_region: Option<RegionId>) -> JoinToken {
        let secret = TokenSecret::generate().unwrap();
        let expires_at = clock::wall().plus(Duration::from_secs(60));
        self.commit_command(CatalogCommand::PutToken(TokenRecord {
            digest: secret.digest(),
            grant: TokenGrant::Peer { for_region },
            expires_at,
            uses: 1,
        }));
        let bundle = self.hub.state().own_bundle().unwrap().clone();
        JoinToken {
            kind: TokenKind::Peer,
            region: self.name.clone(),
            trust_domain: bundle.trust_domain().clone(),
            addresses: vec![self.home.address.clone()],
            anchors: bundle.anchors().map(|der| der.to_vec()).collect(),
            secret,
            expires_at,
        }
    }

    async fn join(&self, other: &FederatedTestRegion) {
        let joined = self
            .federation
            .join(&other.peering_token(Some(self.name.clone())))
            .await
            .unwrap();
        assert_eq!(joined, other.name);
    }

    fn attach_workload(&self, name: &str, services: &[&str]) {
        let mut lease: WorkloadLease = build_workload_lease(name, services);
        lease.identity = parse_id(&format!("spiffe://{}.test/ns/shop/sa/pay", self.name));
        lease.cluster = parse_id(&format!("{}-1", self.name));
        self.commit_command(CatalogCommand::AttachWorkload(Arc::new(lease)));
    }

    async fn wait_for_state(&self, what: &str, check: impl Fn(&crate::store::catalog::CatalogState) -> bool) {
        let mut moments = self.hub.watch_versions();
        let seen = moments.wait_for(|moment| check(&moment.state));
        let seen = tokio::time::timeout(Duration::from_secs(20), seen).await;
        assert!(seen.is_ok(), "{}: {what}", self.name);
    }

    async fn wait_for_endpoints(&self, service: &str, count: usize) {
        let what = format!("{count} endpoints of {service}");
        self.wait_for_state(&what, |state| state.endpoints(&parse_id(service)).count() == count)
            .await;
    }

    async fn wait_until_connected(&self, peer: &FederatedTestRegion) {
        let is_up = |state: &crate::store::catalog::CatalogState| {
            state
                .region_statuses()
                .any(|status| status.region == peer.name && status.connected)
        };
        self.wait_for_state("connected", is_up).await;
    }
}

/// A test-driven federation stream that exposes every message.
struct RawPeerStream {
    out: mpsc::Sender<PeerMessage>,
    incoming: tonic::Streaming<PeerMessage>,
}

impl RawPeerStream {
    async fn open(
        who: &FederatedTestRegion,
        to: &FederatedTestRegion,
        held: Option<Cursor>,
    ) -> Result<Self, tonic::Status> {
        let expect = ExpectedPeer::System(SystemRole::Registry, to.identity.trust_domain());
        let credentials = ClientCredentials::from(who.identity.clone());
        let channel = dial_grpc(&to.home.address, &credentials, &expect, ChannelTimeouts::default())
            .await
            .unwrap();
        let (out, messages) = mpsc::channel(8);
        let mut client = FederationClient::new(channel);
        let incoming = client.exchange(ReceiverStream::new(messages)).await?.into_inner();
        let card = export::local_descriptor(&who.hub.state(), vec![who.home.address.clone()]).unwrap();
        let hello = Hello {
            card: Some(card.into()),
            held: held.map(Into::into),
            version: String::new(),
            takes: None,
        };
        let kind = Some(Kind::Hello(hello));
        out.send(PeerMessage { kind }).await.unwrap();
        Ok(Self { out, incoming })
    }

    /// Returns and acknowledges the next update, answering pings while it waits.
    async fn next_update(&mut self) -> pb::Update {
        loop {
            let message = tokio::time::timeout(test_support::TEST_TIMEOUT, self.incoming.message()).await;
            match message.unwrap().unwrap().unwrap().kind.unwrap() {
                Kind::Update(update) => {
                    let kind = Some(Kind::Ack(update.held.unwrap()));
                    self.out.send(PeerMessage { kind }).await.unwrap();
                    return update;
                }
                Kind::Ping(ping) => {
                    let kind = Some(Kind::Pong(ping));
                    self.out.send(PeerMessage { kind }).await.unwrap();
                }
                _ => {}
            }
        }
    }

    /// Collects updates until one reaches `revision`.
    async fn updates_until(&mut self, revision: u64) -> Vec<pb::Update> {
        let mut updates = Vec::new();
        loop {
            updates.push(self.next_update().await);
            if updates.last().unwrap().held.unwrap().revision >= revision {
                return updates;
            }
        }
    }
}

/// Peers two regions without addresses, so that neither dials and the test can open the stream.
fn link_regions_without_addresses(one: &FederatedTestRegion, other: &FederatedTestRegion) {
    for (here, there) in [(one, other), (other, one)] {
        let card = export::local_descriptor(&there.hub.state(), Vec::new()).unwrap();
        here.commit_command(super::join::put_peer_command(&here.hub.state(), card));
    }
}

async fn wait_for_trust(region: &FederatedTestRegion, other: &FederatedTestRegion) {
    let domain = other.identity.trust_domain();
    let mut changed = region.identity.changed();
    let known = changed.wait_for(|_| region.identity.bundle(&domain).is_some());
    tokio::time::timeout(test_support::TEST_TIMEOUT, known)
        .await
        .unwrap()
        .unwrap();
}
