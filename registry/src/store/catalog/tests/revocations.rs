//! Revocations, and what they take with them.

use mesh::{
    identity::system,
    model::{Incarnation, ResourceKey, Timestamp},
};

use crate::store::catalog::{
    CatalogCommand, CatalogState, CommandReply, RevocationChange, SHARED_ADMIN_LEVEL, TokenGrant, TokenRecord,
    testing::{TestCatalog, build_peer_record, build_workload_lease, parse_id},
};

pub(super) fn revoke(subject: &str, keep_added: bool) -> RevocationChange {
    RevocationChange::Revoke {
        id: parse_id(&format!("eu.test/{subject}")),
        by: "root".to_owned(),
        reason: "stolen".to_owned(),
        keep_added,
    }
}

pub(super) fn add_operator(name: &str, by: &str) -> RevocationChange {
    RevocationChange::RecordOperator {
        id: parse_id(&format!("eu.test/operator/{name}")),
        by: Some(parse_id(&format!("eu.test/operator/{by}"))),
        expires_at: Timestamp(5_000),
    }
}

pub(super) fn record_token(digest: u8, by: &str) -> RevocationChange {
    RevocationChange::RecordToken {
        digest: [digest; 32],
        by: parse_id(&format!("eu.test/operator/{by}")),
    }
}

pub(super) fn import_from_us(added: &str, removed: &str) -> RevocationChange {
    RevocationChange::Import {
        peer: parse_id("us"),
        incarnation: Incarnation(1),
        added: vec![parse_id(added)],
        removed: vec![parse_id(removed)],
    }
}

fn put_token(digest: u8) -> CatalogCommand {
    CatalogCommand::PutToken(TokenRecord {
        digest: [digest; 32],
        grant: TokenGrant::Node,
        expires_at: Timestamp(5_000),
        uses: 1,
    })
}

fn revoked_names(world: &TestCatalog) -> Vec<&str> {
    world.state.revocations().map(|(id, _)| id.name()).collect()
}

#[test]
fn revoked_workloads_lose_their_endpoints_until_undo() {
    for (subject, left) in [("workload/a", 1), ("account/shop/pay", 0)] {
        let mut world = TestCatalog::new("eu");
        let lease = build_workload_lease("a", &["pay.shop"]);
        world.attach(lease.clone());
        world.attach(build_workload_lease("b", &["pay.shop"]));
        world.apply_command(revoke(subject, false).into());
        assert_eq!(world.endpoint_ids("pay.shop").len(), left);

        world.state = CatalogState::from_records(world.state.records()).unwrap();
        let attach = CatalogCommand::AttachWorkload(lease.clone().into());
        assert!(world.expect_rejection(attach).ends_with("is revoked"));
        world.apply_command(RevocationChange::Undo(parse_id(&format!("eu.test/{subject}"))).into());
        world.attach(lease);
    }
}

#[test]
fn operator_takes_added_operators_and_unused_tokens_along() {
    let mut world = TestCatalog::new("eu");
    for (digest, name, by) in [(1, "b", "a"), (2, "c", "b"), (3, "a", "c"), (4, "e", "d")] {
        world.apply(vec![
            add_operator(name, by).into(),
            record_token(digest, by).into(),
            put_token(digest),
        ]);
    }
    world.apply_command(revoke("operator/a", true).into());
    assert_eq!((revoked_names(&world), world.state.tokens().count()), (vec!["a"], 3));
    world.apply_command(revoke("operator/a", false).into());
    assert_eq!(
        (revoked_names(&world), world.state.tokens().count()),
        (vec!["a", "b", "c"], 1)
    );
    for late in [add_operator("a", "d"), add_operator("f", "a"), record_token(5, "a")] {
        assert_eq!(world.expect_rejection(late.into()), "operator a is revoked");
    }

    world.at = 5_000;
    world.apply(vec![revoke("operator/d", false).into(), CatalogCommand::Sweep]);
    assert_eq!(revoked_names(&world), ["a", "b", "c", "d"], "e has expired");
    assert!(world.state.operators.is_empty() && world.state.token_creators.is_empty());
}

#[test]
fn receipt_of_a_token_ends_with_its_expiry_or_its_creator() {
    let mut world = TestCatalog::new("eu");
    let redeem = |digest: u8| CatalogCommand::RedeemTokenFor {
        digest: [digest; 32],
        request: [digest + 100; 32],
    };
    for (digest, by) in [(1, "a"), (2, "b")] {
        world.apply(vec![record_token(digest, by).into(), put_token(digest), redeem(digest)]);
    }
    world.state = CatalogState::from_records(world.state.records()).unwrap();
    world.apply(vec![CatalogCommand::Sweep, revoke("operator/a", false).into()]);
    assert!(world.expect_rejection(redeem(1)).contains("already used"));
    assert_eq!(world.apply_command(redeem(2)), CommandReply::Granted(TokenGrant::Node));

    world.at = 5_000;
    assert!(world.expect_rejection(redeem(2)).contains("already used"));
    world.apply_command(CatalogCommand::Sweep);
    assert!(world.state.tokens.is_empty() && world.state.token_creators.is_empty());
}

#[test]
fn region_changes_and_exports_only_its_own_revocations() {
    let (own, theirs) = ("eu.test/workload/own", "us.test/workload/theirs");
    let mut world = TestCatalog::new("eu");
    world.apply(vec![
        CatalogCommand::PutPeer(build_peer_record("us")),
        revoke("workload/own", false).into(),
    ]);
    for id in [theirs, "eu.test/workload/other", "ap.test/workload/third"] {
        world.apply_command(import_from_us(id, own).into());
    }
    assert_eq!(revoked_names(&world), ["own", "theirs"]);
    let is_exported = |id: &str| {
        world
            .state
            .exported_resource(&ResourceKey::Revocation(parse_id(id)))
            .is_some()
    };
    assert!(is_exported(own) && !is_exported(theirs));
    let undo = RevocationChange::Undo(parse_id(theirs));
    assert!(world.expect_rejection(undo.into()).contains("another region"));

    world.apply_command(CatalogCommand::RemovePeer(parse_id("us")));
    assert_eq!(revoked_names(&world), ["own"]);
}

#[test]
fn revoking_the_shared_admin_ends_its_certificates_and_all_tokens() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::RaiseLevel(SHARED_ADMIN_LEVEL));
    let domain = world.state.trust_domain().unwrap().clone();
    let (admin, gateway) = (system::operator_id(&domain), system::gateway_id(&domain));
    for name in [None, Some("shared-admin-2"), Some("shared-admin-3")] {
        assert_eq!(world.state.system_certificate_name(&admin).as_deref(), name);
        assert_eq!(world.state.find_revocation(&admin, name), None);
        let subject = format!("operator/{}", world.state.shared_admin_name(&domain));
        world.apply(vec![put_token(1), revoke(&subject, true).into()]);
        assert!(world.state.find_revocation(&admin, name).is_some());
        assert_eq!(world.state.tokens().count(), 0);
        world.apply(vec![put_token(2), revoke(&subject, false).into()]);
        assert_eq!(world.state.tokens().count(), 1, "a repetition keeps newer tokens");
    }
    assert_eq!(world.state.system_certificate_name(&gateway), None);
    assert_eq!(world.state.find_revocation(&gateway, None), None);
}
