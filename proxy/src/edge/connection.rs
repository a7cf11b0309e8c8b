//! What the edge knows about a client's connection before it reads a request or opens a tunnel.

use std::{net::SocketAddr, sync::Arc};

use mesh::{edge::EdgeListener, identity::SpiffeId};
use rustls_pki_types::CertificateDer;

/// A client's connection, after the PROXY protocol header and the TLS handshake.
#[derive(Clone, Debug)]
pub(crate) struct EdgeConnection {
    /// The port as the Gateway declares it. The socket may be bound to another one.
    pub(crate) port: u16,
    /// The address that the client connected to: the destination in the PROXY protocol header, or the socket's own.
    pub(crate) local: SocketAddr,
    /// The source in the PROXY protocol header, or else the socket's peer. IPv4 is never mapped into IPv6.
    pub(crate) client: SocketAddr,
    /// Whether the edge terminated TLS.
    pub(crate) is_tls: bool,
    /// The SNI, in lower case. Also set for TLS passthrough.
    pub(crate) server_name: Option<Arc<str>>,
    /// The listener that the SNI selected. `None` on a port without TLS.
    pub(crate) listener: Option<Arc<EdgeListener>>,
    /// The client's leaf certificate, if it was verified against the listener's certificate authorities.
    pub(crate) client_certificate: Option<CertificateDer<'static>>,
    /// The client's mesh identity, at an `ISTIO_MUTUAL` server.
    pub(crate) caller: Option<SpiffeId>,
}
