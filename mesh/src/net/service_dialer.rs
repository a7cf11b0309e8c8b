//! Lets a proxy's own clients reach a service that requires mutual TLS: an authorization provider, a trace collector or
//! a token issuer. They start before the outbound proxy, which plugs itself in here.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

use super::dial::{DialError, dial_tcp};

/// A connection of any kind.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for T {}

/// What a client will send on its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientProtocol {
    Http,
    Tls,
}

impl ClientProtocol {
    #[must_use]
    pub fn for_uri(uri: &http::Uri) -> Self {
        if super::http_client::is_https(uri) {
            Self::Tls
        } else {
            Self::Http
        }
    }
}

/// Opens connections through the mesh.
pub trait MeshConnector: Send + Sync {
    /// Returns `None` unless `host:port` is a service that has proxies.
    fn connect<'a>(&'a self, target: &'a str, protocol: ClientProtocol) -> BoxFuture<'a, Option<Box<dyn ByteStream>>>;
}

/// Connects through the mesh where it can, and otherwise directly. Clones share the connector.
#[derive(Clone, Default)]
pub struct ServiceDialer(Arc<OnceLock<Box<dyn MeshConnector>>>);

impl ServiceDialer {
    /// Only the first call has an effect.
    pub fn set_connector(&self, connector: impl MeshConnector + 'static) {
        self.0.get_or_init(|| Box::new(connector));
    }

    pub(super) async fn dial_in_mesh(&self, target: &str, protocol: ClientProtocol) -> Option<Box<dyn ByteStream>> {
        self.0.get()?.connect(target, protocol).await
    }

    pub async fn dial(
        &self,
        target: &str,
        protocol: ClientProtocol,
        timeout: Duration,
    ) -> Result<Box<dyn ByteStream>, DialError> {
        match self.dial_in_mesh(target, protocol).await {
            Some(stream) => Ok(stream),
            None => Ok(Box::new(dial_tcp(target, timeout).await?)),
        }
    }
}
