//! The authoritative server of a public zone, which leads users to ingresses. It knows only a [`PublicZone`]: it has no
//! view, and no way to forward a query.

mod config;
mod query;
mod server;
#[cfg(test)]
mod tests;
mod zone;

pub use config::{NameServers, PublicDnsConfig};
pub use server::{PublicDnsServer, start_public_dns_server};
pub use zone::PublicZone;
