//! Envoy's rate limit service, for an Envoy beside this proxy. Answers from the counters that the replicas of a workload
//! share through their heartbeats, so no call waits for the registry. Does not authenticate: it listens on loopback.

mod decision;
pub(crate) mod messages;
mod server;
mod stats;

use std::net::{Ipv4Addr, SocketAddr};

use mesh::ops::ConfigSection;

pub(crate) use self::{decision::RateLimitService, server::start_server};

const SECTION: &str = "rate_limit_service";

/// Reads `[rate_limit_service]`. Returns `None` if the file has no such table.
pub(crate) fn read_listen_address(file: &ConfigSection) -> Option<SocketAddr> {
    let is_present = file.has(SECTION);
    let section = file.section(SECTION);
    let enabled = section.get_or("enabled", is_present);
    let listen = section.get_or("listen", SocketAddr::from((Ipv4Addr::LOCALHOST, 15081)));
    if !listen.ip().is_loopback() {
        let error = "is not a loopback address, and the service does not authenticate its clients; \
                     write \"127.0.0.1:15081\" and run a proxy beside each Envoy";
        section.add_error("listen", error);
    }
    section.finish_section();
    enabled.then_some(listen)
}

#[cfg(test)]
mod tests;
