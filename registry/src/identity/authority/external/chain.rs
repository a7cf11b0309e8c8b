//! Reads PEM files and validates the path from the issuing certificate to the external root. Deterministic, no I/O.

use std::collections::BTreeSet;

use base64::{Engine, engine::general_purpose::STANDARD};
use mesh::{
    identity::{TrustDomain, verify_signature},
    model::Timestamp,
};
use x509_parser::certificate::X509Certificate;

use super::{ChainError, constraints::check_ca_certificate, is_self_issued, parse, public_key};
use crate::identity::authority::certificate::validity_period;

/// Every handshake carries the path.
const PATH_MAX: usize = 8;
/// Cross-certificates can form exponentially many paths.
const SEARCH_STEPS_MAX: usize = 64;
/// Enough for a system's whole trust store.
const CERTIFICATES_MAX: usize = 512;

/// Ignores duplicates, text around the blocks and all white space: files are often pasted, or joined without a newline.
pub(crate) fn read_certificates(text: &str, file: &'static str) -> Result<Vec<Vec<u8>>, ChainError> {
    let mut certificates = Vec::new();
    for block in text.split("-----BEGIN CERTIFICATE-----").skip(1) {
        let body = block.split_once("-----END CERTIFICATE-----");
        let der = body.and_then(|(body, _)| STANDARD.decode(body.split_whitespace().collect::<String>()).ok());
        let der = der
            .filter(|der| parse(der).is_ok())
            .ok_or(ChainError::Malformed(file))?;
        if !certificates.contains(&der) {
            certificates.push(der);
        }
        if certificates.len() > CERTIFICATES_MAX {
            return Err(ChainError::TooMany(file, CERTIFICATES_MAX));
        }
    }
    if certificates.is_empty() {
        return Err(ChainError::NoCertificate(file));
    }
    Ok(certificates)
}

/// Finds and checks the path from the first certificate of `chain` to one of `roots`. Returns it without a self-signed
/// root, and its earliest expiry.
pub(crate) fn build_path(
    chain: &[Vec<u8>],
    roots: &[Vec<u8>],
    domain: &TrustDomain,
    now: Timestamp,
) -> Result<(Vec<Vec<u8>>, Timestamp), ChainError> {
    let mut pending = vec![vec![chain.first().ok_or(ChainError::NoCertificate("chain"))?]];
    let mut first_error = None;
    for _ in 0..SEARCH_STEPS_MAX {
        let Some(path) = pending.pop() else { break };
        let issuers = list_issuers(&path, chain, roots);
        if issuers.is_empty() || path.len() > PATH_MAX {
            let path: Vec<Vec<u8>> = path.into_iter().cloned().collect();
            match check_path(&path, roots, domain, now) {
                Ok(found) => return Ok(found),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        } else {
            pending.extend(issuers.into_iter().map(|issuer| [path.clone(), vec![issuer]].concat()));
        }
    }
    Err(first_error.unwrap_or(ChainError::TooMany("chain", PATH_MAX)))
}

/// The signatures along `path` are already verified.
fn check_path(
    path: &[Vec<u8>],
    roots: &[Vec<u8>],
    domain: &TrustDomain,
    now: Timestamp,
) -> Result<(Vec<Vec<u8>>, Timestamp), ChainError> {
    if path.len() > PATH_MAX {
        return Err(ChainError::TooMany("chain", PATH_MAX));
    }
    let parsed = path.iter().map(|der| parse(der)).collect::<Result<Vec<_>, _>>()?;
    let mut not_after = Timestamp(i64::MAX);
    for (depth, certificate) in parsed.iter().enumerate() {
        let checked = check_ca_certificate(certificate, depth, domain, now);
        not_after = not_after.min(checked.map_err(|problem| ChainError::in_certificate(certificate, problem))?);
    }
    let last = parsed.last().ok_or(ChainError::NoCertificate("chain"))?;
    if !path.iter().skip(1).any(|der| roots.contains(der)) {
        return Err(missing_issuer_error(last));
    }
    let length = path.len() - usize::from(is_self_issued(last));
    Ok((path[..length].to_vec(), not_after))
}

/// The certificates that extend `path` by another CA, which can have several: renewed or cross-signed. The best is last:
/// one of `roots`, self-issued, with the latest expiry.
fn list_issuers<'a>(path: &[&Vec<u8>], chain: &'a [Vec<u8>], roots: &'a [Vec<u8>]) -> Vec<&'a Vec<u8>> {
    let visited: Vec<_> = path.iter().filter_map(|der| parse(der).ok()).collect();
    let issuers = roots.iter().chain(chain).filter_map(|der| {
        let issuer = parse(der).ok()?;
        let is_visited = visited
            .iter()
            .any(|it| it.subject().as_raw() == issuer.subject().as_raw() && public_key(it) == public_key(&issuer));
        let end = validity_period(&issuer).not_after;
        (!is_visited && is_signed_by(visited.last()?, &issuer))
            .then(|| (roots.contains(der), is_self_issued(&issuer), end, der))
    });
    let ranked: BTreeSet<_> = issuers.collect();
    ranked.into_iter().map(|(.., der)| der).collect()
}

fn is_signed_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    let signature = &certificate.signature_value.data;
    certificate.issuer().as_raw() == issuer.subject().as_raw()
        && verify_signature(public_key(issuer), certificate.tbs_certificate.as_ref(), signature)
}

fn missing_issuer_error(certificate: &X509Certificate<'_>) -> ChainError {
    let problem = format!(
        "does not lead to the root: its issuer {:?} is missing, has another key, or signed with SHA-1, a weak key \
         or an unsupported algorithm; give every intermediate and the right root",
        certificate.issuer().to_string()
    );
    ChainError::in_certificate(certificate, problem)
}
