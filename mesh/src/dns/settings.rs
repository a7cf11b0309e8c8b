//! `[dns]`: DNS server configuration and limits.

use std::{net::SocketAddr, time::Duration};

use super::DnsUpstreams;
use crate::{consul::ConsulDirectory, model::PodAddresses, ops::ConfigSection, route::LiveClient};

/// The `[dns]` table.
#[derive(Clone, Debug, PartialEq)]
pub struct DnsConfig {
    /// TTL of all records except the schema version. Default 5 s: long enough to limit load, short enough for clients
    /// to notice a change before they give up.
    pub ttl: Duration,
    /// Where to forward other names. Default: nowhere, so they are refused.
    pub upstreams: DnsUpstreams,
    /// Timeout per upstream server. Default 10 s, so that the client gives up first.
    pub upstream_timeout: Duration,
    /// Maximum requests being forwarded or waiting for endpoints. Beyond it, UDP requests are dropped. Default 256.
    pub in_flight_max: usize,
    /// Maximum TCP connections. Beyond it, new ones wait. Default 64.
    pub connections_max: usize,
    /// Idle timeout for TCP connections. Default 10 s.
    pub idle: Duration,
    /// Requests per second from one address, which is also the burst size; the excess is dropped. One address may also
    /// use at most half of `in_flight_max` and a quarter of `connections_max`. Default 5 000, since a whole machine may
    /// share one address; 0 means unlimited.
    pub queries_per_source: u32,
    /// The virtual pod address mapping, set when the application's traffic is captured. Not configurable.
    pub pods: Option<PodAddresses>,
    /// The captured workload, which determines the ServiceEntry hosts that resolve. Not configurable.
    pub captured: Option<LiveClient>,
    /// Serves the zone `consul`. Set from a proxy's `[consul]` table.
    pub consul: Option<ConsulDirectory>,
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(5),
            upstreams: DnsUpstreams::None,
            upstream_timeout: Duration::from_secs(10),
            in_flight_max: 2048,
            connections_max: 512,
            idle: Duration::from_secs(10),
            queries_per_source: 5_000,
            pods: None,
            captured: None,
            consul: None,
        }
    }
}

impl DnsConfig {
    /// Reads a `[dns]` table: `ttl`, `upstreams` (`"none"`, `"system"` or a list of addresses), `upstream_timeout`,
    /// `in_flight_max`, `connections_max`, `idle`, `queries_per_source`. The caller reads the listen address and calls
    /// `finish_section`.
    #[must_use]
    pub fn read(section: &ConfigSection) -> Self {
        Self::read_with_defaults(section, Self::default())
    }

    /// Like `read`, with custom defaults.
    #[must_use]
    pub fn read_with_defaults(section: &ConfigSection, default: Self) -> Self {
        let if_zero = "must be more than 0";
        let settings = Self {
            ttl: section.get_or("ttl", default.ttl),
            upstreams: section.get_or("upstreams", default.upstreams),
            upstream_timeout: section.get_nonzero("upstream_timeout", default.upstream_timeout, if_zero),
            in_flight_max: section.get_nonzero("in_flight_max", default.in_flight_max, if_zero),
            connections_max: section.get_nonzero("connections_max", default.connections_max, if_zero),
            idle: section.get_nonzero("idle", default.idle, if_zero),
            queries_per_source: section.get_or("queries_per_source", default.queries_per_source),
            ..default
        };
        if settings.ttl > Duration::from_secs(3600) {
            let error = "is over 1h; cached responses would miss routing changes; the default is \"5s\"";
            section.add_error("ttl", error);
        }
        settings
    }
}

impl crate::ops::ConfigValue for DnsUpstreams {
    fn read(value: &toml::Value) -> Result<Self, String> {
        match value.as_str() {
            Some("none") => Ok(Self::None),
            Some("system") => Ok(Self::System),
            Some(other) => Err(format!(
                "{other:?} is not an upstream server; write \"none\", \"system\" or [\"192.0.2.1:53\"]"
            )),
            None => Vec::<SocketAddr>::read(value).map(Self::Servers),
        }
    }
}
