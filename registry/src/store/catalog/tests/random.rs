use std::{collections::BTreeSet, sync::Arc};

use mesh::model::{CatalogResource, EndpointState, ExportAudience, ResourceKey};
use proptest::prelude::*;

use super::super::testing::{
    TestCatalog, build_drill, build_endpoint, build_export_audience, build_gateway, build_import_set,
    build_peer_record, build_service, build_tenant, build_workload_lease, expire_lease_command, export_command,
    import_command, parse_id,
};
use crate::store::catalog::{AppliedBatch, CatalogCommand, CatalogState, ImportSet, LeaseHolderId};

const REGIONS: [&str; 3] = ["us", "ap", "eu"];
const SERVICES: [&str; 3] = ["pay.shop", "cart.shop", "ledger.bank"];

pub(super) fn command_strategy() -> impl Strategy<Value = CatalogCommand> {
    let workload_name = (0..6_u8).prop_map(|n| format!("w{n}"));
    let lessee = workload_name
        .clone()
        .prop_map(|name| LeaseHolderId::Workload(parse_id(&name)));
    let picked = prop::sample::subsequence(vec!["pay.shop", "cart.shop"], 0..=2);
    let audience = prop_oneof![
        Just(ExportAudience::Nobody),
        Just(ExportAudience::Everybody),
        Just(build_export_audience(&["us"])),
        Just(build_export_audience(&["us", "ap"])),
    ];
    let set = (
        any::<bool>(),
        prop::sample::subsequence(SERVICES.to_vec(), 0..=3),
        prop::sample::select(REGIONS.to_vec()),
        0..9_u64,
    );
    let imports = (prop::sample::select(vec!["us", "ap"]), set).prop_map(|(from, (full, names, owner, revision))| {
        import_command(
            from,
            ImportSet {
                services: names.iter().map(|name| build_service(name, owner)).collect(),
                endpoints: names.iter().map(|name| build_endpoint("ep-far", name, owner)).collect(),
                gateways: vec![build_gateway("gw-far", owner)],
                tenants: vec![build_tenant("acme", &["shop"], owner, 10.0)],
                removed: vec!["endpoint/pay.shop/ep-far".into(), "service/cart.shop".into()],
                ..build_import_set(revision, full)
            },
        )
    });
    prop_oneof![
        4 => (workload_name.clone(), picked).prop_map(|(name, services)| {
            CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(&name, &services)))
        }),
        1 => (lessee.clone(), 0..20_u64).prop_map(|(lessee, epoch)| CatalogCommand::Detach { lessee, epoch }),
        2 => (workload_name.clone(), 0..20_u64).prop_map(|(name, epoch)| expire_lease_command(&name, epoch)),
        1 => (workload_name, 0..20_u64).prop_map(|(name, epoch)| CatalogCommand::SetWorkloadState {
            workload: parse_id(&name),
            epoch,
            state: EndpointState::Draining,
        }),
        2 => (prop::sample::select(SERVICES.to_vec()), audience).prop_map(|(name, to)| export_command(name, to)),
        1 => prop::sample::select(SERVICES.to_vec()).prop_map(|name| CatalogCommand::RemoveExport(parse_id(name))),
        2 => prop::sample::select(vec!["us", "ap"]).prop_map(|name| CatalogCommand::PutPeer(build_peer_record(name))),
        1 => prop::sample::select(vec!["us", "ap"]).prop_map(|name| CatalogCommand::RemovePeer(parse_id(name))),
        4 => imports,
        1 => prop::sample::select(vec!["acme", "other"])
            .prop_map(|name| CatalogCommand::PutTenant(build_tenant(name, &["shop"], "eu", 30.0))),
        1 => Just(CatalogCommand::RemoveTenant(parse_id("acme"))),
        1 => Just(CatalogCommand::StartDrill(build_drill("d1", "us", "eu"))),
        1 => Just(CatalogCommand::Sweep),
        1 => Just(CatalogCommand::ReleaseUnverified),
        1 => Just(CatalogCommand::AllocateNode),
    ]
}

/// Asserts the invariants of every catalog state.
fn check_invariants(state: &CatalogState) {
    let again = CatalogState::from_records(state.records()).unwrap();
    assert!(*state == again, "records give the state back, derived maps included");
    let keys: Vec<Vec<u8>> = state.records().map(|(key, _)| key).collect();
    assert!(keys.is_sorted(), "records come in order of their keys");
    // Local endpoints and lease entries correspond one to one.
    let leased: BTreeSet<_> = state
        .workloads()
        .flat_map(|(_, hold)| hold.lease.services.iter().map(|s| (s.name.clone(), s.endpoint.clone())))
        .collect();
    let own = state
        .all_endpoints()
        .filter(|endpoint| endpoint.locality.region == parse_id("eu"));
    let own: BTreeSet<_> = own
        .map(|endpoint| (endpoint.service.clone(), endpoint.id.clone()))
        .collect();
    assert_eq!(leased, own);
    for (name, _) in &own {
        assert!(
            state.own_definition(name).is_some_and(|d| d.empty_since.is_none()),
            "{name}"
        );
    }
    let mut recounted = crate::store::catalog::endpoint_counts::EndpointCountIndex::default();
    state.all_endpoints().for_each(|endpoint| recounted.insert(endpoint));
    assert_eq!(state.endpoint_counts, recounted);
    assert_eq!(recounted.total(|it| it.all), state.all_endpoints().count());
    assert_eq!(
        state.unverified_count(),
        state.all_endpoints().filter(|it| it.unverified).count()
    );
    // Every service has a unique virtual IP.
    assert_eq!(state.probes.len(), state.definitions.len());
    assert_eq!(state.virtual_v4.len(), state.probes.len());
    for key in state.keys() {
        assert!(state.resource(&key).is_some(), "{key} is listed and is not there");
        check_resource_owner(state, &key);
    }
}

fn check_resource_owner(state: &CatalogState, key: &ResourceKey) {
    let eu = parse_id("eu");
    match state.exported_resource(key) {
        Some((CatalogResource::Service(service), _)) => assert_eq!(service.origins, [eu]),
        Some((CatalogResource::Endpoint(endpoint), _)) => assert_eq!(endpoint.locality.region, eu),
        Some((CatalogResource::Gateway(gateway), _)) => assert_eq!(gateway.region, eu),
        Some((CatalogResource::Tenant(tenant), _)) => assert_eq!(tenant.region, eu),
        _ => {}
    }
}

/// Asserts that `changes` lists exactly the changed resources, and that `dirty` covers every changed record.
fn check_applied_batch(before: &CatalogState, after: &CatalogState, applied: &AppliedBatch) {
    let changed: BTreeSet<&ResourceKey> = applied.changes.iter().map(|change| &change.key).collect();
    let keys: BTreeSet<ResourceKey> = before.keys().chain(after.keys()).collect();
    for key in &keys {
        let differs = before.resource(key) != after.resource(key)
            || before.exported_resource(key) != after.exported_resource(key);
        assert_eq!(differs, changed.contains(key), "{key}");
    }
    let mut disk: std::collections::BTreeMap<_, _> = before.records().collect();
    for key in &applied.dirty {
        match after.record(key) {
            Some(value) => disk.insert(key.clone(), value),
            None => disk.remove(key),
        };
    }
    assert!(
        disk.into_iter().eq(after.records()),
        "the dirty records bring the disk up to date"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn no_sequence_of_commands_breaks_the_catalogue(
        batches in prop::collection::vec(prop::collection::vec(command_strategy(), 1..5), 1..25),
    ) {
        let mut world = TestCatalog::new("eu");
        let mut twin = world.clone();
        for commands in batches {
            world.at += 400;
            twin.at += 400;
            let before = world.state.clone();
            let applied = world.apply(commands.clone());
            check_applied_batch(&before, &world.state, &applied);
            prop_assert_eq!(&applied, &twin.apply(commands));
            prop_assert!(world.state == twin.state, "applying is deterministic");
            check_invariants(&world.state);
        }
    }
}
