//! Parses the PEM in a Secret. An invalid part leaves its last valid version in use. Deterministic, no I/O.

use std::{
    collections::HashSet,
    sync::{Arc, LazyLock},
};

use mesh::{input::separate_pem_sections, model::Timestamp};
use rustls::{
    CipherSuite, InconsistentKeys,
    crypto::{CryptoProvider, aws_lc_rs},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject};
use thiserror::Error;
use x509_parser::prelude::{GeneralName, X509Certificate};

use super::source::SecretData;

pub(crate) static CRYPTO_PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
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
#[derive(Clone, Debug, Error, PartialEq)]
pub(crate) enum CredentialError {
    #[error("{0} is missing, unreadable, incomplete or not PEM of the right kind")]
    Pem(&'static str),
    #[error("tls.key does not match tls.crt, or has an unsupported type: {0}")]
    KeyPair(rustls::Error),
    #[error("the certificate has expired")]
    Expired,
    #[error("the certificate is not valid yet")]
    NotYetValid,
    #[error("the certificate is not valid for {0}")]
    OtherName(String),
}

/// The CAs that issue client certificates, and what they have revoked.
#[derive(Clone, Debug, Default)]
pub(crate) struct Authorities {
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    /// Issuers and serial numbers. The lists come from the same Secret as the CAs, so their signatures add nothing.
    pub(crate) revocations: HashSet<(Vec<u8>, Vec<u8>)>,
}

impl Authorities {
    /// Whether a certificate is revoked, or one of the listed CAs above it.
    pub(crate) fn is_revoked(&self, der: &[u8]) -> bool {
        if self.revocations.is_empty() {
            return false;
        }
        let parse = |der| Some(x509_parser::parse_x509_certificate(der).ok()?.1);
        let find_issuer = |below: &X509Certificate<'_>| {
            let mut listed = self.certificates.iter().filter_map(|der| parse(der.as_ref()));
            listed.find(|it| it.subject().as_raw() == below.issuer().as_raw() && it.subject() != it.issuer())
        };
        let mut path = std::iter::successors(parse(der), find_issuer).take(self.certificates.len() + 1);
        path.any(|it| {
            self.revocations
                .contains(&(it.issuer().as_raw().to_vec(), it.raw_serial().to_vec()))
        })
    }
}

/// What is in use from one Secret or set of files.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    pub(crate) key_pair: Option<Arc<CertifiedKey>>,
    pub(crate) authorities: Authorities,
    /// What is wrong with the newest version.
    pub(crate) error: Option<CredentialError>,
    /// The last pair that could be parsed. It may wait for its validity to begin, or for a listener with its name.
    newest: Option<Arc<CertifiedKey>>,
}

impl Credentials {
    pub(crate) fn is_empty(&self) -> bool {
        self.key_pair.is_none() && self.authorities.certificates.is_empty()
    }

    /// Puts the newest pair in use, unless clients of `hosts` would refuse it and accept the current one.
    pub(crate) fn select_key_pair(&mut self, hosts: impl FnOnce() -> Vec<String>, now: Timestamp) {
        let mut defect = self
            .newest
            .as_ref()
            .and_then(|newest| check_validity(newest, now).err());
        let good = self.key_pair.as_ref().filter(|pair| check_validity(pair, now).is_ok());
        if let (None, Some(good), Some(newest)) = (&defect, good, &self.newest)
            && !Arc::ptr_eq(good, newest)
        {
            let hosts = hosts();
            let find_host = |pair| hosts.iter().find(|host| is_valid_for(pair, host));
            defect = find_host(good)
                .filter(|_| find_host(newest).is_none())
                .cloned()
                .map(CredentialError::OtherName);
        }
        if defect.is_none() || good.is_none() {
            self.key_pair.clone_from(&self.newest);
        }
        if !matches!(self.error, Some(CredentialError::Pem(_) | CredentialError::KeyPair(_))) {
            self.error = defect;
        }
    }

    /// Parses a new version of the Secret. Call [`Self::select_key_pair`] afterwards.
    pub(crate) fn with_version(&self, data: &SecretData) -> Self {
        let (key_pair, authorities) = (parse_key_pair(data), parse_authorities(data));
        let is_new = |new: &&Option<Arc<CertifiedKey>>| {
            new.as_ref().map(|pair| &pair.cert) != self.newest.as_ref().map(|pair| &pair.cert)
        };
        Self {
            key_pair: self.key_pair.clone(),
            newest: key_pair.as_ref().ok().filter(is_new).unwrap_or(&self.newest).clone(),
            authorities: authorities.as_ref().unwrap_or(&self.authorities).clone(),
            error: key_pair.err().or(authorities.err()),
        }
    }
}

fn parse_leaf(pair: &CertifiedKey) -> Option<X509Certificate<'_>> {
    Some(x509_parser::parse_x509_certificate(pair.cert.first()?).ok()?.1)
}

fn check_validity(pair: &CertifiedKey, now: Timestamp) -> Result<(), CredentialError> {
    match parse_leaf(pair).as_ref().map(|leaf| leaf.validity()) {
        Some(validity) if now.0 / 1000 > validity.not_after.timestamp() => Err(CredentialError::Expired),
        Some(validity) if now.0 / 1000 < validity.not_before.timestamp() => Err(CredentialError::NotYetValid),
        _ => Ok(()),
    }
}

pub(crate) fn is_valid_at(pair: &CertifiedKey, now: Timestamp) -> bool {
    check_validity(pair, now).is_ok()
}

/// Whether a pair has a name in common with `host`. Both can be wildcards.
fn is_valid_for(pair: &CertifiedKey, host: &str) -> bool {
    let matches = |name: String| match host.trim_start_matches('*') {
        suffix if suffix.starts_with('.') => name.ends_with(suffix),
        host => {
            name == host
                || host
                    .find('.')
                    .is_some_and(|dot| name.strip_prefix('*') == Some(&host[dot..]))
        }
    };
    let leaf = parse_leaf(pair);
    let names = leaf.as_ref().and_then(|leaf| leaf.subject_alternative_name().ok()?);
    names
        .iter()
        .flat_map(|it| &it.value.general_names)
        .any(|name| matches!(name, GeneralName::DNSName(name) if matches(name.to_ascii_lowercase())))
}

/// Looks up a key of `kubernetes.io/tls`, or else Istio's name for it.
fn find_value<'a>(data: &'a SecretData, keys: [&str; 2]) -> Option<&'a [u8]> {
    keys.into_iter().find_map(|key| data.get(key)).map(Vec::as_slice)
}

/// Parses all PEM sections of one kind. Fails if there are none.
fn parse_sections<T: PemObject>(pem: &[u8], key: &'static str) -> Result<Vec<T>, CredentialError> {
    let pem = separate_pem_sections(&String::from_utf8_lossy(pem));
    let sections: Option<Vec<T>> = T::pem_slice_iter(pem.as_bytes()).map(Result::ok).collect();
    sections.filter(|all| !all.is_empty()).ok_or(CredentialError::Pem(key))
}

/// Returns `None` for a Secret that has neither a certificate nor a key.
pub(crate) fn parse_key_pair(data: &SecretData) -> Result<Option<Arc<CertifiedKey>>, CredentialError> {
    let (chain, key) = (
        find_value(data, ["tls.crt", "cert"]),
        find_value(data, ["tls.key", "key"]),
    );
    if chain.is_none() && key.is_none() {
        return Ok(None);
    }
    let chain = parse_sections(chain.unwrap_or_default(), "tls.crt")?;
    let key = parse_sections::<PrivateKeyDer>(key.unwrap_or_default(), "tls.key")?.remove(0);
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

pub(crate) fn parse_authorities(data: &SecretData) -> Result<Authorities, CredentialError> {
    // Issuers that have no CA to publish write an empty `ca.crt`.
    let Some(certificates) = find_value(data, ["ca.crt", "cacert"]).filter(|pem| !pem.is_empty()) else {
        return Ok(Authorities::default());
    };
    let lists =
        find_value(data, ["ca.crl", "crl"]).map(|pem| parse_sections::<CertificateRevocationListDer>(pem, "ca.crl"));
    let mut revocations = HashSet::new();
    for der in lists.transpose()?.unwrap_or_default() {
        // Unlike webpki, this reads the version 1 lists of `openssl ca -gencrl`.
        let (_, list) = x509_parser::parse_x509_crl(&der).map_err(|_| CredentialError::Pem("ca.crl"))?;
        revocations.extend(
            list.iter_revoked_certificates()
                .map(|it| (list.issuer().as_raw().to_vec(), it.raw_serial().to_vec())),
        );
    }
    Ok(Authorities {
        certificates: parse_sections(certificates, "ca.crt")?,
        revocations,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Credentials {
        fn update(&self, data: &SecretData) -> Self {
            let mut next = self.with_version(data);
            next.select_key_pair(|| vec!["shop.example".into()], Timestamp(1_700_000_000_000));
            next
        }
    }

    fn generate(keys: [&str; 2]) -> SecretData {
        let issued = rcgen::generate_simple_self_signed(["shop.example".to_owned()]).unwrap();
        let values = [issued.cert.pem(), issued.signing_key.serialize_pem()].map(String::into_bytes);
        keys.map(str::to_owned).into_iter().zip(values).collect()
    }

    #[test]
    fn a_half_written_pair_keeps_the_last_valid_one() {
        let (old, new) = (generate(["cert", "key"]), generate(["tls.crt", "tls.key"]));
        let first = Credentials::default().update(&old);
        let is_first = |it: &Credentials| Arc::ptr_eq(it.key_pair.as_ref().unwrap(), first.key_pair.as_ref().unwrap());
        assert!(first.error.is_none() && is_first(&first.update(&old)));
        for (key, value) in [
            ("tls.key", &old["key"][..]),
            ("tls.crt", &new["tls.crt"][..100]),
            ("tls.key", &[][..]),
        ] {
            let mut broken = new.clone();
            broken.insert(key.to_owned(), value.to_vec());
            let kept = first.update(&broken);
            assert!(kept.error.is_some() && is_first(&kept), "{key}");
            let replaced = kept.update(&new);
            assert!(replaced.error.is_none() && !is_first(&replaced));
        }
        assert!(first.update(&SecretData::new()).key_pair.is_none());
    }

    #[test]
    fn a_ca_with_an_unreadable_revocation_list_is_not_trusted() {
        let mut data = generate(["ca.crt", "unused"]);
        assert_eq!(Credentials::default().update(&data).authorities.certificates.len(), 1);
        data.insert("ca.crl".to_owned(), b"not PEM".to_vec());
        assert!(Credentials::default().update(&data).authorities.certificates.is_empty());
    }

    #[test]
    fn certificate_that_clients_would_refuse_does_not_replace_a_good_one() {
        let issue = |host: &str, from, until| -> SecretData {
            let (mut params, key) = (
                rcgen::CertificateParams::new([host.to_owned()]).unwrap(),
                rcgen::KeyPair::generate().unwrap(),
            );
            (params.not_before, params.not_after) =
                (rcgen::date_time_ymd(from, 1, 1), rcgen::date_time_ymd(until, 1, 1));
            [
                ("cert".into(), params.self_signed(&key).unwrap().pem().into()),
                ("key".into(), key.serialize_pem().into()),
            ]
            .into()
        };
        let good = Credentials::default().update(&issue("shop.example", 2020, 2040));
        for (data, error) in [
            (issue("shop.example", 2020, 2021), Some(CredentialError::Expired)),
            (issue("shop.example", 2030, 2040), Some(CredentialError::NotYetValid)),
            (
                issue("wiki.example", 2020, 2040),
                Some(CredentialError::OtherName("shop.example".into())),
            ),
            (issue("*.example", 2020, 2040), None),
        ] {
            let mut next = good.update(&data);
            let is_kept =
                |it: &Credentials| Arc::ptr_eq(it.key_pair.as_ref().unwrap(), good.key_pair.as_ref().unwrap());
            assert_eq!((is_kept(&next), &next.error), (error.is_some(), &error));
            // In 2033, with a listener for the other name.
            next.select_key_pair(|| vec!["*.example".into()], Timestamp(2_000_000_000_000));
            assert_eq!(is_kept(&next), error == Some(CredentialError::Expired));
        }
    }

    #[test]
    fn chain_joined_without_a_line_end_is_complete() {
        for joint in ["", " ", "\u{feff}", "\r\n"] {
            let mut data = generate(["cert", "key"]);
            let chain = [data["cert"].trim_ascii_end(), joint.as_bytes(), &data["cert"]].concat();
            data.insert("cert".into(), chain);
            assert_eq!(parse_key_pair(&data).unwrap().unwrap().cert.len(), 2, "{joint:?}");
        }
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
