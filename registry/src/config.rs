//! Validated configuration of a registry node. Parsing reports all errors at once, each with its key and a fix. Does no
//! I/O. Every default is documented on its field.

mod jwt;
mod limits;
mod signer;

use std::{
    net::{SocketAddr, SocketAddrV4},
    ops::RangeInclusive,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use mesh::{
    dns::{self, public::PublicDnsConfig},
    identity::TrustDomain,
    input::check_host_port,
    model::{ClusterId, NodeId, RegionId, Timestamp, Zone},
    ops::{ConfigErrors, ConfigSection},
};

pub(crate) use self::jwt::JwtIssuerConfig;
pub use self::{
    limits::LimitConfig,
    signer::{SignerBackend, SignerConfig},
};
use crate::{
    identity::authority::{CaSigner, attest, external::ExternalCaContext, rotate::RotationTiming},
    store::raft,
};

/// Default ports, chosen to be familiar to Istio users.
const API_PORT: u16 = 15012;
const RAFT_PORT: u16 = 15013;
const HTTP_PORT: u16 = 15014;
const FEDERATION_PORT: u16 = 15016;
const DNS_PORT: u16 = 8053;

/// How often the consumers of `listen.bundle` are asked to poll. SPIRE accepts no shorter hint.
pub(crate) const BUNDLE_REFRESH_HINT: Duration = Duration::from_secs(60);

/// Configuration of one registry node.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// `region`: the region's name. Must be the same on all its nodes and cannot be changed. Required.
    pub region: RegionId,
    /// `trust_domain`: the region's SPIFFE trust domain; cannot be changed. Default: the region's name, so that no
    /// region can issue another's identities.
    pub trust_domain: TrustDomain,
    /// `data_dir`: directory for the Raft log, catalog, snapshots and certificates. Required; must not be shared
    /// between nodes.
    pub data_dir: PathBuf,
    /// `[node]`: this node's name and location.
    pub node: NodeConfig,
    /// `[listen]`: listener addresses.
    pub listen: ListenConfig,
    /// `[advertise]`: the addresses that others use to reach this node.
    pub advertise: AdvertiseConfig,
    /// `[lease]`: lease timeouts.
    pub lease: LeaseConfig,
    /// `[certificates]`: lifetime of issued certificates.
    pub certificates: CertificateConfig,
    /// `[authority]`: an existing CA to use instead of generating one.
    pub authority: Option<AuthorityFiles>,
    /// `[signer]`: an external CA that signs and renews the issuing certificate. Should be the same on all nodes.
    pub signer: Option<SignerConfig>,
    /// `[rotation]`: `publish_wait` (default 25 min) and `withdraw_wait` (default 30 days, like operators' credentials).
    pub rotation: RotationTiming,
    /// `[limits]`: connection, rate and size limits for callers.
    pub limits: LimitConfig,
    /// `[raft]`: Raft timers and storage; should be the same on all nodes of a region. The directory follows from
    /// `data_dir`, and the node ID is assigned on init or join.
    pub raft: raft::RaftConfig,
    /// `[dns]`: DNS server behavior. Its address is `listen.dns`.
    pub dns: dns::DnsConfig,
    /// `certificates.rejoin_within`: how long after its certificate has expired a machine can get a new one with its key.
    /// Default 30 days, longer than a holiday. 0 turns it off.
    pub rejoin_within: Duration,
    /// `listen.http_catalog`: whether `listen.http` serves the catalog, besides health checks and metrics. Default true.
    pub serves_http_catalog: bool,
    /// `stop.deadline`: how long streams may drain on shutdown. Default 5 s: agents reattach elsewhere immediately, and
    /// supervisors usually wait 10 s or more.
    pub stop_deadline: Duration,
}

/// The `[node]` table: this node's name and location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// `node.name`: shown in logs and status. Default `<region>-registry`.
    pub name: String,
    /// `node.cluster`: the node's network; in Kubernetes, the cluster whose pods it authenticates. Default: the
    /// region's name.
    pub cluster: ClusterId,
    /// `node.zone`: the node's failure domain. Spread a region's nodes across zones. Default `a`.
    pub zone: Zone,
}

/// The `[listen]` table: listener addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenConfig {
    /// `listen.api`: registration, watch, certificates, admin; mTLS. Default `0.0.0.0:15012`.
    pub api: SocketAddr,
    /// `listen.raft`: the other nodes of the region; mTLS. Default `0.0.0.0:15013`.
    pub raft: SocketAddr,
    /// `listen.http`: health, metrics and read-only JSON. Default `127.0.0.1:15014`, on loopback because it has no TLS.
    pub http: SocketAddr,
    /// `listen.federation`: registries of other regions; mTLS. Default `0.0.0.0:15016`.
    pub federation: SocketAddr,
    /// `listen.probes`: only `/livez`, `/ready` and `/metrics`, for the kubelet and Prometheus, which connect to the
    /// pod IP. Disabled by default; `listen.http` serves them too.
    pub probes: Option<SocketAddr>,
    /// `listen.bundle`: the SPIFFE bundle endpoint; HTTPS without client authentication. Disabled by default.
    pub bundle: Option<SocketAddr>,
    /// `listen.dns`: DNS over UDP and TCP. Default `127.0.0.1:8053`, because port 53 requires privileges.
    pub dns: SocketAddr,
}

/// `[advertise]`: each value is `host:port`, with a DNS name or an IP address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertiseConfig {
    /// `advertise.api`: used in join tokens and status. Default: `listen.api`, which must then be a reachable address.
    pub api: String,
    /// `advertise.raft`: stored in the Raft membership. Default: `listen.raft`.
    pub raft: String,
    /// `advertise.federation`: used in peering tokens. Default: `listen.federation`.
    pub federation: String,
}

/// The `[lease]` table: lease timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseConfig {
    /// `lease.ttl`: a lease expires after this long without a heartbeat. Default 10 s, longer than a leader election
    /// with retries. Outlier detection ejects failing endpoints much sooner.
    pub ttl: Duration,
    /// `lease.grace`: added to the TTL when the agent's registry node fails. Default 10 s, for agents to notice and
    /// reattach elsewhere.
    pub grace: Duration,
}

/// The `[certificates]` table: lifetime of issued certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateConfig {
    /// `certificates.lifetime`: lifetime of SVIDs, which are renewed every 30 minutes or halfway through. Default 25 h,
    /// so that traffic outlasts the registry by a day.
    pub lifetime: Duration,
}

impl CertificateConfig {
    const DEFAULT_LIFETIME: Duration = Duration::from_secs(25 * 3600);

    /// The lifetime wherever only expiry ends access: an hour by default. Any other configured value applies as it is.
    pub(crate) fn short_lifetime(self) -> Duration {
        if self.lifetime == Self::DEFAULT_LIFETIME {
            attest::TTL
        } else {
            self.lifetime
        }
    }
}

/// `[authority]`: PEM files of an existing CA. Read once, when the region is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorityFiles {
    /// `authority.certificate`: the issuing CA certificate, followed by any intermediates.
    pub certificate: PathBuf,
    /// `authority.key`: the issuing certificate's key, PKCS#8.
    pub key: PathBuf,
    /// `authority.root`: the root certificates that the chain must lead to.
    pub root: PathBuf,
}

/// A [`Config`] with the tables that were added after its release.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ExtendedConfig {
    pub base: Config,
    /// `[public_dns]`: the public zone. Off by default.
    pub public_dns: Option<PublicDnsConfig>,
    /// `[jwt]`: the OpenID Connect issuer of JWT-SVIDs. None by default.
    pub(crate) jwt: Option<JwtIssuerConfig>,
}

impl ExtendedConfig {
    /// Parses and validates the text of a configuration file. The error lists all problems at once.
    pub fn parse(text: &str) -> Result<Self, ConfigErrors> {
        let file = ConfigSection::parse(text)?;
        let public_dns = read_section(&file, "public_dns", |section| {
            file.has("public_dns").then(|| PublicDnsConfig::read(section))?
        });
        let jwt = read_section(&file, "jwt", |section| {
            file.has("jwt").then(|| JwtIssuerConfig::read(section))?
        });
        let base = Config::read(file)?;
        Ok(Self { base, public_dns, jwt })
    }
}

impl From<Config> for ExtendedConfig {
    fn from(base: Config) -> Self {
        Self {
            base,
            public_dns: None,
            jwt: None,
        }
    }
}

impl Config {
    /// Like [`ExtendedConfig::parse`], but only validates the newer tables.
    pub fn parse(text: &str) -> Result<Self, ConfigErrors> {
        ExtendedConfig::parse(text).map(|config| config.base)
    }

    fn read(file: ConfigSection) -> Result<Self, ConfigErrors> {
        let region: Option<RegionId> = file.required("region");
        let trust_domain = file.optional::<TrustDomain>("trust_domain");
        let data_dir: Option<PathBuf> = file.required("data_dir");
        let node = read_section(&file, "node", |section| read_node_config(section, region.as_ref()));
        let (listen, serves_http_catalog) = read_section(&file, "listen", |section| {
            (read_listen_config(section), section.get_or("http_catalog", true))
        });
        let advertise = read_section(&file, "advertise", |section| read_advertise_config(section, &listen));
        let lease = read_section(&file, "lease", |section| LeaseConfig {
            ttl: read_bounded_duration(section, "ttl", 10, 1..=600),
            grace: read_bounded_duration(section, "grace", 10, 0..=600),
        });
        let (mut certificates, rejoin_within) = read_section(&file, "certificates", |section| {
            let default = CertificateConfig::DEFAULT_LIFETIME.as_secs();
            let lifetime = read_bounded_duration(section, "lifetime", default, 60..=7 * 24 * 3600);
            (
                CertificateConfig { lifetime },
                read_bounded_duration(section, "rejoin_within", 30 * 24 * 3600, 0..=365 * 24 * 3600),
            )
        });
        let authority = file
            .has("authority")
            .then(|| read_section(&file, "authority", read_authority_files))
            .flatten();
        let rotation = read_section(&file, "rotation", |it| {
            signer::read_rotation(it, &listen, certificates.short_lifetime())
        });
        // No certificate may outlast its root.
        if rotation.certificate_max < certificates.lifetime {
            certificates.lifetime = certificates.short_lifetime();
        }
        let read_signer =
            |section: &ConfigSection| signer::read_signer(section, rotation, certificates.short_lifetime());
        let signer = file
            .has("signer")
            .then(|| read_section(&file, "signer", read_signer))
            .flatten();
        let limits = LimitConfig::read(&file.section("limits"), certificates.short_lifetime());
        let raft = raft::RaftConfig::read(&file.section("raft"));
        let dns = read_section(&file, "dns", dns::DnsConfig::read);
        let stop_deadline = read_section(&file, "stop", |section| {
            read_bounded_duration(section, "deadline", 5, 0..=600)
        });
        file.finish()?;
        let (Some(region), Some(data_dir), Some(node)) = (region, data_dir, node) else {
            // Unreachable: `finish` has already failed for a missing or invalid required value.
            return Err(ConfigErrors(vec!["region and data_dir are required".to_owned()]));
        };
        let trust_domain = trust_domain.map_or_else(|| TrustDomain::parse(region.as_str()), Ok);
        let trust_domain = trust_domain.map_err(|error| ConfigErrors(vec![format!("trust_domain: {error}")]))?;
        Ok(Self {
            region,
            trust_domain,
            data_dir,
            node,
            listen,
            advertise,
            lease,
            certificates,
            authority,
            signer,
            rotation,
            limits,
            raft,
            dns,
            rejoin_within,
            serves_http_catalog,
            stop_deadline,
        })
    }

    /// The client for `[signer]`, unless it needs a Kubernetes cluster.
    #[must_use]
    pub fn built_in_signer(&self) -> Option<Arc<dyn CaSigner>> {
        match &self.signer.as_ref()?.backend {
            SignerBackend::Vault(vault) => Some(Arc::new((**vault).clone())),
            SignerBackend::CertManager { .. } => None,
        }
    }

    pub(crate) fn external_ca(&self, now: Timestamp) -> ExternalCaContext<'_> {
        ExternalCaContext {
            region: &self.region,
            domain: &self.trust_domain,
            now,
            workload_lifetime: self.certificates.short_lifetime(),
            publish_wait: self.rotation.published_min,
        }
    }

    /// The Raft configuration for the node with this ID.
    #[must_use]
    pub fn replica_config(&self, node: NodeId) -> raft::RaftConfig {
        raft::RaftConfig {
            data_dir: self.data_dir.join("raft"),
            node_id: node,
            ..self.raft.clone()
        }
    }
}

/// Reads a table, then reports its unknown keys.
fn read_section<T>(file: &ConfigSection, key: &str, read: impl FnOnce(&ConfigSection) -> T) -> T {
    let section = file.section(key);
    let value = read(&section);
    section.finish_section();
    value
}

fn read_node_config(section: &ConfigSection, region: Option<&RegionId>) -> Option<NodeConfig> {
    let default = region.map_or_else(String::new, |region| format!("{region}-registry"));
    let name: String = section.get_or("name", default);
    if name.len() > 253 || name.chars().any(char::is_control) {
        section.add_error("name", "is longer than 253 characters or has control characters");
    }
    let zone = section.optional("zone").or_else(|| Zone::parse("a").ok());
    let cluster = section.optional("cluster");

    let cluster = cluster.or_else(|| ClusterId::parse(region?.as_str()).ok());
    Some(NodeConfig {
        name,
        cluster: cluster?,
        zone: zone?,
    })
}

fn read_listen_config(section: &ConfigSection) -> ListenConfig {
    let any = |port| SocketAddr::from(([0, 0, 0, 0], port));
    let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let listen = ListenConfig {
        api: section.get_or("api", any(API_PORT)),
        raft: section.get_or("raft", any(RAFT_PORT)),
        http: section.get_or("http", loopback(HTTP_PORT)),
        federation: section.get_or("federation", any(FEDERATION_PORT)),
        dns: section.get_or("dns", loopback(DNS_PORT)),
        probes: section.optional("probes"),
        bundle: section.optional("bundle"),
    };
    let mut all = vec![
        ("api", listen.api),
        ("raft", listen.raft),
        ("http", listen.http),
        ("federation", listen.federation),
        ("dns", listen.dns),
    ];
    all.extend(listen.probes.map(|address| ("probes", address)));
    all.extend(listen.bundle.map(|address| ("bundle", address)));
    for (at, (key, address)) in all.iter().enumerate() {
        for (other_key, other) in &all[..at] {
            if addresses_conflict(*address, *other) {
                let problem = format!("{address} is already used by listen.{other_key}; give each its own port");
                section.add_error(key, problem);
            }
        }
    }

    listen
}

/// Whether two listen addresses conflict. Port 0 never does.
fn addresses_conflict(one: SocketAddr, other: SocketAddr) -> bool {
    let shared = one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && shared
}

fn read_advertise_config(section: &ConfigSection, listen: &ListenConfig) -> AdvertiseConfig {
    let read = |key: &str, listen: SocketAddr| {
        let Some(text) = section.optional::<String>(key) else {
            if !section.has(key) && (listen.ip().is_unspecified() || listen.port() == 0) {
                let problem =
                    format!("is missing, and other machines cannot reach listen.{key} {listen}; write host:port");
                section.add_error(key, problem);
            }
            return listen.to_string();
        };
        if let Err(error) = check_advertised_address(&text) {
            section.add_error(key, format!("{text:?} {error}"));
        }
        text
    };
    AdvertiseConfig {
        api: read("api", listen.api),
        raft: read("raft", listen.raft),
        federation: read("federation", listen.federation),
    }
}

/// Checks the `host:port` at which others reach a node.
pub(crate) fn check_advertised_address(text: &str) -> Result<(), &'static str> {
    check_host_port(text)?;
    if text.parse::<SocketAddrV4>().is_ok_and(|it| it.ip().is_unspecified()) {
        return Err("is not a specific host; use the address at which others reach this node");
    }
    Ok(())
}

/// Reads a duration, given its default and range in seconds.
fn read_bounded_duration(section: &ConfigSection, key: &str, default: u64, range: RangeInclusive<u64>) -> Duration {
    let (least, most) = range.into_inner();
    let value = section.get_or(key, Duration::from_secs(default));
    if value < Duration::from_secs(least) || value > Duration::from_secs(most) {
        section.add_error(key, format!("{value:?} is not between {least}s and {most}s"));
    }
    value
}

fn read_authority_files(section: &ConfigSection) -> Option<AuthorityFiles> {
    let [certificate, key, root] = ["certificate", "key", "root"].map(|key| section.required(key));
    Some(AuthorityFiles {
        certificate: certificate?,
        key: key?,
        root: root?,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const SMALLEST: &str = "region = 'eu'\ndata_dir = '/var/lib/isthmus'\n\
        [advertise]\napi = 'r1.eu:15012'\nraft = 'r1.eu:15013'\nfederation = 'r1.eu:15016'\n";

    #[test]
    fn minimal_config_uses_defaults() {
        let config = Config::parse(SMALLEST).expect("good");
        assert_eq!(config.listen.api.port(), 15012);
        assert!(config.listen.http.ip().is_loopback(), "plain HTTP stays on the machine");
        assert_eq!(config.lease.ttl, Duration::from_secs(10));
        assert_eq!(config.certificates.lifetime, Duration::from_secs(25 * 3600));
        assert_eq!(config.trust_domain.as_str(), "eu");
        assert_eq!(config.node.name, "eu-registry");
    }

    #[test]
    fn only_the_default_lifetime_is_shortened() {
        for (text, hours, short_hours) in [
            ("", 25, 1),
            ("[certificates]\nlifetime = '24h'", 24, 24),
            ("[rotation]\nwithdraw_wait = '2h'", 1, 1),
            ("[signer]\nlifetime = '4h'\ncert_manager.issuer = 'ca'", 25, 1),
        ] {
            let Config {
                certificates, limits, ..
            } = Config::parse(&format!("{SMALLEST}{text}")).expect(text);
            assert_eq!(certificates.lifetime.as_secs(), hours * 3600, "{text}");
            assert_eq!(certificates.short_lifetime().as_secs(), short_hours * 3600, "{text}");
            assert_eq!(limits.connection_age.as_secs(), short_hours * 1800, "{text}");
        }
    }

    #[test]
    fn all_errors_are_reported_together() {
        let text = "region = 'EU'\nzone = 'b'\n\
            [listen]\napi = '0.0.0.0:15012'\nhttp = '127.0.0.1:15012'\nraft = '10.0.0.1:15013'\n\
            [advertise]\nfederation = 'nowhere'\n[lease]\nttl = '0s'\n[limits]\nagents = 0\n[authority]\nkey = 'k'\n";
        let faults = Config::parse(text).expect_err("many faults");
        for start in [
            "region:",
            "data_dir: is missing",
            "listen.http: 127.0.0.1:15012 is already used by listen.api",
            "advertise.api: is missing",
            "advertise.federation:",
            "lease.ttl:",
            "limits.agents:",
            "authority.certificate: is missing",
            "authority.root: is missing",
            "zone: is unknown",
        ] {
            assert!(
                faults.0.iter().any(|error| error.starts_with(start)),
                "{start}: {faults}"
            );
        }
        assert_eq!(faults.0.len(), 10, "{faults}");
    }

    #[test]
    fn advertised_addresses_must_be_reachable() {
        for (text, good) in [
            ("r1.eu:15012", true),
            ("10.0.0.1:1", true),
            ("[fd00::1]:15012", true),
            ("r1.eu", false),
            ("r1.eu:0", false),
            ("r1.eu:70000", false),
            (":15012", false),
            ("0.0.0.0:15012", false),
            ("fd00::1:15012", false),
            ("a b:15012", false),
        ] {
            assert_eq!(check_advertised_address(text).is_ok(), good, "{text}");
        }
    }

    #[test]
    fn equal_ports_on_different_addresses_do_not_clash() {
        let text = format!("{SMALLEST}[listen]\nraft = '10.0.0.1:15012'\napi = '10.0.0.2:15012'\n");
        Config::parse(&text).expect("two addresses");
    }
}
