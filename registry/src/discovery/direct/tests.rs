//! Tests of endpoints without a proxy, from their declaration to the stored catalog.

use std::collections::BTreeSet;

use mesh::model::{
    CatalogResource, CatalogUpdate, ConfigObject, Cursor, DirectSource, ExportAudience, ImportPolicy, ObjectId,
    Protocol, ResourceKey, ServiceName, View,
};
use serde_json::{Value, json};

use super::*;
use crate::store::catalog::{CommandReply, LeaseHolderId, digest::DigestCategory, testing::*};

fn pay() -> ServiceName {
    parse_id("pay.shop")
}

fn slice_set(cluster: &str) -> DirectSetKey {
    DirectSetKey {
        service: pay(),
        cluster: parse_id(cluster),
        source: DirectSource::EndpointSlice,
    }
}

fn declare(addresses: &[&str]) -> DeclaredService {
    let endpoint = |address: &&str| DeclaredEndpoint {
        address: (*address).to_owned(),
        target: Some(pb::DirectTarget {
            ports: [(80, 8080)].into(),
            ..pb::DirectTarget::default()
        }),
        state: pb::EndpointState::Ready.into(),
        ..DeclaredEndpoint::default()
    };
    DeclaredService {
        ports: vec![build_port("", 80, Protocol::Http)],
        headless: false,
        endpoints: addresses.iter().map(endpoint).collect(),
    }
}

/// Plans and applies a change. Returns the number of records written.
fn store(world: &mut TestCatalog, set: &DirectSetKey, declared: &DeclaredService) -> usize {
    let Some(command) = plan_direct_change(&world.state, set, declared).unwrap() else {
        return 0;
    };
    let applied = world.apply(vec![command]);
    assert_eq!(applied.replies, [CommandReply::Done]);
    applied.dirty.len()
}

fn list_addresses(world: &TestCatalog) -> Vec<String> {
    let endpoints = world.state.endpoints(&pay());
    let addresses: BTreeSet<_> = endpoints.map(|it| it.address.to_string()).collect();
    addresses.into_iter().collect()
}

#[test]
fn service_keeps_its_direct_endpoints_when_its_last_proxy_goes() {
    let mut world = TestCatalog::new("eu");
    let (epoch, _) = world.attach(build_workload_lease("pay-1", &["pay.shop"]));
    store(&mut world, &slice_set("eu-1"), &declare(&["10.1.0.2"]));
    assert_eq!(list_addresses(&world), ["10.0.0.1", "10.1.0.2"]);

    let lessee = LeaseHolderId::Workload(parse_id("pay-1"));
    world.apply_command(CatalogCommand::Detach { lessee, epoch });
    world.at += 24 * 3_600_000;
    world.apply_command(CatalogCommand::Sweep);
    assert_eq!(list_addresses(&world), ["10.1.0.2"]);
    assert!(world.state.is_direct_only(&pay()));

    store(&mut world, &slice_set("eu-1"), &DeclaredService::default());
    assert!(!world.state.is_defined(&pay()), "leaving the mesh is immediate");
}

#[test]
fn direct_change_writes_only_the_difference_and_only_its_own_set() {
    let mut world = TestCatalog::new("eu");
    let (one, two) = (slice_set("eu-1"), slice_set("eu-2"));
    store(&mut world, &one, &declare(&["10.1.0.1", "10.1.0.2"]));
    store(&mut world, &two, &declare(&["10.2.0.1"]));
    let same = plan_direct_change(&world.state, &one, &declare(&["10.1.0.2", "10.1.0.1"]));
    assert!(same.unwrap().is_none());
    assert_eq!(store(&mut world, &one, &declare(&["10.1.0.2", "10.1.0.3"])), 2);
    store(&mut world, &two, &DeclaredService::default());
    assert_eq!(list_addresses(&world), ["10.1.0.2", "10.1.0.3"]);

    store(&mut world, &one, &declare(&[]));
    let definition = world.state.own_definition(&pay()).unwrap();
    assert!(definition.empty_since.is_some(), "the name outlives a redeployment");
}

#[test]
fn direct_endpoints_survive_a_snapshot_and_never_reach_peers_or_gateways() {
    let mut world = TestCatalog::new("eu");
    world.attach(build_workload_lease("pay-1", &["pay.shop"]));
    let digest = |world: &TestCatalog| {
        let digests = world.state.export_digest(&parse_id("us"), &ImportPolicy::All);
        digests.get(DigestCategory::Endpoints)
    };
    world.apply_command(export_command("pay.shop", ExportAudience::Everybody));
    let before = digest(&world);
    store(&mut world, &slice_set("eu-1"), &declare(&["10.1.0.2"]));
    assert_eq!(digest(&world), before);
    world.apply_command(CatalogCommand::RemoveExport(pay()));
    world.apply_command(export_command("pay.shop", ExportAudience::Everybody));
    assert_eq!(digest(&world), before, "an export recomputes the digest");

    let state = &world.state;
    let direct = state.endpoints(&pay()).find(|it| it.is_direct()).unwrap();
    assert_eq!(direct.identity.workload(), None);
    let key = ResourceKey::Endpoint(pay(), direct.id.clone());
    assert_eq!(state.exported_resource(&key), None);
    assert_eq!(state.resource_for_gateway(&parse_id("eu-1"), &key), None);

    let loaded = CatalogState::from_records(state.records()).unwrap();
    assert_eq!(loaded.endpoint_map(&pay()), state.endpoint_map(&pay()));
    assert_eq!(loaded.digest(), state.digest());
}

#[test]
fn peer_cannot_make_clients_dial_an_address_directly() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    let record = DirectEndpointRecord {
        endpoint: build_endpoint("ep-us", "pay.shop", "us"),
        target: DirectTarget::default(),
    };
    let mut set = build_import_set(1, true);
    set.endpoints.push(record.into_endpoint());
    world.apply_command(import_command("us", set));
    let imported: Vec<_> = world.state.endpoints(&pay()).map(|it| it.is_direct()).collect();
    assert_eq!(imported, [false]);
}

#[test]
fn only_endpoints_of_its_own_region_keep_a_set_in_the_mesh() {
    let (mut world, set) = (TestCatalog::new("eu"), slice_set("eu-1"));
    store(&mut world, &set, &declare(&["10.1.0.2"]));
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    let mut imports = build_import_set(1, true);
    imports.endpoints.push(build_endpoint("ep-us", "pay.shop", "us"));
    world.apply_command(import_command("us", imports));
    assert_eq!(world.state.endpoints(&pay()).count(), 2);
    assert!(!world.state.has_endpoints_beside(&set));
    world.attach(build_workload_lease("pay-1", &["pay.shop"]));
    assert!(world.state.has_endpoints_beside(&set));
}

#[test]
fn direct_endpoints_never_keep_a_proxy_from_registering() {
    let mut world = TestCatalog::new("eu");
    let mut tenant = build_tenant("acme", &["shop"], "eu", 0.0);
    (tenant.quota.services, tenant.quota.endpoints) = (1, 1);
    world.apply_command(CatalogCommand::PutTenant(tenant.clone()));
    store(&mut world, &slice_set("eu-1"), &declare(&["10.1.0.1", "10.1.0.2"]));
    assert_eq!(world.state.tenant_usage(&tenant), (0, 0));

    let mut lease = build_workload_lease("pay-1", &["pay.shop"]);
    lease.services[0].ports = vec![build_port("", 80, Protocol::Grpc)];
    world.attach(lease);
    assert_eq!(world.state.tenant_usage(&tenant), (1, 1));
    assert_eq!(world.state.service(&pay()).unwrap().ports[0].protocol, Protocol::Grpc);
}

#[test]
fn invalid_direct_endpoint_changes_nothing_and_names_the_field() {
    let world = TestCatalog::new("eu");
    let without_port = DeclaredService {
        ports: vec![build_port("", 81, Protocol::Http)],
        ..declare(&["10.1.0.1"])
    };
    for (declared, field) in [
        (declare(&["10.1.0.1", "127.0.0.1"]), "endpoints.address"),
        (declare(&["db.example.com"]), "endpoints.address"),
        (declare(&vec!["10.1.0.1"; DIRECT_ENDPOINTS.max + 1]), "endpoints:"),
        (without_port, "endpoints.target.ports"),
    ] {
        let error = plan_direct_change(&world.state, &slice_set("eu-1"), &declared).unwrap_err();
        assert!(error.to_string().starts_with(field), "{error}");
    }
}

fn build_object(group: &str, kind: &str, namespace: &str, name: &str, spec: &Value) -> CatalogResource {
    let metadata = json!({"name": name, "namespace": namespace});
    let body = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec});
    CatalogResource::Object(ConfigObject {
        id: ObjectId::new(kind, parse_id(namespace), name, parse_id("eu")).unwrap(),
        body: body.to_string().into(),
        ..build_config_object(name, "eu")
    })
}

#[test]
fn workload_entry_serves_the_services_that_select_it_in_its_namespace() {
    let entry = |namespace, name, spec| build_object("networking.istio.io", "WorkloadEntry", namespace, name, &spec);
    let labels = json!({"app": "pay"});
    let selector = json!({"selector": labels, "accounts": [], "ports": [{"port": 80, "targetPort": 8080}]});
    let view = View::default().with_update(CatalogUpdate {
        region: parse_id("eu"),
        held: Cursor::default(),
        full: true,
        upserts: vec![
            build_object("isthmus.dev", "ServiceSelector", "shop", "pay", &selector),
            entry("shop", "a", json!({"address": "10.2.0.1", "labels": labels})),
            entry(
                "shop",
                "b",
                json!({"address": "10.2.0.2", "labels": labels, "network": "eu-2"}),
            ),
            entry("shop", "c", json!({"address": "10.2.0.3", "labels": {"app": "web"}})),
            entry("blog", "d", json!({"address": "10.2.0.4", "labels": labels})),
        ],
        removed: Vec::new(),
        committed_at: None,
    });
    let mut world = TestCatalog::new("eu");
    for (set, declared) in declare_workload_entries(&view, &[parse_id("eu-1")].into()) {
        store(&mut world, &set, &declared);
    }
    let endpoints = world.state.endpoints(&pay());
    let found = endpoints.map(|it| format!("{} {}:{}", it.cluster, it.address, it.inbound_port));
    let found: Vec<_> = found.collect::<BTreeSet<_>>().into_iter().collect();
    assert_eq!(found, ["eu-1 10.2.0.1:8080", "eu-2 10.2.0.2:8080"]);
}

#[test]
fn workload_entries_beyond_the_limit_are_left_out_and_reported() {
    let labels = json!({"app": "pay"});
    let selector = json!({"selector": labels, "accounts": [], "ports": [{"port": 80}]});
    let entries = (0..=DIRECT_ENDPOINTS.max).map(|at| {
        let spec = json!({"address": format!("10.2.{}.{}", at / 200, at % 200), "labels": labels});
        build_object("networking.istio.io", "WorkloadEntry", "shop", &format!("e{at}"), &spec)
    });
    let selector = build_object("isthmus.dev", "ServiceSelector", "shop", "pay", &selector);
    let view = View::default().with_update(CatalogUpdate {
        region: parse_id("eu"),
        held: Cursor::default(),
        full: true,
        upserts: entries.chain([selector]).collect(),
        removed: Vec::new(),
        committed_at: None,
    });
    let sets = declare_workload_entries(&view, &[parse_id("eu-1")].into());
    let sizes: Vec<_> = sets.values().map(|set| set.endpoints.len()).collect();
    assert_eq!(sizes, [DIRECT_ENDPOINTS.max]);
    let warnings = describe_excess_entries(&view, &parse_id("eu-1"));
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0].starts_with("2001 WorkloadEntries match pay.shop"),
        "{warnings:?}"
    );
}

#[test]
fn shared_proxy_may_front_only_a_listed_address_of_an_exported_service() {
    let mut world = TestCatalog::new("eu");
    store(&mut world, &slice_set("eu-1"), &declare(&["10.1.0.1", "fd00::1"]));
    let is_allowed = |world: &TestCatalog, name, cluster| {
        let fronted = FrontedAddress::parse(&parse_id("shop"), name).unwrap();
        fronted.check(&world.state, &parse_id(cluster)).is_ok()
    };
    assert!(!is_allowed(&world, "pay@10.1.0.1@1", "eu-1"), "not exported");
    world.apply_command(export_command("pay.shop", ExportAudience::Everybody));
    assert!(is_allowed(&world, "pay@10.1.0.1@1", "eu-1") && is_allowed(&world, "pay@fd00::1@1", "eu-1"));
    assert!(!is_allowed(&world, "pay@10.1.0.2@1", "eu-1"));
    assert!(!is_allowed(&world, "cart@10.1.0.1@1", "eu-1"));
    assert!(!is_allowed(&world, "pay@10.1.0.1@1", "eu-2"));
    assert!(FrontedAddress::parse(&parse_id("shop"), "pay-7d9-x2").is_none());
}
