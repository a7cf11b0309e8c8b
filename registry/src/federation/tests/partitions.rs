//! Network partitions between two regions, in virtual time: one-way or two-way, refused or blackholed, for seconds or
//! minutes. Imports are kept, their age is reported, and only changes are sent afterward.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicUsize},
};

use futures_util::StreamExt;
use mesh::{identity::TrustDomain, net::grpc::GrpcCaller};
use prost::Message as _;

use super::*;
use crate::federation::{PeerDialError, PeerDialer, PeerMessageStream};

const ENDPOINTS: usize = 1_000;
/// How long a blackholed dial takes to time out.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// One-way latency between the regions.
const LATENCY: Duration = Duration::from_millis(40);

/// A fault injected into one direction of the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionFault {
    /// Streams dialed in this direction are closed, and new dials are refused.
    Refused,
    /// Messages are silently dropped.
    Blackholed,
}

type FaultsByDirection = BTreeMap<(String, String), PartitionFault>;

/// An in-memory network between regions, with fault injection.
struct FakeRegionNetwork {
    sides: Mutex<BTreeMap<String, FederationHandle>>,
    faults: watch::Sender<FaultsByDirection>,
    tasks: TaskSupervisor,
    /// Totals over delivered updates: bytes, upserts plus removals, and snapshots.
    bytes: AtomicUsize,
    records: AtomicUsize,
    snapshots: AtomicUsize,
    /// Number of streams opened so far.
    streams: AtomicUsize,
}

impl FakeRegionNetwork {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            sides: Mutex::default(),
            faults: watch::Sender::default(),
            tasks: TaskSupervisor::new(Shutdown::default()),
            bytes: AtomicUsize::new(0),
            records: AtomicUsize::new(0),
            snapshots: AtomicUsize::new(0),
            streams: AtomicUsize::new(0),
        })
    }

    fn cut(&self, ways: &[(&str, &str)], fault: PartitionFault) {
        let ways = ways
            .iter()
            .map(|(from, to)| ((from.to_string(), to.to_string()), fault));
        self.faults.send_replace(ways.collect());
    }

    fn heal(&self) {
        for counter in [&self.bytes, &self.records, &self.snapshots, &self.streams] {
            counter.store(0, Ordering::SeqCst);
        }
        self.faults.send_replace(BTreeMap::new());
    }

    fn record_delivered_update(&self, message: &PeerMessage) {
        if let Some(Kind::Update(update)) = &message.kind {
            self.bytes.fetch_add(update.encoded_len(), Ordering::SeqCst);
            self.records
                .fetch_add(update.upserts.len() + update.removed.len(), Ordering::SeqCst);
            self.snapshots.fetch_add(usize::from(update.full), Ordering::SeqCst);
        }
    }

    /// Forwards one direction of a stream that `dialler` opened.
    async fn forward(
        self: Arc<Self>,
        way: (String, String),
        dialler: (String, String),
        mut from: mpsc::Receiver<PeerMessage>,
        to: mpsc::Sender<Result<PeerMessage, tonic::Status>>,
    ) {
        let mut faults = self.faults.subscribe();
        loop {
            let (ours, dialled) = {
                let now = faults.borrow_and_update();
                (now.get(&way).copied(), now.get(&dialler).copied())
            };
            if dialled == Some(PartitionFault::Refused) {
                return;
            }
            if ours == Some(PartitionFault::Blackholed) {
                // Drop both messages and the end of the stream.
                tokio::select! {
                    changed = faults.changed() => if changed.is_err() { return },
                    Some(_) = from.recv() => {}
                }
                continue;
            }
            let message = tokio::select! {
                changed = faults.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return,
                },
                () = to.closed() => return,
                message = from.recv() => message,
            };
            let Some(message) = message else { return };
            tokio::time::sleep(LATENCY).await;
            self.record_delivered_update(&message);
            if to.send(Ok(message)).await.is_err() {
                return;
            }
        }
    }
}

fn region_from_address(address: &str) -> String {
    address.split('.').next().unwrap().to_owned()
}

struct FakePeerDialer {
    net: Arc<FakeRegionNetwork>,
    own: String,
}

impl PeerDialer for FakePeerDialer {
    fn open(
        &self,
        address: String,
        _: TrustDomain,
        out: mpsc::Receiver<PeerMessage>,
    ) -> BoxFuture<'static, Result<PeerMessageStream, PeerDialError>> {
        let (net, own, to) = (Arc::clone(&self.net), self.own.clone(), region_from_address(&address));
        async move {
            let (forth, back) = ((own.clone(), to.clone()), (to.clone(), own.clone()));
            let faults = net.faults.borrow().clone();
            if faults.get(&forth) == Some(&PartitionFault::Refused) {
                return Err(PeerDialError::Failed("connection refused".into()));
            }
            if [&forth, &back]
                .into_iter()
                .any(|way| faults.get(way) == Some(&PartitionFault::Blackholed))
            {
                tokio::time::sleep(DIAL_TIMEOUT).await;
                return Err(PeerDialError::Failed("no answer in time".into()));
            }
            tokio::time::sleep(LATENCY * 3).await;
            let far = net.sides.lock().unwrap().get(&to).cloned();
            let far = far.ok_or_else(|| PeerDialError::Failed("nobody is there".into()))?;
            let (there, heard_there) = mpsc::channel(8);
            let carry = Arc::clone(&net).forward(forth.clone(), forth.clone(), out, there);
            net.tasks.spawn("forth", ExitPolicy::Ignore, carry);
            let caller = GrpcCaller {
                id: Some(system::registry_id(&region_trust_domain(&own))),
                name: None,
                address: ([127, 0, 0, 1], 1).into(),
            };
            let incoming: PeerMessageStream = Box::pin(ReceiverStream::new(heard_there));
            let answer = far.accept(Some(&caller), incoming);
            let answer = answer.map_err(|status| PeerDialError::from_status(&address, &status))?;
            net.streams.fetch_add(1, Ordering::SeqCst);
            let (here, heard_here) = mpsc::channel(8);
            let carry = Arc::clone(&net).forward(back, forth, answer, here);
            net.tasks.spawn("back", ExitPolicy::Ignore, carry);
            Ok(Box::pin(ReceiverStream::new(heard_here).fuse()) as PeerMessageStream)
        }
        .boxed()
    }
}

struct InMemoryRegion {
    home: Arc<FakeLocalRegion>,
    hub: Arc<WatchHub>,
    federation: FederationHandle,
    clock: WallClock,
    tasks: TaskSupervisor,
}

impl Drop for InMemoryRegion {
    fn drop(&mut self) {
        self.tasks.shutdown().trigger();
    }
}

impl InMemoryRegion {
    fn start(name: &str, peer: &str, net: &Arc<FakeRegionNetwork>, clock: &WallClock) -> Self {
        let (hub, tasks) = (
            WatchHub::new(&MetricsRegistry::default()),
            TaskSupervisor::new(Shutdown::default()),
        );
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
            address: format!("{name}.test:15016"),
            more_addresses: Mutex::default(),
            leader_address: Mutex::default(),
            clock: clock.clone(),
            quota_coordinator: QuotaCoordinator::new(&MetricsRegistry::default()),
        });
        home.commit(crate::store::catalog::testing::init_command(name, 7));
        let mut record = crate::store::catalog::testing::build_peer_record(peer);
        record.addresses = vec![format!("{peer}.test:15016")];
        record.incarnation = mesh::model::Incarnation(7);
        home.commit(CatalogCommand::PutPeer(record));
        let shared: Arc<dyn LocalRegion> = home.clone();
        let federation = FederationHandle::start_with_links(PeerLinkDeps {
            home: shared,
            hub: Arc::clone(&hub),
            dial: Arc::new(FakePeerDialer {
                net: Arc::clone(net),
                own: name.to_owned(),
            }),
            clock: clock.clone(),
            tasks: tasks.clone(),
            // These tests do not read the peer's traffic reports or tap queries.
            words: mpsc::channel(1).0,
            metrics: MetricsRegistry::default(),
        });
        net.sides.lock().unwrap().insert(name.to_owned(), federation.clone());
        Self {
            home,
            hub,
            federation,
            clock: clock.clone(),
            tasks,
        }
    }

    /// Attaches or reattaches workloads with `weight`, in one batch.
    fn attach(&self, numbers: std::ops::Range<usize>, weight: u32) {
        let lease = |number: usize| {
            let mut lease = build_workload_lease(&format!("w{number}"), &["pay.shop"]);
            lease.weight = weight;
            CatalogCommand::AttachWorkload(Arc::new(lease))
        };
        self.home.commit_all(numbers.map(lease).collect());
    }

    fn count_endpoints_with_weight(&self, weight: u32) -> usize {
        let state = self.hub.state();
        let weights = state.all_endpoints().filter(|endpoint| endpoint.weight == weight);
        weights.count()
    }

    fn endpoints(&self) -> usize {
        self.hub.state().all_endpoints().count()
    }

    fn time_since_peer_message(&self, peer: &str) -> Duration {
        let heard_at = self.federation.status(&parse_region(peer)).heard_at.unwrap();
        self.clock.wall().since(heard_at)
    }

    fn is_connected(&self, peer: &str) -> bool {
        self.federation.status(&parse_region(peer)).connected
    }

    /// Polls until `check` holds. Needs a paused clock.
    async fn wait_until(&self, what: &str, within: Duration, check: impl Fn(&Self) -> bool) {
        let until = clock::now() + within;
        while !check(self) {
            assert!(clock::now() < until, "{what}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Two connected regions, where `us` has imported 1,000 endpoints from `eu`.
async fn start_synced_regions(net: &Arc<FakeRegionNetwork>) -> (InMemoryRegion, InMemoryRegion) {
    let clock = WallClock::simulated(clock::now(), Timestamp(1_700_000_000_000));
    let (eu, us) = (
        InMemoryRegion::start("eu", "us", net, &clock),
        InMemoryRegion::start("us", "eu", net, &clock),
    );
    eu.attach(0..ENDPOINTS, 100);
    eu.home.commit(export_to("pay.shop", ExportAudience::Everybody));
    us.wait_until("all endpoints", Duration::from_secs(20), |us| {
        us.endpoints() == ENDPOINTS
    })
    .await;
    us.wait_until("connected", Duration::from_secs(20), |us| us.is_connected("eu"))
        .await;
    assert!(eu.is_connected("us"));
    // Lets `eu` commit its first snapshot too.
    tokio::time::sleep(Duration::from_secs(2)).await;
    (eu, us)
}

fn has_no_divergence(side: &InMemoryRegion) -> bool {
    side.hub.state().findings().count() == 0
}

#[tokio::test(start_paused = true)]
async fn partition_keeps_imports_reports_age_and_heals_with_delta() {
    let both: &[(&str, &str)] = &[("eu", "us"), ("us", "eu")];
    let rows = [
        (both, PartitionFault::Refused),
        (both, PartitionFault::Blackholed),
        (&both[..1], PartitionFault::Blackholed),
        (&both[1..], PartitionFault::Blackholed),
    ];
    for (ways, fault) in rows {
        for seconds in [10, 600] {
            let row = format!("{ways:?} {fault:?} {seconds} s");
            let net = FakeRegionNetwork::new();
            let (eu, us) = start_synced_regions(&net).await;
            net.cut(ways, fault);
            let mut ages = Vec::new();
            for _ in 0..10 {
                tokio::time::sleep(Duration::from_secs(seconds) / 10).await;
                assert_eq!(us.endpoints(), ENDPOINTS, "{row}: imports survive a partition");
                ages.push(us.time_since_peer_message("eu"));
            }
            for (here, there) in [(&us, "eu"), (&eu, "us")] {
                let status = here.federation.status(&parse_region(there));
                assert!(!status.connected && !status.last_error.is_empty(), "{row}: {status:?}");
            }
            // In a one-way partition, messages keep arriving until the other side times out.
            assert!(ages[9] >= Duration::from_secs(seconds - 6), "{row}: {ages:?}");
            assert!(
                ages.is_sorted_by(|a, b| a < b) || ages[0] < Duration::from_secs(1),
                "{row}: {ages:?}"
            );
            eu.attach(7..10, 7);
            net.heal();
            us.wait_until(&row, Duration::from_secs(15), |us| {
                us.count_endpoints_with_weight(7) == 3
            })
            .await;
            tokio::time::sleep(Duration::from_secs(5)).await;
            assert!(us.is_connected("eu") && eu.is_connected("us"), "{row}");
            let (records, bytes) = (net.records.load(Ordering::SeqCst), net.bytes.load(Ordering::SeqCst));
            // When both regions dial at once, the second stream may repeat the changes or start with a snapshot.
            let (streams, snapshots) = (net.streams.load(Ordering::SeqCst), net.snapshots.load(Ordering::SeqCst));
            assert!(snapshots < streams, "{row}: {snapshots} snapshots on {streams} streams");
            assert!(
                snapshots > 0 || records <= 3 * streams && bytes < 2_048 * streams,
                "{row}: {records} records and {bytes} bytes on {streams} streams"
            );
            assert!(has_no_divergence(&eu) && has_no_divergence(&us), "{row}");
            net.tasks.shutdown().trigger();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_region_dials_when_one_direction_is_refused() {
    for way in [("eu", "us"), ("us", "eu")] {
        let net = FakeRegionNetwork::new();
        let (eu, us) = start_synced_regions(&net).await;
        net.cut(&[way], PartitionFault::Refused);
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert!(us.is_connected("eu") && eu.is_connected("us"), "{way:?}");
        eu.attach(0..3, 7);
        us.wait_until("the change", Duration::from_secs(5), |us| {
            us.count_endpoints_with_weight(7) == 3
        })
        .await;
        net.tasks.shutdown().trigger();
    }
}

#[tokio::test(start_paused = true)]
async fn partition_longer_than_history_heals_with_snapshot() {
    let net = FakeRegionNetwork::new();
    let (eu, us) = start_synced_regions(&net).await;
    net.cut(&[("eu", "us"), ("us", "eu")], PartitionFault::Blackholed);
    for weight in 200..210 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        eu.attach(0..ENDPOINTS, weight);
    }
    assert_eq!(us.count_endpoints_with_weight(100), ENDPOINTS);
    net.heal();
    us.wait_until("the newest", Duration::from_secs(15), |us| {
        us.count_endpoints_with_weight(209) == ENDPOINTS
    })
    .await;
    let [snapshots, records] = [&net.snapshots, &net.records].map(|count| count.load(Ordering::SeqCst));
    // With simultaneous dials, both streams may carry a snapshot.
    assert!(
        snapshots > 0 && records < (ENDPOINTS + 20) * snapshots.min(2),
        "each record once, however often it changed: {records} in {snapshots} snapshots"
    );
    net.tasks.shutdown().trigger();
}

#[tokio::test(start_paused = true)]
async fn leader_loss_during_snapshot_loses_no_data() {
    let net = FakeRegionNetwork::new();
    let (eu, us) = start_synced_regions(&net).await;
    for (number, side) in [&us, &eu, &us].into_iter().enumerate() {
        let weight = u32::try_from(number).unwrap() + 300;
        us.home.commit(CatalogCommand::RepairPeer(parse_region("eu")));
        eu.attach(0..ENDPOINTS, weight);
        // Wait until the regions are in the middle of syncing.
        tokio::time::sleep(LATENCY * 5).await;
        side.home.is_leader.store(false, Ordering::SeqCst);
        side.home.leader.send_replace(None);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(us.endpoints(), ENDPOINTS);
        side.home.is_leader.store(true, Ordering::SeqCst);
        side.home.leader.send_replace(Some(NodeId(1)));
        us.wait_until("all anew", Duration::from_secs(30), |us| {
            us.count_endpoints_with_weight(weight) == ENDPOINTS
        })
        .await;
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(has_no_divergence(&us) && has_no_divergence(&eu));
    let names: BTreeSet<_> = us
        .hub
        .state()
        .services()
        .map(|service| service.name.to_string())
        .collect();
    assert_eq!(names, ["pay.shop".to_owned()].into());
    net.tasks.shutdown().trigger();
}

#[tokio::test(start_paused = true)]
async fn divergence_is_detected_on_idle_stream() {
    let net = FakeRegionNetwork::new();
    let (_eu, us) = start_synced_regions(&net).await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert!(has_no_divergence(&us));
    {
        let mut world = us.home.world.lock().unwrap();
        world.state.corrupt_endpoint("pay.shop", "ep-w5-pay-shop");
        us.hub.publish(PublishedEntry {
            state: Arc::new(world.state.clone()),
            revision: mesh::model::Revision(world.revision),
            at: Timestamp(world.at),
            changes: Vec::new(),
            reset: false,
        });
    }
    us.wait_until("found", Duration::from_secs(5), |us| !has_no_divergence(us))
        .await;
    us.home.commit(CatalogCommand::RepairPeer(parse_region("eu")));
    us.wait_until("mended", Duration::from_secs(15), |us| {
        has_no_divergence(us) && us.count_endpoints_with_weight(100) == ENDPOINTS
    })
    .await;
    net.tasks.shutdown().trigger();
}

#[tokio::test(start_paused = true)]
async fn never_connected_peer_has_no_last_contact() {
    let net = FakeRegionNetwork::new();
    let clock = WallClock::simulated(clock::now(), Timestamp(1_700_000_000_000));
    let eu = InMemoryRegion::start("eu", "us", &net, &clock);
    tokio::time::sleep(Duration::from_secs(30)).await;
    let never = eu.federation.status(&parse_region("us"));
    assert!(
        never.heard_at.is_none() && never.last_error.contains("nobody is there"),
        "{never:?}"
    );
    eu.home.is_leader.store(false, Ordering::SeqCst);
    assert!(
        eu.federation.status(&parse_region("us")).heard_at.is_none(),
        "also on a node that does not lead"
    );
    net.tasks.shutdown().trigger();
}
