//! Keeps registrations and their checks on this host. A name is resolved once, so it cannot be pointed elsewhere later.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use mesh::net::own_address::is_own_address;
use serde::{Deserialize, Serialize};
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

use super::error::{ApiError, ApiResult};
use crate::config::Config;

/// The host's own name usually resolves from a file.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A host and port that a client named.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LocalAddress {
    host: String,
    /// On 127.0.0.1 until it is resolved.
    pub(super) socket: SocketAddr,
}

impl LocalAddress {
    pub(super) fn new(host: &str, port: u16) -> Self {
        Self {
            host: host.trim_matches(['[', ']']).to_owned(),
            socket: (Ipv4Addr::LOCALHOST, port).into(),
        }
    }

    /// Fails unless the host is this one and the port is not among `proxy_ports`.
    pub(super) async fn resolve(&mut self, field: &str, config: &Config, proxy_ports: &[u16]) -> ApiResult<()> {
        let port = self.socket.port();
        if proxy_ports.contains(&port) {
            return Err(ApiError::Forbidden(format!(
                "{field}: port {port} belongs to the proxy; use the application's"
            )));
        }
        let mut candidates: Vec<IpAddr> = Vec::new();
        if matches!(self.host.as_str(), "" | "0.0.0.0" | "::") {
            candidates.extend(config.workload.address.filter(|_| config.workload.pod.is_some()));
            candidates.push(Ipv4Addr::LOCALHOST.into());
            candidates.extend(config.workload.address);
        } else if let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host((self.host.clone(), port))).await {
            candidates.extend(found.map(|address| address.ip()));
            candidates.sort_by_key(IpAddr::is_ipv6);
        }
        candidates.retain(|address| is_own_address(*address));
        let Some(first) = candidates.first() else {
            let (host, fix) = (&self.host, "declare other hosts with a WorkloadEntry");
            return Err(ApiError::Forbidden(format!(
                "{field}: {host:?} is not an address of this workload; {fix}"
            )));
        };
        self.socket.set_ip(*first);
        if candidates.len() > 1 {
            for candidate in candidates {
                if is_listening(SocketAddr::new(candidate, port)).await {
                    self.socket.set_ip(candidate);
                    break;
                }
            }
        }
        Ok(())
    }
}

pub(super) async fn is_listening(address: SocketAddr) -> bool {
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}
