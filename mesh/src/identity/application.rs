//! The mark of certificates whose key an application holds. They are valid between workloads, but not at a registry,
//! where they could otherwise register, watch and renew themselves.

use rustls_pki_types::CertificateDer;

/// The organizational unit in the subject of an application's certificate.
pub const APPLICATION_UNIT: &str = "isthmus-application";

#[must_use]
pub fn is_application_certificate(der: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(der).is_ok_and(|(_, certificate)| {
        let mut units = certificate.subject().iter_organizational_unit();
        units.any(|unit| unit.as_str().is_ok_and(|unit| unit == APPLICATION_UNIT))
    })
}
