//! A trust bundle: the anchors of one trust domain. Bundles of different domains are never merged.

use std::time::Duration;

use pem::{EncodeConfig, LineEnding, Pem};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{TrustDomain, jwks};
use crate::names::RegionId;

/// Default polling interval for a bundle without a refresh hint, per SPIFFE Federation.
const REFRESH_HINT_DEFAULT: Duration = Duration::from_secs(300);
/// Limits on a peer's refresh hint, to prevent both excessive polling and late revocation.
const REFRESH_HINT_MIN: Duration = Duration::from_secs(60);
const REFRESH_HINT_MAX: Duration = Duration::from_secs(24 * 3600);

/// An error parsing or validating a trust bundle.
#[derive(Debug, Error)]
pub enum BundleError {
    /// An anchor is not a CA certificate.
    #[error("anchor {index} of trust domain {domain} is not a CA certificate")]
    Anchor {
        /// Position in the bundle, from 0.
        index: usize,
        domain: TrustDomain,
    },
    /// The text is not a SPIFFE bundle document.
    #[error("bundle of trust domain {domain} is not a SPIFFE bundle document")]
    Document {
        domain: TrustDomain,
        #[source]
        source: serde_json::Error,
    },
    /// The text is not a SPIFFE bundle map.
    #[error("invalid SPIFFE bundle map")]
    Map(#[source] serde_json::Error),
    /// A map key is not a valid trust domain name.
    #[error("bundle map has {0:?}, which is not a trust domain name")]
    Domain(String),
}

/// The root certificates of one trust domain, versioned by a sequence number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustBundle {
    domain: TrustDomain,
    /// Increases whenever the content changes (`spiffe_sequence` in the SPIFFE specification).
    sequence: u64,
    /// DER certificates. If empty, all keys are revoked and every SVID of the domain is invalid.
    anchors: Vec<Vec<u8>>,
    refresh_hint: Duration,
    region: RegionId,
}

impl TrustBundle {
    /// Creates a bundle owned by `region`. Fails if an anchor is not a CA certificate.
    pub fn new(
        domain: TrustDomain,
        region: RegionId,
        sequence: u64,
        anchors: Vec<Vec<u8>>,
    ) -> Result<Self, BundleError> {
        for (index, der) in anchors.iter().enumerate() {
            // The anchor must be marked as a CA and be usable for path validation.
            let is_ca = x509_parser::parse_x509_certificate(der)
                .is_ok_and(|(rest, cert)| rest.is_empty() && cert.is_ca())
                && webpki::anchor_from_trusted_cert(&CertificateDer::from_slice(der)).is_ok();
            if !is_ca {
                return Err(BundleError::Anchor { index, domain });
            }
        }
        Ok(Self {
            domain,
            sequence,
            anchors,
            refresh_hint: REFRESH_HINT_DEFAULT,
            region,
        })
    }

    #[must_use]
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.domain
    }

    /// The region that publishes this trust bundle.
    #[must_use]
    pub fn region(&self) -> &RegionId {
        &self.region
    }

    /// The bundle's version number.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// How often to poll when updates are not pushed.
    #[must_use]
    pub fn refresh_hint(&self) -> Duration {
        self.refresh_hint
    }

    /// Sets how often consumers should poll.
    #[must_use]
    pub fn with_refresh_hint(self, refresh_hint: Duration) -> Self {
        Self { refresh_hint, ..self }
    }

    /// Keeps only the first `count` anchors.
    #[doc(hidden)]
    pub fn truncate(&mut self, count: usize) {
        self.anchors.truncate(count);
    }

    /// Returns the trust anchors as DER.
    pub fn anchors(&self) -> impl ExactSizeIterator<Item = CertificateDer<'_>> {
        self.anchors.iter().map(|der| CertificateDer::from_slice(der))
    }

    /// Returns the trust anchors as concatenated PEM.
    #[must_use]
    pub fn pem(&self) -> String {
        self.anchors().map(|der| encode_pem("CERTIFICATE", &der)).collect()
    }

    /// Parses a SPIFFE bundle document (RFC 7517 keys with `x5c`). Keys of other types or uses are ignored; if none
    /// remain, all are revoked. A missing sequence number is 0, so the latest fetch wins.
    ///
    /// # Errors
    /// Fails if the document is malformed or an X.509 key is not a CA certificate.
    pub fn parse_json(domain: TrustDomain, region: RegionId, text: &str) -> Result<Self, BundleError> {
        let document = serde_json::from_str(text).map_err(|source| BundleError::Document {
            domain: domain.clone(),
            source,
        })?;
        Self::from_document(domain, region, document)
    }

    fn from_document(
        domain: TrustDomain,
        region: RegionId,
        document: jwks::BundleDocument,
    ) -> Result<Self, BundleError> {
        let sequence = document.spiffe_sequence.unwrap_or(0);
        let mut bundle = Self::new(domain, region, sequence, document.anchors())?;
        if let Some(hint) = document.spiffe_refresh_hint {
            bundle.refresh_hint = Duration::from_secs(hint).clamp(REFRESH_HINT_MIN, REFRESH_HINT_MAX);
        }
        Ok(bundle)
    }

    /// Serializes the bundle as a SPIFFE bundle document.
    #[must_use]
    pub fn to_json(&self) -> String {
        let document = jwks::BundleDocument::new(self.sequence, self.refresh_hint, self.anchors());
        serde_json::to_string(&document).expect("a struct of strings and numbers has a JSON form")
    }

    /// Parses a SPIFFE bundle map: `{"trust_domains": {"<name>": <bundle>}}`.
    ///
    /// # Errors
    /// Fails as a whole if a trust domain is invalid or duplicated, or a bundle is invalid.
    pub fn parse_map(region: &RegionId, text: &str) -> Result<Vec<Self>, BundleError> {
        let map: jwks::BundleMapDocument = serde_json::from_str(text).map_err(BundleError::Map)?;
        let parse = |(name, document): (String, _)| {
            let domain = TrustDomain::parse(&name).map_err(|_| BundleError::Domain(name))?;
            Self::from_document(domain, region.clone(), document)
        };
        map.trust_domains.0.into_iter().map(parse).collect()
    }

    /// Serializes `bundles` as a SPIFFE bundle map. The last bundle of each trust domain wins.
    #[must_use]
    pub fn to_json_map<'a>(bundles: impl IntoIterator<Item = &'a Self>) -> String {
        let documents = bundles.into_iter().map(|bundle| {
            let document = jwks::BundleDocument::new(bundle.sequence, bundle.refresh_hint, bundle.anchors());
            (bundle.domain.to_string(), document)
        });
        let map = jwks::BundleMapDocument {
            trust_domains: jwks::UniqueKeyMap(documents.collect()),
        };
        serde_json::to_string(&map).expect("a struct of strings and numbers has a JSON form")
    }
}

/// Encodes `der` as one PEM block.
#[must_use]
pub fn encode_pem(label: &str, der: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new(label, der), config)
}
