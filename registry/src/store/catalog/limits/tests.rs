use std::sync::Arc;

use mesh::model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, Protocol, ResourceKey, ServiceName, Tenant};
use proptest::prelude::*;

use super::*;
use crate::{
    federation::import::drop_oversized,
    store::catalog::{
        CommandReply, ImportSet, ObjectChange,
        testing::{
            TestCatalog, build_config_object, build_endpoint, build_import_set, build_peer_record, build_port,
            build_service, build_tenant, build_workload_lease, change_object_command, export_command, import_command,
            init_command, parse_id,
        },
    },
};

/// The feature level of release 0.2.0.
const OLD: u32 = LARGE_RECORDS_LEVEL - 1;

/// A catalog for region `eu` at the given feature level, peered with `us`.
fn catalog_at_feature_level(level: u32) -> TestCatalog {
    let mut world = TestCatalog {
        state: CatalogState::default(),
        revision: 0,
        at: 1_000,
    };
    for command in [
        init_command("eu", 7),
        CatalogCommand::RaiseLevel(level),
        CatalogCommand::PutPeer(build_peer_record("us")),
    ] {
        assert_eq!(world.apply_command(command), CommandReply::Done);
    }
    world
}

/// Applies a command if it passes the size limit checks.
fn apply_if_within_limits(world: &mut TestCatalog, command: CatalogCommand) -> Result<CommandReply, String> {
    let admitted = world.state.size_limit_checker(Timestamp(world.at)).check(&command);
    admitted.map_err(|refusal| refusal.to_string())?;
    Ok(world.apply_command(command))
}

/// Distinct labels of `width` characters.
fn generate_labels(prefix: char, count: usize, width: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |at| format!("{prefix}{at:0digits$}", digits = width - 1))
}

fn build_large_tenant(region: &str, count: usize, width: usize) -> Tenant {
    Tenant {
        namespaces: generate_labels('n', count, width).map(|name| parse_id(&name)).collect(),
        ..build_tenant(&format!("of-{region}"), &[], region, 1.0)
    }
}

fn generate_service_names(count: usize, width: usize) -> impl Iterator<Item = ServiceName> {
    generate_labels('s', count, width).map(|name| parse_id(&format!("{name}.shop")))
}

fn set_account_command(count: usize, width: usize) -> CatalogCommand {
    CatalogCommand::SetAccount {
        account: parse_id("shop/pay"),
        services: generate_service_names(count, width).collect(),
        weight_max: 100,
    }
}

fn import_policy_command(count: usize, width: usize) -> CatalogCommand {
    CatalogCommand::PutImportPolicy {
        peer: parse_id("us"),
        policy: ImportPolicy::Services(generate_service_names(count, width).collect()),
    }
}

fn export_regions_command(prefix: char, count: usize) -> CatalogCommand {
    CatalogCommand::ChangeExport {
        service: parse_id("pay.shop"),
        add: ExportAudience::Regions(generate_labels(prefix, count, 63).map(|name| parse_id(&name)).collect()),
        remove: [].into(),
    }
}

/// Attaches a new workload that serves `pay.shop` on these ports.
fn attach_ports_command(first: u16, count: u16) -> CatalogCommand {
    let mut lease = build_workload_lease(&format!("w{first}"), &["pay.shop"]);
    lease.services[0].ports = (first..first + count)
        .map(|at| build_port("", at, Protocol::Http))
        .collect();
    CatalogCommand::AttachWorkload(Arc::new(lease))
}

fn import_object_command(bytes: usize) -> CatalogCommand {
    CatalogCommand::ImportObjects {
        peer: parse_id("us"),
        objects: vec![ConfigObject {
            body: "x".repeat(bytes).into(),
            ..build_config_object("pay", "us")
        }],
        removed: Vec::new(),
    }
}

fn import_tenant_command(count: usize, width: usize) -> CatalogCommand {
    let set = ImportSet {
        tenants: vec![build_large_tenant("us", count, width)],
        ..build_import_set(1, false)
    };
    import_command("us", set)
}

/// Imports endpoints that the peer does not own. Their long keys all end up in one record of rejected imports.
fn import_unowned_endpoints_command(prefix: char, count: usize) -> CatalogCommand {
    let name = format!("{0}.{0}", "s".repeat(63));
    let set = ImportSet {
        endpoints: generate_labels(prefix, count, 40)
            .map(|id| build_endpoint(&id, &name, "ap"))
            .collect(),
        ..build_import_set(1, false)
    };
    import_command("us", set)
}

fn import_ports_command(first: u16) -> CatalogCommand {
    let mut pay = build_service("pay.shop", "us");
    pay.ports = (first..first + 64)
        .map(|at| build_port("", at, Protocol::Http))
        .collect();
    let set = ImportSet {
        services: vec![pay],
        ..build_import_set(1, false)
    };
    import_command("us", set)
}

/// Each command that carries a list or a text, with sizes on both sides of its limits.
fn large_command_strategy() -> impl Strategy<Value = CatalogCommand> {
    let around = |limit: usize| prop_oneof![Just(1), Just(limit), Just(limit + 1), limit / 2..limit];
    let width = || prop_oneof![Just(8_usize), Just(36), Just(63)];
    let body = || prop_oneof![around(limits::UPGRADE_OBJECT_SIZE.max), around(limits::OBJECT_SIZE.max)];
    let prefix = || prop::char::range('a', 'z');
    let put = |name: char, bytes: usize| change_object_command(&name.to_string(), Some(&"x".repeat(bytes)));
    prop_oneof![
        (around(4_096), width())
            .prop_map(|(count, width)| CatalogCommand::PutTenant(build_large_tenant("eu", count, width))),
        (1..4_000_usize, width()).prop_map(|(count, width)| set_account_command(count, width)),
        (1..4_000_usize, width()).prop_map(|(count, width)| import_policy_command(count, width)),
        (prefix(), around(256)).prop_map(|(prefix, count)| export_regions_command(prefix, count)),
        around(256).prop_map(|count| {
            export_command(
                "pay.shop",
                ExportAudience::Regions(generate_labels('r', count, 8).map(|name| parse_id(&name)).collect()),
            )
        }),
        (1..200_u16, 32..=64_u16).prop_map(|(first, count)| attach_ports_command(first, count)),
        body().prop_map(move |bytes| put('a', bytes)),
        (1..26_usize).prop_map(move |count| CatalogCommand::Together(
            ('a'..='z').take(count).map(|name| put(name, 60_000)).collect()
        )),
        body().prop_map(import_object_command),
        (2_000..=4_096_usize, width()).prop_map(|(count, width)| import_tenant_command(count, width)),
        (prefix(), 300..900_usize).prop_map(|(prefix, count)| import_unowned_endpoints_command(prefix, count)),
        (1..200_u16).prop_map(import_ports_command),
    ]
}

/// Panics unless a subscriber can decode the resource.
fn assert_decodes(resource: CatalogResource) {
    let update = CatalogUpdate {
        region: parse_id("eu"),
        held: Cursor::default(),
        full: false,
        upserts: vec![resource],
        removed: Vec::new(),
        committed_at: None,
    };
    CatalogUpdate::try_from(proto::registry::v1::Update::from(update)).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn admitted_commands_can_be_stored_and_decoded_everywhere(
        is_upgrading: bool,
        commands in prop::collection::vec(large_command_strategy().no_shrink(), 8),
    ) {
        let mut world = catalog_at_feature_level(if is_upgrading { OLD } else { LARGE_RECORDS_LEVEL });
        let (command_max, record_max, object_max) = match is_upgrading {
            true => (1 << 20, 128 << 10, 64 << 10),
            false => (15 << 20, 4 << 20, 1 << 20),
        };
        for command in commands {
            let bytes = encoded_size(&command);
            if let Err(error) = apply_if_within_limits(&mut world, command) {
                assert!(error.contains("is over the limit `"), "{error}");
                continue;
            }
            assert!(bytes <= command_max);
            for key in [ResourceKey::Service(parse_id("pay.shop")), ResourceKey::Tenant(parse_id("of-eu")), ResourceKey::Tenant(parse_id("of-us"))] {
                let exported = world.state.exported_resource(&key).map(|(resource, _)| resource);
                world.state.resource(&key).into_iter().chain(exported).for_each(assert_decodes);
            }
            assert!(world.state.objects().all(|object| object.body.len() <= object_max));
            assert!(world.state.records().all(|(_, value)| value.len() <= record_max));
        }
        assert!(CatalogState::from_records(world.state.records()).unwrap() == world.state);
    }
}

#[test]
fn large_input_is_rejected_during_an_upgrade_and_stored_after_it() {
    let many = (0..20).map(|at| change_object_command(&format!("o{at}"), Some(&"x".repeat(60_000))));
    for command in [
        CatalogCommand::PutTenant(build_large_tenant("eu", 4_000, 36)),
        set_account_command(4_000, 36),
        import_policy_command(4_000, 36),
        change_object_command("pay", Some(&"x".repeat(70_000))),
        CatalogCommand::Together(many.collect()),
        import_tenant_command(4_000, 36),
        import_object_command(70_000),
        import_unowned_endpoints_command('a', 900),
    ] {
        let mut world = catalog_at_feature_level(OLD);
        let error = apply_if_within_limits(&mut world, command.clone()).unwrap_err();
        assert!(error.contains("finish the upgrade first"), "{error}");
        world.apply_command(CatalogCommand::RaiseLevel(LARGE_RECORDS_LEVEL));
        assert_eq!(apply_if_within_limits(&mut world, command), Ok(CommandReply::Done));
    }
}

#[test]
fn growth_over_several_commands_of_one_batch_is_rejected() {
    for (first, second, limit) in [
        (
            attach_ports_command(1, 40),
            attach_ports_command(41, 25),
            "service pay.shop: 65 ports",
        ),
        (
            export_regions_command('a', 200),
            export_regions_command('b', 57),
            "export of pay.shop: 257 regions",
        ),
    ] {
        let mut admission = catalog_at_feature_level(LARGE_RECORDS_LEVEL)
            .state
            .size_limit_checker(Timestamp(1));
        assert_eq!(admission.check(&first), Ok(()));
        let error = admission.check(&second).unwrap_err().to_string();
        assert!(error.starts_with(limit), "{error}");
    }
}

#[test]
fn lists_and_records_have_limits_after_the_upgrade() {
    let mut world = catalog_at_feature_level(LARGE_RECORDS_LEVEL);
    for (command, limit) in [
        (
            CatalogCommand::PutTenant(build_large_tenant("eu", 4_097, 8)),
            "`tenant-namespaces`",
        ),
        (import_policy_command(100_001, 8), "`import-services`"),
        (set_account_command(62_000, 63), "`record-size`"),
    ] {
        let error = apply_if_within_limits(&mut world, command).unwrap_err();
        assert!(error.contains(limit), "{error}");
    }
}

#[test]
fn record_that_is_already_too_large_can_shrink_and_be_removed() {
    let mut world = catalog_at_feature_level(OLD);
    world.apply_command(CatalogCommand::PutTenant(build_large_tenant("eu", 4_000, 63)));
    let smaller = CatalogCommand::PutTenant(build_large_tenant("eu", 3_900, 63));
    assert_eq!(apply_if_within_limits(&mut world, smaller), Ok(CommandReply::Done));
    assert_eq!(
        apply_if_within_limits(&mut world, CatalogCommand::RemoveTenant(parse_id("of-eu"))),
        Ok(CommandReply::Done)
    );
}

#[test]
fn stored_tenant_over_the_limit_still_reaches_subscribers() {
    assert_decodes(CatalogResource::Tenant(build_large_tenant("eu", 5_000, 8)));
}

#[test]
fn large_imports_are_skipped_during_an_upgrade_and_fetched_again_after_it() {
    let mut world = catalog_at_feature_level(OLD);
    for mut command in [import_tenant_command(4_000, 36), import_object_command(70_000)] {
        assert_eq!(
            drop_oversized(
                &mut command.clone(),
                &catalog_at_feature_level(LARGE_RECORDS_LEVEL).state
            ),
            [""; 0]
        );
        assert_eq!(drop_oversized(&mut command, &world.state).len(), 1);
        assert_eq!(apply_if_within_limits(&mut world, command), Ok(CommandReply::Done));
    }
    let position = |world: &TestCatalog| world.state.peer(&parse_id("us")).unwrap().held;
    assert!(position(&world).is_some(), "the rest of the update is imported");
    world.apply_command(CatalogCommand::RaiseLevel(LARGE_RECORDS_LEVEL));
    assert_eq!(position(&world), None, "the peer sends a snapshot");
}

#[test]
fn ports_of_a_peer_cannot_make_a_service_undecodable() {
    let mut world = catalog_at_feature_level(LARGE_RECORDS_LEVEL);
    for command in [attach_ports_command(1, 64), import_ports_command(100)] {
        apply_if_within_limits(&mut world, command).unwrap();
    }
    let merged = world.state.service(&parse_id("pay.shop")).unwrap();
    assert!(merged.conflict.contains("more than 64 ports"), "{}", merged.conflict);
    assert_decodes(CatalogResource::Service(merged));
}

#[test]
fn largest_object_can_be_rolled_back_and_older_levels_keep_their_history_size() {
    for (level, bytes, generations) in [(OLD, 60_000, 2), (LARGE_RECORDS_LEVEL, limits::OBJECT_SIZE.max, 2)] {
        let mut world = catalog_at_feature_level(level);
        for letter in ["a", "b", "c", "d"] {
            assert_eq!(
                apply_if_within_limits(&mut world, change_object_command("pay", Some(&letter.repeat(bytes)))),
                Ok(CommandReply::Done)
            );
        }
        let hold = world
            .state
            .object_history(&build_config_object("pay", "eu").id)
            .unwrap();
        assert_eq!(hold.generations.len(), generations);
    }
}

#[test]
fn service_has_over_64_ports_only_once_every_node_can_send_them() {
    for (level, ports) in [(HIGHER_COUNTS_LEVEL - 1, 64), (HIGHER_COUNTS_LEVEL, 100)] {
        let mut world = catalog_at_feature_level(level);
        let (mut service, mut endpoint) = (build_service("pay.shop", "us"), build_endpoint("e", "pay.shop", "us"));
        service.ports = (1..=100).map(|at| build_port("", at, Protocol::Http)).collect();
        endpoint.ports = (1..=100).collect();
        let name = service.name.clone();
        let set = ImportSet {
            services: vec![service],
            endpoints: vec![endpoint],
            ..build_import_set(1, false)
        };
        let mut import = import_command("us", set);
        drop_oversized(&mut import, &world.state);
        apply_if_within_limits(&mut world, import).unwrap();
        assert_eq!(world.state.service(&name).unwrap().ports.len(), ports);
        assert_eq!(world.state.endpoints(&name).next().unwrap().ports.len(), ports);
        let attached = apply_if_within_limits(&mut world, attach_ports_command(1, 100));
        assert_eq!(
            attached.is_err_and(|error| error.contains("finish the upgrade")),
            ports == 64
        );
    }
}

#[test]
fn region_has_over_10_000_objects_only_once_every_node_accepts_them() {
    let mut world = catalog_at_feature_level(HIGHER_COUNTS_LEVEL - 1);
    let put = |at: usize| {
        let ConfigObject { id, body, .. } = build_config_object(&format!("o{at}"), "eu");
        let change = ObjectChange {
            id,
            body: Some(body),
            about: Vec::new(),
            by: String::new(),
            expected: None,
        };
        CatalogCommand::ChangeObject(Box::new(change))
    };
    for (count, last) in [
        (10_000, CatalogCommand::RaiseLevel(HIGHER_COUNTS_LEVEL)),
        (10_001, CatalogCommand::Noop),
    ] {
        let commands = (0..=UPGRADE_OBJECTS_MAX).map(put).chain([last]).collect();
        drop(
            world
                .state
                .apply(Revision(0), &CommandBatch::new(Timestamp(1), commands)),
        );
        assert_eq!(world.state.objects().count(), count);
    }
}
