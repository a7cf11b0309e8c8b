//! What ends with a removed binding, tenant, issuer or peer, and what stays.

use mesh::{
    identity::RevocationId,
    model::{ResourceKey, Timestamp},
    rules::oidc::OidcIssuer,
};

use super::oidc::{sample_binding, sample_issuer, set_binding, set_issuer};
use crate::store::catalog::{CatalogCommand, CatalogState, ImportSet, REMOVALS_LEVEL, RevocationChange, testing::*};

fn notice() -> RevocationId {
    RevocationId::lapse_notice(&parse_id("spiffe://eu.test/ns/shop/sa/pay"), "vm")
}

pub(super) fn record_renewal(due_at: Option<i64>) -> RevocationChange {
    RevocationChange::RecordRenewal {
        notice: notice(),
        due_at: due_at.map(Timestamp),
    }
}

fn has_notice_at(world: &mut TestCatalog, at: i64) -> bool {
    world.at = at;
    world.apply_command(CatalogCommand::Sweep);
    world.state = CatalogState::from_records(world.state.records()).unwrap();
    world
        .state
        .exported_resource(&ResourceKey::Revocation(notice()))
        .is_some()
}

fn put_acme() -> CatalogCommand {
    CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 5.0))
}

fn import_acme(peer: &str) -> CatalogCommand {
    let tenants = vec![build_tenant("acme", &["shop"], peer, 5.0)];
    import_command(
        peer,
        ImportSet {
            tenants,
            ..build_import_set(1, true)
        },
    )
}

#[test]
fn lapse_notice_lasts_from_a_missed_renewal_until_the_next_or_for_an_hour() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(record_renewal(Some(5_000)).into());
    world.apply_command(record_renewal(Some(9_000)).into());
    assert!(!has_notice_at(&mut world, 8_999));
    assert!(has_notice_at(&mut world, 9_000));
    assert_eq!(world.state.revocations().count(), 0);

    world.apply_command(record_renewal(Some(20_000)).into());
    assert!(!has_notice_at(&mut world, 10_000));
    assert!(has_notice_at(&mut world, 20_000));
    assert!(!has_notice_at(&mut world, 3_620_000));
}

#[test]
fn no_lapse_notice_follows_an_ordinary_certificate_or_a_restore() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(record_renewal(Some(5_000)).into());
    world.apply_command(record_renewal(None).into());
    assert!(!has_notice_at(&mut world, 6_000));

    world.apply_command(record_renewal(Some(7_000)).into());
    let cutoffs = std::mem::take(&mut world.state).cutoffs;
    world.apply(vec![init_command("eu", 8), CatalogCommand::RaiseLevel(REMOVALS_LEVEL)]);
    world.state.cutoffs = cutoffs;
    assert!(!has_notice_at(&mut world, 8_000));
    assert_eq!(world.state.due_lapses(Timestamp(8_000)).count(), 0);
}

#[test]
fn binding_of_a_removed_tenant_is_suspended_also_by_the_upgrade() {
    for level in [REMOVALS_LEVEL - 1, REMOVALS_LEVEL] {
        let mut world = TestCatalog::new("eu");
        world.state.level = level;
        world.apply_command(set_binding("team", Some(sample_binding())));
        world.apply_command(put_acme());
        world.apply_command(CatalogCommand::PutTenant(build_tenant("acme", &["blog"], "eu", 9.0)));
        assert!(!world.state.is_binding_suspended("team"));

        world.apply_command(CatalogCommand::RemoveTenant(parse_id("acme")));
        assert_eq!(world.state.is_binding_suspended("team"), level == REMOVALS_LEVEL);
        world.apply_command(CatalogCommand::RaiseLevel(REMOVALS_LEVEL));
        world.apply_command(put_acme());
        assert!(world.state.is_binding_suspended("team"));

        world.apply_command(set_binding("team", Some(sample_binding())));
        assert!(!world.state.is_binding_suspended("team"));
    }
}

#[test]
fn binding_of_a_removed_issuer_resumes_only_with_the_same_url() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(set_issuer("cloud", Some(sample_issuer())));
    world.apply_command(set_binding("team", Some(sample_binding())));

    for (host, is_suspended) in [("other", true), ("other", true), ("id", false)] {
        let url = format!("https://{host}.test");
        world.at += 1;
        world.apply_command(set_issuer("cloud", None));
        world.apply_command(set_issuer("cloud", Some(OidcIssuer { url, ..sample_issuer() })));
        assert_eq!(world.state.is_binding_suspended("team"), is_suspended);
    }
}

#[test]
fn tenant_of_a_removed_peer_stays_until_a_region_takes_it_over() {
    let (mut world, acme) = (TestCatalog::new("eu"), parse_id("acme"));
    world.apply_command(set_binding("team", Some(sample_binding())));
    for peer in ["us", "ap"] {
        world.apply_command(CatalogCommand::PutPeer(build_peer_record(peer)));
        world.apply_command(import_acme(peer));
    }
    world.expect_rejection(put_acme());

    world.apply_command(CatalogCommand::RemovePeer(parse_id("us")));
    assert!(world.state.tenant(&acme).is_some());
    assert!(
        world
            .state
            .exported_resource(&ResourceKey::Tenant(acme.clone()))
            .is_none()
    );
    assert_eq!(world.state.peer(&parse_id("ap")).unwrap().held, None);

    let kept = world.state.clone();
    let removal = CatalogCommand::RemoveTenant(acme.clone());
    for (command, home) in [
        (put_acme(), Some("eu")),
        (import_acme("ap"), Some("ap")),
        (removal, None),
    ] {
        world.state = kept.clone();
        world.apply_command(command);
        assert_eq!(world.state.tenant(&acme).map(|it| it.region.as_str()), home);
        assert_eq!(world.state.is_binding_suspended("team"), home.is_none());
    }
}
