//! Signs certificates. Only the public key is taken from a CSR; everything else in it is ignored.

use std::time::Duration;

use mesh::{
    identity::{KeyRequest, LocalIdentity, SpiffeId, TrustBundle, TrustDomain, system},
    model::{RegionId, Timestamp},
};
use rcgen::{CertificateSigningRequestParams, Issuer, KeyPair};
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer, pem::PemObject};

use super::{
    AuthorityError,
    attest::TTL_MAX,
    certificate::{self, CaCertificate, backdate_for_skew, parse_ca_key},
};
use crate::store::catalog::AuthorityRecord;

/// Maximum CSR size. A CSR with an 8192-bit RSA key is about 2 KiB.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
const CHAIN_FILE: &str = "issuing certificate file";
const KEY_FILE: &str = "issuing key file";
const ROOT_FILE: &str = "root certificate file";

/// The names in an issued certificate.
#[derive(Clone, Copy)]
pub(crate) struct CertificateSubject<'a> {
    pub(crate) id: &'a SpiffeId,
    /// The workload or person, as a DNS SAN.
    pub(crate) name: Option<&'a str>,
    /// The organizational unit.
    pub(crate) unit: Option<&'a str>,
}

impl<'a> CertificateSubject<'a> {
    pub(crate) fn new(id: &'a SpiffeId, name: Option<&'a str>) -> Self {
        Self { id, name, unit: None }
    }
}

/// The issuing certificate of a region, with its key.
pub struct IssuingCa {
    domain: TrustDomain,
    /// Leaf first, without the root.
    chain: Vec<Vec<u8>>,
    /// Intermediates appended to each issued certificate: `chain`, or nothing if the issuer is the root.
    intermediates: Vec<Vec<u8>>,
    issuer: Issuer<'static, KeyPair>,
    not_after: Timestamp,
    /// See [`Self::anchored_in`].
    anchor_not_after: Option<Timestamp>,
}

impl std::fmt::Debug for IssuingCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the key so that it never reaches a log.
        f.debug_struct("Authority")
            .field("domain", &self.domain)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

impl IssuingCa {
    /// Loads the CA from its catalog record, which must be a valid CA for `domain`.
    pub fn from_record(record: &AuthorityRecord, domain: &TrustDomain) -> Result<Self, AuthorityError> {
        let key = KeyPair::try_from(record.key.as_slice()).map_err(|_| AuthorityError::Key { file: KEY_FILE })?;
        let mut authority = Self::from_chain_and_key(record.chain.clone(), key, domain)?;
        // An external CA's own certificate can expire before the one that it signed.
        authority.not_after = authority.not_after.min(record.not_after);
        Ok(authority)
    }

    /// If the CA's key is an anchor of `bundle`, nodes and administrators get certificates until that anchor expires.
    /// Otherwise no operator could import a renewal once the external chain has expired.
    pub(crate) fn anchored_in(mut self, bundle: &TrustBundle) -> Self {
        let anchor = super::external::anchor::find_own_anchor(&self.to_record(), bundle.anchors());
        let validity = anchor.and_then(|der| certificate::parse_validity_period(&der));
        self.anchor_not_after = validity.map(|validity| validity.not_after);
        self
    }

    /// The latest expiry of a certificate for `id`.
    pub(crate) fn not_after_for(&self, id: &SpiffeId) -> Timestamp {
        let can_renew = *id == system::registry_id(&self.domain) || *id == system::operator_id(&self.domain);
        self.anchor_not_after.filter(|_| can_renew).unwrap_or(self.not_after)
    }

    /// Returns [`Self::not_after_for`], unless that has passed.
    pub(crate) fn check_not_expired(&self, id: &SpiffeId, now: Timestamp) -> Result<Timestamp, AuthorityError> {
        let not_after = self.not_after_for(id);
        if now >= not_after {
            let domain = self.domain.clone();
            return Err(AuthorityError::Expired { domain, not_after });
        }
        Ok(not_after)
    }

    /// Loads an operator-supplied CA from PEM: the chain (issuing certificate first), key and root. Verifies it by
    /// issuing a test certificate, and also returns the trust bundle.
    ///
    /// # Errors
    /// Names the invalid file and the reason.
    pub fn from_pem(
        region: &RegionId,
        domain: &TrustDomain,
        chain_pem: &str,
        key_pem: &str,
        root_pem: &str,
        now: Timestamp,
    ) -> Result<(Self, TrustBundle), AuthorityError> {
        let mut chain = read_certificates(chain_pem, CHAIN_FILE)?;
        let anchors = read_certificates(root_pem, ROOT_FILE)?;
        for anchor in &anchors {
            CaCertificate::parse(anchor, ROOT_FILE, domain)?;
        }
        let leaf = chain.first().ok_or(missing_certificate_error(CHAIN_FILE))?.clone();
        let key = parse_ca_key(key_pem, KEY_FILE, &CaCertificate::parse(&leaf, CHAIN_FILE, domain)?)?;
        chain.retain(|der| *der == leaf || !anchors.contains(der));
        let authority = Self::from_chain_and_key(chain, key, domain)?;
        let bundle = TrustBundle::new(domain.clone(), region.clone(), 1, anchors).map_err(AuthorityError::Anchor)?;
        authority.self_test(&bundle, now)?;
        Ok((authority, bundle))
    }

    fn from_chain_and_key(chain: Vec<Vec<u8>>, key: KeyPair, domain: &TrustDomain) -> Result<Self, AuthorityError> {
        let first = chain.first().ok_or(missing_certificate_error(CHAIN_FILE))?;
        let ca = CaCertificate::parse(first, CHAIN_FILE, domain)?;
        if key.public_key_raw() != ca.public_key {
            return Err(AuthorityError::Key { file: KEY_FILE });
        }
        let der = CertificateDer::from_slice(first);
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(AuthorityError::Sign)?;
        let intermediates = if ca.self_signed { vec![] } else { chain.clone() };
        Ok(Self {
            domain: domain.clone(),
            chain,
            intermediates,
            issuer,
            not_after: ca.not_after,
            anchor_not_after: None,
        })
    }

    /// Issues a test certificate and verifies it against `bundle`.
    pub(super) fn self_test(&self, bundle: &TrustBundle, now: Timestamp) -> Result<(), AuthorityError> {
        let request = KeyRequest::generate().map_err(AuthorityError::Svid)?;
        let id = system::registry_id(&self.domain);
        let chain = self.issue(request.der(), &id, Duration::from_secs(60), now)?;
        let svid = request.complete(chain).map_err(AuthorityError::Svid)?;
        LocalIdentity::new(svid, [std::sync::Arc::new(bundle.clone())]).map_err(AuthorityError::Chain)?;
        Ok(())
    }

    /// Serializes the CA, including its key, for the catalog.
    #[must_use]
    pub fn to_record(&self) -> AuthorityRecord {
        AuthorityRecord {
            chain: self.chain.clone(),
            key: self.issuer.key().serialize_der(),
            not_after: self.not_after,
        }
    }

    #[must_use]
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.domain
    }

    /// Expiry of the issuing certificate.
    #[must_use]
    pub fn not_after(&self) -> Timestamp {
        self.not_after
    }

    /// Signs the CSR's public key for `id`, valid for at most `ttl` and never past the CA's expiry, and backdated a
    /// minute for clock skew. Returns the DER chain, leaf first, without the root.
    ///
    /// # Errors
    /// If the CSR is malformed, `id` is in another trust domain, or the CA has expired.
    pub fn issue(
        &self,
        request_der: &[u8],
        id: &SpiffeId,
        ttl: Duration,
        now: Timestamp,
    ) -> Result<Vec<Vec<u8>>, AuthorityError> {
        self.issue_named(request_der, id, None, ttl, now)
    }

    /// Like [`Self::issue`], adding the name of the workload or person as a DNS SAN.
    pub fn issue_named(
        &self,
        request_der: &[u8],
        id: &SpiffeId,
        name: Option<&str>,
        ttl: Duration,
        now: Timestamp,
    ) -> Result<Vec<Vec<u8>>, AuthorityError> {
        self.issue_for(request_der, CertificateSubject::new(id, name), ttl, now)
    }

    pub(crate) fn issue_for(
        &self,
        request_der: &[u8],
        CertificateSubject { id, name, unit }: CertificateSubject<'_>,
        ttl: Duration,
        now: Timestamp,
    ) -> Result<Vec<Vec<u8>>, AuthorityError> {
        if id.trust_domain() != self.domain || id.path().is_empty() {
            let (id, domain) = (id.clone(), self.domain.clone());
            return Err(AuthorityError::ForeignId { id, domain });
        }
        let not_after = self.check_not_expired(id, now)?;
        if request_der.len() > REQUEST_BYTES_MAX {
            return Err(AuthorityError::Request);
        }
        // Parsing verifies the CSR's signature, which proves possession of the key.
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request_der))
            .map_err(|_| AuthorityError::Request)?;
        let until = now.plus(ttl.min(TTL_MAX)).min(not_after);
        let mut params = certificate::build_leaf_params(id, name, backdate_for_skew(now)..until)?;
        if let Some(unit) = unit {
            params
                .distinguished_name
                .push(rcgen::DnType::OrganizationalUnitName, unit);
        }
        let certificate = params
            .signed_by(&request.public_key, &self.issuer)
            .map_err(AuthorityError::Sign)?;
        let mut chain = vec![certificate.der().to_vec()];
        chain.extend(self.intermediates.iter().cloned());
        Ok(chain)
    }
}

pub(super) fn missing_certificate_error(file: &'static str) -> AuthorityError {
    let label = "CERTIFICATE";
    AuthorityError::Pem { file, label }
}

pub(crate) fn read_certificates(text: &str, file: &'static str) -> Result<Vec<Vec<u8>>, AuthorityError> {
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes()).map(|der| der.map(|der| der.to_vec()));
    match certificates.collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(missing_certificate_error(file)),
    }
}
