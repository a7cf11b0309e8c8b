//! Connects to an endpoint without a proxy, in plain text or with ordinary TLS. Route planning has already excluded
//! such endpoints wherever mutual TLS is required, except for a Gateway's `ISTIO_MUTUAL` servers.

pub(super) mod bridge;

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use mesh::{
    identity::{Alpn, ExpectedPeer, LocalIdentity, peer_spiffe_id},
    model::{Endpoint, Namespace, Protocol, ServiceName},
    net::dial::{DialError, dial_address},
    rules::{ClientTlsSettings, TrafficPolicy},
    runtime::clock,
};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::{net::TcpStream, time::Instant};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    backend_tls::{BackendTlsClient, apply_rule_verification},
    client_credentials::ClientCredentials,
};
use crate::{http::tunnel::TunnelTransport, roots};

/// A full cache of TLS configurations is cleared.
const TLS_CONFIGS_MAX: usize = 64;
/// After this time a CA file is read again, so that it can be rotated.
const TLS_CONFIG_AGE_MAX: Duration = Duration::from_secs(60);

/// The application behind one service port of an endpoint without a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DirectUpstream {
    address: SocketAddr,
    tls: Option<Box<ClientTlsSettings>>,
    /// An ingress's BackendTLSPolicy, which replaces `tls`.
    policy: Option<Arc<BackendTlsClient>>,
    /// If set, the server must have a mesh identity in this namespace, whatever `policy` says.
    mesh_namespace: Option<Namespace>,
    protocol: Protocol,
}

impl DirectUpstream {
    /// Returns `None` if the endpoint has a proxy, or does not serve the port.
    pub(crate) fn for_endpoint(endpoint: &Endpoint, port: u16, protocol: Protocol) -> Option<Self> {
        let target = endpoint.direct_target()?;
        Some(Self {
            address: SocketAddr::new(endpoint.address, target.port(port)?),
            tls: target.tls.as_ref().map(|tls| {
                Box::new(ClientTlsSettings {
                    server_name: Some(tls.server_name.clone()),
                    roots: tls.roots.clone(),
                    ..ClientTlsSettings::default()
                })
            }),
            policy: None,
            mesh_namespace: None,
            protocol,
        })
    }

    pub(crate) fn with_policy(self, policy: Option<Arc<BackendTlsClient>>) -> Self {
        Self { policy, ..self }
    }

    /// Uses a DestinationRule's TLS unless the endpoint has its own. `ISTIO_MUTUAL` replaces that too.
    pub(crate) fn with_rule(mut self, service: &ServiceName, rule: Option<&TrafficPolicy>) -> Self {
        if let Some(mut tls) = rule.and_then(|rule| rule.tls.clone())
            && (self.tls.is_none() || tls.uses_mesh_identity)
        {
            self.mesh_namespace = tls.uses_mesh_identity.then(|| service.namespace().clone());
            tls.server_name
                .get_or_insert_with(|| format!("{service}.svc.cluster.local").into());
            // A service's owner must not choose among the private keys of its clients.
            if tls.client.is_some() {
                tls.unsupported = Some("clientCertificate");
            }
            self.tls = Some(Box::new(tls));
        }
        self
    }

    /// `timeout` applies to TCP and to the TLS handshake.
    pub(crate) async fn connect(
        &self,
        configs: &DirectTlsConfigs,
        timeout: Duration,
    ) -> Result<TunnelTransport, DialError> {
        let tcp = dial_address(self.address, timeout).await?;
        if let Some(tls) = self.tls.as_deref()
            && (tls.uses_mesh_identity || tls.credential.is_some() && self.policy.is_none())
        {
            let handshake = tokio::time::timeout(timeout, Box::pin(self.authenticate(configs, tls, tcp))).await;
            let handshake = handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            return handshake
                .map(TunnelTransport::Tls)
                .map_err(|source| DialError::Connect {
                    target: format!("{} with TLS", self.address),
                    source,
                });
        }
        let tls = match (&self.policy, &self.tls) {
            (Some(policy), _) => policy.config().map(|(name, mut config)| {
                config.alpn_protocols = list_alpn_protocols(self.protocol);
                (name, Arc::new(config))
            }),
            (None, Some(tls)) => ServerName::try_from(tls.server_name.as_deref().unwrap_or_default().to_owned())
                .map_err(|error| error.to_string())
                .and_then(|name| Ok((name, configs.get(tls, self.protocol)?))),
            (None, None) => return Ok(TunnelTransport::Plain(tcp)),
        };
        let failure = |name: &str, source| DialError::Connect {
            target: format!("{} with TLS{name}", self.address),
            source,
        };
        let (name, config) = tls.map_err(|error| failure("", io::Error::other(error)))?;
        let handshake = Box::pin(TlsConnector::from(config).connect(name.clone(), tcp));
        let handshake = tokio::time::timeout(timeout, handshake).await;
        let handshake = handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream = handshake.map_err(|source| failure(&format!(" as {}", name.to_str()), source))?;
        Ok(TunnelTransport::Tls(stream))
    }

    /// Runs a handshake with the rule's Secret, or else with the workload's mesh identity.
    async fn authenticate(
        &self,
        configs: &DirectTlsConfigs,
        tls: &ClientTlsSettings,
        tcp: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        if let Some((credential, secrets)) = tls.credential.as_deref().zip(configs.credentials.as_ref()) {
            return secrets
                .connect(tcp, (tls, credential), list_alpn_protocols(self.protocol))
                .await;
        }
        let (Some(identity), Some(namespace)) = (&configs.identity, &self.mesh_namespace) else {
            return Err(io::Error::other(
                "the tls of its DestinationRule needs a sidecar or a gateway",
            ));
        };
        let config = identity.client_config(
            &ExpectedPeer::TrustDomain(identity.trust_domain()),
            select_alpn(self.protocol),
        );
        let name = tls.server_name.as_deref().unwrap_or_default().to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config).connect(name, tcp).await?;
        let server = peer_spiffe_id(stream.get_ref().1).map_err(io::Error::other)?;
        match server.and_then(|id| id.workload()) {
            Some((found, _)) if found == *namespace => Ok(stream),
            _ => Err(io::Error::other(format!("the server is not a workload in {namespace}"))),
        }
    }
}

pub(crate) fn list_alpn_protocols(protocol: Protocol) -> Vec<Vec<u8>> {
    select_alpn(protocol).iter().map(|token| token.to_vec()).collect()
}

fn select_alpn(protocol: Protocol) -> Alpn {
    match protocol {
        Protocol::Tcp => &[],
        Protocol::Http => &[b"http/1.1"],
        Protocol::Http2 | Protocol::Grpc => &[b"h2"],
    }
}

/// The settings without their server name, and the protocol to offer.
type TlsConfigKey = (ClientTlsSettings, Protocol);

/// Caches the TLS configurations for endpoints without a proxy. The lock is a leaf.
#[derive(Default)]
pub(crate) struct DirectTlsConfigs {
    cached: Mutex<HashMap<TlsConfigKey, (Instant, Arc<ClientConfig>)>>,
    identity: Option<LocalIdentity>,
    /// Also for external hosts. `None` in the shared proxy.
    pub(crate) credentials: Option<ClientCredentials>,
}

impl DirectTlsConfigs {
    pub(crate) fn new(identity: LocalIdentity, credentials: Option<ClientCredentials>) -> Self {
        Self {
            cached: Mutex::default(),
            identity: Some(identity),
            credentials,
        }
    }

    fn get(&self, tls: &ClientTlsSettings, protocol: Protocol) -> Result<Arc<ClientConfig>, String> {
        let mut key = (tls.clone(), protocol);
        key.0.server_name = None;
        let cached = self.cached.lock().get(&key).cloned();
        if let Some((_, config)) = cached.filter(|(built_at, _)| built_at.elapsed() < TLS_CONFIG_AGE_MAX) {
            return Ok(config);
        }
        let mut config = roots::client_config_builder(tls.roots.as_deref())?.with_no_client_auth();
        apply_rule_verification(&mut config, tls)?;
        config.alpn_protocols = list_alpn_protocols(protocol);
        let (config, mut configs) = (Arc::new(config), self.cached.lock());
        if configs.len() >= TLS_CONFIGS_MAX {
            configs.clear();
        }
        configs.insert(key, (clock::now(), Arc::clone(&config)));
        Ok(config)
    }
}
