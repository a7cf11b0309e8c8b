//! Validated gateway configuration. Parsing reports all errors at once, each with its key and a fix. Does no file I/O.
//! Defaults are documented on the fields.

use std::{
    net::{Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use mesh::{
    admin,
    input::split_host_port,
    model::{ClusterId, GatewayId, RegionId, Zone},
    net::{copy::RelayTimeouts, hello::HELLO_BYTES_MAX, pending_handshakes, silence::SilenceLimit},
    ops::{ConfigErrors, ConfigSection},
};

/// Lowest allowed `limits.hello_bytes`. A post-quantum ClientHello is about 1.7 KiB.
const HELLO_BYTES_MIN: usize = 4 * 1024;

/// Gateway configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// `region`: the region whose registry the gateway uses. Required.
    pub region: RegionId,
    /// `cluster`: the cluster that the gateway fronts. It never dials endpoints in other clusters. Required.
    pub cluster: ClusterId,
    /// `id`: the gateway's name, unique in the mesh and stable across restarts. Required.
    pub id: GatewayId,
    /// `zone`: its failure domain, shown in logs. Default `a`.
    pub zone: Zone,
    /// `listen`: where other clusters' proxies connect. Default `0.0.0.0:15443`, the same port as in Istio.
    pub listen: SocketAddr,
    /// `advertise`: the `host:port` that other clusters dial; a host name is resolved on each dial. Default: `listen`,
    /// where 0.0.0.0 stands for the machine's current address on its route to the registry.
    pub advertise: String,
    /// `registry`: `host:port` of the region's registry nodes. At least one is required; list more so that the gateway
    /// can start while some are down.
    pub registry: Vec<String>,
    /// `data_dir`: directory for the identity and the cached view, which let the gateway start while the registry is
    /// down. Required.
    pub data_dir: PathBuf,
    /// `[identity]`: how the gateway obtains its certificate.
    pub identity: mesh::renew::IdentityConfig,
    /// `[admin]`: listen addresses of the admin endpoints.
    pub admin: admin::AdminListenConfig,
    /// `[limits]`: limits on connections, handshakes and buffers.
    pub limits: LimitConfig,
    /// `[timeouts]`
    pub timeouts: TimeoutConfig,
}

/// `[limits]`: connections over a limit are refused and counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitConfig {
    /// `limits.connections`: maximum open connections. Default 20 000; a tunnel uses two file descriptors.
    pub connections: usize,
    /// `limits.connections_per_service`: maximum tunnels to one service. Default 10 000, so that one service cannot
    /// starve the others.
    pub connections_per_service: u32,
    /// `limits.connections_per_source`: maximum connections from one client address. Default: unlimited, because a
    /// whole cluster may share one address.
    pub connections_per_source: u32,
    /// `limits.handshakes`: maximum connections whose tunnel is not open yet; beyond it, a new connection evicts an
    /// older one. Default 2 000, about one second of work for a saturated core. Capped at a quarter of `connections`.
    pub handshakes: usize,
    /// `limits.handshakes_per_source`: maximum pending handshakes from one client address. Default: half of
    /// `handshakes`, because a whole cluster may share one address.
    pub handshakes_per_source: usize,
    /// `limits.hello_bytes`: maximum ClientHello size. Default 16 KiB.
    pub hello_bytes: usize,
    /// `limits.pipes`: maximum tunnel directions that use `splice` at once, at 256 KiB and two file descriptors each.
    /// The rest copy through user space. Default 64.
    pub pipes: usize,
    /// `limits.spare_buffers`: has no effect.
    #[deprecated(since = "0.2.0", note = "buffers are no longer pooled")]
    pub spare_buffers: usize,
}

/// The former name of [`mesh::renew::IdentityConfig`].
#[deprecated(since = "0.2.0", note = "use `mesh::identity::Settings`")]
pub type IdentityConfig = mesh::renew::IdentityConfig;

impl LimitConfig {
    pub(crate) fn handshake_limits(&self) -> pending_handshakes::HandshakeLimits {
        pending_handshakes::HandshakeLimits {
            total_max: self.handshakes,
            source_max: self.handshakes_per_source,
        }
    }
}

/// `[timeouts]`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutConfig {
    /// `timeouts.hello`: time allowed from accept to the end of the ClientHello. Default 5 s.
    pub hello: Duration,
    /// `timeouts.dial`: connect timeout for an endpoint. Default 2 s, since endpoints are on the same network.
    pub dial: Duration,
    /// `timeouts.idle`: closes a tunnel with no traffic in either direction. Default 1 h, as in Envoy.
    pub idle: Duration,
    /// `timeouts.stall`: closes a tunnel whose peer has stopped reading. Default 2 min: long enough for a busy process
    /// to resume, short enough that buffers do not run out.
    pub stall: Duration,
    /// `timeouts.silence`: resets the tunnel of a TCP connection if either side does not respond. Default 15 s, like the
    /// proxies' `tunnel_silence_max`. Tunnels that carry HTTP have their own pings.
    pub silence: SilenceLimit,
    /// `timeouts.drain`: how long open tunnels may continue after shutdown starts. Default 30 s, the Kubernetes grace
    /// period.
    pub drain: Duration,
}

impl Config {
    /// Parses the contents of a configuration file, and reports all its errors at once.
    pub fn parse(text: &str) -> Result<Self, ConfigErrors> {
        let file = ConfigSection::parse(text)?;
        let region = file.required("region");
        let cluster = file.required("cluster");
        let id = file.required("id");
        let zone = file.optional("zone").or_else(|| Zone::parse("a").ok());
        let listen = file.get_or("listen", SocketAddr::from(([0, 0, 0, 0], 15443)));
        let advertise = read_advertise_address(&file, listen);
        let registry = file.registry_addresses();
        let data_dir: Option<PathBuf> = file.required("data_dir");
        let identity =
            mesh::renew::IdentityConfig::read(&file, data_dir.as_deref().unwrap_or(Path::new("")), region.as_ref());
        let admin = admin::AdminListenConfig::read(&file.section("admin"));
        let limits = read_limits(&file);
        let timeouts = read_timeouts(&file);
        file.finish()?;
        let whole = (region, cluster, id, zone, registry, data_dir);
        let (Some(region), Some(cluster), Some(id), Some(zone), Some(registry), Some(data_dir)) = whole else {
            return Err(ConfigErrors(vec!["the configuration is incomplete".into()]));
        };
        Ok(Self {
            region,
            cluster,
            id,
            zone,
            listen,
            advertise,
            registry,
            data_dir,
            identity,
            admin,
            limits,
            timeouts,
        })
    }

    #[must_use]
    pub(crate) fn relay_timeouts(&self) -> RelayTimeouts {
        RelayTimeouts {
            idle: self.timeouts.idle,
            stall: self.timeouts.stall,
            silence: self.timeouts.silence,
        }
    }
}

fn read_advertise_address(file: &ConfigSection, listen: SocketAddr) -> String {
    if let Some(advertise) = file.optional::<String>("advertise") {
        // Proxies can also dial an IPv6 address without brackets.
        if !matches!(split_host_port(&advertise), Some((host, 1..)) if host.parse::<Ipv6Addr>().is_ok()) {
            file.check_host_port("advertise", &advertise);
        }
        return advertise;
    }
    if listen.port() == 0 && !file.has("advertise") {
        let error = format!(
            "is missing, and listen = \"{listen}\" is not an address that other clusters could dial; write host:port"
        );
        file.add_error("advertise", error);
    }
    listen.to_string()
}

fn read_limits(file: &ConfigSection) -> LimitConfig {
    let section = file.section("limits");
    let if_zero = "0 would refuse every connection; leave it out for the default";
    let handshakes = section.get_nonzero("handshakes", 2_000_usize, if_zero);
    #[expect(deprecated, reason = "existing files may set spare_buffers")]
    let limits = LimitConfig {
        connections: section.get_nonzero("connections", 20_000, if_zero),
        connections_per_service: section.get_nonzero("connections_per_service", 10_000, if_zero),
        connections_per_source: section.get_nonzero("connections_per_source", u32::MAX, if_zero),
        handshakes,
        handshakes_per_source: section.get_nonzero("handshakes_per_source", handshakes.div_ceil(2).max(1), if_zero),
        hello_bytes: section.get_or("hello_bytes", HELLO_BYTES_MAX),
        pipes: section.get_or("pipes", 64),
        spare_buffers: section.get_or("spare_buffers", 0),
    };
    let (bytes, most) = (limits.hello_bytes, HELLO_BYTES_MAX * 4);
    if !(HELLO_BYTES_MIN..=most).contains(&bytes) {
        let error = format!("{bytes} is not from {HELLO_BYTES_MIN} to {most}");
        section.add_error("hello_bytes", error);
    }
    section.finish_section();
    limits
}

fn read_timeouts(file: &ConfigSection) -> TimeoutConfig {
    let section = file.section("timeouts");
    let if_zero = "0 would close every connection immediately; use a duration such as \"5s\"";
    let seconds = Duration::from_secs;
    let timeouts = TimeoutConfig {
        hello: section.get_nonzero("hello", seconds(5), if_zero),
        dial: section.get_nonzero("dial", seconds(2), if_zero),
        idle: section.get_nonzero("idle", seconds(3600), if_zero),
        stall: section.get_nonzero("stall", seconds(120), if_zero),
        silence: section.get_or("silence", SilenceLimit::DEFAULT),
        drain: section.get_or("drain", seconds(30)),
    };
    section.finish_section();
    timeouts
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL_CONFIG: &str = r#"
        region = "eu"
        cluster = "eu-1"
        id = "eu-1-gateway-1"
        advertise = "gateway.eu.example:15443"
        registry = ["registry-1:15012", "127.0.0.1:15012"]
        data_dir = "/var/lib/isthmus"
    "#;

    #[test]
    fn minimal_config_gets_documented_defaults() {
        let config = Config::parse(MINIMAL_CONFIG).unwrap();
        assert_eq!(config.listen, "0.0.0.0:15443".parse().unwrap());
        assert_eq!(config.identity.directory, PathBuf::from("/var/lib/isthmus/identity"));
        assert_eq!(config.admin.ready, "127.0.0.1:15021".parse().unwrap());
        assert_eq!(config.limits.hello_bytes, 16 * 1024);
        assert_eq!(config.timeouts.hello, Duration::from_secs(5));
        assert_eq!(config.relay_timeouts().idle, Duration::from_secs(3600));
    }

    #[test]
    fn all_config_errors_are_reported_together() {
        let text = r#"
            region = "EU"
            id = "gateway"
            registry = ["no-port"]
            data_dir = "/tmp/x"
            cluster_id = "eu-1"
            listen = "0.0.0.0:0"
            [identity]
            token = "t"
            token_file = "f"
            [limits]
            connections = 0
            hello_bytes = 10
            [timeouts]
            idle = "0s"
        "#;
        let errors = Config::parse(text).expect_err("the configuration is invalid").0;
        for key in [
            "region",
            "cluster",
            "advertise",
            "registry[0]",
            "cluster_id",
            "identity.token",
            "limits.connections",
            "limits.hello_bytes",
            "timeouts.idle",
        ] {
            let start = format!("{key}:");
            assert!(
                errors.iter().any(|error| error.starts_with(&start)),
                "{key}: {errors:?}"
            );
        }
        assert_eq!(errors.len(), 9, "{errors:?}");
    }

    #[test]
    fn advertise_defaults_to_routable_listen_address() {
        let text = MINIMAL_CONFIG.replace(
            "advertise = \"gateway.eu.example:15443\"",
            "listen = \"10.0.0.1:15443\"",
        );
        assert_eq!(Config::parse(&text).unwrap().advertise, "10.0.0.1:15443");
    }
}
