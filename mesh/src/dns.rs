//! The mesh DNS server, over UDP and TCP. It answers from the same view that routing uses, so the two always agree.
//!
//! It is authoritative for two zones: `clusterset.local`, as in the Multi-Cluster Services specification, and
//! `region.isthmus`, where `<service>.<namespace>.svc.<region>.region.isthmus` selects the endpoints of one region.
//! Other names that a proxy routes (`pay.shop`, `pay.shop.svc.cluster.local`) resolve if the service exists, as do
//! ServiceEntry hosts when traffic is captured. Everything else is forwarded to the upstream servers, or refused if
//! there are none. In a pod, the cluster's DNS is asked first for the names that it owns; see `name_owner`.
//! On request, a proxy also serves the zone `consul`. The server in `public` is a separate one.

mod answer;
mod client_limits;
mod delegation;
mod external;
mod forward;
mod ip_families;
mod name;
mod name_owner;
mod original_server;
#[doc(hidden)]
pub mod public;
mod resolv_conf;
mod server;
mod settings;
mod source;
mod zone;

pub use answer::{DnsLookupResult, resolve_for_display, respond_locally};
#[doc(hidden)]
pub use delegation::{fetch_delegation, probe_name_servers};
pub use forward::{DnsUpstreams, match_upstream_response};
pub use ip_families::detect_ip_families;
pub use original_server::original_server_rules;
pub use resolv_conf::parse_resolv_conf;
pub use server::{DnsServeError, RunningDnsServer, start_dns_server};
pub use settings::DnsConfig;
pub use source::DnsSource;
pub use zone::QueryContext;
#[doc(hidden)]
pub use zone::endpoint_name::EndpointName;

#[doc(hidden)]
pub use crate::compat::dns::*;

const DNS_PORT: u16 = 53;

#[cfg(test)]
mod tests;
