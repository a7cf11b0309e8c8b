//! Tests of lossless update delivery, and the fixture that all watch tests share.

mod direct;
mod interest;
mod shared;
mod sidecars;
mod visibility;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh::{
    model::{
        CatalogResource, CatalogUpdate, Cursor, ExportAudience, Incarnation, ResourceKey, Revision, Timestamp, View,
    },
    ops::MetricsRegistry,
    runtime::{Shutdown, TaskSupervisor},
};

use super::{
    CatalogPublisher, CatalogVersion, PublishedEntry, WatchHub, WatchScope, WatchSubscriber, split_into_chunks,
};
use crate::store::catalog::{
    CatalogCommand, ImportSet, LeaseHolderId,
    testing::{
        TestCatalog, build_drill, build_endpoint, build_export_audience, build_gateway_lease, build_import_set,
        build_peer_record, build_service, build_tenant, build_workload_lease, export_command, import_command, parse_id,
    },
};

struct WatchFixture {
    world: TestCatalog,
    hub: Arc<WatchHub>,
}

impl WatchFixture {
    fn new() -> Self {
        let fixture = Self {
            world: TestCatalog::new("eu"),
            hub: WatchHub::new(&MetricsRegistry::default()),
        };
        fixture.publish(Vec::new(), true);
        fixture
    }

    fn publish(&self, changes: Vec<crate::store::catalog::ResourceChange>, reset: bool) {
        self.hub.publish(PublishedEntry {
            state: Arc::new(self.world.state.clone()),
            revision: Revision(self.world.revision),
            at: Timestamp(self.world.at),
            changes,
            reset,
        });
    }

    fn apply_command(&mut self, command: CatalogCommand) {
        let applied = self.world.apply(vec![command]);
        assert!(
            !matches!(applied.replies[0], crate::store::catalog::CommandReply::Refused(_)),
            "{applied:?}"
        );
        self.publish(applied.changes, false);
    }

    fn attach(&mut self, name: &str, services: &[&str]) -> u64 {
        self.apply_command(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
            name, services,
        ))));
        self.world.state.workload(&parse_id(name)).unwrap().epoch
    }

    fn detach(&mut self, name: &str, epoch: u64) {
        let lessee = LeaseHolderId::Workload(parse_id(name));
        self.apply_command(CatalogCommand::Detach { lessee, epoch });
    }
}

/// A subscriber's copy of the resources, by key.
#[derive(Default)]
struct SubscriberCache(BTreeMap<String, CatalogResource>);

impl SubscriberCache {
    fn apply(&mut self, update: CatalogUpdate) {
        if update.full {
            self.0.clear();
        }
        for key in update.removed {
            self.0.remove(&key.to_string());
        }
        for resource in update.upserts {
            self.0.insert(resource.key().to_string(), resource);
        }
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }
}

fn visible_resources(scope: &WatchScope, version: &CatalogVersion) -> BTreeMap<String, CatalogResource> {
    let mut cache = SubscriberCache::default();
    cache.apply(scope.snapshot(version).unwrap());
    cache.0
}

/// A region with local, exported and imported resources.
fn build_populated_fixture() -> WatchFixture {
    let mut fixture = WatchFixture::new();
    for name in ["us", "ap"] {
        fixture.apply_command(CatalogCommand::PutPeer(build_peer_record(name)));
    }
    fixture.attach("w1", &["pay.shop", "secret.shop"]);
    let mut elsewhere = build_workload_lease("w2", &["pay.shop"]);
    elsewhere.cluster = parse_id("eu-2");
    fixture.apply_command(CatalogCommand::AttachWorkload(Arc::new(elsewhere)));
    fixture.apply_command(CatalogCommand::AttachGateway(Box::new(build_gateway_lease(
        "gw-1", "eu",
    ))));
    fixture.apply_command(export_command("pay.shop", build_export_audience(&["us"])));
    fixture.apply_command(CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 10.0)));
    fixture.apply_command(CatalogCommand::StartDrill(build_drill("d1", "us", "eu")));
    fixture.apply_command(import_command(
        "ap",
        ImportSet {
            services: vec![build_service("far.shop", "ap")],
            endpoints: vec![build_endpoint("ep-far", "far.shop", "ap")],
            tenants: vec![build_tenant("other", &["bank"], "ap", 10.0)],
            ..build_import_set(1, true)
        },
    ));
    fixture
}

#[test]
fn deltas_converge_to_snapshot_in_every_scope() {
    let scopes = [
        WatchScope::Everything,
        WatchScope::Services([parse_id("pay.shop")].into()),
        WatchScope::Names([parse_id("pay.shop")].into()),
        WatchScope::ExportedByCluster(parse_id("eu-1")),
        WatchScope::ExportedTo(parse_id("us")),
        WatchScope::ExportedTo(parse_id("ap")),
    ];
    for scope in scopes {
        let mut fixture = build_populated_fixture();
        let mut cache = SubscriberCache(visible_resources(&scope, &fixture.hub.latest_version()));
        let start = fixture.hub.latest_version().cursor();
        let epoch = fixture.attach("w1", &["pay.shop"]);
        fixture.apply_command(export_command("pay.shop", ExportAudience::Everybody));
        fixture.attach("w9", &["new.shop"]);
        fixture.apply_command(export_command("new.shop", build_export_audience(&["ap"])));
        fixture.detach("w1", epoch);
        fixture.apply_command(export_command("pay.shop", build_export_audience(&["ap"])));
        fixture.apply_command(CatalogCommand::EndDrill(parse_id("d1")));
        fixture.apply_command(import_command("ap", build_import_set(2, true)));
        let version = fixture.hub.latest_version();
        let update = scope.delta(&version, start).unwrap();
        assert!(!update.full && update.held == version.cursor());
        cache.apply(update);
        assert_eq!(cache.0, visible_resources(&scope, &version), "{scope:?}");
    }
}

#[test]
fn expired_or_foreign_cursor_requires_snapshot() {
    let mut fixture = build_populated_fixture();
    let version = fixture.hub.latest_version();
    let old = Cursor {
        revision: Revision(0),
        ..version.cursor()
    };
    let other = Cursor {
        incarnation: Incarnation(8),
        ..version.cursor()
    };
    for held in [old, other] {
        assert_eq!(WatchScope::Everything.delta(&version, held), None);
    }
    fixture.apply_command(CatalogCommand::Noop);
    fixture.publish(Vec::new(), true);
    assert_eq!(
        WatchScope::Everything.delta(&fixture.hub.latest_version(), version.cursor()),
        None
    );
}

#[tokio::test(start_paused = true)]
async fn subscriber_gets_snapshot_deltas_and_cursor_updates() {
    let mut fixture = build_populated_fixture();
    let mut subscriber = WatchSubscriber::new(&fixture.hub, WatchScope::Services([parse_id("pay.shop")].into()), None);
    let first = subscriber.next().await.unwrap();
    assert!(first.full && first.committed_at.is_none());
    fixture.world.at = 50_000;
    let epoch = fixture.attach("w5", &["pay.shop"]);
    fixture.world.at = 51_000;
    fixture.attach("w6", &["pay.shop"]);
    fixture.detach("w5", epoch);
    let second = subscriber.next().await.unwrap();
    assert_eq!(second.held, fixture.hub.latest_version().cursor());
    assert_eq!(second.committed_at, Some(Timestamp(50_000)), "the oldest change in it");
    let count = |update: &CatalogUpdate, key: &str| {
        let upserts = update
            .upserts
            .iter()
            .filter(|resource| resource.key().to_string() == key);
        (
            upserts.count(),
            update
                .removed
                .iter()
                .filter(|removed| removed.to_string() == key)
                .count(),
        )
    };
    assert_eq!(count(&second, "endpoint/pay.shop/ep-w5-pay-shop"), (0, 1));
    assert_eq!(count(&second, "endpoint/pay.shop/ep-w6-pay-shop"), (1, 0));
    // An invisible change advances the cursor within a second.
    let before = mesh::runtime::clock::now();
    fixture.attach("w1", &["pay.shop", "secret.shop", "more.shop"]);
    let third = subscriber.next().await.unwrap();
    assert!(!third.full && third.removed.is_empty());
    assert!(
        third
            .upserts
            .iter()
            .all(|resource| !resource.key().to_string().contains("more"))
    );
    assert!(before.elapsed() <= Duration::from_secs(1));
    let quiet = tokio::time::timeout(Duration::from_secs(60), subscriber.next()).await;
    assert!(quiet.is_err(), "nothing happens, nothing is sent");
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_resumes_with_a_delta() {
    let mut fixture = build_populated_fixture();
    let held = fixture.hub.latest_version().cursor();
    fixture.attach("w5", &["pay.shop"]);
    let mut subscriber = WatchSubscriber::new(&fixture.hub, WatchScope::Everything, Some(held));
    let update = subscriber.next().await.unwrap();
    assert!(!update.full);
    assert!(update.upserts.len() < 5, "{update:?}");
    // Even with no changes, an empty update confirms that the subscriber is current.
    let mut current = WatchSubscriber::new(&fixture.hub, WatchScope::Everything, Some(update.held));
    let update = current.next().await.unwrap();
    assert!(!update.full && update.upserts.is_empty());
}

#[tokio::test(start_paused = true)]
async fn lagging_node_waits_before_sending_older_snapshot() {
    let mut fixture = build_populated_fixture();
    let ahead = Cursor {
        revision: Revision(fixture.world.revision + 1),
        ..fixture.hub.latest_version().cursor()
    };
    let mut subscriber = WatchSubscriber::new(&fixture.hub, WatchScope::Everything, Some(ahead));
    let waiting = tokio::time::timeout(Duration::from_secs(4), subscriber.next()).await;
    assert!(waiting.is_err());
    fixture.attach("w5", &["pay.shop"]);
    assert!(!subscriber.next().await.unwrap().full, "it has caught up");
    let ahead = Cursor {
        revision: Revision(fixture.world.revision + 1),
        ..ahead
    };
    let mut subscriber = WatchSubscriber::new(&fixture.hub, WatchScope::Everything, Some(ahead));
    assert!(subscriber.next().await.unwrap().full, "it never does");
}

#[tokio::test(start_paused = true)]
async fn scope_change_sends_additions_and_removals() {
    let mut fixture = build_populated_fixture();
    let pay = WatchScope::Services([parse_id("pay.shop")].into());
    let far = WatchScope::Services([parse_id("far.shop")].into());
    let mut subscriber = WatchSubscriber::new(&fixture.hub, pay.clone(), None);
    let mut cache = SubscriberCache::default();
    cache.apply(subscriber.next().await.unwrap());
    subscriber.set_scope(far.clone());
    let update = subscriber.next().await.unwrap();
    assert!(!update.full);
    assert_eq!(update.upserts.len(), 2, "the service and its endpoint: {update:?}");
    cache.apply(update);
    assert_eq!(cache.0, visible_resources(&far, &fixture.hub.latest_version()));
    // Change the scope twice before the next update, with a catalog change in between.
    subscriber.set_scope(WatchScope::Everything);
    fixture.attach("w7", &["pay.shop"]);
    subscriber.set_scope(pay.clone());
    cache.apply(subscriber.next().await.unwrap());
    assert_eq!(cache.0, visible_resources(&pay, &fixture.hub.latest_version()));
    assert!(cache.keys().contains(&"endpoint/pay.shop/ep-w7-pay-shop"));
}

#[tokio::test(start_paused = true)]
async fn local_view_tracks_the_catalog() {
    let mut fixture = build_populated_fixture();
    let tasks = TaskSupervisor::new(Shutdown::default());
    let mut views = fixture.hub.local_views(&tasks);
    let whole = |fixture: &WatchFixture| {
        let update = WatchScope::Everything.snapshot(&fixture.hub.latest_version()).unwrap();
        View::default().with_update(update)
    };
    assert!(views.load().service(&parse_id("far.shop")).is_some());
    assert!(*views.load() == whole(&fixture));
    let epoch = fixture.attach("w5", &["cart.shop"]);
    views.changed().await.unwrap();
    assert!(views.load().service(&parse_id("cart.shop")).is_some());
    assert!(*views.load() == whole(&fixture));
    fixture.detach("w5", epoch);
    views.changed().await.unwrap();
    let cart = views
        .load()
        .service(&parse_id("cart.shop"))
        .map(|(_, entry)| entry.endpoints.len());
    assert_eq!(cart, Some(0), "the definition stays for a while");
    fixture.apply_command(CatalogCommand::RemovePeer(parse_id("us")));
    fixture.apply_command(CatalogCommand::Sweep);
    views.changed().await.unwrap();
    assert!(*views.load() == whole(&fixture));
    tasks.shutdown().trigger();
    tasks.join(Duration::from_secs(1)).await.unwrap();
}

#[test]
fn large_update_is_split_into_chunks() {
    let mut fixture = WatchFixture::new();
    fixture.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    let mut endpoints = Vec::new();
    for n in 0..450 {
        endpoints.push(build_endpoint(&format!("ep-{n}"), "pay.shop", "us"));
    }
    fixture.apply_command(import_command(
        "us",
        ImportSet {
            endpoints,
            ..build_import_set(1, true)
        },
    ));
    let mut update = WatchScope::Everything.snapshot(&fixture.hub.latest_version()).unwrap();
    update.removed = vec![ResourceKey::Region(parse_id("sa"))];
    let count = update.upserts.len();
    let chunks: Vec<_> = split_into_chunks(update).collect();
    assert_eq!(chunks.len(), 3);
    assert_eq!(chunks.iter().map(|chunk| chunk.upserts.len()).sum::<usize>(), count);
    assert_eq!(chunks.iter().map(|chunk| chunk.removed.len()).sum::<usize>(), 1);
    assert_eq!(
        chunks.iter().map(|chunk| chunk.more).collect::<Vec<_>>(),
        [true, true, false]
    );
    assert!(
        chunks
            .iter()
            .all(|chunk| chunk.full && prost::Message::encoded_len(chunk) < 3 << 20)
    );
}

#[test]
fn acknowledgments_update_subscriber_lag() {
    let fixture = build_populated_fixture();
    let subscribers = fixture.hub.subscribers();
    let ticket = subscribers.register("proxy/w1", "0.1.0").unwrap();
    let held = |revision| Cursor {
        incarnation: Incarnation(7),
        revision: Revision(revision),
    };
    ticket.record_sent(held(5), Timestamp(1_000), Some(Timestamp(900)));
    ticket.record_sent(held(6), Timestamp(2_000), None);
    let lag = |now| subscribers.list(Timestamp(now))[0].lag;
    assert_eq!(lag(3_000), Duration::from_secs(2));
    ticket.record_ack(held(5), Timestamp(1_100));
    assert_eq!(lag(3_000), Duration::from_secs(1));
    ticket.record_ack(held(6), Timestamp(2_100));
    assert_eq!(lag(9_000), Duration::ZERO);
    assert_eq!(subscribers.list(Timestamp(0))[0].acknowledged, Revision(6));
    drop(ticket);
    assert!(subscribers.list(Timestamp(0)).is_empty());
}
