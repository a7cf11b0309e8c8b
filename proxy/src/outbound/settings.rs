//! Outbound proxy configuration.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use mesh::{
    model::{Namespace, RegionId, ServiceName},
    net::silence::SilenceLimit,
    ops::ConfigSection,
    quota::RetryBudget,
    route::{MeshHostName, RampConfig, eject, matcher::parse_host_name},
    subscribe::{WatchInterest, demand},
};

/// `[[upstream]]`: a dedicated listener for one destination. Needed for opaque TCP, which has no `Host` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamListenerConfig {
    /// The address that the application connects to.
    pub listen: SocketAddr,
    /// The target service, or a ServiceEntry host of the same form (`example.com`).
    pub service: ServiceName,
    /// A port of the service.
    pub port: u16,
    /// Restricts traffic to this region, without failover. Default: any region.
    pub region: Option<RegionId>,
}

/// The `[outbound]` table.
#[derive(Clone, Debug)]
pub struct OutboundConfig {
    /// The HTTP listener. Default 127.0.0.1:15001.
    pub listen: SocketAddr,
    /// Maximum connections from the application, per listener. Default 10000.
    pub connections_max: usize,
    /// Listeners for single upstreams. Default none.
    pub upstreams: Vec<UpstreamListenerConfig>,
    /// Services subscribed to at startup, so that even a first request works while the registry is down. Those in
    /// `upstreams` are always included. Default none.
    pub services: Vec<ServiceName>,
    /// Subscribes to all services, at the cost of memory and update traffic. Default false: only those in use.
    pub everything: bool,
    /// Whether requests may name services in the `consul` domain. Set from the `[consul]` table.
    pub consul_names: bool,
    /// Timeouts and limits for loading a service's endpoints on first use and unloading them when idle.
    pub demand: demand::EndpointLoaderConfig,
    /// Failover regions in order of preference; the rest follow by round-trip time. Default none.
    pub failover: Vec<RegionId>,
    /// For each HTTP service in use, keeps a connection open to the next tier and the next region, so that a failover
    /// needs no handshake. Default true.
    pub warm_failover: bool,
    /// Timeout per attempt, for TCP and again for TLS. Default 1 s, so that an unreachable endpoint is abandoned
    /// quickly.
    pub connect_timeout: Duration,
    /// Timeout from the end of the upload to the response headers, across all attempts. Default 0, which disables it:
    /// keepalive detects a hung proxy or host, and only clients know how long an application may take.
    pub request_timeout: Duration,
    /// A connection with outstanding requests that receives nothing for this long is pinged. If the ping gets no
    /// response within 1.5 times this, requests that are safe to retry go elsewhere. Default 400 ms.
    pub silence: Duration,
    /// How long a connection may stay unresponsive before it is closed, failing its remaining requests. Default 10 s.
    pub silence_max: Duration,
    /// Idle timeout for tunnels. Default 1 h.
    pub tunnel_idle: Duration,
    /// A TCP connection is reset if the other proxy or its gateway does not respond for this long. Default 15 s.
    pub tunnel_silence_max: SilenceLimit,
    /// Idle timeout for connections to endpoints. Default 60 s.
    pub pool_idle: Duration,
    /// A connection to an endpoint is replaced at this age, minus up to 10% jitter. Default 10 min.
    pub pool_age: Duration,
    /// Maximum endpoints of a service that this proxy uses per tier (same zone, same region, or one other region). Each
    /// proxy picks a different subset. Default 32.
    pub endpoints_max: usize,
    /// Maximum connections per thread to one endpoint port. Retired connections that are draining do not count. Default
    /// 8.
    pub pool_connections_max: usize,
    /// Maximum retired connections per thread to one endpoint port that still carry requests. At the limit, connections
    /// are not replaced for their age. Default 1024.
    pub pool_draining_max: usize,
    /// Concurrent requests on a connection before another one is opened. Default 100.
    pub pool_streams: u32,
    /// Maximum attempts per request, each to a different endpoint if possible. Default 3.
    pub tries_max: u32,
    /// Maximum ratio of retries to requests over the last 10 s. Default 0.2; 10 retries per second are always allowed.
    pub retry_ratio: f64,
    /// Forwards requests and tunnels to hosts outside the mesh, so that `http_proxy` can be set for a whole process.
    /// Applies only to clients on this host. Default true.
    pub outside: bool,
    /// Routes connections redirected by the firewall (`isthmus capture apply`) by their original destination: a
    /// service's virtual address or a host outside the mesh. Default false.
    pub capture: bool,
    /// The thresholds for ejecting failing endpoints and gateways.
    pub eject: eject::EjectionConfig,
    /// How quickly traffic ramps back up to an endpoint or gateway after an ejection.
    pub pace: RampConfig,
}

impl Default for OutboundConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 15001)),
            connections_max: 10_000,
            upstreams: Vec::new(),
            services: Vec::new(),
            everything: false,
            consul_names: false,
            demand: demand::EndpointLoaderConfig::default(),
            failover: Vec::new(),
            warm_failover: true,
            connect_timeout: Duration::from_secs(1),
            request_timeout: Duration::ZERO,
            silence: Duration::from_millis(400),
            silence_max: Duration::from_secs(10),
            tunnel_idle: Duration::from_secs(3600),
            tunnel_silence_max: SilenceLimit::DEFAULT,
            pool_idle: Duration::from_secs(60),
            pool_age: Duration::from_secs(600),
            endpoints_max: 32,
            pool_connections_max: 8,
            pool_draining_max: 1024,
            pool_streams: 100,
            tries_max: 3,
            retry_ratio: RetryBudget::DEFAULT_RATIO,
            outside: true,
            capture: false,
            eject: eject::EjectionConfig::default(),
            pace: RampConfig::default(),
        }
    }
}

impl OutboundConfig {
    /// Reads `[outbound]` and the `[[upstream]]` tables, recording errors in them. The caller must finish `section`.
    #[must_use]
    pub fn read(section: &ConfigSection, upstreams: &[ConfigSection]) -> Self {
        let default = Self::default();
        let (eject, demand) = (section.section("eject"), section.section("demand"));
        let settings = Self {
            listen: section.get_or("listen", default.listen),
            connections_max: section.get_limit("connections_max", default.connections_max),
            upstreams: upstreams.iter().filter_map(read_upstream).collect(),
            services: section.get_or("services", default.services),
            everything: section.get_or("everything", default.everything),
            consul_names: default.consul_names,
            demand: demand::EndpointLoaderConfig::read(&demand),
            failover: section.get_or("failover", default.failover),
            warm_failover: section.get_or("warm_failover", default.warm_failover),
            connect_timeout: section.get_timeout("connect_timeout", default.connect_timeout),
            request_timeout: section.get_or("request_timeout", default.request_timeout),
            silence: section.get_timeout("silence", default.silence),
            silence_max: section.get_timeout("silence_max", default.silence_max),
            tunnel_idle: section.get_timeout("tunnel_idle", default.tunnel_idle),
            tunnel_silence_max: section.get_or("tunnel_silence_max", default.tunnel_silence_max),
            pool_idle: section.get_or("pool_idle", default.pool_idle),
            pool_age: section.get_or("pool_age", default.pool_age),
            endpoints_max: section.get_limit("endpoints_max", default.endpoints_max),
            pool_connections_max: section.get_limit("pool_connections_max", default.pool_connections_max),
            pool_draining_max: section.get_limit("pool_draining_max", default.pool_draining_max),
            pool_streams: section.get_limit("pool_streams", default.pool_streams),
            tries_max: section.get_limit("tries_max", default.tries_max),
            retry_ratio: section.get_or("retry_ratio", default.retry_ratio),
            outside: section.get_or("outside", default.outside),
            capture: section.get_or("capture", default.capture),
            eject: eject::EjectionConfig {
                base: eject.get_timeout("base", default.eject.base),
                max: eject.get_or("max", default.eject.max),
                consecutive: eject.get_limit("consecutive", default.eject.consecutive),
                ..default.eject
            },
            pace: RampConfig {
                hold: eject.get_or("hold", default.pace.hold),
                ramp: eject.get_timeout("ramp", default.pace.ramp),
            },
        };
        eject.finish_section();
        demand.finish_section();
        settings.validate(section, upstreams);
        settings
    }

    /// The services that are subscribed to at startup and never dropped.
    #[must_use]
    pub fn pinned(&self) -> BTreeSet<ServiceName> {
        let upstreams = self.upstreams.iter().map(|upstream| &upstream.service);
        upstreams.chain(&self.services).cloned().collect()
    }

    /// The resources to watch in the registry at startup.
    #[must_use]
    pub fn interest(&self) -> WatchInterest {
        if self.everything {
            WatchInterest::everything()
        } else {
            WatchInterest::on_demand(self.pinned())
        }
    }

    fn validate(&self, section: &ConfigSection, upstreams: &[ConfigSection]) {
        if !(0.0..=1.0).contains(&self.retry_ratio) {
            section.add_error("retry_ratio", format!("{} is not between 0 and 1", self.retry_ratio));
        }
        if self.eject.max < self.eject.base {
            let error = format!("is shorter than eject.base ({:?})", self.eject.base);
            section.add_error("eject.max", error);
        }
        let (pinned, max) = (self.pinned().len(), self.demand.services_max);
        if pinned > max {
            let error = format!("and the upstreams list {pinned} services, more than demand.services_max ({max})");
            section.add_error("services", error);
        }
        let mut taken = BTreeSet::from([self.listen]);
        for upstream in upstreams {
            if let Some(listen) = upstream.optional::<SocketAddr>("listen")
                && listen.port() != 0
                && !taken.insert(listen)
            {
                upstream.add_error("listen", format!("{listen} is used twice"));
            }
        }
    }
}

fn read_upstream(section: &ConfigSection) -> Option<UpstreamListenerConfig> {
    let listen = section.required("listen");
    let name = read_upstream_name(section);
    let port: Option<u16> = section.required("port");
    let region = section.optional("region");
    section.finish_section();
    if port == Some(0) {
        section.add_error("port", "must be 1 to 65535");
    }

    let name = name?;
    if region.is_some() && name.region.is_some() {
        section.add_error("region", "is already part of the service's name; remove it");
    }
    Some(UpstreamListenerConfig {
        listen: listen?,
        service: name.service,
        port: port?,
        region: region.or(name.region),
    })
}

/// Reads `service`: any name of a service that includes its namespace.
fn read_upstream_name(section: &ConfigSection) -> Option<MeshHostName> {
    let text: String = section.required("service")?;
    let name = match ServiceName::parse(&text) {
        Ok(service) => Ok(MeshHostName { service, region: None }),
        // With `.svc`, the default namespace is never used.
        Err(_) if text.contains(".svc") => parse_host_name(&text, &Namespace::parse("default").ok()?),
        Err(error) => Err(error.into()),
    };
    name.map_err(|error| section.add_error("service", error)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_config_errors_are_reported() {
        let file = ConfigSection::parse(
            "[outbound]\nconnect_timeout = '0s'\nretry_ratio = 2\ntypo = 1\nservices = ['a.b', 'c.d']\n[outbound.eject]\n\
             max = '1s'\n[outbound.demand]\nwait = '6s'\nservices_max = 1\n\
             [[upstream]]\nlisten = '127.0.0.1:5432'\nservice = 'db'\n",
        )
        .expect("TOML");
        let outbound = file.section("outbound");
        let _ = OutboundConfig::read(&outbound, &file.sections("upstream"));
        outbound.finish_section();
        let errors = file.finish().expect_err("faults").to_string();
        for part in [
            "outbound.connect_timeout",
            "outbound.retry_ratio",
            "outbound.typo: is unknown",
            "outbound.eject.max",
            "outbound.demand.wait",
            "outbound.services",
            "upstream[0].service",
            "upstream[0].port: is missing",
        ] {
            assert!(errors.contains(part), "{part}: {errors}");
        }
    }
}
