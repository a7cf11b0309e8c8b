//! X.509 profiles for issued certificates, and validation of operator-supplied CA certificates.

use std::{ops::Range, time::Duration};

use mesh::{
    identity::{SpiffeId, TrustDomain},
    model::{RegionId, Timestamp},
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, SanType, SerialNumber,
};
use rustls_pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName};

use super::{AuthorityError, rotate::ValidityPeriod};

/// Length of the random serial number, which distinguishes certificates for the same key.
const SERIAL_BYTES: usize = 16;
pub(super) const ROOT_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);

/// Parameters for a CA certificate. Its only SAN is the trust domain's ID, so it cannot authenticate as a workload.
pub(super) fn build_ca_params(
    name: &str,
    region: &RegionId,
    domain: &TrustDomain,
    path_len: u8,
    validity: Range<Timestamp>,
) -> Result<CertificateParams, AuthorityError> {
    let mut params = build_certificate_params(&domain.id(), validity)?;
    // Make the subject unique per CA generation, so that path building and people can tell the certificates apart.
    let serial = params.serial_number.as_ref().map_or(Vec::new(), SerialNumber::to_bytes);
    let tag: String = serial.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "isthmus");
    subject.push(DnType::CommonName, format!("{region} {name} {tag}"));
    params.distinguished_name = subject;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_len));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Parameters for an SVID: one URI SAN, at most one DNS SAN, no subject, valid for clients and servers.
pub(super) fn build_leaf_params(
    id: &SpiffeId,
    name: Option<&str>,
    validity: Range<Timestamp>,
) -> Result<CertificateParams, AuthorityError> {
    let mut params = build_certificate_params(id, validity)?;
    if let Some(name) = name {
        let name = name.try_into().map_err(AuthorityError::Sign)?;
        params.subject_alt_names.push(SanType::DnsName(name));
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

fn build_certificate_params(id: &SpiffeId, validity: Range<Timestamp>) -> Result<CertificateParams, AuthorityError> {
    let mut serial = [0; SERIAL_BYTES];
    getrandom::fill(&mut serial).map_err(AuthorityError::Random)?;
    // Make the serial number positive and of full length.
    serial[0] = serial[0] & 0x7f | 0x40;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    let name = id.as_str().try_into().map_err(AuthorityError::Sign)?;
    params.subject_alt_names = vec![SanType::URI(name)];
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let seconds = |at: Timestamp| Duration::from_secs(u64::try_from(at.0 / 1000).unwrap_or(0));
    params.not_before = epoch + seconds(validity.start);
    params.not_after = epoch + seconds(validity.end);
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// The validity period of a certificate; `None` if it does not parse.
pub(crate) fn parse_validity_period(der: &[u8]) -> Option<ValidityPeriod> {
    let (_, cert) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(validity_period(&cert))
}

pub(super) fn validity_period(cert: &X509Certificate<'_>) -> ValidityPeriod {
    let at = |time: x509_parser::time::ASN1Time| Timestamp(time.timestamp().saturating_mul(1000));
    ValidityPeriod {
        not_before: at(cert.validity().not_before),
        not_after: at(cert.validity().not_after),
    }
}

/// The fields of a validated CA certificate that the authority needs.
#[derive(Debug)]
pub(super) struct CaCertificate {
    pub(super) not_after: Timestamp,
    pub(super) self_signed: bool,
    pub(super) public_key: Vec<u8>,
}

impl CaCertificate {
    /// Parses a certificate and checks that it can sign for `domain`.
    pub(super) fn parse(der: &[u8], file: &'static str, domain: &TrustDomain) -> Result<Self, AuthorityError> {
        let refuse = |reason| AuthorityError::NotCa {
            file,
            domain: domain.clone(),
            reason,
        };
        let Ok(([], cert)) = x509_parser::parse_x509_certificate(der) else {
            return Err(refuse("it is not valid X.509"));
        };
        if !cert.is_ca() {
            return Err(refuse("it is not a CA certificate"));
        }
        if !matches!(cert.key_usage(), Ok(Some(usage)) if usage.value.key_cert_sign()) {
            return Err(refuse("its key usage has no keyCertSign"));
        }
        let names = cert.subject_alternative_name();
        let names = names.map_err(|_| refuse("its alternative names are malformed"))?;
        let names = names.map(|it| it.value.general_names.as_slice()).unwrap_or_default();
        let is_foreign = |name: &GeneralName| matches!(name, GeneralName::URI(uri) if *uri != domain.id().as_str());
        if names.iter().any(is_foreign) {
            return Err(refuse("its URI name is not the trust domain's ID"));
        }
        Ok(Self {
            not_after: validity_period(&cert).not_after,
            self_signed: cert.subject() == cert.issuer(),
            public_key: cert.public_key().subject_public_key.data.to_vec(),
        })
    }
}

/// Certificates are backdated by this much to tolerate clock skew.
pub(super) const SKEW: Duration = Duration::from_secs(60);

/// Parses a PKCS#8 key and checks that it matches `ca`.
pub(super) fn parse_ca_key(text: &str, file: &'static str, ca: &CaCertificate) -> Result<KeyPair, AuthorityError> {
    let label = "PRIVATE KEY";
    let der = PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes()).map_err(|_| AuthorityError::Pem { file, label })?;
    let key = KeyPair::try_from(&der).map_err(|_| AuthorityError::Key { file })?;
    if key.public_key_raw() != ca.public_key {
        return Err(AuthorityError::Key { file });
    }
    Ok(key)
}

/// Returns `now` minus the allowed clock skew.
pub(super) fn backdate_for_skew(now: Timestamp) -> Timestamp {
    now.minus(SKEW)
}
