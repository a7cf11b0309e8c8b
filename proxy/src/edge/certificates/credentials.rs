//! Parses the PEM in a Secret. An invalid part leaves its last valid version in use. Deterministic, no I/O.

use std::sync::{Arc, LazyLock};

use mesh::{identity::leaf_expiry, model::Timestamp};
use rustls::{
    CipherSuite, InconsistentKeys,
    crypto::{CryptoProvider, aws_lc_rs},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject};
use thiserror::Error;

use super::SecretData;

pub(in crate::edge) static CRYPTO_PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = aws_lc_rs::default_provider();
    // AES-128 with SHA-256 costs the least, and is also the first choice of browsers.
    let preferred = [
        CipherSuite::TLS13_AES_128_GCM_SHA256,
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ];
    provider
        .cipher_suites
        .sort_by_key(|suite| !preferred.contains(&suite.suite()));
    Arc::new(provider)
});

/// Why a version of a Secret is not used. The text never quotes its contents.
#[derive(Debug, Error)]
pub(super) enum CredentialError {
    #[error("{0} is missing, incomplete or not PEM of the right kind")]
    Pem(&'static str),
    #[error("tls.key does not match tls.crt, or has an unsupported type: {0}")]
    KeyPair(rustls::Error),
}

/// The CAs that issue client certificates, and what they have revoked.
#[derive(Clone, Debug, Default)]
pub(in crate::edge) struct Authorities {
    pub(in crate::edge) certificates: Vec<CertificateDer<'static>>,
    pub(in crate::edge) revocations: Vec<CertificateRevocationListDer<'static>>,
}

/// What is in use from one Secret or set of files.
#[derive(Debug, Default)]
pub(super) struct Credentials {
    pub(super) key_pair: Option<Arc<CertifiedKey>>,
    pub(super) authorities: Authorities,
    /// What is wrong with the newest version.
    pub(super) error: Option<CredentialError>,
}

impl Credentials {
    pub(super) fn is_expired(&self, now: Timestamp) -> bool {
        let leaf = self.key_pair.as_ref().and_then(|pair| pair.cert.first());
        leaf.and_then(leaf_expiry).is_some_and(|at| at.0 < now.0)
    }

    /// Returns what is in use after a new version of the Secret.
    pub(super) fn with_version(&self, data: &SecretData) -> Self {
        let (key_pair, authorities) = (parse_key_pair(data), parse_authorities(data));
        let is_new = |new: &&Option<Arc<CertifiedKey>>| {
            new.as_ref().map(|pair| &pair.cert) != self.key_pair.as_ref().map(|pair| &pair.cert)
        };
        Self {
            key_pair: key_pair.as_ref().ok().filter(is_new).unwrap_or(&self.key_pair).clone(),
            authorities: authorities.as_ref().unwrap_or(&self.authorities).clone(),
            error: key_pair.err().or(authorities.err()),
        }
    }
}

/// Looks up a key of `kubernetes.io/tls`, or else Istio's name for it.
fn find_value<'a>(data: &'a SecretData, keys: [&str; 2]) -> Option<&'a [u8]> {
    keys.into_iter().find_map(|key| data.get(key)).map(Vec::as_slice)
}

/// Parses all PEM sections of one kind. Fails if there are none.
fn parse_sections<T: PemObject>(pem: &[u8], key: &'static str) -> Result<Vec<T>, CredentialError> {
    let sections: Option<Vec<T>> = T::pem_slice_iter(pem).map(Result::ok).collect();
    sections.filter(|all| !all.is_empty()).ok_or(CredentialError::Pem(key))
}

/// Returns `None` for a Secret that has neither a certificate nor a key.
fn parse_key_pair(data: &SecretData) -> Result<Option<Arc<CertifiedKey>>, CredentialError> {
    let (chain, key) = (
        find_value(data, ["tls.crt", "cert"]),
        find_value(data, ["tls.key", "key"]),
    );
    if chain.is_none() && key.is_none() {
        return Ok(None);
    }
    let chain = parse_sections(chain.unwrap_or_default(), "tls.crt")?;
    let key = PrivateKeyDer::from_pem_slice(key.unwrap_or_default()).map_err(|_| CredentialError::Pem("tls.key"))?;
    let key = CRYPTO_PROVIDER.key_provider.load_private_key(key);
    let pair = CertifiedKey::new(chain, key.map_err(CredentialError::KeyPair)?);
    check_keys_match(&pair)?;
    Ok(Some(Arc::new(pair)))
}

/// Unlike [`CertifiedKey::keys_match`], this accepts X.509 v1 certificates.
fn check_keys_match(pair: &CertifiedKey) -> Result<(), CredentialError> {
    let der = pair.end_entity_cert().map_err(CredentialError::KeyPair)?;
    let (Ok(([], leaf)), Some(key)) = (x509_parser::parse_x509_certificate(der), pair.key.public_key()) else {
        return pair.keys_match().map_err(CredentialError::KeyPair);
    };
    let key: &[u8] = key.as_ref();
    if key != leaf.public_key().raw {
        return Err(CredentialError::KeyPair(InconsistentKeys::KeyMismatch.into()));
    }
    Ok(())
}

fn parse_authorities(data: &SecretData) -> Result<Authorities, CredentialError> {
    // Issuers that have no CA to publish write an empty `ca.crt`.
    let Some(certificates) = find_value(data, ["ca.crt", "cacert"]).filter(|pem| !pem.is_empty()) else {
        return Ok(Authorities::default());
    };
    let revocations = find_value(data, ["ca.crl", "crl"]).map(|pem| parse_sections(pem, "ca.crl"));
    Ok(Authorities {
        certificates: parse_sections(certificates, "ca.crt")?,
        revocations: revocations.transpose()?.unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generate(keys: [&str; 2]) -> SecretData {
        let issued = rcgen::generate_simple_self_signed(["shop.example".to_owned()]).unwrap();
        let values = [issued.cert.pem(), issued.signing_key.serialize_pem()].map(String::into_bytes);
        keys.map(str::to_owned).into_iter().zip(values).collect()
    }

    #[test]
    fn a_half_written_pair_keeps_the_last_valid_one() {
        let (old, new) = (generate(["cert", "key"]), generate(["tls.crt", "tls.key"]));
        let first = Credentials::default().with_version(&old);
        let is_first = |it: &Credentials| Arc::ptr_eq(it.key_pair.as_ref().unwrap(), first.key_pair.as_ref().unwrap());
        assert!(first.error.is_none() && is_first(&first.with_version(&old)));
        for (key, value) in [
            ("tls.key", &old["key"][..]),
            ("tls.crt", &new["tls.crt"][..100]),
            ("tls.key", &[][..]),
        ] {
            let mut broken = new.clone();
            broken.insert(key.to_owned(), value.to_vec());
            let kept = first.with_version(&broken);
            assert!(kept.error.is_some() && is_first(&kept), "{key}");
            let replaced = kept.with_version(&new);
            assert!(replaced.error.is_none() && !is_first(&replaced));
        }
        assert!(first.with_version(&SecretData::new()).key_pair.is_none());
    }

    #[test]
    fn a_ca_with_an_unreadable_revocation_list_is_not_trusted() {
        let mut data = generate(["ca.crt", "unused"]);
        assert_eq!(
            Credentials::default()
                .with_version(&data)
                .authorities
                .certificates
                .len(),
            1
        );
        data.insert("ca.crl".to_owned(), b"not PEM".to_vec());
        assert!(
            Credentials::default()
                .with_version(&data)
                .authorities
                .certificates
                .is_empty()
        );
    }

    #[test]
    fn expiry_is_detected() {
        let loaded = Credentials::default().with_version(&generate(["cert", "key"]));
        assert!(loaded.is_expired(Timestamp(i64::MAX)) && !loaded.is_expired(Timestamp(0)));
    }

    #[test]
    fn version_1_certificate_matches_its_key() {
        let pair = parse_key_pair(&generate(["cert", "key"])).unwrap().unwrap();
        let mut der = pair.cert[0].to_vec();
        let version = der.windows(5).position(|field| field == [0xa0, 3, 2, 1, 2]).unwrap();
        der[version + 4] = 0;
        let pair = CertifiedKey::new(vec![der.into()], Arc::clone(&pair.key));
        assert!(pair.keys_match().is_err() && check_keys_match(&pair).is_ok());
    }
}
