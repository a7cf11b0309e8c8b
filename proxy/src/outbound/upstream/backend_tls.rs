//! TLS from an ingress to endpoints without a proxy, as BackendTLSPolicies ask for it. Endpoints with a proxy always
//! get mutual TLS instead.

use std::{collections::HashMap, fmt, sync::Arc};

use mesh::{
    edge::{BackendTls, BackendTlsDecision, CertificateRef, CompiledGateway, SubjectAltName},
    model::ServiceName,
    rules::ClientTlsSettings,
};
use parking_lot::Mutex;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{self, WebPkiSupportedAlgorithms, aws_lc_rs},
    server::ParsedCertificate,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};

use crate::{alt_names::SubjectAltNames, roots};

/// The TLS client for one service port. Two are equal if they were built from the same settings.
pub(crate) struct BackendTlsClient {
    /// `None` if the policy is invalid.
    policy: Option<Arc<BackendTls>>,
    certificate: Option<CertificateRef>,
    config: Result<(ServerName<'static>, ClientConfig), String>,
}

impl BackendTlsClient {
    /// The SNI, and a configuration without ALPN. Fails if no connection may be made.
    pub(super) fn config(&self) -> Result<(ServerName<'static>, ClientConfig), String> {
        self.config.clone()
    }
}

impl PartialEq for BackendTlsClient {
    fn eq(&self, other: &Self) -> bool {
        self.policy == other.policy && self.certificate == other.certificate
    }
}

impl Eq for BackendTlsClient {}

impl fmt::Debug for BackendTlsClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BackendTlsClient").field(&self.policy).finish()
    }
}

/// The TLS clients of the service ports that routes have been built for. A sidecar's table has no Gateway and stays empty.
/// The lock is a leaf.
#[derive(Default)]
pub(crate) struct BackendTlsTable(Mutex<BackendTlsState>);

#[derive(Default)]
struct BackendTlsState {
    /// The Gateway, and the source of its client certificate.
    source: Option<(Arc<CompiledGateway>, Arc<dyn ResolvesClientCert>)>,
    /// At most one entry for each port of the view's services. `None` if the port has no policy.
    clients: HashMap<(ServiceName, u16), Option<Arc<BackendTlsClient>>>,
}

impl BackendTlsTable {
    /// Returns `None` if the port has no policy.
    pub(crate) fn lookup(&self, service: &ServiceName, port: u16) -> Option<Arc<BackendTlsClient>> {
        let BackendTlsState { source, clients } = &mut *self.0.lock();
        let (gateway, identity) = source.as_ref()?;
        let build = || {
            let (policy, config) = match gateway.backend_tls(service, port) {
                BackendTlsDecision::Plain => return None,
                BackendTlsDecision::Tls(policy) => (Some(Arc::clone(policy)), build_config(policy, identity)),
                BackendTlsDecision::Invalid => {
                    let error = "its BackendTLSPolicy or the Gateway's client certificate has an invalid reference";
                    (None, Err(error.to_owned()))
                }
            };
            Some(Arc::new(BackendTlsClient {
                policy,
                certificate: gateway.backend_certificate().cloned(),
                config,
            }))
        };
        clients.entry((service.clone(), port)).or_insert_with(build).clone()
    }

    /// Follows a new version of the Gateway. Returns whether routes must be rebuilt.
    pub(crate) fn update(&self, gateway: &Arc<CompiledGateway>, identity: Arc<dyn ResolvesClientCert>) -> bool {
        let (mut state, mut is_changed) = (self.0.lock(), false);
        state.source = Some((Arc::clone(gateway), identity));
        state.clients.retain(|(service, port), client| {
            let is_current = match (gateway.backend_tls(service, *port), client.as_deref()) {
                (BackendTlsDecision::Plain, client) => client.is_none(),
                (_, None) => false,
                (BackendTlsDecision::Invalid, Some(client)) => client.policy.is_none(),
                (BackendTlsDecision::Tls(policy), Some(client)) => {
                    client.policy.as_ref() == Some(policy)
                        && client.certificate.as_ref() == gateway.backend_certificate()
                }
            };
            // A route may have been built from a newer view than the Gateway's, so dropping its entry rebuilds too.
            let is_kept = is_current && gateway.view().service(service).is_some();
            is_changed |= !is_kept;
            is_kept
        });
        is_changed
    }
}

fn build_config(
    policy: &BackendTls,
    identity: &Arc<dyn ResolvesClientCert>,
) -> Result<(ServerName<'static>, ClientConfig), String> {
    let name = ServerName::try_from(policy.hostname.to_string()).map_err(|error| error.to_string())?;
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = BackendVerifier::new(policy, provider.signature_verification_algorithms)?;
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.dangerous();
    let builder = builder.with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = builder.with_client_cert_resolver(Arc::clone(identity));
    // A resumed session would keep a client certificate that has been replaced.
    config.resumption = Resumption::disabled();
    Ok((name, config))
}

/// Makes `config` verify a DestinationRule's `subjectAltNames`. Fails if the rule needs an unsupported protection.
pub(crate) fn apply_rule_verification(config: &mut ClientConfig, tls: &ClientTlsSettings) -> Result<(), String> {
    if tls.credential.is_some() {
        return Err("tls.credentialName of its DestinationRule needs a sidecar or a gateway".to_owned());
    }
    let file = tls.roots.as_deref();
    apply_verification_with(config, tls, || {
        file.map_or_else(roots::load_system_certificates, roots::load_file_certificates)
    })
}

pub(super) fn apply_verification_with(
    config: &mut ClientConfig,
    tls: &ClientTlsSettings,
    load_roots: impl FnOnce() -> Result<Vec<CertificateDer<'static>>, String>,
) -> Result<(), String> {
    if let Some(field) = tls.unsupported {
        return Err(format!("tls.{field} of its DestinationRule is not supported"));
    }
    if tls.subject_alt_names.is_empty() {
        return Ok(());
    }
    let trusted = load_roots()?;
    let names = tls.subject_alt_names.iter().map(|name| match name.contains("://") {
        true => SubjectAltName::Uri(name.clone()),
        false => SubjectAltName::Dns(name.clone()),
    });
    config.dangerous().set_certificate_verifier(Arc::new(BackendVerifier {
        roots: roots::ServerVerifier::new(trusted),
        subject_alt_names: names.collect(),
        algorithms: aws_lc_rs::default_provider().signature_verification_algorithms,
    }));
    Ok(())
}

/// Verifies a backend's chain, and then either its host name or the policy's `subjectAltNames`.
#[derive(Debug)]
struct BackendVerifier {
    roots: roots::ServerVerifier,
    subject_alt_names: Vec<SubjectAltName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl BackendVerifier {
    fn new(policy: &BackendTls, algorithms: WebPkiSupportedAlgorithms) -> Result<Self, String> {
        let trusted = match &policy.authorities[..] {
            [] => roots::load_system_certificates()?,
            listed => listed
                .iter()
                .flat_map(|pem| CertificateDer::pem_slice_iter(pem.as_bytes()).flatten())
                .collect(),
        };
        Ok(Self {
            roots: roots::ServerVerifier::new(trusted),
            subject_alt_names: policy.subject_alt_names.clone(),
            algorithms,
        })
    }

    fn has_listed_name(&self, der: &CertificateDer<'_>, parsed: &ParsedCertificate<'_>) -> bool {
        let names = SubjectAltNames::parse(der);
        self.subject_alt_names.iter().any(|listed| match listed {
            SubjectAltName::Uri(uri) => names.has_uri(uri),
            // A wildcard is no server name, and matches only itself.
            SubjectAltName::Dns(name) => match ServerName::try_from(&**name) {
                Ok(name) => verify_server_name(parsed, &name).is_ok(),
                Err(_) => names.has_dns_name(name),
            },
        })
    }
}

impl ServerCertVerifier for BackendVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = self.roots.verify_chain(leaf, intermediates, now)?;
        if self.subject_alt_names.is_empty() {
            verify_server_name(&parsed, server_name)?;
        } else if !self.has_listed_name(leaf, &parsed) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;

    const URI: &str = "spiffe://shop.example/pay";

    /// A self-signed certificate for `pay.example` and [`URI`].
    fn issue_certificate() -> rcgen::Certificate {
        let mut params = CertificateParams::new(["pay.example".to_owned()]).unwrap();
        params.subject_alt_names.push(SanType::URI(URI.try_into().unwrap()));
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    #[test]
    fn backend_needs_a_trusted_chain_and_a_listed_name() {
        let (own, other) = (issue_certificate(), issue_certificate());
        let (dns, uri) = (
            |it: &str| SubjectAltName::Dns(it.into()),
            |it: &str| SubjectAltName::Uri(it.into()),
        );
        for (authority, hostname, subject_alt_names, is_valid) in [
            (&own, "pay.example", vec![], true),
            (&own, "cart.example", vec![], false),
            (&other, "pay.example", vec![], false),
            (&own, "cart.example", vec![dns("other.example"), uri(URI)], true),
            (&own, "cart.example", vec![dns("pay.example")], true),
            (&own, "pay.example", vec![uri("spiffe://shop.example/cart")], false),
            (&other, "pay.example", vec![uri(URI)], false),
        ] {
            let policy = BackendTls {
                hostname: hostname.into(),
                authorities: vec![authority.pem().into()],
                subject_alt_names,
            };
            let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
            let verifier = BackendVerifier::new(&policy, algorithms).unwrap();
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_800_000_000));
            let verified = verifier.verify_server_cert(own.der(), &[], &hostname.try_into().unwrap(), &[], now);
            assert_eq!(verified.is_ok(), is_valid, "{policy:?}");
        }
    }
}
