//! An issuing certificate that an external CA signs: the request for it, and the checks of the result.
//!
//! The external root is never a trust anchor, or every other CA under it could sign this region's names. The anchor is a
//! self-signed certificate with the issuing certificate's subject and key, so a workload's chain verifies against both.
//! A renewal keeps the key, and with it the anchor that tokens, pods and operators' credentials contain.

pub(super) mod anchor;
mod chain;
mod constraints;
mod error;

use std::time::Duration;

use mesh::{
    identity::{TrustBundle, TrustDomain},
    model::{RegionId, Timestamp},
};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls_pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
use x509_parser::certificate::X509Certificate;

pub(crate) use self::{
    anchor::{describe_shared_anchor, find_own_anchor},
    chain::{build_path, read_certificates},
    constraints::has_uri_constraint,
    error::ChainError,
};
use super::{AuthorityError, IssuingCa, SignedChain, certificate, parse_validity_period, rotate::ValidityPeriod};
use crate::store::catalog::{AuthorityRecord, CatalogState, NextRoot, SigningRequest};

/// The issuer's name, unless it is a root that a registry created.
pub(crate) fn external_issuer(record: &AuthorityRecord) -> Option<String> {
    let certificate = parse(record.chain.first()?).ok()?;
    let issuer = certificate.issuer().to_string();
    let tag = issuer
        .strip_prefix("O=isthmus, CN=")
        .and_then(|name| name.split_once(" root "));
    let is_built_in = tag.is_some_and(|(_, tag)| tag.len() == 8 && u32::from_str_radix(tag, 16).is_ok());
    (!is_built_in).then_some(issuer)
}

/// The CA that can be renewed with the same key. `None` if the region has yet to move to an anchor of that kind.
pub(crate) fn renewable_authority(state: &CatalogState) -> Option<&AuthorityRecord> {
    let record = state.newest_authority()?;
    let anchor = find_own_anchor(record, lasting_anchors(state))?;
    (record.chain.first() != Some(&anchor)).then_some(record)
}

/// The anchors that remain once the rotation in progress, if any, is complete.
fn lasting_anchors(state: &CatalogState) -> Vec<Vec<u8>> {
    if let Some(next) = state.next_root() {
        return vec![next.anchor.clone()];
    }
    let anchors = state.own_bundle().into_iter().flat_map(|bundle| bundle.anchors());
    anchors.map(|der| der.to_vec()).collect()
}

/// Ends with the first certificate of the chain that expires.
pub(crate) fn chain_validity(record: &AuthorityRecord) -> Option<ValidityPeriod> {
    let mut validity = parse_validity_period(record.chain.first()?)?;
    validity.not_after = validity.not_after.min(record.not_after);
    Some(validity)
}

pub(crate) fn is_renewal_due(record: &AuthorityRecord, now: Timestamp) -> bool {
    chain_validity(record).is_some_and(|validity| now >= validity.renew_at())
}

/// What requests and imports depend on besides the catalog.
#[derive(Clone, Copy)]
pub(crate) struct ExternalCaContext<'a> {
    pub(crate) region: &'a RegionId,
    pub(crate) domain: &'a TrustDomain,
    pub(crate) now: Timestamp,
    pub(crate) workload_lifetime: Duration,
    pub(crate) publish_wait: Duration,
}

impl ExternalCaContext<'_> {
    /// Creates a request for the key and subject of `renewed`, or else for new ones.
    pub(crate) fn create_request(&self, renewed: Option<&AuthorityRecord>) -> Result<SigningRequest, ChainError> {
        let mut params = certificate::build_ca_params("issuing", self.region, self.domain, 0, self.now..self.now)?;
        (params.serial_number, params.use_authority_key_identifier_extension) = (None, false);
        let key = match renewed {
            Some(record) => {
                params.distinguished_name = anchor::copy_subject(&parse_issuing(record)?)?;
                KeyPair::try_from(record.key.as_slice())?
            }
            None => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?,
        };
        Ok(SigningRequest {
            key: key.serialize_der(),
            pem: mesh::identity::encode_pem("CERTIFICATE REQUEST", params.serialize_request(&key)?.der()),
            created_at: self.now,
            error: String::new(),
        })
    }

    /// Checks a chain for the pending request, or for the key in use.
    pub(crate) fn check_import(&self, state: &CatalogState, signed: &SignedChain) -> Result<NextRoot, ChainError> {
        let pending = state.signing_request().map(|request| request.key.as_slice());
        let current = renewable_authority(state);
        let keys = pending.into_iter().chain(current.map(|record| record.key.as_slice()));
        let next = self.check_chain(&keys.collect::<Vec<_>>(), lasting_anchors(state), signed)?;
        if current == Some(&next.authority) {
            return Err(ChainError::Unchanged);
        }
        Ok(next)
    }

    /// Checks a chain for one of `keys`. The result has one of `anchors` if that fits, or else a new anchor.
    fn check_chain(&self, keys: &[&[u8]], anchors: Vec<Vec<u8>>, signed: &SignedChain) -> Result<NextRoot, ChainError> {
        let given = read_certificates(&signed.chain, "chain")?;
        let roots = read_certificates(&signed.roots, "root")?;
        let key = find_key(keys, &given)?;
        let (chain, not_after) = build_path(&given, &roots, self.domain, self.now)?;
        let authority = AuthorityRecord { chain, key, not_after };
        let outlasts = |der: &Vec<u8>| parse_validity_period(der).is_some_and(|it| it.not_after >= not_after);
        let (anchor, wait) = match find_own_anchor(&authority, anchors).filter(outlasts) {
            Some(anchor) => (anchor, Duration::ZERO),
            None => (anchor::create_anchor(&authority, self)?, self.publish_wait),
        };
        let needed = self.now.plus(wait + 2 * self.workload_lifetime);
        if not_after < needed {
            return Err(ChainError::TooShort { not_after, needed });
        }
        IssuingCa::from_record(&authority, self.domain)?.self_test(&self.bundle_with(anchor.clone())?, self.now)?;
        Ok(NextRoot { anchor, authority })
    }

    /// The CA and the bundle of a new region.
    pub(crate) fn first_ca(&self, key: &[u8], signed: &SignedChain) -> Result<(IssuingCa, TrustBundle), ChainError> {
        let first = self.check_chain(&[key], Vec::new(), signed)?;
        Ok((
            IssuingCa::from_record(&first.authority, self.domain)?,
            self.bundle_with(first.anchor)?,
        ))
    }

    /// Like [`Self::first_ca`], from `[authority]` files. An issuing certificate that is a root is its own anchor.
    pub(crate) fn load_files(&self, key: &str, files: &SignedChain) -> Result<(IssuingCa, TrustBundle), ChainError> {
        let chain = read_certificates(&files.chain, "authority.certificate")?;
        let roots = read_certificates(&files.roots, "authority.root")?;
        let load = || IssuingCa::from_pem(self.region, self.domain, &files.chain, key, &files.roots, self.now);
        let is_root = |der: &Vec<u8>| roots.contains(der) && parse(der).is_ok_and(|it| is_self_issued(&it));
        if chain.first().is_some_and(is_root) {
            return Ok(load()?);
        }
        let wrong_key = || ChainError::Authority(AuthorityError::Key { file: "authority.key" });
        let key = PrivatePkcs8KeyDer::from_pem_slice(key.as_bytes()).map_err(|_| wrong_key())?;
        match self.first_ca(key.secret_pkcs8_der(), files) {
            Err(ChainError::WrongKey) => Err(wrong_key()),
            // For compatibility, it is enough that a test certificate verifies against the root.
            Err(error) => self.with_own_anchor(load().map_err(|_| error)?.0),
            result => result,
        }
    }

    fn with_own_anchor(&self, authority: IssuingCa) -> Result<(IssuingCa, TrustBundle), ChainError> {
        let bundle = self.bundle_with(anchor::create_anchor(&authority.to_record(), self)?)?;
        authority.self_test(&bundle, self.now)?;
        Ok((authority, bundle))
    }

    fn bundle_with(&self, anchor: Vec<u8>) -> Result<TrustBundle, AuthorityError> {
        TrustBundle::new(self.domain.clone(), self.region.clone(), 1, vec![anchor]).map_err(AuthorityError::Anchor)
    }
}

/// The key of the chain's first certificate.
fn find_key(keys: &[&[u8]], chain: &[Vec<u8>]) -> Result<Vec<u8>, ChainError> {
    if keys.is_empty() {
        return Err(ChainError::NoRequest);
    }
    for (index, der) in chain.iter().enumerate() {
        let certificate = parse(der)?;
        for key in keys {
            if KeyPair::try_from(*key)?.public_key_raw() == public_key(&certificate) {
                return (index == 0).then(|| key.to_vec()).ok_or(ChainError::Order);
            }
        }
    }
    Err(ChainError::WrongKey)
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, ChainError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(ChainError::Malformed("chain")),
    }
}

fn parse_issuing(record: &AuthorityRecord) -> Result<X509Certificate<'_>, ChainError> {
    parse(record.chain.first().ok_or(ChainError::NoCertificate("chain"))?)
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

fn public_key<'a>(certificate: &'a X509Certificate<'_>) -> &'a [u8] {
    &certificate.tbs_certificate.subject_pki.subject_public_key.data
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
