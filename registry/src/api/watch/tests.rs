use mesh::{
    identity::TrustBundle,
    model::{Cursor, ForeignTrustDomain, Revision, Timestamp},
    ops::MetricsRegistry,
    runtime::Shutdown,
};
use proto::registry::v1::watch_client::WatchClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tower::ServiceExt as _;

use super::*;
use crate::identity::authority::external::testing::CompanyCa;
use crate::store::{
    catalog::{
        BundleEndpoint, CatalogCommand, ResourceChange, TrustDomainRecord,
        testing::{TestCatalog, build_tenant, build_workload_lease, change_object_command},
    },
    watch::{CatalogPublisher, PublishedEntry},
};

const READER_TIMEOUT: Duration = Duration::from_secs(8);

fn build_test_caller(id: Option<&str>) -> GrpcCaller {
    GrpcCaller {
        id: id.map(|id| id.parse().unwrap()),
        name: None,
        address: ([127, 0, 0, 1], 1).into(),
    }
}

#[test]
fn only_members_of_the_region_may_watch() {
    let state = TestCatalog::new("eu").state;
    let code = |id| authorize_watcher(Some(&build_test_caller(id)), &state).map_err(|status| status.code());
    assert_eq!(
        authorize_watcher(None, &state).unwrap_err().code(),
        tonic::Code::Unauthenticated
    );
    assert_eq!(code(None), Err(tonic::Code::Unauthenticated));
    assert_eq!(
        code(Some("spiffe://us.test/ns/shop/sa/pay")),
        Err(tonic::Code::PermissionDenied)
    );
    assert_eq!(
        code(Some("spiffe://us.test/ns/isthmus-system/sa/registry")),
        Err(tonic::Code::PermissionDenied)
    );
    assert_eq!(code(Some("spiffe://eu.test/ns/shop/sa/pay")), Ok(None));
    let gateway = "spiffe://eu.test/ns/isthmus-system/sa/gateway";
    assert_eq!(code(Some(gateway)), Ok(Some(SystemRole::Gateway)));
}

#[test]
fn subscription_has_one_scope_and_gateways_watch_only_exports() {
    let everything = pb::Interest {
        everything: true,
        ..pb::Interest::default()
    };
    let cluster = pb::Interest {
        exported_by_cluster: "eu-1".into(),
        ..pb::Interest::default()
    };
    let both = pb::Interest {
        everything: true,
        ..cluster.clone()
    };
    let services = pb::Interest {
        services: vec!["pay.shop".into()],
        ..pb::Interest::default()
    };
    let misspelt = pb::Interest {
        services: vec!["pay".into()],
        ..pb::Interest::default()
    };
    let code =
        |interest: &pb::Interest, role| parse_watch_scope(interest.clone(), role).map_err(|status| status.code());
    assert_eq!(code(&everything, None), Ok(WatchScope::Everything));
    assert!(matches!(code(&services, None), Ok(WatchScope::Services(names)) if names.len() == 1));
    // Clients that ask for `names` also set `everything`, as a fallback for older registries that lack that field.
    let names = pb::Interest {
        everything: true,
        names: true,
        endpoints_of: vec!["pay.shop".into()],
        ..pb::Interest::default()
    };
    assert!(matches!(code(&names, None), Ok(WatchScope::Names(names)) if names.len() == 1));
    assert_eq!(
        code(&names, Some(SystemRole::Gateway)),
        Err(tonic::Code::PermissionDenied)
    );
    assert!(matches!(
        code(&cluster, Some(SystemRole::Gateway)),
        Ok(WatchScope::ExportedByCluster(_))
    ));
    assert_eq!(
        code(&everything, Some(SystemRole::Gateway)),
        Err(tonic::Code::PermissionDenied)
    );
    for bad in [&both, &misspelt] {
        assert_eq!(code(bad, None), Err(tonic::Code::InvalidArgument));
    }
}

struct WatchFixture {
    world: TestCatalog,
    hub: Arc<WatchHub>,
    tasks: TaskSupervisor,
    metrics: MetricsRegistry,
    service: WatchService,
}

struct TestWatchStream {
    requests: mpsc::Sender<pb::WatchRequest>,
    updates: Streaming<pb::Update>,
}

impl WatchFixture {
    fn new() -> Self {
        let (metrics, tasks) = (MetricsRegistry::default(), TaskSupervisor::new(Shutdown::default()));
        let hub = WatchHub::new(&metrics);
        let fixture = Self {
            world: TestCatalog::new("eu"),
            service: WatchService::with_slow_reader_timeout(Arc::clone(&hub), tasks.clone(), READER_TIMEOUT),
            hub,
            tasks,
            metrics,
        };
        fixture.publish(Vec::new(), true);
        fixture
    }

    fn publish(&self, changes: Vec<ResourceChange>, reset: bool) {
        self.hub.publish(PublishedEntry {
            state: Arc::new(self.world.state.clone()),
            revision: Revision(self.world.revision),
            at: Timestamp(self.world.at),
            changes,
            reset,
        });
    }

    fn attach(&mut self, name: &str, service: &str) {
        let attach = CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(name, &[service])));
        let applied = self.world.apply(vec![attach]);
        self.publish(applied.changes, false);
    }

    async fn subscribe(&self, services: &[&str]) -> TestWatchStream {
        self.subscribe_as(services, "", None).await
    }

    async fn subscribe_as(
        &self,
        services: &[&str],
        version: &str,
        certificate_name: Option<&'static str>,
    ) -> TestWatchStream {
        // Clients of older releases get a snapshot even if they are already at the newest revision.
        let held = (!version.is_empty()).then(|| self.hub.latest_version().cursor().into());
        self.subscribe_to(build_test_interest(services, 0), version, certificate_name, held)
            .await
    }

    async fn subscribe_to(
        &self,
        interest: pb::Interest,
        version: &str,
        certificate_name: Option<&'static str>,
        held: Option<pb::Held>,
    ) -> TestWatchStream {
        let service = self.service.clone().map_request(move |mut request: http::Request<_>| {
            let mut workload = build_test_caller(Some("spiffe://eu.test/ns/shop/sa/pay"));
            workload.name = certificate_name.map(Into::into);
            request.extensions_mut().insert(workload);
            request
        });
        let (requests, outgoing) = mpsc::channel(8);
        let start = pb::Start {
            interest: Some(interest),
            subscriber: "proxy/w1".into(),
            version: version.into(),
            held,
            ..pb::Start::default()
        };
        requests.send(build_watch_request(Kind::Start(start))).await.unwrap();
        let answered = WatchClient::new(service).subscribe(ReceiverStream::new(outgoing)).await;
        TestWatchStream {
            requests,
            updates: answered.unwrap().into_inner(),
        }
    }

    fn is_disconnected(&self) -> bool {
        self.metrics.render().contains("isthmus_watch_cut_total 1")
    }
}

fn build_test_interest(services: &[&str], sequence: u64) -> pb::Interest {
    pb::Interest {
        services: services.iter().map(|&name| name.to_owned()).collect(),
        sequence,
        ..pb::Interest::default()
    }
}

fn build_watch_request(kind: Kind) -> pb::WatchRequest {
    pb::WatchRequest { kind: Some(kind) }
}

impl TestWatchStream {
    async fn next(&mut self) -> pb::Update {
        self.updates.message().await.unwrap().unwrap()
    }

    async fn expect_no_update(&mut self) {
        let silence = tokio::time::timeout(Duration::from_millis(10), self.updates.message()).await;
        assert!(silence.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn stream_sends_updates_and_handles_acks_and_interest_changes() {
    let mut fixture = WatchFixture::new();
    fixture.attach("w1", "pay.shop");
    let mut stream = fixture.subscribe(&["pay.shop"]).await;
    assert!(stream.next().await.full);
    fixture.attach("w2", "pay.shop");
    let update = stream.next().await;
    assert!(!update.full && update.upserts.len() == 1 && update.interest == 0);
    let statuses = || fixture.hub.subscribers().list(Timestamp(i64::MAX));
    assert!(statuses()[0].lag > Duration::ZERO && statuses()[0].name == "proxy/w1");
    let ack = pb::Ack {
        held: update.held,
        applied_at_ms: 1,
    };
    stream.requests.send(build_watch_request(Kind::Ack(ack))).await.unwrap();
    stream.expect_no_update().await;
    let held = Cursor::from(update.held.unwrap());
    assert_eq!(
        (statuses()[0].lag, statuses()[0].acknowledged),
        (Duration::ZERO, held.revision)
    );
    // A changed subscription is confirmed, and later updates carry its sequence number.
    stream
        .requests
        .send(build_watch_request(Kind::Interest(build_test_interest(
            &["cart.shop"],
            4,
        ))))
        .await
        .unwrap();
    assert_eq!(stream.next().await.interest, 4);
    fixture.attach("w3", "cart.shop");
    let update = stream.next().await;
    assert!(update.interest == 4 && !update.upserts.is_empty());
    // The stream ends when the subscriber closes its side.
    let TestWatchStream { requests, mut updates } = stream;
    drop(requests);
    assert_eq!(updates.message().await.unwrap(), None);
    drop(updates);
    assert!(fixture.hub.subscribers().list(Timestamp(0)).is_empty());
}

#[tokio::test(start_paused = true)]
async fn failed_stream_ends_with_status() {
    let fixture = WatchFixture::new();
    let (mut stopped, mut unruly) = (fixture.subscribe(&[]).await, fixture.subscribe(&[]).await);
    for stream in [&mut stopped, &mut unruly] {
        assert!(stream.next().await.full);
    }
    unruly
        .requests
        .send(build_watch_request(Kind::Start(pb::Start::default())))
        .await
        .unwrap();
    assert_eq!(
        unruly.updates.message().await.unwrap_err().code(),
        Code::InvalidArgument
    );
    fixture.tasks.shutdown().trigger();
    assert_eq!(stopped.updates.message().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn only_stalled_readers_are_disconnected() {
    let mut fixture = WatchFixture::new();
    let mut stream = fixture.subscribe(&["pay.shop"]).await;
    assert!(stream.next().await.full);
    stream.expect_no_update().await;
    tokio::time::sleep(READER_TIMEOUT * 3).await;
    assert!(!fixture.is_disconnected(), "an up-to-date reader is not slow");
    fixture.attach("w1", "pay.shop");
    tokio::time::sleep(READER_TIMEOUT * 3).await;
    assert!(
        !fixture.is_disconnected(),
        "no update is built until the stream is polled"
    );
    stream.next().await;
    tokio::time::sleep(READER_TIMEOUT / 2).await;
    assert!(!fixture.is_disconnected(), "there is time left");
    tokio::time::sleep(READER_TIMEOUT).await;
    assert!(fixture.is_disconnected(), "the reader never finished the update");
}

#[tokio::test(start_paused = true)]
async fn updates_are_adapted_to_each_release() {
    use pb::resource::Kind::{Endpoint, Object, Tenant, TenantShare};

    let mut fixture = WatchFixture::new();
    let mut first = fixture.subscribe_as(&["pay.shop"], "0.1.0", None).await;
    let mut second = fixture.subscribe_as(&["pay.shop"], "0.1.0", Some("w1")).await;
    assert!(first.next().await.full && second.next().await.full);
    let subscribers = fixture.hub.subscribers().list(Timestamp(0));
    assert_eq!([&subscribers[0].version, &subscribers[1].version], ["0.1.0", "0.2.0"]);

    let applied = fixture.world.apply(vec![
        CatalogCommand::AttachWorkload(Arc::new(build_workload_lease("w1", &["pay.shop"]))),
        CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 5.0)),
        change_object_command("pay", Some("{}")),
    ]);
    fixture.publish(applied.changes, false);
    let kinds = |update: pb::Update| -> Vec<_> { update.upserts.into_iter().filter_map(|it| it.kind).collect() };
    let (first, second) = (kinds(first.next().await), kinds(second.next().await));
    assert!(matches!(first[..], [_, Endpoint(_), TenantShare(_)]), "{first:?}");
    assert!(
        matches!(second[..], [_, Endpoint(_), Tenant(_), Object(_)]),
        "{second:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn older_proxy_gets_nothing_that_leads_around_its_egress_gateway() {
    let mut fixture = WatchFixture::new();
    let mut stream = fixture.subscribe_as(&["pay.shop"], "0.3.0", Some("w1")).await;
    assert!(stream.next().await.full);
    let (plain, gateway) = (Some("{}"), Some(r#"{"spec": {"gateway": "out.egress"}}"#));
    let mut held = std::collections::BTreeSet::new();
    for (kind, namespace, name, body, expected) in [
        ("ServiceEntry", "shop", "a", plain, "a"),
        ("EgressPolicy", "blog", "blog", gateway, "a blog"),
        ("EgressPolicy", "isthmus-system", "root", gateway, "blog root"),
        ("ServiceEntry", "blog", "b", plain, "blog root"),
        ("EgressPolicy", "shop", "open", plain, "a b blog open root"),
        ("EgressPolicy", "shop", "own", gateway, "blog own root"),
        ("EgressPolicy", "shop", "own", None, "a b blog open root"),
    ] {
        let mut command = change_object_command(name, body);
        if let CatalogCommand::ChangeObject(change) = &mut command {
            let region = change.id.region().clone();
            change.id = mesh::model::ObjectId::new(kind, namespace.parse().unwrap(), name, region).unwrap();
        }
        let applied = fixture.world.apply(vec![command]);
        fixture.publish(applied.changes, false);
        let update = stream.next().await;
        if update.full {
            held.clear();
        }
        held.extend(update.upserts.into_iter().filter_map(|it| match it.kind? {
            pb::resource::Kind::Object(object) => Some(object.name),
            _ => None,
        }));
        assert_eq!(Vec::from_iter(held.clone()).join(" "), expected, "after {name}");
    }
}

#[tokio::test(start_paused = true)]
async fn older_proxy_gets_only_as_many_foreign_roots_as_it_can_decode() {
    let roots = vec![CompanyCa::root(|_| ()).der; 18];
    let bundle = TrustBundle::new("spire.test".parse().unwrap(), "eu".parse().unwrap(), 1, roots).unwrap();
    let record = TrustDomainRecord {
        domain: ForeignTrustDomain {
            bundle,
            may_call: [].into(),
        },
        endpoint: BundleEndpoint {
            url: "https://spire.test".to_owned(),
            spiffe_id: None,
            web_roots: Vec::new(),
        },
        fetched_at: Timestamp(0),
        attempted_at: Timestamp(0),
        error: String::new(),
        revision: Revision(0),
    };
    let (mut fixture, command) = (WatchFixture::new(), CatalogCommand::PutTrustDomain(record.into()));
    assert_eq!(command.level(), 13, "an older node would send all roots");
    let applied = fixture.world.apply(vec![command]);
    fixture.publish(applied.changes, false);
    for (version, namespace, expected) in [
        ("0.4.0", "", 16),
        ("0.4.0", "shop", 16),
        ("0.5.0", "", 18),
        ("0.5.0", "shop", 18),
    ] {
        let interest = pb::Interest {
            everything: true,
            names: true,
            direct_endpoints: true,
            sidecar_namespace: namespace.to_owned(),
            ..pb::Interest::default()
        };
        let mut stream = fixture.subscribe_to(interest, version, Some("w1"), None).await;
        let (mut counts, mut has_more) = (Vec::new(), true);
        while has_more {
            let update = stream.next().await;
            has_more = update.more;
            for resource in update.upserts {
                if let Some(pb::resource::Kind::ForeignTrustDomain(domain)) = resource.kind {
                    counts.push(ForeignTrustDomain::try_from(domain).unwrap().bundle.anchors().len());
                }
            }
        }
        assert_eq!(counts, [expected], "{version} {namespace}");
    }
}
