//! Handshakes between a real client and the terminator, over an in-memory connection.

use std::collections::BTreeMap;

use futures_util::StreamExt;
use mesh::edge::{CaCertificates, ClientCertificateMode, NamespacedName};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{CipherSuite, ClientConfig, HandshakeKind, RootCertStore, crypto::CryptoProvider, version};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::watch,
};
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::WatchStream;

use super::*;
use crate::edge::certificates::{CertificateLoader, CertificateStore, SecretData, SecretSource, SecretUpdates};

struct TestAuthority(CertifiedIssuer<'static, KeyPair>);

impl TestAuthority {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, host: &str) -> SecretData {
        let (params, key) = (
            CertificateParams::new([host.to_owned()]).unwrap(),
            KeyPair::generate().unwrap(),
        );
        let certificate = params.signed_by(&key, &self.0).unwrap();
        let entries = [("tls.crt", certificate.pem()), ("tls.key", key.serialize_pem())];
        entries.map(|(key, pem)| (key.to_owned(), pem.into_bytes())).into()
    }

    /// A client that trusts this CA, and presents `own`.
    fn client(&self, own: Option<&SecretData>) -> TlsConnector {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&CRYPTO_PROVIDER));
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let builder = builder.with_root_certificates(roots);
        let config = match own {
            Some(own) => {
                let key = PrivateKeyDer::from_pem_slice(&own["tls.key"]).unwrap();
                builder.with_client_auth_cert(vec![leaf_of(own)], key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        Arc::new(config).into()
    }
}

fn leaf_of(secret: &SecretData) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(&secret["tls.crt"]).unwrap()
}

fn secret_name(name: &str) -> NamespacedName {
    NamespacedName::new("shop".parse().unwrap(), name)
}

struct TestSecrets(BTreeMap<&'static str, watch::Sender<Option<SecretData>>>);

impl SecretSource for TestSecrets {
    fn watch(&self, _namespace: &str, name: &str) -> SecretUpdates {
        WatchStream::new(self.0[name].subscribe()).boxed()
    }
}

/// A listener with the certificates `one` and `two`. The Secret `ca` is watched too. All are absent at first.
struct TestListener {
    secrets: Arc<TestSecrets>,
    store: CertificateStore,
    loader: CertificateLoader,
    terminator: TlsTerminator,
    certificates: [CertificateRef; 2],
    validation: Option<Arc<ClientValidation>>,
}

struct CompletedHandshake {
    server: CertificateDer<'static>,
    client: Option<CertificateDer<'static>>,
    is_resumed: bool,
    suite: CipherSuite,
}

impl TestListener {
    fn new() -> Self {
        let senders = ["one", "two", "ca"].map(|name| (name, watch::Sender::new(None)));
        let (secrets, store) = (Arc::new(TestSecrets(senders.into())), CertificateStore::default());
        let mut loader = CertificateLoader::new(store.clone(), Arc::<TestSecrets>::clone(&secrets));
        let certificates = ["one", "two"].map(|name| CertificateRef::Secret(secret_name(name)));
        loader.watch_only(&certificates, &[CaCertificates::Secret(secret_name("ca"))]);
        Self {
            secrets,
            store,
            loader,
            terminator: TlsTerminator::new(),
            certificates,
            validation: None,
        }
    }

    async fn put(&mut self, name: &str, data: Option<&SecretData>) {
        self.secrets.0[name].send_replace(data.cloned());
        self.loader.load_next().await.unwrap();
    }

    fn verify_clients(&mut self, mode: ClientCertificateMode, names: &[&str]) {
        self.validation = Some(Arc::new(ClientValidation {
            mode,
            authorities: vec![CaCertificates::Secret(secret_name("ca"))],
            subject_alt_names: names.iter().map(|name| (*name).into()).collect(),
        }));
    }

    async fn connect(&self, client: &TlsConnector, host: &'static str) -> Option<CompletedHandshake> {
        let requirements = ClientRequirements {
            validation: self.validation.clone(),
            requires_tls13: false,
        };
        let loaded = self.store.snapshot();
        let prepared = self
            .terminator
            .prepare(&loaded, &self.certificates, requirements, ALPN_HTTP)?;
        let (near, far) = tokio::io::duplex(64 * 1024);
        let (connected, accepted) = tokio::join!(client.connect(host.try_into().unwrap(), near), prepared.accept(far));
        let (mut connected, (mut accepted, verified)) = (connected.ok()?, accepted.ok()?);
        // The client receives its ticket with the first data.
        accepted.write_u8(1).await.unwrap();
        connected.read_u8().await.unwrap();
        let session = connected.get_ref().1;
        Some(CompletedHandshake {
            server: session.peer_certificates().unwrap()[0].clone(),
            client: verified,
            is_resumed: session.handshake_kind() == Some(HandshakeKind::Resumed),
            suite: session.negotiated_cipher_suite().unwrap().suite(),
        })
    }
}

#[tokio::test]
async fn certificates_are_chosen_by_sni_and_follow_their_secrets() {
    let (ca, mut listener) = (TestAuthority::new("servers"), TestListener::new());
    let (one, two, renewed) = (
        ca.issue("one.example"),
        ca.issue("two.example"),
        ca.issue("two.example"),
    );
    let presented = async |listener: &TestListener, host| Some(listener.connect(&ca.client(None), host).await?.server);
    listener.put("one", Some(&one)).await;
    listener.put("two", Some(&two)).await;
    assert_eq!(presented(&listener, "one.example").await, Some(leaf_of(&one)));
    assert_eq!(presented(&listener, "two.example").await, Some(leaf_of(&two)));

    let mut half_written = two.clone();
    half_written.insert("tls.crt".to_owned(), renewed["tls.crt"].clone());
    listener.put("two", Some(&half_written)).await;
    assert_eq!(presented(&listener, "two.example").await, Some(leaf_of(&two)));
    let mut metrics = String::new();
    listener.store.render_metrics(&mut metrics);
    assert!(metrics.contains("valid{certificate=\"shop/one\"} 1\n"), "{metrics}");
    assert!(metrics.contains("valid{certificate=\"shop/two\"} 0\n"), "{metrics}");

    listener.put("two", Some(&renewed)).await;
    assert_eq!(presented(&listener, "two.example").await, Some(leaf_of(&renewed)));
    listener.put("two", None).await;
    assert_eq!(presented(&listener, "two.example").await, None);
}

#[tokio::test]
async fn client_certificates_are_verified_by_mode_and_name() {
    use ClientCertificateMode::{InsecureFallback, Optional, Required};
    let (ca, mut listener) = (TestAuthority::new("trusted"), TestListener::new());
    let (valid, misnamed) = (ca.issue("partner.example"), ca.issue("other.example"));
    let foreign = TestAuthority::new("foreign").issue("partner.example");
    listener.put("one", Some(&ca.issue("one.example"))).await;
    listener.verify_clients(Optional, &[]);
    assert!(
        listener.connect(&ca.client(None), "one.example").await.is_none(),
        "the CA is not loaded"
    );

    listener
        .put("ca", Some(&[("ca.crt".to_owned(), ca.0.pem().into_bytes())].into()))
        .await;
    // For each client: whether it is verified, or `None` if it is refused.
    for (mode, expected) in [
        (Required, [Some(true), None, None, None]),
        (Optional, [Some(true), None, None, Some(false)]),
        (InsecureFallback, [Some(true), Some(false), Some(false), Some(false)]),
    ] {
        listener.verify_clients(mode, &["partner.example"]);
        let mut verified = Vec::new();
        for own in [Some(&valid), Some(&misnamed), Some(&foreign), None] {
            let completed = listener.connect(&ca.client(own), "one.example").await;
            verified.push(completed.map(|completed| completed.client.is_some()));
        }
        assert_eq!(verified, expected, "{mode:?}");
    }
}

#[tokio::test]
async fn a_ticket_resumes_a_session_but_never_skips_client_verification() {
    let (ca, mut listener) = (TestAuthority::new("trusted"), TestListener::new());
    listener.put("one", Some(&ca.issue("one.example"))).await;
    let client = ca.client(None);
    assert!(!listener.connect(&client, "one.example").await.unwrap().is_resumed);
    listener
        .put("ca", Some(&[("ca.crt".to_owned(), ca.0.pem().into_bytes())].into()))
        .await;
    assert!(listener.connect(&client, "one.example").await.unwrap().is_resumed);
    listener.verify_clients(ClientCertificateMode::Required, &[]);
    assert!(listener.connect(&client, "one.example").await.is_none());
}

#[tokio::test]
async fn cipher_suite_follows_the_order_of_the_server() {
    let (ca, mut listener) = (TestAuthority::new("servers"), TestListener::new());
    listener.put("one", Some(&ca.issue("one.example"))).await;
    let mut provider = CryptoProvider::clone(&CRYPTO_PROVIDER);
    provider.cipher_suites.reverse();
    for (version, expected) in [
        (&version::TLS13, CipherSuite::TLS13_AES_128_GCM_SHA256),
        (&version::TLS12, CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
    ] {
        let mut roots = RootCertStore::empty();
        roots.add(ca.0.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(provider.clone()));
        let builder = builder.with_protocol_versions(&[version]).unwrap();
        let client: TlsConnector = Arc::new(builder.with_root_certificates(roots).with_no_client_auth()).into();
        assert_eq!(listener.connect(&client, "one.example").await.unwrap().suite, expected);
    }
}
