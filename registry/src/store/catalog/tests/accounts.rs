//! Account permissions and their migration on upgrade.

use mesh::model::{ConfigObject, ObjectId, Timestamp};

use super::super::{
    CatalogCommand, CommandReply, ObjectChange,
    testing::{TestCatalog, build_peer_record, build_workload_lease, grant_services, init_command, parse_id},
};

fn build_account_lease(name: &str, account: &str, services: &[&str]) -> crate::store::catalog::WorkloadLease {
    let mut lease = build_workload_lease(name, services);
    lease.service_account = parse_id(account);
    lease.identity = parse_id(&format!("spiffe://eu.test/ns/shop/sa/{account}"));
    lease
}

#[test]
fn workload_may_serve_only_its_account_service_and_granted_services() {
    let mut world = TestCatalog::new("eu");
    world.attach(build_account_lease("blog-1", "blog", &["blog.shop"]));
    let thief =
        || CatalogCommand::AttachWorkload(build_account_lease("blog-2", "blog", &["blog.shop", "pay.shop"]).into());
    assert_eq!(
        world.expect_rejection(thief()),
        "spiffe://eu.test/ns/shop/sa/blog may not serve pay.shop; \
         allow it with: isthmus accounts set shop/blog --serves pay.shop"
    );
    assert_eq!(
        world.apply_command(grant_services("shop/blog", &["api.shop", "pay.shop"])),
        CommandReply::Done
    );
    assert!(matches!(world.apply_command(thief()), CommandReply::Attached { .. }));
    assert_eq!(world.endpoint_ids("pay.shop").len(), 1);

    // Revoking a service removes the workloads that serve it; the others stay.
    assert_eq!(
        world.apply_command(grant_services("shop/blog", &["api.shop"])),
        CommandReply::Done
    );
    assert!(world.endpoint_ids("pay.shop").is_empty());
    assert_eq!(world.endpoint_ids("blog.shop").len(), 1);
    let refused = world.expect_rejection(thief());
    assert!(refused.ends_with("--serves api.shop,pay.shop"), "{refused}");
    let refused = world.expect_rejection(grant_services("shop/blog", &["pay.bank"]));
    assert!(refused.contains("outside namespace shop"), "{refused}");
}

#[test]
fn upgrade_grants_services_already_served() {
    let mut world = TestCatalog {
        state: Default::default(),
        revision: 0,
        at: 1_000,
    };
    world.apply_command(init_command("eu", 7));
    world.apply_command(CatalogCommand::RaiseLevel(3));
    let mut heavy = build_account_lease("blog-1", "blog", &["pay.shop"]);
    heavy.weight = 300;
    let (epoch, _) = world.attach(heavy.clone());
    world.attach(build_account_lease("pay-1", "pay", &["pay.shop"]));
    world.apply_command(CatalogCommand::RaiseLevel(4));
    assert_eq!(world.endpoint_ids("pay.shop").len(), 2);
    // The grant survives the workload's own restart.
    let lessee = crate::store::catalog::LeaseHolderId::Workload(parse_id("blog-1"));
    world.apply_command(CatalogCommand::Detach { lessee, epoch });
    assert!(world.state.is_legacy_workload(&parse_id("blog-1"), &heavy.identity));
    assert!(!world.state.is_legacy_workload(&parse_id("blog-2"), &heavy.identity));
    world.attach(heavy);
    let other = CatalogCommand::AttachWorkload(build_account_lease("blog-2", "blog", &["api.shop"]).into());
    assert!(world.expect_rejection(other).contains("may not serve api.shop"));
    // Changing an account's permissions keeps its list of workloads that may use unnamed certificates.
    world.apply_command(grant_services("shop/pay", &[]));
    assert!(
        world
            .state
            .is_legacy_workload(&parse_id("pay-1"), &parse_id("spiffe://eu.test/ns/shop/sa/pay"))
    );
}

/// A `ServiceSelector` object that lets this account's workloads serve `pay.shop`.
fn build_selector(region: &str, account: &str) -> ConfigObject {
    let body = format!(r#"{{"spec": {{"accounts": ["{account}"]}}}}"#);
    ConfigObject {
        id: ObjectId::new("ServiceSelector", parse_id("shop"), "pay", parse_id(region)).unwrap(),
        body: body.into(),
        created_at: Timestamp(1),
        generation: 1,
    }
}

fn set_object_presence(world: &mut TestCatalog, object: &ConfigObject, is_present: bool) {
    let change = ObjectChange {
        id: object.id.clone(),
        body: is_present.then(|| object.body.clone()),
        about: Vec::new(),
        by: "controller".into(),
        expected: None,
    };
    assert_eq!(
        world.apply_command(CatalogCommand::ChangeObject(Box::new(change))),
        CommandReply::Done
    );
}

#[test]
fn removing_a_selector_revokes_only_its_service() {
    let mut world = TestCatalog::new("eu");
    let blog =
        || CatalogCommand::AttachWorkload(build_account_lease("blog-1", "blog", &["blog.shop", "pay.shop"]).into());
    assert!(world.expect_rejection(blog()).contains("may not serve pay.shop"));
    set_object_presence(&mut world, &build_selector("eu", "blog"), true);
    assert!(matches!(world.apply_command(blog()), CommandReply::Attached { .. }));

    set_object_presence(&mut world, &build_selector("eu", "other"), true);
    assert!(world.endpoint_ids("pay.shop").is_empty());
    assert_eq!(world.endpoint_ids("blog.shop").len(), 1, "it keeps its lease");
    assert!(world.expect_rejection(blog()).contains("may not serve pay.shop"));

    set_object_presence(&mut world, &build_selector("eu", "blog"), true);
    assert!(matches!(world.apply_command(blog()), CommandReply::Attached { .. }));
    set_object_presence(&mut world, &build_selector("eu", "blog"), false);
    assert!(world.endpoint_ids("pay.shop").is_empty());
}

#[test]
fn imported_selector_grants_nothing() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    let objects = vec![build_selector("us", "blog")];
    let import = CatalogCommand::ImportObjects {
        peer: parse_id("us"),
        objects,
        removed: Vec::new(),
    };
    assert_eq!(world.apply_command(import), CommandReply::Done);
    let blog = CatalogCommand::AttachWorkload(build_account_lease("blog-1", "blog", &["pay.shop"]).into());
    assert!(world.expect_rejection(blog).contains("may not serve pay.shop"));
}

#[test]
fn new_workload_cannot_use_unnamed_certificate() {
    let mut world = TestCatalog::new("eu");
    let later = build_account_lease("pay-9", "pay", &["pay.shop"]);
    world.attach(later.clone());
    assert!(!world.state.is_legacy_workload(&later.id, &later.identity));
}

#[test]
fn long_accounts_wait_until_all_nodes_can_decode_them() {
    use crate::store::catalog::{LONG_ACCOUNTS_LEVEL, TokenGrant, TokenRecord};

    for (name, is_long) in [("pay", false), ("pay.v2", true)] {
        let token = CatalogCommand::PutToken(TokenRecord {
            digest: [0; 32],
            grant: TokenGrant::Workload {
                namespace: parse_id("shop"),
                service_account: parse_id(name),
            },
            expires_at: mesh::model::Timestamp(1),
            uses: 1,
        });
        for command in [
            CatalogCommand::Together(vec![token]),
            CatalogCommand::AttachWorkload(build_account_lease("pay-1", name, &[]).into()),
            grant_services(&format!("shop/{name}"), &["api.shop"]),
        ] {
            assert_eq!(command.level() == LONG_ACCOUNTS_LEVEL, is_long, "{command:?}");
        }
    }
}
