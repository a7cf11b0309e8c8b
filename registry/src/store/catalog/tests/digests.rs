use std::collections::BTreeSet;

use mesh::model::{
    Cursor, EndpointId, ExportAudience, GatewayId, ImportPolicy, Incarnation, Revision, ServiceName, TenantId,
};
use proptest::prelude::*;

use super::{
    super::testing::{
        TestCatalog, build_endpoint, build_export_audience, build_gateway, build_gateway_lease, build_import_set,
        build_peer_record, build_service, build_tenant, build_workload_lease, export_command, import_command, parse_id,
        parse_region, region_trust_domain,
    },
    random::command_strategy,
};
use crate::{
    federation::import::split_into_sets,
    store::{
        catalog::{
            CatalogCommand, CatalogState, CommandReply, DivergenceFinding, DivergenceSubject, digest::DigestCategory,
        },
        watch::{CatalogVersion, ChangeHistory, WatchScope},
    },
};

/// Imports a snapshot of everything that `from` exports to `to`.
fn sync_exports(from: &TestCatalog, to: &mut TestCatalog) {
    let (here, there) = (from.state.region().unwrap().clone(), to.state.region().unwrap().clone());
    let moment = CatalogVersion {
        state: std::sync::Arc::new(from.state.clone()),
        revision: Revision(from.revision),
        history: ChangeHistory::new(Revision(from.revision), 1),
    };
    let update = WatchScope::ExportedTo(there).snapshot(&moment).unwrap();
    let committed = to.state.peer(&here).unwrap().held;
    let owned = to.state.imported_keys(&here);
    for set in split_into_sets(update, committed, &owned) {
        assert_eq!(to.apply_command(import_command(here.as_str(), set)), CommandReply::Done);
    }
}

fn diverged_categories(from: &TestCatalog, to: &TestCatalog) -> Vec<&'static str> {
    let (here, there) = (from.state.region().unwrap(), to.state.region().unwrap());
    let takes = &to.state.peer(here).unwrap().record.import;
    let (shown, held) = (
        from.state.export_digest(there, takes),
        to.state.import_digest(here).unwrap(),
    );
    let differ = DigestCategory::ALL
        .into_iter()
        .filter(|part| shown.get(*part) != held.get(*part));
    differ.map(DigestCategory::name).collect()
}

fn build_peered_regions() -> (TestCatalog, TestCatalog) {
    let (mut eu, mut us) = (TestCatalog::new("eu"), TestCatalog::new("us"));
    eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    let mut record = build_peer_record("eu");
    record.incarnation = Incarnation(7);
    us.apply_command(CatalogCommand::PutPeer(record));
    (eu, us)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn import_digest_matches_export_digest(
        steps in prop::collection::vec(command_strategy(), 1..40),
        some in prop::sample::subsequence(vec!["pay.shop", "cart.shop", "ledger.bank"], 0..=2),
    ) {
        let (mut eu, mut us) = build_peered_regions();
        for step in steps {
            // Do not remove the peer that this test depends on.
            if !matches!(&step, CatalogCommand::RemovePeer(gone) if *gone == parse_region("us")) {
                eu.apply_command(step);
            }
        }
        eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        for policy in [ImportPolicy::All, ImportPolicy::Services(some.iter().map(|name| parse_id(name)).collect())] {
            us.apply_command(CatalogCommand::PutImportPolicy { peer: parse_region("eu"), policy });
            sync_exports(&eu, &mut us);
            prop_assert_eq!(diverged_categories(&eu, &us), Vec::<&str>::new());
        }
    }
}

fn build_populated_regions() -> (TestCatalog, TestCatalog) {
    let (mut eu, mut us) = build_peered_regions();
    eu.attach(build_workload_lease("w1", &["pay.shop", "cart.shop"]));
    eu.apply_command(CatalogCommand::AttachGateway(Box::new(build_gateway_lease(
        "gw-1", "eu",
    ))));
    eu.apply_command(export_command("pay.shop", ExportAudience::Everybody));
    eu.apply_command(export_command("cart.shop", build_export_audience(&["us"])));
    eu.apply_command(CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 10.0)));
    sync_exports(&eu, &mut us);
    assert!(diverged_categories(&eu, &us).is_empty());
    (eu, us)
}

#[test]
fn every_category_detects_divergence_and_snapshot_repairs_it() {
    type CorruptFn = fn(&mut CatalogState);
    let cases: [(&str, CorruptFn); 5] = [
        ("services", |state| state.corrupt_service("pay.shop", "eu")),
        ("endpoints", |state| {
            state.corrupt_endpoint("cart.shop", "ep-w1-cart-shop")
        }),
        ("gateways", |state| state.corrupt_gateway("gw-1")),
        ("trust bundle", |state| state.corrupt_bundle("eu")),
        ("tenants", |state| state.corrupt_tenant("acme")),
    ];
    for (part, spoil) in cases {
        let (eu, mut us) = build_populated_regions();
        let sum = us.state.digest();
        spoil(&mut us.state);
        assert_eq!(diverged_categories(&eu, &us), [part]);
        assert_ne!(us.state.digest(), sum, "{part}: a replica's digest sees it too");
        assert_eq!(
            us.apply_command(CatalogCommand::RepairPeer(parse_region("eu"))),
            CommandReply::Done
        );
        assert_eq!(
            us.state.peer(&parse_region("eu")).unwrap().held,
            None,
            "asks for a snapshot"
        );
        assert_eq!(
            us.state.all_endpoints().count(),
            2,
            "existing imports stay in use meanwhile"
        );
        sync_exports(&eu, &mut us);
        assert!(diverged_categories(&eu, &us).is_empty(), "{part}");
    }
}

#[test]
fn rejected_imports_do_not_cause_permanent_divergence() {
    let (mut eu, mut us) = build_populated_regions();
    // Both regions claim the namespace, so the imported tenant is rejected.
    us.apply_command(CatalogCommand::PutTenant(build_tenant("ours", &["bank"], "us", 1.0)));
    eu.apply_command(CatalogCommand::PutTenant(build_tenant("theirs", &["bank"], "eu", 1.0)));
    sync_exports(&eu, &mut us);
    assert!(us.state.tenant(&parse_id("theirs")).is_none());
    assert!(
        diverged_categories(&eu, &us).is_empty(),
        "sending it again would change nothing"
    );
    let again = CatalogState::from_records(us.state.records()).unwrap();
    assert!(again == us.state, "a restart remembers it");
    eu.apply_command(CatalogCommand::RemoveTenant(parse_id("theirs")));
    sync_exports(&eu, &mut us);
    assert!(
        diverged_categories(&eu, &us).is_empty(),
        "and it is forgotten with its record"
    );
    // Too many rejections to track: there is no digest rather than a wrong one.
    let many = (0..1_001)
        .map(|n| build_endpoint(&format!("ep-{n}"), "pay.shop", "ap"))
        .collect();
    let set = crate::store::catalog::ImportSet {
        endpoints: many,
        ..build_import_set(9, false)
    };
    us.apply_command(import_command("eu", set));
    assert!(us.state.import_digest(&parse_region("eu")).is_none());
    sync_exports(&eu, &mut us);
    assert!(diverged_categories(&eu, &us).is_empty(), "a snapshot begins anew");
}

#[test]
fn digest_is_independent_of_change_order() {
    let mut one = TestCatalog::new("eu");
    let mut other = TestCatalog::new("eu");
    for name in ["us", "ap"] {
        one.apply_command(CatalogCommand::PutPeer(build_peer_record(name)));
        other.apply_command(CatalogCommand::PutPeer(build_peer_record(name)));
    }
    let set = |names: &[&str]| crate::store::catalog::ImportSet {
        services: vec![build_service("pay.shop", "us")],
        endpoints: names
            .iter()
            .map(|name| build_endpoint(name, "pay.shop", "us"))
            .collect(),
        gateways: vec![build_gateway("gw-us", "us")],
        ..build_import_set(5, false)
    };
    one.apply_command(import_command("us", set(&["a", "b", "c"])));
    other.apply_command(import_command("us", set(&["c", "a"])));
    assert_ne!(one.state.digest(), other.state.digest());
    other.apply_command(import_command("us", set(&["b"])));
    assert_eq!(one.state.digest(), other.state.digest());
    let keys: BTreeSet<_> = one.state.records().map(|(key, _)| key).collect();
    assert_eq!(keys, other.state.records().map(|(key, _)| key).collect());
}

#[test]
fn findings_persist_and_are_removed_with_their_peer() {
    let (_, mut us) = build_populated_regions();
    let subject = DivergenceSubject::Peer(parse_region("eu"));
    let finding = DivergenceFinding {
        revision: Revision(5),
        at: mesh::model::Timestamp(9),
        parts: vec![DigestCategory::Endpoints],
    };
    let put = |finding: Option<DivergenceFinding>| CatalogCommand::PutFinding {
        subject: DivergenceSubject::Peer(parse_region("eu")),
        finding,
    };
    for node in [2, 10, 9] {
        let subject = DivergenceSubject::Node(mesh::model::NodeId(node));
        us.apply_command(CatalogCommand::PutFinding {
            subject,
            finding: Some(finding.clone()),
        });
    }
    let keys: Vec<_> = us.state.records().map(|(key, _)| key).collect();
    assert!(keys.is_sorted());
    us.apply_command(put(Some(finding.clone())));
    assert_eq!(
        us.state.finding(&subject).map(|found| (**found).clone()),
        Some(finding.clone())
    );
    assert!(CatalogState::from_records(us.state.records()).unwrap() == us.state);
    us.apply_command(put(None));
    assert!(us.state.finding(&subject).is_none());
    us.apply_command(put(Some(finding)));
    us.apply_command(CatalogCommand::RemovePeer(parse_region("eu")));
    assert_eq!(us.state.findings().count(), 3, "those of nodes stay");
    assert!(us.expect_rejection(put(None)).contains("\"eu\""));
}

#[test]
fn restored_peer_replaces_imports_from_old_incarnation() {
    let (mut eu, mut us) = build_populated_regions();
    let snapshot = eu.clone();
    eu.attach(build_workload_lease("w2", &["pay.shop"]));
    sync_exports(&eu, &mut us);
    assert_eq!(us.state.all_endpoints().count(), 3);
    // The peer is restored from the older snapshot, with a new incarnation and lower revisions.
    let mut restored = snapshot;
    restored.state = restored.state.with_incarnation(Incarnation(8));
    restored.revision = 2;
    assert!(CatalogState::from_records(restored.state.records()).unwrap() == restored.state);
    let mut record = us.state.peer(&parse_region("eu")).unwrap().record.clone();
    record.incarnation = Incarnation(8);
    us.apply_command(CatalogCommand::PutPeer(record));
    assert_eq!(
        us.state.peer(&parse_region("eu")).unwrap().held,
        None,
        "the old cursor belongs to another incarnation"
    );
    assert_eq!(
        us.state.all_endpoints().count(),
        3,
        "nothing is withdrawn before the snapshot"
    );
    sync_exports(&restored, &mut us);
    assert_eq!(
        us.state.all_endpoints().count(),
        2,
        "what the snapshot does not name is gone"
    );
    let held = us.state.peer(&parse_region("eu")).unwrap().held.unwrap();
    assert_eq!(
        held,
        Cursor {
            incarnation: Incarnation(8),
            revision: Revision(2)
        }
    );
    assert!(diverged_categories(&restored, &us).is_empty());
}

#[test]
fn each_rotation_step_applies_only_once() {
    use crate::store::catalog::{AuthorityRecord, NextRoot, RotateStep, RotationStage};
    let mut eu = TestCatalog::new("eu");
    let next = NextRoot {
        anchor: generate_trust_anchor(),
        authority: AuthorityRecord {
            chain: vec![vec![9]],
            key: vec![8],
            not_after: mesh::model::Timestamp(5),
        },
    };
    let step = |step: RotateStep| CatalogCommand::Rotate(Box::new(step));
    assert!(eu.expect_rejection(step(RotateStep::Publish)).contains("another stage"));
    eu.apply_command(step(RotateStep::Order));
    assert!(eu.expect_rejection(step(RotateStep::Order)).contains("in progress"));
    eu.apply_command(step(RotateStep::Make(next.clone())));
    assert!(
        eu.expect_rejection(step(RotateStep::Make(next.clone())))
            .contains("another stage")
    );
    assert_eq!(
        eu.state.own_bundle().unwrap().sequence(),
        1,
        "the new root is not published yet"
    );
    eu.apply_command(step(RotateStep::Publish));
    let stage = eu.state.rotation().unwrap().stage;
    let RotationStage::Published {
        sequence: 2, revision, ..
    } = stage
    else {
        panic!("{stage:?}")
    };
    assert_eq!(revision, Revision(eu.revision));
    assert_ne!(
        eu.state.authority().unwrap().chain,
        next.authority.chain,
        "the old one still issues"
    );
    eu.apply_command(step(RotateStep::Sign));
    assert_eq!(eu.state.authority().unwrap().chain, next.authority.chain);
    assert!(CatalogState::from_records(eu.state.records()).unwrap() == eu.state);
    eu.apply_command(step(RotateStep::Withdraw));
    let own = eu.state.own_bundle().unwrap();
    assert_eq!((own.sequence(), own.anchors().count()), (3, 1));
    assert!(eu.state.rotation().is_none());
}

fn generate_trust_anchor() -> Vec<u8> {
    use crate::identity::authority::RootCa;
    let root = RootCa::create(
        &parse_region("eu"),
        &region_trust_domain("eu"),
        mesh::runtime::clock::wall(),
    )
    .unwrap();
    root.certificate().to_vec()
}

/// Simulates disk corruption or a bug: modifies a record and recomputes the digests.
impl CatalogState {
    pub(crate) fn corrupt(&mut self, change: impl FnOnce(&mut Self)) {
        change(self);
        *self = Self::from_records(self.records()).unwrap();
    }

    fn corrupt_service(&mut self, name: &str, origin: &str) {
        self.corrupt(|state| {
            let origins = state.definitions.get_mut(&parse_id::<ServiceName>(name)).unwrap();
            std::sync::Arc::make_mut(origins.get_mut(&parse_region(origin)).unwrap()).headless = true;
        });
    }

    pub(crate) fn corrupt_endpoint(&mut self, service: &str, endpoint: &str) {
        self.corrupt(|state| {
            let set = state.endpoints.get_mut(&parse_id::<ServiceName>(service)).unwrap();
            std::sync::Arc::make_mut(set.get_mut(&parse_id::<EndpointId>(endpoint)).unwrap()).weight = 7;
        });
    }

    fn corrupt_gateway(&mut self, gateway: &str) {
        self.corrupt(|state| {
            std::sync::Arc::make_mut(state.gateways.get_mut(&parse_id::<GatewayId>(gateway)).unwrap()).address =
                "other.test:1".into();
        });
    }

    fn corrupt_bundle(&mut self, of: &str) {
        self.corrupt(|state| {
            let old = state.bundles.get(&region_trust_domain(of)).unwrap();
            let other = mesh::identity::TrustBundle::new(
                region_trust_domain(of),
                parse_id(of),
                old.sequence(),
                vec![generate_trust_anchor()],
            )
            .unwrap();
            state
                .bundles
                .insert(region_trust_domain(of), std::sync::Arc::new(other));
        });
    }

    fn corrupt_tenant(&mut self, tenant: &str) {
        self.corrupt(|state| {
            std::sync::Arc::make_mut(state.tenants.get_mut(&parse_id::<TenantId>(tenant)).unwrap())
                .quota
                .burst = 77.0;
        });
    }
}
