//! Socket utilities: listening, connecting, parsing a ClientHello and relaying. Makes no routing decisions.

pub mod caller_limits;
pub mod close;
pub mod copy;
pub mod dial;
pub mod fetch;
#[doc(hidden)]
pub mod forward_proxy;
pub mod grpc;
pub mod hedged_dial;
pub mod hello;
pub mod http_client;
pub mod keyed_counter;
pub mod listen;
pub mod nodes;
#[doc(hidden)]
pub mod oidc;
#[doc(hidden)]
pub mod own_address;
pub mod pending_handshakes;
#[doc(hidden)]
pub mod platform;
pub mod probe;
pub mod resolver;
pub mod roots;
pub mod service_dialer;
pub mod silence;

#[doc(hidden)]
pub use crate::compat::net::*;
