//! Protocol code shared by inbound and outbound: HTTP/1, HTTP/2, the proxy-to-proxy mux protocol, request/response
//! exchange and hop-by-hop header handling. Independent of routing and policy.

pub(crate) mod authority_header;
pub(crate) mod body;
pub(crate) mod buffers;
pub(crate) mod call;
pub(crate) mod classes;
pub(crate) mod connection_auth;
pub(crate) mod deadline;
pub(crate) mod either;
pub(crate) mod error;
pub(crate) mod exchange;
pub(crate) mod grpc;
pub(crate) mod headers;
pub(crate) mod http1;
pub(crate) mod http2;
pub(crate) mod keepalive;
pub(crate) mod memory;
pub(crate) mod multiplexed;
pub(crate) mod mux;
pub(crate) mod original;
pub(crate) mod rarely_ready;
pub(crate) mod relay;
pub(crate) mod revocation;
pub(crate) mod task_pool;
pub(crate) mod trust_watch;
pub(crate) mod tunnel;
pub(crate) mod upgrade;
