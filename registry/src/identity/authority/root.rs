//! The root CA, which signs only issuing certificates. Its key is never in the catalog; the node that created it keeps
//! it in a file that only the registry's user can read.

use std::time::Duration;

use mesh::{
    identity::{TrustBundle, TrustDomain, encode_pem},
    model::{RegionId, Timestamp},
};
use rcgen::{Issuer, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls_pki_types::{CertificateDer, pem::PemObject};

use super::{
    AuthorityError, IssuingCa,
    certificate::{self, CaCertificate, ROOT_LIFETIME, backdate_for_skew, parse_ca_key},
    issue::missing_certificate_error,
    jwt_keys::build_renewal_serial,
};
use crate::store::catalog::AuthorityRecord;

const ISSUING_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);
const FILE: &str = "root file";

/// A root certificate and its key.
pub struct RootCa {
    certificate: CertificateDer<'static>,
    key: KeyPair,
    not_after: Timestamp,
    region: RegionId,
    domain: TrustDomain,
}

impl std::fmt::Debug for RootCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the key so that it never reaches a log.
        f.debug_struct("Root")
            .field("domain", &self.domain)
            .finish_non_exhaustive()
    }
}

impl RootCa {
    /// Creates a root that is valid for ten years. Fails only if the random number generator does.
    pub fn create(region: &RegionId, domain: &TrustDomain, now: Timestamp) -> Result<Self, AuthorityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(AuthorityError::Sign)?;
        let not_after = now.plus(ROOT_LIFETIME);
        let params = certificate::build_ca_params("root", region, domain, 1, backdate_for_skew(now)..not_after)?;
        let certificate = params.self_signed(&key).map_err(AuthorityError::Sign)?.into();
        Ok(Self {
            certificate,
            key,
            not_after,
            region: region.clone(),
            domain: domain.clone(),
        })
    }

    /// Creates an issuing certificate with a new key, valid for one year. Fails if the root has expired.
    pub fn create_issuing_ca(&self, now: Timestamp) -> Result<IssuingCa, AuthorityError> {
        self.renew_issuing_ca(now, None)
    }

    /// Creates an issuing CA that does not end before the `current` one, even if the clock is far behind.
    pub(crate) fn renew_issuing_ca(
        &self,
        now: Timestamp,
        current: Option<&AuthorityRecord>,
    ) -> Result<IssuingCa, AuthorityError> {
        if now >= self.not_after {
            let (domain, not_after) = (self.domain.clone(), self.not_after);
            return Err(AuthorityError::Expired { domain, not_after });
        }
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(AuthorityError::Sign)?;
        let current_end = current.map_or(now, |it| it.not_after);
        let not_after = now.plus(ISSUING_LIFETIME).max(current_end).min(self.not_after);
        let mut params = certificate::build_ca_params(
            "issuing",
            &self.region,
            &self.domain,
            0,
            backdate_for_skew(now)..not_after,
        )?;
        if let Some(current) = current {
            params.serial_number = Some(build_renewal_serial(&current.key, &key.serialize_der()).into());
        }
        let root = Issuer::from_ca_cert_der(&self.certificate, &self.key).map_err(AuthorityError::Sign)?;
        let certificate = params.signed_by(&key, &root).map_err(AuthorityError::Sign)?;
        let record = AuthorityRecord {
            chain: vec![certificate.der().to_vec()],
            key: key.serialize_der(),
            not_after,
        };
        IssuingCa::from_record(&record, &self.domain)
    }

    /// The root certificate in DER, the trust anchor for peers and workloads.
    #[must_use]
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Expiry of the root certificate.
    #[must_use]
    pub fn not_after(&self) -> Timestamp {
        self.not_after
    }

    /// The region's bundle with this root as its only anchor.
    pub fn bundle(&self, sequence: u64) -> Result<TrustBundle, AuthorityError> {
        let anchors = vec![self.certificate.to_vec()];
        TrustBundle::new(self.domain.clone(), self.region.clone(), sequence, anchors).map_err(AuthorityError::Anchor)
    }

    /// Certificate and key as one PEM text, for `mesh::identity::write_private_file`.
    #[must_use]
    pub fn to_pem(&self) -> String {
        encode_pem("CERTIFICATE", &self.certificate) + &encode_pem("PRIVATE KEY", &self.key.serialize_der())
    }

    /// Parses the output of [`Self::to_pem`], or an operator-supplied root in the same format.
    ///
    /// # Errors
    /// If the text is not a root for `domain` with its matching key.
    pub fn from_pem(text: &str, region: &RegionId, domain: &TrustDomain) -> Result<Self, AuthorityError> {
        let certificate =
            CertificateDer::from_pem_slice(text.as_bytes()).map_err(|_| missing_certificate_error(FILE))?;
        let ca = CaCertificate::parse(&certificate, FILE, domain)?;
        let key = parse_ca_key(text, FILE, &ca)?;
        Ok(Self {
            certificate,
            key,
            not_after: ca.not_after,
            region: region.clone(),
            domain: domain.clone(),
        })
    }
}

impl IssuingCa {
    /// Creates a region's root and first issuing certificate. The caller must store the root.
    pub fn create(region: &RegionId, domain: &TrustDomain, now: Timestamp) -> Result<(Self, RootCa), AuthorityError> {
        let root = RootCa::create(region, domain, now)?;
        Ok((root.create_issuing_ca(now)?, root))
    }
}
