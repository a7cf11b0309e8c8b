//! Parses `[[service]]`, the services that the application provides. Rejects duplicate port numbers and names within a
//! service.

use std::{collections::BTreeSet, net::SocketAddr};

use mesh::{
    identity::SpiffeId,
    model::{Namespace, Protocol, SINGLE_ACTIVE_LABEL, ServiceName},
    ops::ConfigSection,
};

use super::health_check::{HealthCheckConfig, HealthCheckKind};

/// `[[service]]`: one port that the application serves. A service with several ports has one table per port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalService {
    /// `name`: the service's name in the workload's namespace. Required.
    pub name: ServiceName,
    /// `port`: the service port that clients use. Required.
    pub port: u16,
    /// `port_name`: needed for SRV records, and where a service has several ports. Default: the protocol.
    pub port_name: String,
    /// `protocol`: http, http2, grpc or tcp. Default http.
    pub protocol: Protocol,
    /// `app`: where the application listens. Use loopback so that clients cannot bypass the proxy. Required.
    pub app: SocketAddr,
    /// `allow`: SPIFFE IDs of the allowed clients. Default: every workload in this region and in the regions to which
    /// the service is exported.
    pub allow: Option<BTreeSet<SpiffeId>>,
    /// `headless`: the name resolves to the endpoints instead of a virtual address. Default false.
    pub headless: bool,
    /// `publish_not_ready`: the service gets connections and DNS records whatever the health checks say. Default false.
    pub publishes_not_ready: bool,
    /// `[service.health]`. Default: a TCP check of `app` every 2 s.
    pub health: HealthCheckConfig,
}

impl LocalService {
    /// A port that allows every client and has no health check.
    pub(crate) fn new(name: ServiceName, port: u16, port_name: String, protocol: Protocol, app: SocketAddr) -> Self {
        Self {
            name,
            port,
            port_name,
            protocol,
            app,
            allow: None,
            headless: false,
            publishes_not_ready: false,
            health: HealthCheckConfig::with_defaults(HealthCheckKind::None),
        }
    }

    /// Whether both are the same port of the same service.
    pub(crate) fn is_same_port(&self, other: &Self) -> bool {
        self.name == other.name && self.port == other.port
    }

    /// Whether this would lead to the application port of `other` without its `allow` list or its HTTP policies.
    pub(crate) fn bypasses(&self, other: &Self) -> bool {
        let is_unparsed = other.protocol.is_http() && !self.protocol.is_http();
        self.app.port() == other.app.port() && (other.allow.is_some() || is_unparsed)
    }

    /// Whether one registration cannot have both.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        let has_same_name = !self.port_name.is_empty() && self.port_name == other.port_name;
        self.name == other.name && (self.port == other.port || has_same_name)
    }
}

/// Reads the `[[service]]` tables, recording each error on its own table.
pub(super) fn read_local_services(sections: &[ConfigSection], namespace: Option<&Namespace>) -> Vec<LocalService> {
    let mut services: Vec<LocalService> = Vec::new();
    let mut seen = BTreeSet::new();
    for section in sections {
        let name: Option<String> = section.required("name");
        let port: Option<u16> = section.required("port");
        let app: Option<SocketAddr> = section.required("app");
        let protocol = section.get_or("protocol", Protocol::Http);
        let port_name = section.get_or("port_name", protocol.as_str().to_owned());
        let headless = section.get_or("headless", false);
        let publishes_not_ready = section.get_or("publish_not_ready", false);
        let allow = read_allow_list(section);
        let health = HealthCheckConfig::read(&section.section("health"), app);
        if port == Some(0) {
            section.add_error("port", "must be 1 to 65535");
        }
        if !is_port_name(&port_name) {
            let advice = "use up to 15 lower-case letters, digits and '-', one letter at least";
            section.add_error("port_name", format!("{port_name:?} is not a port name; {advice}"));
        }
        // An invalid namespace is reported elsewhere; use a placeholder so that the rest is still validated.
        let stand_in = Namespace::parse("default").ok();
        let name = name.zip(namespace.cloned().or(stand_in)).and_then(|(name, namespace)| {
            let parsed = ServiceName::new(&name, namespace);
            parsed.map_err(|error| section.add_error("name", error)).ok()
        });
        if let (Some(name), Some(port), Some(app)) = (name, port, app) {
            if !seen.insert((name.clone(), port)) {
                section.add_error("port", format!("{port} of {name} is listed twice"));
            }
            if let Some(other) = services.iter().find(|other| other.name == name) {
                if other.headless != headless {
                    section.add_error("headless", format!("differs between the ports of {name}"));
                }
                if other.publishes_not_ready != publishes_not_ready {
                    section.add_error("publish_not_ready", format!("differs between the ports of {name}"));
                }
                if other.allow != allow {
                    section.add_error("allow", format!("differs between the ports of {name}"));
                }
                let has_same_name = |other: &LocalService| other.name == name && other.port_name == port_name;
                if services.iter().any(has_same_name) && seen.len() > services.len() {
                    let error = format!("{port_name:?} names two ports of {name}; give each a unique name");
                    section.add_error("port_name", error);
                }
            }
            services.push(LocalService {
                name,
                port,
                port_name,
                protocol,
                app,
                allow,
                headless,
                publishes_not_ready,
                health,
            });
        }
        section.finish_section();
    }
    services
}

/// Checks that each name in the single-active label is a service whose check can tell an active endpoint from a standby.
/// `may_gain_services` is whether the workload can get services that the file does not have.
pub(super) fn check_single_active(
    file: &ConfigSection,
    names: &str,
    services: &[LocalService],
    may_gain_services: bool,
) {
    for name in names.split('.') {
        let ports = || services.iter().filter(|it| it.name.name() == name);
        let problem = match ports().next() {
            None if may_gain_services => continue,
            None => "which is not the name of a [[service]]; write names without the namespace, joined by dots",
            Some(first) if first.publishes_not_ready => "which sets publish_not_ready; remove one of the two",
            Some(first) if first.headless => {
                "which is headless, so clients choose its endpoints by address; give the members a service of their own"
            }
            Some(_) if ports().all(|it| is_blind_to_role(&it.health.question)) => {
                "whose health check passes on a standby too; give it one of kind http, grpc or exec that tests the role"
            }
            Some(_) => continue,
        };
        file.add_error(
            "workload.labels",
            format!("{SINGLE_ACTIVE_LABEL} names {name:?}, {problem}"),
        );
    }
}

fn is_blind_to_role(check: &HealthCheckKind) -> bool {
    match check {
        HealthCheckKind::All(checks) => checks.iter().all(|(check, _)| is_blind_to_role(check)),
        check => matches!(check, HealthCheckKind::None | HealthCheckKind::Tcp),
    }
}

fn read_allow_list(section: &ConfigSection) -> Option<BTreeSet<SpiffeId>> {
    let ids: Vec<String> = section.optional("allow")?;
    if ids.is_empty() {
        let error = "is empty, which would refuse all clients; omit it to allow all clients";
        section.add_error("allow", error);
    }
    let parse = |id: &String| SpiffeId::parse(id).map_err(|error| section.add_error("allow", error));
    Some(ids.iter().flat_map(parse).collect())
}

/// RFC 6335: up to 15 letters, digits and inner single hyphens, with a letter.
fn is_port_name(text: &str) -> bool {
    let good = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    (1..=15).contains(&text.len())
        && text.bytes().all(good)
        && text.bytes().any(|b| b.is_ascii_lowercase())
        && !text.starts_with('-')
        && !text.ends_with('-')
        && !text.contains("--")
}
