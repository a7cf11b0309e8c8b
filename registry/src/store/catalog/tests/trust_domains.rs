//! Foreign trust domains.

use mesh::model::{ForeignTrustDomain, ResourceKey, Revision, Timestamp};

use crate::store::catalog::{
    BundleEndpoint, CatalogCommand, CommandReply, TrustDomainRecord,
    testing::{TestCatalog, build_bundle, build_peer_record, parse_id},
};

fn build_record(name: &str) -> TrustDomainRecord {
    TrustDomainRecord {
        domain: ForeignTrustDomain {
            bundle: build_bundle(name, 5),
            may_call: [parse_id("pay.shop")].into(),
        },
        endpoint: BundleEndpoint {
            url: "https://partner.test".to_owned(),
            spiffe_id: Some(parse_id("spiffe://partner.test/server")),
            web_roots: vec![vec![1]],
        },
        fetched_at: Timestamp(1_000),
        attempted_at: Timestamp(2_000),
        error: "timed out".to_owned(),
        revision: Revision(0),
    }
}

pub(super) fn put_trust_domain(name: &str) -> CatalogCommand {
    CatalogCommand::PutTrustDomain(build_record(name).into())
}

#[test]
fn foreign_trust_domain_stays_apart_from_regions() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    for region in ["eu", "us"] {
        assert!(world.expect_rejection(put_trust_domain(region)).contains("of region"));
    }
    assert!(world.state.check_foreign_name(&parse_id("cluster.local")).is_err());
    assert_eq!(world.apply_command(put_trust_domain("ap")), CommandReply::Done);
    let refused = world.expect_rejection(CatalogCommand::PutPeer(build_peer_record("ap")));
    assert!(refused.contains("foreign"), "{refused}");

    let (state, key) = (&world.state, ResourceKey::ForeignDomain(parse_id("ap.test")));
    assert!(state.resource(&key).is_some());
    assert_eq!(state.exported_resource(&key), None);
    assert_eq!(state.resource_for_gateway(&parse_id("eu"), &key), None);
    assert_eq!(state.bundles().count(), 2, "the registry trusts only regions");
}

#[test]
fn poll_neither_wakes_proxies_nor_undoes_a_removal() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(put_trust_domain("partner"));
    let poll = |world: &TestCatalog| {
        let stored = world.state.foreign_domains().next().unwrap();
        CatalogCommand::PutTrustDomain(stored.after_poll(Ok(build_bundle("partner", 5)), Timestamp(9)).into())
    };
    let applied = world.apply(vec![poll(&world)]);
    assert_eq!((applied.dirty.len(), applied.changes.len()), (1, 0));
    let late = poll(&world);
    world.apply_command(CatalogCommand::RemoveTrustDomain(parse_id("partner.test")));
    assert!(world.expect_rejection(late).contains("changed meanwhile"));
}

#[test]
fn failed_poll_and_older_bundle_keep_the_stored_one() {
    let (record, now) = (build_record("partner"), Timestamp(400_000));
    assert!(record.is_due(now));
    for (fetched, kept, has_failed) in [
        (Some(6), 6, false),
        (Some(0), 0, false),
        (Some(4), 5, true),
        (None, 5, true),
    ] {
        let fetched = fetched.map(|sequence| build_bundle("partner", sequence));
        let next = record.after_poll(fetched.ok_or_else(|| "refused".to_owned()), now);
        assert_eq!(next.domain.bundle.sequence(), kept);
        assert_eq!((next.is_stale(now), !next.error.is_empty()), (has_failed, has_failed));
        assert!(!next.is_due(now));
    }
}
