//! A sidecar gets only what concerns it, and decides as it would with everything.

use std::task::{Context, Waker};

use bytes::{Buf, Bytes};
use mesh::{
    model::{CatalogResource, EndpointCoverage, Locality, ObjectId, Protocol, ServiceName},
    route::{self, ClientAttributes, RouteSource, RouteTable, RouteTarget},
    rules::Spec,
};
use prost::Message;
use proto::registry::v1 as pb;
use serde_json::{Value, json};

use super::*;
use crate::store::{
    catalog::{ObjectChange, ResourceChange},
    watch::SidecarSubscriber,
};

/// Includes the packed objects, but not the summaries of unloaded rules.
fn count_objects(view: &View) -> usize {
    view.resources()
        .filter(|it| matches!(it, CatalogResource::Object(object) if object.id.kind() != "RuleSummary"))
        .count()
}

/// A sidecar in the namespace `front`.
struct Sidecar {
    subscriber: SidecarSubscriber,
    services: BTreeSet<ServiceName>,
    view: View,
    snapshots: usize,
}

impl Sidecar {
    async fn start(hub: &WatchHub, services: BTreeSet<ServiceName>) -> Self {
        let subscriber = hub.subscribe_sidecar(parse_id("front"), &services, None);
        let mut sidecar = Self {
            subscriber,
            services,
            view: View::default(),
            snapshots: 0,
        };
        assert!(sidecar.receive().await);
        sidecar
    }

    fn reconnect(&mut self, hub: &WatchHub, services: BTreeSet<ServiceName>) {
        self.subscriber =
            hub.subscribe_sidecar(parse_id("front"), &services, Some((self.view.cursor(), &self.services)));
        self.services = services;
    }

    /// Returns whether there was an update.
    async fn receive(&mut self) -> bool {
        let next = std::future::poll_fn(|cx| self.subscriber.poll_next(cx));
        let Ok(update) = tokio::time::timeout(Duration::from_secs(60), next).await else {
            return false;
        };
        self.snapshots += usize::from(update.own.full);
        let (mut stream, mut whole) = (Bytes::from_iter(update.encode(1).flatten()), pb::Update::default());
        while stream.has_remaining() {
            let (_, len) = (stream.get_u8(), stream.get_u32());
            whole.merge(stream.split_to(len as usize)).unwrap();
        }
        let coverage = EndpointCoverage::Of(Arc::new(self.services.clone()));
        self.view = self.view.with_update(whole.try_into().unwrap()).with_coverage(coverage);
        self.view.pack_unused_services(&parse_id("front"));
        true
    }
}

impl WatchFixture {
    fn set_object(&mut self, (kind, namespace, name): (&str, &str, &str), spec: Option<&Value>) {
        let group = match kind {
            "ServiceSelector" => "isthmus.dev",
            "AuthorizationPolicy" => "security.istio.io",
            _ => "networking.istio.io",
        };
        let metadata = json!({"name": name, "namespace": namespace});
        let body = spec
            .map(|spec| json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec}));
        let applied = self
            .world
            .apply(vec![CatalogCommand::ChangeObject(Box::new(ObjectChange {
                id: ObjectId::new(kind, parse_id(namespace), name, parse_id("eu")).unwrap(),
                body: body.map(|body| body.to_string().into()),
                about: Vec::new(),
                by: String::new(),
                expected: None,
            }))]);
        self.publish(applied.changes, false);
    }
}

fn build_source() -> RouteSource {
    RouteSource {
        locality: Locality {
            region: parse_id("eu"),
            zone: parse_id("a"),
        },
        cluster: parse_id("eu-1"),
        client: ClientAttributes {
            namespace: Some(parse_id("front")),
            ..ClientAttributes::default()
        },
    }
}

fn build_target(service: &ServiceName) -> RouteTarget {
    RouteTarget {
        service: service.clone(),
        port: 80,
        protocol: Protocol::Http,
        region: None,
        subset: None,
        routed_from: None,
    }
}

fn build_selector() -> Value {
    json!({"selector": {"app": "pay"}, "accounts": ["pay"], "ports": [{"port": 80}], "cluster": "eu-1", "clusterIPs": ["10.96.0.7"]})
}

fn change_random_object(fixture: &mut WatchFixture, random: &mut fastrand::Rng) {
    let [host, other] = [(); 2].map(|()| random.choice(["pay.shop", "cart.shop"]).unwrap());
    let routes = |to: Value| {
        (
            "VirtualService",
            json!({"hosts": [host], "http": [{"timeout": "3s", "route": [{"destination": to}]}]}),
        )
    };
    let choices = [
        routes(json!({"host": other})),
        routes(json!({"host": other, "subset": "v1"})),
        (
            "DestinationRule",
            json!({"host": host, "subsets": [{"name": "v1", "labels": {"version": "v1"}}]}),
        ),
        (
            "DestinationRule",
            json!({"host": host, "trafficPolicy": {"tls": {"mode": "ISTIO_MUTUAL"}}}),
        ),
        (
            "AuthorizationPolicy",
            json!({"selector": {"matchLabels": {"app": host.replace(".shop", "")}}}),
        ),
        (
            "DestinationRule",
            json!({"host": host, "subsets": [{"name": "v1", "labels": {"app": "pay"}}]}),
        ),
        ("ServiceSelector", build_selector()),
    ];
    let (kind, spec) = random.choice(choices).unwrap();
    let namespace = if kind == "ServiceSelector" || random.u8(..6) > 0 {
        "shop"
    } else {
        "front"
    };
    let name = if kind == "ServiceSelector" { "pay" } else { host };
    fixture.set_object((kind, namespace, name), (random.u8(..3) > 0).then_some(&spec));
}

/// What a sidecar decides for the services that it has loaded, for a first call to `pay.shop` without the registry, and
/// for its own workload.
fn describe_decisions(view: &View, loaded: &BTreeSet<ServiceName>) -> String {
    let own = parse_id("front");
    let source = build_source();

    let tables = loaded.iter().map(|service| {
        let entry = view.entry_of(service).unwrap();
        (
            RouteTable::compile(view, entry, &build_target(service), &source.client),
            entry,
        )
    });
    let may_dial = route::may_dial_cluster_ip(view, &source, &own, parse_id("10.96.0.7:80"));
    let policies = view
        .objects()
        .filter(|it| *it.object.id.namespace() == own && matches!(it.rule, Spec::Policy(_)));
    format!("{may_dial} {:?} {:?}", Vec::from_iter(tables), Vec::from_iter(policies))
}

#[tokio::test(start_paused = true)]
async fn sidecar_decides_as_with_all_rules_through_random_changes() {
    for seed in 0..30 {
        let (mut fixture, mut random) = (WatchFixture::new(), fastrand::Rng::with_seed(seed));
        fixture.attach("pay-1", &["pay.shop", "cart.shop"]);
        let mut sidecar = Sidecar::start(&fixture.hub, BTreeSet::new()).await;
        for step in 0..40 {
            (0..random.u8(..3)).for_each(|_| change_random_object(&mut fixture, &mut random));
            let services = ["pay.shop", "cart.shop"]
                .into_iter()
                .filter(|_| random.u8(..3) == 0)
                .map(parse_id)
                .collect();
            match random.u8(..6) {
                0 => sidecar.reconnect(&fixture.hub, services),
                1 => {
                    sidecar.subscriber.set_services(&services);
                    sidecar.services = services;
                }
                2 => _ = fixture.attach(&format!("cart-{step}"), &["cart.shop"]),
                _ => {}
            }
            sidecar.receive().await;

            let other_node = WatchFixture {
                hub: WatchHub::new(&MetricsRegistry::default()),
                world: fixture.world,
            };
            other_node.publish(Vec::new(), true);
            fixture.world = other_node.world;
            for hub in [&fixture.hub, &other_node.hub] {
                let fresh = Sidecar::start(hub, sidecar.services.clone()).await;
                assert_eq!(
                    Vec::from_iter(sidecar.view.resources()),
                    Vec::from_iter(fresh.view.resources()),
                    "seed {seed}, step {step}"
                );
            }
            let whole =
                View::default().with_update(WatchScope::Everything.snapshot(&fixture.hub.latest_version()).unwrap());
            let names = |view: &View| Vec::from_iter(view.services().map(|(_, entry)| entry.service.clone().unwrap()));
            assert_eq!(names(&sidecar.view), names(&whole));
            for service in names(&whole) {
                assert_eq!(
                    sidecar.view.service_by_virtual_ip(service.virtual_ips[1]),
                    Some(&service.name)
                );
            }
            assert!(whole.objects().all(|parsed| parsed.unreadable().is_none()));
            let [own, expected] = [&sidecar.view, &whole].map(|view| describe_decisions(view, &sidecar.services));
            assert_eq!(own, expected, "seed {seed}, step {step}");
        }
        assert_eq!(sidecar.snapshots, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn first_call_without_the_registry_respects_unloaded_rules() {
    let route = |to: Value| json!({"hosts": ["pay"], "http": [{"timeout": "3s", "route": [{"destination": to}]}]});
    for (kind, spec, has_mutual_tls) in [
        (
            "VirtualService",
            route(json!({"host": "pay", "port": {"number": 80}})),
            Some(false),
        ),
        (
            "VirtualService",
            route(json!({"host": "pay", "port": {"number": 81}})),
            None,
        ),
        ("VirtualService", route(json!({"host": "pay", "subset": "v1"})), None),
        (
            "DestinationRule",
            json!({"host": "pay", "trafficPolicy": {"tls": {"mode": "ISTIO_MUTUAL"}}}),
            Some(true),
        ),
        (
            "AuthorizationPolicy",
            json!({"selector": {"matchLabels": {"app": "pay"}}}),
            Some(true),
        ),
        (
            "AuthorizationPolicy",
            json!({"selector": {"matchLabels": {"app": "cart"}}}),
            Some(false),
        ),
    ] {
        let mut fixture = WatchFixture::new();
        fixture.attach("pay-1", &["pay.shop"]);
        fixture.set_object((kind, "shop", "rule"), Some(&spec));
        fixture.set_object(("ServiceSelector", "shop", "pay"), Some(&build_selector()));
        let view = Sidecar::start(&fixture.hub, BTreeSet::new()).await.view;
        assert_eq!(count_objects(&view), 1, "{spec}");
        let target = build_target(&parse_id("pay.shop"));
        let entry = route::build_cluster_ip_entry(&view, &build_source(), &parse_id("eu.test"), &target);
        assert_eq!(
            entry.map(|entry| entry.endpoints.values().all(|it| !it.is_direct())),
            has_mutual_tls,
            "{spec}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn sidecar_has_subset_routes_only_while_a_subset_covers_the_service() {
    let mut fixture = WatchFixture::new();
    fixture.attach("pay-1", &["pay.shop"]);
    let routes = json!({"hosts": ["pay"], "http": [{"route": [{"destination": {"host": "pay", "subset": "v1"}}]}]});
    fixture.set_object(("VirtualService", "shop", "pay"), Some(&routes));
    let subsets = json!({"host": "pay", "subsets": [{"name": "v1", "labels": {"version": "v1"}}]});
    fixture.set_object(("DestinationRule", "shop", "pay"), Some(&subsets));
    let mut sidecar = Sidecar::start(&fixture.hub, BTreeSet::new()).await;

    for (version, is_covered) in [("v2", false), ("v1", true), ("v2", false)] {
        let mut selector = build_selector();
        selector["selector"]["version"] = version.into();
        fixture.set_object(("ServiceSelector", "shop", "pay"), Some(&selector));
        sidecar.receive().await;

        let mut target = build_target(&parse_id("pay.shop"));
        target.subset = Some("v1".into());
        let entry = route::build_cluster_ip_entry(&sidecar.view, &build_source(), &parse_id("eu.test"), &target);
        assert_eq!(entry.is_some(), is_covered);
        assert_eq!(count_objects(&sidecar.view), if is_covered { 3 } else { 1 });
    }
}

#[tokio::test(start_paused = true)]
async fn unused_changes_and_idle_peers_wake_no_sidecar() {
    let mut fixture = build_populated_fixture();
    let change_unused = |fixture: &mut WatchFixture, version: i64| {
        fixture.attach(&format!("cart-{version}"), &["cart.shop"]);
        let policy = json!({"rules": [{"to": [{"operation": {"paths": [format!("/{version}")]}}]}]});
        fixture.set_object(("AuthorizationPolicy", "shop", "all"), Some(&policy));
        let routes = json!({"hosts": ["cart"], "http": [{"timeout": format!("{version}s"), "route": [{"destination": {"host": "cart"}}]}]});
        fixture.set_object(("VirtualService", "shop", "cart"), Some(&routes));
        fixture.apply_command(CatalogCommand::PutPeerStatus {
            peer: parse_id("us"),
            connected: true,
            round_trip: None,
            heard_at: Timestamp(version),
        });
    };
    change_unused(&mut fixture, 8);
    let mut sidecar = Sidecar::start(&fixture.hub, [parse_id("pay.shop")].into()).await;
    let ticket = fixture.hub.subscribers().register("proxy/web", "").unwrap();
    ticket.mark_as_sidecar(&sidecar.subscriber);
    ticket.record_ack(sidecar.view.cursor(), Timestamp(0));
    let is_shown_as_current =
        |it: &WatchFixture| it.hub.subscribers().list(Timestamp(0))[0].acknowledged.0 == it.world.revision;

    change_unused(&mut fixture, 9);
    assert!(!sidecar.receive().await && is_shown_as_current(&fixture));
    fixture.attach("pay-9", &["pay.shop"]);
    assert!(!is_shown_as_current(&fixture) && sidecar.receive().await);
}

#[tokio::test(start_paused = true)]
async fn idle_sidecar_can_resume_after_more_changes_than_the_history_holds() {
    let mut fixture = WatchFixture::new();
    let (mut sidecar, mut updates) = (Sidecar::start(&fixture.hub, BTreeSet::new()).await, 0);
    let change = ResourceChange {
        key: ResourceKey::Endpoint(parse_id("cart.shop"), parse_id("a")),
        audience_before: ExportAudience::Nobody,
    };
    for _ in 0..200 {
        fixture.world.revision += 1;
        fixture.publish(vec![change.clone(); 100], false);
        updates += usize::from(sidecar.receive().await);
    }
    sidecar.reconnect(&fixture.hub, BTreeSet::new());
    assert_eq!((sidecar.receive().await, updates, sidecar.snapshots), (true, 4, 1));

    fixture.publish(Vec::new(), true);
    assert_eq!((sidecar.receive().await, sidecar.snapshots), (true, 2), "after a reset");
    let behind = WatchFixture::new();
    sidecar.reconnect(&behind.hub, BTreeSet::new());
    assert!(
        sidecar
            .subscriber
            .poll_next(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    );
    assert_eq!(
        (sidecar.receive().await, sidecar.snapshots),
        (true, 3),
        "from a node that stays behind"
    );
}
