use rustls::{CommonState, Error, HandshakeKind, ProtocolVersion};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::{
    identity::{
        self, ALPN_H2, ALPN_HTTP_CLIENT, ALPN_NONE, ALPN_TCP_CLIENT, BootstrapTrust, CertVerifyError, IdentityError,
        LocalIdentity, PeerSide, SpiffeId,
        system::SystemRole,
        testing::{TestCa, leaf_params},
    },
    model::RegionId,
};

const PAY: &str = "spiffe://eu/ns/shop/sa/pay";
const CART: &str = "spiffe://us/ns/shop/sa/cart";

fn parse_spiffe_id(text: &str) -> SpiffeId {
    SpiffeId::parse(text).unwrap()
}

/// What one side of a handshake negotiated.
#[derive(Debug)]
struct HandshakeInfo {
    kind: HandshakeKind,
    version: ProtocolVersion,
    alpn: Option<Vec<u8>>,
    group: String,
    leaf: Option<Vec<u8>>,
    peer: Result<Option<SpiffeId>, CertVerifyError>,
}

impl HandshakeInfo {
    fn from_state(state: &CommonState) -> Self {
        Self {
            kind: state.handshake_kind().unwrap(),
            version: state.protocol_version().unwrap(),
            alpn: state.alpn_protocol().map(<[u8]>::to_vec),
            group: format!("{:?}", state.negotiated_key_exchange_group().map(|group| group.name())),
            leaf: state.peer_certificates().map(|chain| chain[0].to_vec()),
            peer: identity::peer_spiffe_id(state),
        }
    }
}

fn error_message(error: &std::io::Error) -> String {
    let inner = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
    inner
        .and_then(CertVerifyError::from_tls_error)
        .map_or_else(|| error.to_string(), ToString::to_string)
}

/// Runs a handshake and sends one byte, so that both sides see the outcome.
async fn run_handshake(
    server_config: Arc<rustls::ServerConfig>,
    client_config: Arc<rustls::ClientConfig>,
) -> (Result<HandshakeInfo, String>, Result<HandshakeInfo, String>) {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let accept = async {
        let mut tls = TlsAcceptor::from(server_config).accept(far).await?;
        tls.write_all(b"!").await?;
        tls.flush().await?;
        Ok::<_, std::io::Error>(HandshakeInfo::from_state(tls.get_ref().1))
    };
    let connect = async {
        let name = ServerName::try_from("server.test").unwrap();
        let mut tls = TlsConnector::from(client_config).connect(name, near).await?;
        let mut byte = [0];
        tls.read_exact(&mut byte).await?;
        Ok::<_, std::io::Error>(HandshakeInfo::from_state(tls.get_ref().1))
    };
    let (accepted, connected) = tokio::join!(accept, connect);
    (
        accepted.map_err(|error| error_message(&error)),
        connected.map_err(|error| error_message(&error)),
    )
}

async fn mutual_handshake(
    server: &LocalIdentity,
    client: &LocalIdentity,
    expect: &ExpectedPeer,
) -> (Result<HandshakeInfo, String>, Result<HandshakeInfo, String>) {
    run_handshake(
        server.server_config(ClientAuth::Required, ALPN_H2),
        client.client_config(expect, ALPN_HTTP_CLIENT),
    )
    .await
}

#[tokio::test]
async fn federated_domains_authenticate_each_other() {
    let (eu, us) = (TestCa::new("eu"), TestCa::new("us"));
    let (server, client) = (eu.identity(PAY, &[&us]), us.identity(CART, &[&eu]));
    for expect in [
        ExpectedPeer::id(parse_spiffe_id(PAY)),
        ExpectedPeer::TrustDomain(server.trust_domain()),
    ] {
        let (accepted, connected) = mutual_handshake(&server, &client, &expect).await;
        let (accepted, connected) = (accepted.unwrap(), connected.unwrap());
        assert_eq!(
            (accepted.peer, connected.peer),
            (Ok(Some(parse_spiffe_id(CART))), Ok(Some(parse_spiffe_id(PAY))))
        );
        assert_eq!(accepted.version, ProtocolVersion::TLSv1_3);
        assert!(accepted.group.contains("X25519MLKEM768"), "{}", accepted.group);
        assert_eq!(
            accepted.alpn.as_deref(),
            Some(b"h2".as_slice()),
            "inbound chooses h2 of Istio's tokens"
        );
    }
}

#[tokio::test]
async fn unexpected_peer_is_rejected_with_its_id() {
    let (eu, us) = (TestCa::new("eu"), TestCa::new("us"));
    let server = eu.identity(PAY, &[&us]);
    let client = us.identity(CART, &[&eu]);
    for (expect, part) in [
        (
            ExpectedPeer::id(parse_spiffe_id("spiffe://eu/ns/shop/sa/other")),
            "peer is spiffe://eu/ns/shop/sa/pay, not",
        ),
        (
            ExpectedPeer::Ids(Arc::default()),
            "list of accepted identities is empty",
        ),
        (
            ExpectedPeer::TrustDomain(client.trust_domain()),
            "not a member of trust domain us",
        ),
        (
            ExpectedPeer::System(SystemRole::Registry, server.trust_domain()),
            "sa/registry",
        ),
    ] {
        let (_, connected) = mutual_handshake(&server, &client, &expect).await;
        let error = connected.expect_err(part);
        assert!(error.contains(part), "{error}");
    }
    let stranger = us.identity(CART, &[]);
    let (_, connected) = mutual_handshake(&server, &stranger, &ExpectedPeer::id(parse_spiffe_id(PAY))).await;
    assert!(connected.expect_err("unknown").contains("unknown trust domain eu"));
}

#[tokio::test]
async fn invalid_client_certificates_are_rejected() {
    let (eu, us) = (TestCa::new("eu"), TestCa::new("us"));
    let server = eu.identity(PAY, &[&us]);
    let expired = |ca: &TestCa| {
        let mut params = leaf_params(CART);
        params.not_before -= std::time::Duration::from_secs(7200);
        params.not_after -= std::time::Duration::from_secs(7200);
        ca.sign(&params)
    };
    let dns_only = {
        let mut params = leaf_params(CART);
        params.subject_alt_names = vec![rcgen::SanType::DnsName("cart.shop".try_into().unwrap())];
        us.sign(&params)
    };
    let signing = us.sign(&crate::identity::testing::ca_params("spiffe://us/ns/shop/sa/cart"));
    for ((certificate, key), part) in [
        (
            eu.sign(&leaf_params(CART)),
            "not signed by a CA of its own trust domain",
        ),
        (expired(&us), "expired"),
        (dns_only, "no URI name"),
        (signing, "CA certificate, which cannot be used to authenticate"),
    ] {
        let key = rustls_pki_types::PrivateKeyDer::Pkcs8(key.into());
        // `Svid` would reject this certificate, so build the client configuration by hand.
        let trust = Arc::new(TrustStore::default());
        trust.replace([eu.bundle()], None);
        let verifier = SpiffeVerifier {
            refuses_revoked: true,
            trust,
            expect: None,
            client_auth: ClientAuth::Required,
        };
        let config = rustls::ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(vec![certificate.into()], key)
            .unwrap();
        let (accepted, connected) =
            run_handshake(server.server_config(ClientAuth::Required, ALPN_NONE), Arc::new(config)).await;
        let error = accepted.expect_err(part);
        assert!(error.contains(part), "{error} should say {part}");
        assert!(connected.is_err(), "{part}");
    }
}

#[tokio::test]
async fn client_without_certificate_needs_optional_client_auth() {
    let eu = TestCa::new("eu");
    let server = eu.identity("spiffe://eu/ns/isthmus-system/sa/registry", &[]);
    let anchors = vec![eu.der()];
    let bootstrap = BootstrapTrust::new(server.trust_domain(), &RegionId::parse("eu").unwrap(), anchors).unwrap();
    let registry = ExpectedPeer::System(SystemRole::Registry, server.trust_domain());
    let try_with = |client_auth, expect: &ExpectedPeer| {
        let client = bootstrap.client_config(expect, ALPN_H2);
        let config = server.server_config(client_auth, ALPN_H2);
        run_handshake(config, client)
    };
    let (accepted, connected) = try_with(ClientAuth::Optional, &registry).await;
    assert_eq!((accepted.unwrap().peer, connected.is_ok()), (Ok(None), true));
    let (accepted, _) = try_with(ClientAuth::Required, &registry).await;
    assert!(accepted.is_err());
    let gateway = ExpectedPeer::System(SystemRole::Gateway, server.trust_domain());
    assert!(
        try_with(ClientAuth::Optional, &gateway).await.1.is_err(),
        "not the registry"
    );
    let other = BootstrapTrust::new(
        server.trust_domain(),
        &RegionId::parse("eu").unwrap(),
        vec![TestCa::new("eu").der()],
    );
    let config = other.unwrap().client_config(&registry, ALPN_H2);
    let (_, connected) = run_handshake(server.server_config(ClientAuth::Optional, ALPN_H2), config).await;
    assert!(connected.expect_err("another root").contains("not signed by"));
}

#[tokio::test]
async fn a_new_svid_is_used_by_the_next_handshake() {
    let eu = TestCa::new("eu");
    let (server, client) = (eu.identity(PAY, &[]), eu.identity("spiffe://eu/ns/shop/sa/cart", &[]));
    let expect = ExpectedPeer::id(parse_spiffe_id(PAY));
    let config = server.server_config(ClientAuth::Required, ALPN_H2);
    let next = eu.svid(PAY);
    server.replace_svid(next.clone()).unwrap();
    assert!(
        Arc::ptr_eq(&config, &server.server_config(ClientAuth::Required, ALPN_H2)),
        "no new configuration"
    );
    let (_, connected) = mutual_handshake(&server, &client, &expect).await;
    assert_eq!(connected.unwrap().leaf.as_deref(), Some(next.chain()[0].as_ref()));
    let other = server.replace_svid(eu.svid("spiffe://eu/ns/shop/sa/other"));
    assert!(matches!(other, Err(IdentityError::OtherId { .. })));
    let forged = server.replace_svid(TestCa::new("eu").svid(PAY));
    assert!(matches!(forged, Err(IdentityError::Svid(CertVerifyError::WrongCa(_)))));
}

#[tokio::test]
async fn every_handshake_verifies_the_peer() {
    let (eu, us) = (TestCa::new("eu"), TestCa::new("us"));
    let (server, client) = (eu.identity(PAY, &[&us]), us.identity(CART, &[&eu]));
    let expect = ExpectedPeer::id(parse_spiffe_id(PAY));
    let mut changed = server.changed();
    for _ in 0..2 {
        let (accepted, connected) = mutual_handshake(&server, &client, &expect).await;
        assert_eq!(accepted.unwrap().kind, HandshakeKind::Full);
        assert_eq!(connected.unwrap().kind, HandshakeKind::Full);
    }

    assert!(server.replace_bundles([eu.bundle()]));
    assert!(changed.has_changed().unwrap());
    let (accepted, _) = mutual_handshake(&server, &client, &expect).await;
    assert!(accepted.expect_err("gone").contains("unknown trust domain us"));

    assert!(server.replace_bundles([eu.bundle(), us.bundle()]));
    assert!(
        mutual_handshake(&server, &client, &expect).await.0.is_ok(),
        "and back again"
    );
    changed.mark_unchanged();
    assert!(!server.replace_bundles([us.bundle(), eu.bundle()]), "the same bundles");
    assert!(!changed.has_changed().unwrap());
}

#[test]
fn open_connection_survives_expiry_but_not_bundle_removal() {
    let (eu, us) = (TestCa::new("eu"), TestCa::new("us"));
    let server = eu.identity(PAY, &[&us]);
    let mut params = leaf_params(CART);
    params.not_before -= std::time::Duration::from_secs(7200);
    params.not_after -= std::time::Duration::from_secs(7200);
    let chain = [CertificateDer::from(us.sign(&params).0)];
    let since = crate::model::Timestamp(crate::runtime::clock::wall().0 - 5_400_000);
    let now = server.reverify_peer(&chain, PeerSide::Client, crate::runtime::clock::wall());
    assert!(matches!(now, Err(CertVerifyError::Expired(_))), "{now:?}");
    assert_eq!(server.reverify_peer(&chain, PeerSide::Client, since), Ok(()));
    server.replace_bundles([]);
    let gone = server.reverify_peer(&chain, PeerSide::Client, since);
    assert!(matches!(gone, Err(CertVerifyError::UnknownTrustDomain(_))), "{gone:?}");
}

#[tokio::test]
async fn a_client_forgets_sessions_of_a_removed_domain() {
    let (eu, us) = (TestCa::new("eu"), TestCa::new("us"));
    let (server, client) = (eu.identity(PAY, &[&us]), us.identity(CART, &[&eu]));
    let expect = ExpectedPeer::id(parse_spiffe_id(PAY));
    assert!(mutual_handshake(&server, &client, &expect).await.1.is_ok());
    assert!(client.replace_bundles([]));
    let (_, connected) = mutual_handshake(&server, &client, &expect).await;
    assert!(connected.expect_err("gone").contains("unknown trust domain eu"));
}

#[tokio::test]
async fn istio_peers_can_use_tls12_and_no_alpn() {
    let eu = TestCa::new("eu");
    let (server, client) = (eu.identity(PAY, &[]), eu.identity("spiffe://eu/ns/shop/sa/cart", &[]));
    let expect = ExpectedPeer::id(parse_spiffe_id(PAY));
    let (accepted, _) = run_handshake(
        server.server_config(ClientAuth::Required, ALPN_NONE),
        client.client_config(&expect, ALPN_TCP_CLIENT),
    )
    .await;
    assert_eq!(accepted.unwrap().alpn, None, "opaque TCP is answered without ALPN");
    let verifier = SpiffeVerifier {
        refuses_revoked: true,
        trust: Arc::new(TrustStore::default()),
        expect: None,
        client_auth: ClientAuth::Required,
    };
    verifier.trust.replace([eu.bundle()], None);
    let old = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(Arc::new(SvidResolver::new(client.svid())));
    let server_config = server.server_config(ClientAuth::Required, ALPN_NONE);
    let (accepted, _) = run_handshake(server_config, Arc::new(old)).await;
    assert_eq!(accepted.unwrap().version, ProtocolVersion::TLSv1_2);
}

#[tokio::test]
async fn client_configs_are_cached_per_peer_and_alpn() {
    let eu = TestCa::new("eu");
    let identity = eu.identity(PAY, &[]);
    let expect = |text| ExpectedPeer::id(parse_spiffe_id(text));
    let one = identity.client_config(&expect(PAY), ALPN_H2);
    assert!(Arc::ptr_eq(&one, &identity.client_config(&expect(PAY), ALPN_H2)));
    assert!(!Arc::ptr_eq(&one, &identity.client_config(&expect(CART), ALPN_H2)));
    assert!(!Arc::ptr_eq(
        &one,
        &identity.client_config(&expect(PAY), ALPN_TCP_CLIENT)
    ));
    assert!(identity.replace_bundles([TestCa::new("us").bundle()]));
    assert!(
        !Arc::ptr_eq(&one, &identity.client_config(&expect(PAY), ALPN_H2)),
        "a new generation"
    );
}

#[test]
fn local_identity_requires_its_trust_domains_bundle() {
    let (eu, us) = (TestCa::new("eu"), TestCa::new("us"));
    let missing = LocalIdentity::new(eu.svid(PAY), [us.bundle()]);
    assert!(matches!(missing, Err(IdentityError::NoBundle(_))));
    let foreign = LocalIdentity::new(eu.svid(PAY), [TestCa::new("eu").bundle()]);
    assert!(matches!(foreign, Err(IdentityError::Svid(CertVerifyError::WrongCa(_)))));
}
