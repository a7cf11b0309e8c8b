//! Object history, atomic changes and visibility to peers.

use mesh::model::{CatalogResource, ExportAudience, ResourceKey};

use crate::store::catalog::{
    CatalogCommand, CommandRejection, CommandReply,
    testing::{
        TestCatalog, build_config_object, build_export_audience, build_import_set, build_peer_record,
        build_workload_lease, change_object_command, export_command, import_command, parse_id, parse_region,
    },
};

fn list_generation_bodies(world: &TestCatalog, name: &str) -> Vec<Option<String>> {
    let hold = world
        .state
        .object_history(&build_config_object(name, "eu").id)
        .expect("held");
    let bodies = hold
        .generations
        .iter()
        .map(|generation| generation.body.as_deref().map(str::to_owned));
    bodies.collect()
}

#[test]
fn object_history_survives_removal_and_is_bounded() {
    let mut world = TestCatalog::new("eu");
    for body in [Some("1"), Some("1"), Some("2"), None, Some("1")] {
        assert_eq!(
            world.apply_command(change_object_command("pay", body)),
            CommandReply::Done
        );
    }
    let past = ["1", "2", "", "1"].map(|body| Some(body.to_owned()).filter(|body| !body.is_empty()));
    assert_eq!(list_generation_bodies(&world, "pay"), past);
    assert_eq!(world.state.objects().count(), 1);
    for number in 0..20 {
        world.apply_command(change_object_command("pay", Some(&number.to_string())));
    }
    assert_eq!(list_generation_bodies(&world, "pay").len(), 10);
    assert!(matches!(
        world.apply_command(change_object_command("cart", None)),
        CommandReply::Refused(CommandRejection::NotFound { .. })
    ));
}

#[test]
fn object_history_fits_in_one_record() {
    let mut world = TestCatalog::new("eu");
    world.state.level = crate::store::catalog::OBJECTS_LEVEL;
    let services: Vec<_> = (0..500)
        .map(|at| parse_id(&format!("service-{at}-{}.shop", "x".repeat(40))))
        .collect();
    for size in [60_000, 60_001, 60_002, 1, 2] {
        let CatalogCommand::ChangeObject(mut change) = change_object_command("pay", Some(&"a".repeat(size))) else {
            unreachable!()
        };
        change.about.clone_from(&services);
        world.apply_command(CatalogCommand::ChangeObject(change));
        let hold = world
            .state
            .object_history(&build_config_object("pay", "eu").id)
            .unwrap();
        assert!(crate::store::codec::encoded_len(&**hold).unwrap() < 128 * 1024);
    }
    assert!(list_generation_bodies(&world, "pay").len() > 2);
}

#[test]
fn stale_expected_generation_is_rejected() {
    let mut world = TestCatalog::new("eu");
    let at = |body: &str, expected| {
        let CatalogCommand::ChangeObject(mut change) = change_object_command("pay", Some(body)) else {
            unreachable!()
        };
        change.expected = Some(expected);
        CatalogCommand::ChangeObject(change)
    };
    assert_eq!(world.apply_command(at("1", 0)), CommandReply::Done);
    assert!(world.expect_rejection(at("2", 0)).contains("modified concurrently"));
    assert_eq!(world.apply_command(at("2", 1)), CommandReply::Done);
}

#[test]
fn grouped_commands_apply_atomically() {
    let mut world = TestCatalog::new("eu");
    let before = world.state.clone();
    let good = change_object_command("pay", Some("1"));
    let reply = world.apply_command(CatalogCommand::Together(vec![
        good.clone(),
        change_object_command("cart", None),
    ]));
    assert!(matches!(reply, CommandReply::Refused(_)), "{reply:?}");
    assert_eq!(world.state, before);
    assert_eq!(
        world.apply_command(CatalogCommand::Together(vec![
            good,
            change_object_command("cart", Some("2"))
        ])),
        CommandReply::Done
    );
    assert_eq!(world.state.objects().count(), 2);
}

#[test]
fn object_is_exported_with_its_services() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    world.attach(build_workload_lease("pay-1", &["pay.shop"]));
    world.apply_command(change_object_command("pay", Some("1")));
    let key = ResourceKey::Object(build_config_object("pay", "eu").id);
    assert_eq!(world.state.audience(&key), ExportAudience::Nobody);
    let applied = world.apply(vec![export_command("pay.shop", build_export_audience(&["us"]))]);
    assert!(
        applied.changes.iter().any(|change| change.key == key),
        "the export shows it"
    );
    assert_eq!(world.state.audience(&key), build_export_audience(&["us"]));
    assert!(matches!(
        world.state.exported_resource(&key),
        Some((CatalogResource::Object(_), _))
    ));
}

#[test]
fn required_exports_of_a_virtual_service_change_without_a_new_generation() {
    for (level, is_exported) in [(6, true), (crate::store::catalog::LEVEL, false)] {
        let mut world = TestCatalog::new("eu");
        world.state.level = level;
        world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        world.attach(build_workload_lease("pay-1", &["pay.shop"]));
        world.apply_command(export_command("pay.shop", build_export_audience(&["us"])));
        world.apply_command(change_object_command("pay", Some("1")));
        let CatalogCommand::ChangeObject(mut change) = change_object_command("pay", Some("1")) else {
            unreachable!()
        };
        change.about.push(parse_id("private.shop"));
        let key = ResourceKey::Object(change.id.clone());
        let applied = world.apply(vec![CatalogCommand::ChangeObject(change)]);
        assert_eq!(applied.changes.iter().any(|change| change.key == key), !is_exported);
        assert_eq!(world.state.audience(&key).includes(&parse_region("us")), is_exported);
        assert_eq!(list_generation_bodies(&world, "pay").len(), 1);
    }
}

#[test]
fn peer_imports_only_its_own_objects_and_removal_drops_them() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    world.apply_command(import_command("us", build_import_set(4, true)));
    let bring = |objects: &[(&str, &str)], removed: &[&str]| CatalogCommand::ImportObjects {
        peer: parse_region("us"),
        objects: objects
            .iter()
            .map(|(name, region)| build_config_object(name, region))
            .collect(),
        removed: removed.iter().map(|name| build_config_object(name, "us").id).collect(),
    };
    let names = |world: &TestCatalog| -> Vec<String> {
        world
            .state
            .objects()
            .map(|object| object.id.name().to_owned())
            .collect()
    };
    assert_eq!(
        world.apply_command(bring(&[("pay", "us"), ("cart", "eu"), ("web", "ap")], &[])),
        CommandReply::Done
    );
    assert_eq!(names(&world), ["pay"], "objects of other regions are dropped");
    world.apply_command(bring(&[("cart", "us")], &["pay", "gone"]));
    assert_eq!(names(&world), ["cart"]);
    let key = ResourceKey::Object(build_config_object("cart", "us").id);
    assert_eq!(
        world.state.audience(&key),
        ExportAudience::Nobody,
        "there is no transit"
    );
    let change = change_object_command("cart", Some("1"));
    world.apply_command(change);
    world.apply_command(CatalogCommand::RemovePeer(parse_id("us")));
    assert_eq!(names(&world), ["cart"], "the own one stays");
}
