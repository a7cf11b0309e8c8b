//! Decides whether a machine that has been away gets a new certificate for its old one. The old one comes in the
//! request and never passes a TLS handshake, so it opens nothing else.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::{
        CertVerifyError, PeerSide, RevocationId, SpiffeId, SystemRole, is_application_certificate, leaf_dns_name,
        system, validate_leaf_cert,
    },
    model::Timestamp,
};
use rcgen::CertificateSigningRequestParams;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use thiserror::Error;
use tracing::info;
use x509_parser::{certification_request::X509CertificationRequest, prelude::FromDer};

use crate::{
    error::RegistryApiError,
    identity::authority::parse_validity_period,
    node::context::{ApiResult, NodeContext},
    store::catalog::{CatalogState, cutoff::CredentialCutoff},
};

/// Why a machine needs a person.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
enum RejoinRefusal {
    #[error("its key is missing or damaged")]
    KeyLost,
    #[error("its certificate expired longer ago than certificates.rejoin_within")]
    TooLate,
    #[error("its certificate expired before a revocation was undone")]
    WasRevoked,
    #[error(
        "its certificate expired before the region was restored or reached feature level 12 (isthmus registry readmit \
         lets all such machines rejoin)"
    )]
    BeforeHistory,
}

/// Whether a request has a certificate in place of a token.
pub(super) fn is_certificate_chain(token: &str) -> bool {
    token.starts_with("-----BEGIN CERTIFICATE-----")
}

/// A certificate of this region that was valid at some time.
pub(super) struct ReturningMachine {
    pub(super) id: SpiffeId,
    pub(super) name: Option<Arc<str>>,
    not_before: Timestamp,
    not_after: Timestamp,
    has_key: bool,
}

impl ReturningMachine {
    /// `csr` proves the possession of the key.
    pub(super) fn verify(context: &NodeContext, pem: &str, csr: &[u8]) -> ApiResult<Self> {
        let refuse = |error: CertVerifyError| RegistryApiError::Token(error.to_string());
        let chain: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
            .map_while(Result::ok)
            .collect();
        let leaf = chain.first().filter(|leaf| !is_application_certificate(leaf));
        let (leaf, validity) = leaf
            .and_then(|leaf| Some((leaf, parse_validity_period(leaf)?)))
            .ok_or_else(|| refuse(CertVerifyError::Malformed))?;
        let id = validate_leaf_cert(leaf).map_err(refuse)?;
        if id.trust_domain() != context.trust_domain {
            return Err(refuse(CertVerifyError::WrongCa(id)));
        }
        context
            .identity
            .reverify_peer(&chain, PeerSide::Client, validity.not_after)
            .map_err(refuse)?;
        let both = x509_parser::parse_x509_certificate(leaf)
            .ok()
            .zip(X509CertificationRequest::from_der(csr).ok());
        // Parsing it this way verifies its signature.
        let has_key = CertificateSigningRequestParams::from_der(&csr.into()).is_ok()
            && both.is_some_and(|((_, leaf), (_, csr))| {
                leaf.public_key().raw == csr.certification_request_info.subject_pki.raw
            });
        Ok(Self {
            id,
            name: leaf_dns_name(leaf),
            not_before: validity.not_before,
            not_after: validity.not_after,
            has_key,
        })
    }

    /// Whether it is a proxy or a gateway outside Kubernetes. A pod's identity must end with the pod, and an operator's
    /// at its expiry.
    pub(super) fn is_proxy_or_gateway(&self, has_pods: bool) -> bool {
        let is_pod = |name: &str| {
            name.rsplit('-')
                .next()
                .is_some_and(|hash| hash.len() == 16 && hash.bytes().all(|it| it.is_ascii_hexdigit()))
        };
        match system::parse_system_role(&self.id) {
            Some(role) => role == SystemRole::Gateway && !has_pods,
            None => self.id.workload().is_some() && self.name.as_deref().is_some_and(|name| !has_pods || !is_pod(name)),
        }
    }

    /// Fails if it may not return, and remembers that for `isthmus doctor`.
    pub(super) async fn admit(&self, context: &NodeContext, from: &str) -> ApiResult<()> {
        // A node that is cut off could have missed a revocation and its undoing.
        context.replica.linearize().await?;
        super::oidc::check_self_renewal(context, &self.id, self.not_before)?;
        let state = context.replica.state();
        if let Err(refusal) = self.check(&state, context.config.rejoin_within, context.now()) {
            context
                .lockouts
                .record(&state, (self.id.clone(), self.name.clone()), from, refusal.to_string());
            return Err(RegistryApiError::Token(refusal.to_string()));
        }
        info!(target: "audit", id = %self.id, name = ?self.name, from, "rejoined with its key");
        Ok(())
    }

    fn check(&self, state: &CatalogState, period: Duration, now: Timestamp) -> Result<(), RejoinRefusal> {
        let mut revocations = RevocationId::covering(&self.id, self.name.as_deref());
        if !self.has_key {
            Err(RejoinRefusal::KeyLost)
        } else if now > self.not_after.plus(period) {
            Err(RejoinRefusal::TooLate)
        } else if revocations.any(|id| state.cutoff(CredentialCutoff::RevocationUndone(&id)) >= Some(self.not_after)) {
            Err(RejoinRefusal::WasRevoked)
        } else if state.cutoff(CredentialCutoff::HistoryBegan).unwrap_or(now) >= self.not_after
            && !state.own_history().readmits
        {
            Err(RejoinRefusal::BeforeHistory)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_proxies_and_gateways_on_machines_rejoin() {
        for (path, name, on_machines, in_kubernetes) in [
            ("ns/shop/sa/pay", Some("pay-1"), true, true),
            ("ns/shop/sa/pay", Some("pay-7d9f-0123456789abcdef"), true, false),
            ("ns/shop/sa/pay", None, false, false),
            ("ns/isthmus-system/sa/gateway", None, true, false),
            ("ns/isthmus-system/sa/operator", Some("alice"), false, false),
            ("ns/isthmus-system/sa/registry", None, false, false),
            ("ns/isthmus-system/sa/shared-proxy", None, false, false),
            ("tenant/acme/operator-read", Some("bob"), false, false),
        ] {
            let id = SpiffeId::parse(&format!("spiffe://eu/{path}")).unwrap();
            let machine = ReturningMachine {
                id,
                name: name.map(Arc::from),
                not_before: Timestamp(0),
                not_after: Timestamp(0),
                has_key: true,
            };
            assert_eq!(
                [false, true].map(|it| machine.is_proxy_or_gateway(it)),
                [on_machines, in_kubernetes],
                "{path} {name:?}"
            );
        }
    }
}
