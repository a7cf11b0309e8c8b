//! Why a chain from an external CA is rejected.

use mesh::{model::Timestamp, rules::expiry::format_time};
use thiserror::Error;
use x509_parser::certificate::X509Certificate;

use crate::identity::authority::AuthorityError;

#[derive(Debug, Error)]
pub(crate) enum ChainError {
    #[error("{0} has no PEM certificate; convert DER with `openssl x509`, or PKCS#7 with `openssl pkcs7 -print_certs`")]
    NoCertificate(&'static str),
    #[error("{0} has a truncated or malformed certificate; save it again")]
    Malformed(&'static str),
    #[error("{0} has more than {1} certificates; give only those from the region's certificate to its root")]
    TooMany(&'static str, usize),
    #[error("no signing request is pending; create one with `isthmus ca request`")]
    NoRequest,
    #[error("chain has no certificate for this region's key; sign the request that `isthmus ca request` prints")]
    WrongKey,
    #[error("chain is in the wrong order; put the region's certificate first")]
    Order,
    #[error("chain is already imported; to renew it, sign the request that `isthmus ca request` prints")]
    Unchanged,
    #[error("certificate {subject:?} {problem}")]
    Certificate { subject: String, problem: String },
    #[error(
        "chain expires at {}, too soon for the rotation and two workload lifetimes; it must last until {}",
        format_time(*.not_after),
        format_time(*.needed)
    )]
    TooShort { not_after: Timestamp, needed: Timestamp },
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error("cannot use the issuing key")]
    Key(#[from] rcgen::Error),
}

impl ChainError {
    pub(super) fn in_certificate(certificate: &X509Certificate<'_>, problem: impl Into<String>) -> Self {
        Self::Certificate {
            subject: certificate.subject().to_string(),
            problem: problem.into(),
        }
    }
}
