//! gRPC over mesh TLS. Handlers receive the client's verified identity, and clients specify the server's expected
//! identity. When trust bundles change, both sides close connections to peers that are no longer trusted.

mod body;
mod client;
mod client_errors;
mod coalesce;
mod connection;
mod exchange;
mod handshake_queue;
mod interceptor;
mod quorum;
mod reach;
mod refusal;
mod server;

use std::{net::SocketAddr, sync::Arc};

pub use body::is_max_age_status;
pub(crate) use client::connect_patiently;
pub use client::{ChannelTimeouts, ClientCredentials, GrpcDialError, connect_any_node, connect_first_node, dial_grpc};
pub use client_errors::{CLIENT_ERRORS_HEADER, ask_for_client_errors};
pub use exchange::CallAbortHandle;
#[doc(hidden)]
pub use exchange::ConnectionRetirement;
#[doc(hidden)]
pub use handshake_queue::ServerLoad;
pub use interceptor::{AdmissionPermit, AllowAllInterceptor, CallInterceptor};
pub(crate) use quorum::find_quorum;
#[doc(hidden)]
pub use quorum::{FINDS_QUORUM_HEADER, check_quorum, prefer_quorum};
pub use reach::{ReachError, check_tcp_reachable, check_tls_reachable};
#[doc(hidden)]
pub use refusal::{RETRY_HEADER, RefusalReason, is_retryable_status};
pub use server::{GrpcServerOptions, serve_grpc};

#[doc(hidden)]
pub use crate::compat::net_grpc::*;
use crate::{
    identity::{SpiffeId, SystemRole, TrustDomain, system},
    model::Timestamp,
};

/// Maximum gRPC message size. Must be set on each generated client and server.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The client of a gRPC request, stored in the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcCaller {
    /// The verified SPIFFE ID, or `None` without a client certificate.
    pub id: Option<SpiffeId>,
    /// The name in the client's certificate: a workload ID or an operator's name. Certificates issued by older versions
    /// have none.
    pub name: Option<Arc<str>>,
    /// The client's socket address.
    pub address: SocketAddr,
}

impl GrpcCaller {
    /// Returns the request's client, or `None` if the request did not come through [`serve_grpc`].
    pub fn from_request<T>(request: &tonic::Request<T>) -> Option<&Self> {
        request.extensions().get()
    }

    /// Returns the client's system role in `domain`. `None` for workloads, unauthenticated clients and other domains.
    #[must_use]
    pub fn role(&self, domain: &TrustDomain) -> Option<SystemRole> {
        let id = self.id.as_ref().filter(|id| id.trust_domain() == *domain)?;
        system::parse_system_role(id)
    }
}

/// When the client's certificate expires, in the extensions of each request. A connection can outlive its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateExpiry(pub Timestamp);

/// When the client's certificate became valid, in the extensions of each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateStart(pub Timestamp);

impl CertificateExpiry {
    /// Returns when the request's client certificate expires, or `None` if there is none.
    pub fn from_request<T>(request: &tonic::Request<T>) -> Option<Timestamp> {
        request.extensions().get::<Self>().map(|expiry| expiry.0)
    }
}

#[cfg(test)]
mod tests;
