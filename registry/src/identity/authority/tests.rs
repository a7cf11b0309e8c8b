use std::{sync::Arc, time::Duration};

use mesh::{
    identity::{KeyRequest, LocalIdentity, SpiffeId, TrustDomain, encode_pem},
    model::{RegionId, Timestamp},
    runtime::clock,
};
use rcgen::{CertificateParams, KeyPair, SanType};
use x509_parser::extensions::GeneralName;

use super::{AuthorityError, IssuingCa, RootCa, attest};

fn test_trust_domain() -> TrustDomain {
    TrustDomain::parse("eu.example").unwrap()
}

fn test_region_id() -> RegionId {
    RegionId::parse("eu").unwrap()
}

fn pay_spiffe_id() -> SpiffeId {
    SpiffeId::parse("spiffe://eu.example/ns/shop/sa/pay").unwrap()
}

fn create_test_ca() -> (IssuingCa, RootCa) {
    IssuingCa::create(&test_region_id(), &test_trust_domain(), clock::wall()).unwrap()
}

#[test]
fn issued_certificate_is_a_valid_svid() {
    let (authority, root) = create_test_ca();
    let request = KeyRequest::generate().unwrap();
    let chain = authority
        .issue(request.der(), &pay_spiffe_id(), attest::TTL, clock::wall())
        .unwrap();
    assert_eq!(chain.len(), 2, "leaf and issuing certificate, no root");
    let svid = request.complete(chain).unwrap();
    let bundle = Arc::new(root.bundle(1).unwrap());
    let identity = LocalIdentity::new(svid.clone(), [bundle]).expect("good");
    assert_eq!(identity.id(), pay_spiffe_id());
    let life = svid.not_after().since(svid.not_before());
    assert!(
        life >= attest::TTL && life <= attest::TTL + Duration::from_secs(62),
        "{life:?}"
    );
    assert!(
        clock::wall().since(svid.not_before()) >= Duration::from_secs(60),
        "begins a minute ago"
    );
}

#[test]
fn only_the_public_key_is_taken_from_a_csr() {
    let (authority, _) = create_test_ca();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["evil.example".to_owned()]).unwrap();
    let evil = "spiffe://eu.example/ns/isthmus-system/sa/operator";
    params.subject_alt_names.push(SanType::URI(evil.try_into().unwrap()));
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    let request = params.serialize_request(&key).unwrap();
    let chain = authority
        .issue(request.der(), &pay_spiffe_id(), attest::TTL, clock::wall())
        .unwrap();
    let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0]).unwrap();
    let names = leaf.subject_alternative_name().unwrap().unwrap();
    assert!(matches!(names.value.general_names[..], [GeneralName::URI(uri)] if uri == pay_spiffe_id().as_str()));
    assert!(!leaf.is_ca() && !leaf.key_usage().unwrap().unwrap().value.key_cert_sign());
    assert_eq!(leaf.public_key().subject_public_key.data.as_ref(), key.public_key_raw());
}

#[test]
fn invalid_csrs_are_rejected() {
    let (authority, _) = create_test_ca();
    let mut forged = KeyRequest::generate().unwrap().der().to_vec();
    *forged.last_mut().unwrap() ^= 1;
    for bad in [forged.as_slice(), b"", b"hello", &[0x30; 20_000]] {
        let error = authority
            .issue(bad, &pay_spiffe_id(), attest::TTL, clock::wall())
            .expect_err("refused");
        assert!(matches!(error, AuthorityError::Request), "{error}");
    }
}

#[test]
fn ca_signs_only_for_its_trust_domain() {
    let (authority, _) = create_test_ca();
    let request = KeyRequest::generate().unwrap();
    for id in ["spiffe://us.example/ns/shop/sa/pay", "spiffe://eu.example"] {
        let id = SpiffeId::parse(id).unwrap();
        let error = authority
            .issue(request.der(), &id, attest::TTL, clock::wall())
            .expect_err("refused");
        assert!(matches!(error, AuthorityError::ForeignId { .. }), "{id}: {error}");
    }
}

#[test]
fn a_certificate_never_outlives_its_issuer() {
    let (authority, _) = create_test_ca();
    let end = authority.not_after();
    let late = Timestamp(end.0 - 600_000);
    let request = KeyRequest::generate().unwrap();
    let chain = authority
        .issue(request.der(), &pay_spiffe_id(), attest::TTL, late)
        .unwrap();
    assert!(request.complete(chain).unwrap().not_after() <= end);
    let request = KeyRequest::generate().unwrap();
    let error = authority
        .issue(request.der(), &pay_spiffe_id(), attest::TTL, end)
        .expect_err("expired");
    assert!(matches!(error, AuthorityError::Expired { .. }), "{error}");
}

#[test]
fn catalog_record_round_trips_without_the_root() {
    let (authority, root) = create_test_ca();
    let record = authority.to_record();
    assert!(!record.chain.contains(&root.certificate().to_vec()));
    let again = IssuingCa::from_record(&record, &test_trust_domain()).unwrap();
    assert_eq!(again.to_record(), record);
    assert!(
        IssuingCa::from_record(&record, &TrustDomain::parse("us.example").unwrap()).is_err(),
        "another domain's record"
    );
}

#[test]
fn reloaded_root_signs_new_issuing_certificate() {
    let (first, root) = create_test_ca();
    let again = RootCa::from_pem(&root.to_pem(), &test_region_id(), &test_trust_domain()).unwrap();
    let second = again.create_issuing_ca(clock::wall()).unwrap();
    assert_ne!(first.to_record().key, second.to_record().key);
    let bundle = Arc::new(root.bundle(1).unwrap());
    for authority in [first, second] {
        let request = KeyRequest::generate().unwrap();
        let chain = authority
            .issue(request.der(), &pay_spiffe_id(), attest::TTL, clock::wall())
            .unwrap();
        LocalIdentity::new(request.complete(chain).unwrap(), [Arc::clone(&bundle)]).expect("the same root");
    }
    let error =
        RootCa::from_pem(&root.to_pem(), &test_region_id(), &TrustDomain::parse("us").unwrap()).expect_err("foreign");
    assert!(error.to_string().contains("URI name"), "{error}");
}

#[test]
fn operator_supplied_ca_is_validated() {
    let (authority, root) = create_test_ca();
    let (_, other_root) = self::create_test_ca();
    let record = authority.to_record();
    let chain = encode_pem("CERTIFICATE", &record.chain[0]);
    let key = encode_pem("PRIVATE KEY", &record.key);
    let anchor = |root: &RootCa| encode_pem("CERTIFICATE", root.certificate());
    let load = |chain: &str, key: &str, root: &str| {
        IssuingCa::from_pem(&test_region_id(), &test_trust_domain(), chain, key, root, clock::wall())
    };
    load(&chain, &key, &anchor(&root)).expect("good");
    load(&anchor(&root), &root.to_pem(), &anchor(&root)).expect("a root that issues itself is good too");
    let leaf = {
        let request = KeyRequest::generate().unwrap();
        let chain = authority
            .issue(request.der(), &pay_spiffe_id(), attest::TTL, clock::wall())
            .unwrap();
        encode_pem("CERTIFICATE", &chain[0])
    };
    for (chain, key, root, text) in [
        (chain.as_str(), key.as_str(), anchor(&other_root), "do not verify"),
        ("", &key, anchor(&root), "issuing certificate file has no PEM"),
        (&chain, "", anchor(&root), "issuing key file has no PEM"),
        (&chain, &key, String::new(), "root certificate file has no PEM"),
        (&chain, &root.to_pem(), anchor(&root), "issuing key file does not match"),
        (&leaf, &key, anchor(&root), "not a CA certificate"),
        (&chain, &key, leaf.clone(), "root certificate file is not a CA"),
    ] {
        let error = load(chain, key, &root).expect_err(text);
        assert!(error.to_string().contains(text), "{error} should say {text}");
    }
}
