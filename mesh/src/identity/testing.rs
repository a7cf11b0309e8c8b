//! Builds valid and invalid certificates for tests.

use std::{sync::Arc, time::Duration};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};

use super::{LocalIdentity, SpiffeId, Svid, TrustBundle, TrustDomain};
use crate::{model::RegionId, runtime::clock};

/// A test CA for one trust domain.
pub(crate) struct TestCa {
    domain: TrustDomain,
    certificate: Vec<u8>,
    pub(crate) issuer: Issuer<'static, KeyPair>,
}

pub(crate) fn uri_san(text: &str) -> SanType {
    SanType::URI(text.try_into().unwrap())
}

/// Parameters of a valid leaf certificate, for tests to modify.
pub(crate) fn leaf_params(id: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.subject_alt_names = vec![uri_san(id)];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = epoch + Duration::from_millis(u64::try_from(clock::wall().0).unwrap());
    params.not_before = now - Duration::from_secs(60);
    params.not_after = now + Duration::from_secs(3600);
    params
}

/// Returns the parameters of a valid CA certificate.
pub(crate) fn ca_params(id: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![uri_san(id)];
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

impl TestCa {
    pub(crate) fn new(domain: &str) -> Self {
        Self::with_params(domain, ca_params(&format!("spiffe://{domain}")))
    }

    pub(crate) fn with_params(domain: &str, params: CertificateParams) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.self_signed(&key).unwrap().der().to_vec();
        Self {
            domain: TrustDomain::parse(domain).unwrap(),
            certificate,
            issuer: Issuer::new(params, key),
        }
    }

    pub(crate) fn der(&self) -> Vec<u8> {
        self.certificate.clone()
    }

    pub(crate) fn bundle(&self) -> Arc<TrustBundle> {
        self.bundle_with_sequence(1)
    }

    pub(crate) fn bundle_with_sequence(&self, sequence: u64) -> Arc<TrustBundle> {
        let region = RegionId::parse("test").unwrap();
        Arc::new(TrustBundle::new(self.domain.clone(), region, sequence, vec![self.der()]).unwrap())
    }

    /// A bundle without anchors.
    pub(crate) fn revoked_bundle(&self) -> Arc<TrustBundle> {
        let region = RegionId::parse("test").unwrap();
        Arc::new(TrustBundle::new(self.domain.clone(), region, 9, vec![]).unwrap())
    }

    /// Signs `params` without validation. Returns the certificate and key as DER.
    pub(crate) fn sign(&self, params: &CertificateParams) -> (Vec<u8>, Vec<u8>) {
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        (certificate.der().to_vec(), key.serialize_der())
    }

    /// Creates an intermediate CA signed by this one.
    pub(crate) fn intermediate(&self, mut params: CertificateParams) -> Self {
        let name = format!("intermediate {:x}", fastrand::u64(..));
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap().der().to_vec();
        Self {
            domain: self.domain.clone(),
            certificate,
            issuer: Issuer::new(params, key),
        }
    }

    pub(crate) fn svid(&self, id: &str) -> Svid {
        let (certificate, key) = self.sign(&leaf_params(id));
        Svid::parse(vec![certificate], key).unwrap()
    }

    /// An identity that trusts this CA and `others`.
    pub(crate) fn identity(&self, id: &str, others: &[&TestCa]) -> LocalIdentity {
        assert_eq!(SpiffeId::parse(id).unwrap().trust_domain(), self.domain);
        let bundles = others.iter().map(|ca| ca.bundle());
        LocalIdentity::new(self.svid(id), bundles.chain([self.bundle()])).unwrap()
    }
}
