//! Adapts SVID verification to rustls, for both clients and servers.

use std::sync::Arc;

use rustls::{
    DistinguishedName, Error,
    client::danger::{ServerCertVerified, ServerCertVerifier},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{ClientAuth, ExpectedPeer};
use crate::identity::{PeerSide, signature_methods, verify::TrustStore};

/// A rustls certificate verifier that applies the SPIFFE rules.
#[derive(Debug)]
pub(super) struct SpiffeVerifier {
    pub(super) trust: Arc<TrustStore>,
    /// With `None`, any valid SVID is accepted and the caller authorizes it.
    pub(super) expect: Option<ExpectedPeer>,
    pub(super) client_auth: ClientAuth,
    pub(super) refuses_revoked: bool,
}

impl SpiffeVerifier {
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: PeerSide,
        now: UnixTime,
    ) -> Result<(), Error> {
        let id = self.trust.verify(leaf, intermediates, side, now)?;
        if self.refuses_revoked {
            self.trust.check_not_revoked(&id, leaf)?;
        }
        self.expect.as_ref().map_or(Ok(()), |expect| Ok(expect.check(&id)?))
    }
}

impl ServerCertVerifier for SpiffeVerifier {
    /// Ignores the server name, because an SVID identifies a workload and not a host.
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, intermediates, PeerSide::Server, now)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for SpiffeVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.client_auth == ClientAuth::Required
    }

    /// Sends no CA hints, which would reveal this region's peers to unauthenticated clients.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, intermediates, PeerSide::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}
