use std::time::Duration;

use mesh::{
    identity::{TrustBundle, encode_pem},
    runtime::clock,
};
use rcgen::{BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, IsCa};

use super::{
    describe_shared_anchor, external_issuer,
    testing::{CompanyCa, DAY, ExternalCaRegion, set_validity},
};
use crate::{
    identity::authority::SignedChain,
    store::catalog::{CatalogCommand, RotateStep},
};

const PAY: &str = "spiffe://eu.test/ns/shop/sa/pay";
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;

type Change = fn(&mut CertificateParams);

fn constrain(params: &mut CertificateParams, subtrees: u8, kind: u8, name: &str) {
    let wrap = |inner: Vec<u8>, tag: u8| [vec![tag, u8::try_from(inner.len()).unwrap()], inner].concat();
    let der = [kind, 0x30, subtrees, 0x30]
        .into_iter()
        .fold(name.as_bytes().to_vec(), wrap);
    params
        .custom_extensions
        .push(CustomExtension::from_oid_content(&[2, 5, 29, 30], der));
}

fn assert_rejected(region: &mut ExternalCaRegion, signed: &SignedChain, expected: &str) {
    let error = region.import(signed).expect_err(expected);
    assert!(error.contains(expected), "{expected}: {error}");
}

#[test]
fn regions_under_one_root_cannot_sign_each_others_names() {
    let root = CompanyCa::root(|_| ());
    let (mut eu, us) = (
        ExternalCaRegion::moved_to("eu", &root),
        ExternalCaRegion::moved_to("us", &root),
    );
    assert!(eu.trusts(eu.issue(PAY, Duration::ZERO).unwrap()));
    assert!(!eu.trusts(us.issue(PAY, Duration::ZERO).unwrap()));
    assert_eq!(describe_shared_anchor(&eu.catalog.state), None);

    // Earlier releases made the root the anchor.
    let shared = TrustBundle::new(
        eu.config.trust_domain.clone(),
        eu.config.region.clone(),
        9,
        vec![root.der],
    );
    eu.catalog.apply_command(CatalogCommand::PutBundle(shared.unwrap()));
    assert!(eu.trusts(us.issue(PAY, Duration::ZERO).unwrap()));
    assert!(describe_shared_anchor(&eu.catalog.state).unwrap().contains("CN=root"));
}

#[test]
fn unusable_certificates_are_rejected_with_the_reason() {
    let mut region = ExternalCaRegion::new("eu");
    let (request, root) = (region.request(), CompanyCa::root(|_| ()));
    let at_any_depth: [(Change, &str); 9] = [
        (|it| constrain(it, EXCLUDED, DNS, ".svc"), "constraints on DNS"),
        (|it| it.is_ca = IsCa::ExplicitNoCa, "is not a CA"),
        (|it| set_validity(it, -2, -1), "expired at"),
        (|it| set_validity(it, 1, 90), "not valid before"),
        (
            |it| {
                set_validity(it, -1, 0);
                it.not_after += DAY / 12;
            },
            "too soon",
        ),
        (
            |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            "clientAuth",
        ),
        (|it| constrain(it, PERMITTED, URI, "us.test"), "permit URI:eu.test"),
        (|it| constrain(it, EXCLUDED, URI, ".test"), "permit URI:eu.test"),
        (|it| constrain(it, PERMITTED, DNS, "corp.test"), "constraints on DNS"),
    ];
    for (change, expected) in at_any_depth {
        assert_rejected(&mut region, &root.sign(&request, change), expected);
        assert_rejected(&mut region, &CompanyCa::root(change).sign(&request, |_| ()), expected);
    }
    assert_rejected(
        &mut region,
        &root.sign(&request, |it| it.key_usages.clear()),
        "keyCertSign",
    );
    let last = CompanyCa::root(|it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
    assert_rejected(&mut region, &last.sign(&request, |_| ()), "path length");
    let other = root.sign(&ExternalCaRegion::new("eu").request(), |_| ());
    assert_rejected(&mut region, &other, "this region's key");
    assert_rejected(&mut ExternalCaRegion::new("eu"), &other, "no signing request");
    region
        .import(&root.sign(&request, |it| constrain(it, PERMITTED, URI, "eu.test")))
        .unwrap();
}

#[test]
fn chain_must_be_complete_and_start_with_the_regions_certificate() {
    let mut region = ExternalCaRegion::new("eu");
    let root = CompanyCa::root(|_| ());
    let upper = CompanyCa::new("upper", Some(&root), |_| ());
    let lower = CompanyCa::new("lower", Some(&upper), |_| ());
    let own = lower.sign(&region.request(), |_| ()).chain;
    let pems = [own, lower.pem(), upper.pem(), root.pem(), CompanyCa::root(|_| ()).pem()];
    let join = |parts: &[usize]| {
        parts
            .iter()
            .map(|at| pems[*at].trim().replace('\n', " \r\n  "))
            .collect::<String>()
    };
    let files = |chain: &[usize], roots: &[usize]| SignedChain {
        chain: join(chain),
        roots: join(roots),
    };
    for (signed, expected) in [
        (files(&[2, 1, 0], &[3]), "wrong order"),
        (files(&[0, 1], &[3]), "\"CN=upper\" is missing"),
        (files(&[0, 1, 2], &[4]), "does not lead to the root"),
        (files(&[0, 1, 2, 3], &[4]), "does not lead to the root"),
        (files(&[0], &[0]), "does not lead to the root"),
        (files(&[0], &[]), "root has no PEM"),
    ] {
        assert_rejected(&mut region, &signed, expected);
    }
    region.import(&files(&[0, 1, 2], &[3])).unwrap();
    for same in [
        files(&[0, 4, 2, 1], &[3]),
        files(&[0, 1, 2, 3], &[3]),
        files(&[0], &[4, 3, 1, 2]),
    ] {
        assert_rejected(&mut region, &same, "already imported");
    }
}

#[test]
fn renewal_keeps_the_anchor_at_every_stage_even_under_another_root() {
    let mut region = ExternalCaRegion::new("eu");
    let signed = CompanyCa::root(|_| ()).sign(&region.request(), |_| ());
    region.import(&signed).unwrap();
    for (step, name, issuer) in [
        (RotateStep::Publish, "a", None),
        (RotateStep::Sign, "b", Some("CN=b")),
        (RotateStep::Withdraw, "c", Some("CN=c")),
    ] {
        region.apply([step]);
        let before = region.catalog.state.clone();
        let signed = CompanyCa::new(name, None, |_| ()).sign(&region.request(), |_| ());
        region.import(&signed).unwrap();
        let state = &region.catalog.state;
        assert_eq!(
            state.rotation().map(|it| it.stage),
            before.rotation().map(|it| it.stage)
        );
        assert_eq!(external_issuer(state.authority().unwrap()).as_deref(), issuer);
        assert!(state.signing_request().is_none());
        assert!(region.trusts(region.issue(PAY, Duration::ZERO).unwrap()));
    }
}

#[test]
fn request_for_a_new_key_outlasts_a_renewal() {
    let root = CompanyCa::root(|_| ());
    let mut region = ExternalCaRegion::moved_to("eu", &root);
    let renewal = root.sign(&region.request(), |it| set_validity(it, 0, 100));
    let request = region.config.external_ca(clock::wall()).create_request(None).unwrap();
    let signed = root.sign(&request.pem, |_| ());
    region.apply([RotateStep::Request { request, replace: true }]);
    region.import(&renewal).unwrap();
    let old = region.issue(PAY, Duration::ZERO).unwrap();
    region.import(&signed).unwrap();
    region.apply([RotateStep::Publish, RotateStep::Sign]);
    assert!(region.trusts(old.clone()));
    region.apply([RotateStep::Withdraw]);
    assert!(!region.trusts(old));
}

#[test]
fn after_the_root_expires_only_nodes_and_administrators_get_certificates() {
    let region = ExternalCaRegion::moved_to("eu", &CompanyCa::root(|it| set_validity(it, -1, 30)));
    assert!(region.issue(PAY, 29 * DAY).is_ok() && region.issue(PAY, 31 * DAY).is_err());
    for account in ["registry", "operator"] {
        let id = format!("spiffe://eu.test/ns/isthmus-system/sa/{account}");
        assert!(region.trusts(region.issue(&id, 100 * DAY).unwrap()));
    }
}

#[test]
fn canceling_or_rotating_the_own_root_discards_the_pending_key() {
    for step in [RotateStep::Cancel, RotateStep::Order] {
        let mut region = ExternalCaRegion::new("eu");
        let signed = CompanyCa::root(|_| ()).sign(&region.request(), |_| ());
        region.apply([step]);
        assert_rejected(&mut region, &signed, "no signing request");
    }
}

#[test]
fn authority_files_need_only_verify_against_their_root() {
    let region = ExternalCaRegion::new("eu");
    let context = region.config.external_ca(clock::wall());
    let request = context.create_request(None).unwrap();
    let key = encode_pem("PRIVATE KEY", &request.key);
    let tolerated: [Change; 3] = [
        |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
        |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
        |it| constrain(it, EXCLUDED, DNS, "corp"),
    ];
    for change in tolerated {
        let root = CompanyCa::root(|it| {
            it.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
            change(it);
        });
        let mut files = root.sign(&request.pem, |_| ());
        for extra in [String::new(), files.chain.clone()] {
            files.roots.push_str(&extra);
            let (_, bundle) = context.load_files(&key, &files).unwrap();
            assert!(bundle.anchors().all(|anchor| anchor.as_ref() != root.der.as_slice()));
        }
        files.roots = CompanyCa::root(|_| ()).pem();
        let error = context.load_files(&key, &files).unwrap_err().to_string();
        assert!(error.contains("does not lead to the root"), "{error}");
    }
}

#[test]
fn chain_may_have_a_rollover_certificate_and_exclude_other_dns_domains() {
    let mut region = ExternalCaRegion::new("eu");
    let old = CompanyCa::root(|it| constrain(it, EXCLUDED, DNS, "corp.test"));
    let link = CompanyCa::new("root", Some(&old), |_| ());
    let chain = link.sign(&region.request(), |_| ()).chain + &link.pem();
    region
        .import(&SignedChain {
            chain,
            roots: old.pem(),
        })
        .unwrap();
}

#[test]
fn cross_certificate_under_an_expired_root_is_passed_over() {
    let mut region = ExternalCaRegion::new("eu");
    let (root, expired) = (CompanyCa::root(|_| ()), CompanyCa::root(|it| set_validity(it, -2, -1)));
    let middle = CompanyCa::new("middle", Some(&root), |it| set_validity(it, 0, 100));
    let mut signed = middle.sign(&region.request(), |_| ());
    signed.roots += &[middle.cross_sign("middle", &expired), expired.pem(), root.pem()].concat();
    region.import(&signed).unwrap();
}

#[test]
fn uri_constraints_are_told_from_others() {
    for (subtrees, kind) in [(PERMITTED, URI), (EXCLUDED, URI), (PERMITTED, DNS)] {
        let root = CompanyCa::root(|it| constrain(it, subtrees, kind, "eu.test"));
        assert_eq!(super::has_uri_constraint(&root.der), kind == URI);
    }
}
