//! Merges the definitions of a service from several regions: ports are unioned, and differences are reported as a
//! conflict. Pure.
//!
//! The local region's definition wins, so that a peer's export cannot change a call that stays in the region. Among
//! peers the oldest wins, as in the Kubernetes Multi-Cluster Services API, with ties broken by region name.

use std::fmt::Write;

use mesh::{
    limits::SERVICE_PORTS,
    model::{Port, RegionId, Service, ServiceName, Timestamp},
};

#[doc(hidden)]
pub use crate::compat::catalog_merge::*;

/// Maximum length of the conflict description. Entries that do not fit are omitted.
const CONFLICT_CHARS_MAX: usize = 256;

/// A service as one region defines it.
#[derive(Clone, Copy, Debug)]
pub struct ServiceOrigin<'a> {
    pub region: &'a RegionId,
    pub ports: &'a [Port],
    /// Whether the service is headless: its name resolves to endpoints instead of a virtual IP.
    pub headless: bool,
    /// When the service was exported or, if it is not, defined.
    pub created_at: Timestamp,
}

/// Merges a service's definitions as a region that has none of its own; `None` if there are none. The caller assigns
/// virtual IPs.
#[must_use]
pub fn merge_definitions(name: &ServiceName, origins: Vec<ServiceOrigin<'_>>) -> Option<Service> {
    merge_definitions_in(None, name, origins, SERVICE_PORTS.max)
}

/// Like [`merge_definitions`], but the definition of the region `own` wins.
pub(super) fn merge_definitions_in(
    own: Option<&RegionId>,
    name: &ServiceName,
    mut origins: Vec<ServiceOrigin<'_>>,
    ports_max: usize,
) -> Option<Service> {
    origins.sort_by(|a, b| (a.created_at, a.region).cmp(&(b.created_at, b.region)));
    let created_at = origins.first()?.created_at;
    let oldest_first = origins.iter().map(|origin| origin.region.clone()).collect();
    origins.sort_by_key(|origin| Some(origin.region) != own);
    let first = *origins.first()?;
    let mut ports: Vec<Port> = Vec::new();
    let mut conflict = ConflictDescription::default();
    for origin in &origins {
        if origin.headless != first.headless {
            let (with, without) = match origin.headless {
                true => (origin, &first),
                false => (&first, origin),
            };
            conflict.add(format_args!("{} is headless, {} is not", with.region, without.region));
        }
        for port in origin.ports {
            match find_overlapping_port(&ports, port) {
                None => ports.push(port.clone()),
                Some(winner) if winner == port => {}
                Some(winner) => {
                    let owner = origins.iter().find(|other| other.ports.contains(winner));
                    let owner = owner.unwrap_or(&first).region;
                    let (region, port, winner) = (origin.region, PortDisplay(port), PortDisplay(winner));
                    conflict.add(format_args!("{region} has port {port}, {owner} has {winner}"));
                }
            }
        }
    }
    if ports.len() > ports_max {
        // Proxies cannot decode a service with more ports than this, and would stop receiving updates.
        ports.truncate(ports_max);
        conflict.add(format_args!("more than {} ports; the newest are ignored", ports.len()));
    }
    for origin in &origins {
        for port in &ports {
            if find_overlapping_port(origin.ports, port).is_none() {
                conflict.add(format_args!("{} has no port {}", origin.region, PortDisplay(port)));
            }
        }
    }
    if Some(first.region) == own {
        add_unnamed_ports(&mut ports, &origins, ports_max);
    }
    sort_ports(&mut ports);
    let is_peer_port = |port: &&Port| Some(first.region) == own && !first.ports.contains(port);
    Some(Service {
        peer_ports: ports.iter().filter(is_peer_port).map(|port| port.number).collect(),
        name: name.clone(),
        ports,
        virtual_ips: Vec::new(),
        origins: oldest_first,
        created_at,
        conflict: conflict.0,
        exported_to: mesh::model::ExportAudience::Nobody,
        headless: first.headless,
    })
}

/// Keeps the numbers of the ports that lost their names. A ServiceImport has the ports of the oldest export, which must
/// be reachable even though the local definition wins here.
fn add_unnamed_ports(ports: &mut Vec<Port>, origins: &[ServiceOrigin<'_>], ports_max: usize) {
    for port in origins.iter().flat_map(|origin| origin.ports) {
        if ports.len() < ports_max && ports.iter().all(|other| other.number != port.number) {
            let name = String::new();
            ports.push(Port { name, ..*port });
        }
    }
}

pub(super) fn sort_ports(ports: &mut [Port]) {
    ports.sort_by_key(|port| port.number);
}

/// Finds a port with the same name as `port` or, failing that, the same number.
pub(crate) fn find_overlapping_port<'a>(ports: &'a [Port], port: &Port) -> Option<&'a Port> {
    let same_name = |other: &&Port| !port.name.is_empty() && other.name == port.name;
    let by_name = ports.iter().find(same_name);
    by_name.or_else(|| ports.iter().find(|other| other.number == port.number))
}

/// Displays a port as `8080/http "web"`.
pub(crate) struct PortDisplay<'a>(pub(crate) &'a Port);

impl std::fmt::Display for PortDisplay<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.0.number, self.0.protocol)?;
        match self.0.name.is_empty() {
            true => Ok(()),
            false => write!(f, " {:?}", self.0.name),
        }
    }
}

#[derive(Default)]
struct ConflictDescription(String);

impl ConflictDescription {
    fn add(&mut self, difference: std::fmt::Arguments<'_>) {
        let before = self.0.len();
        if before > 0 {
            self.0.push_str("; ");
        }
        // Writing to a string cannot fail.
        let _ = self.0.write_fmt(difference);
        if self.0.chars().count() > CONFLICT_CHARS_MAX {
            self.0.truncate(before);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh::model::Protocol;

    fn build_port(name: &str, number: u16, protocol: Protocol) -> Port {
        Port {
            name: name.into(),
            number,
            protocol,
        }
    }

    fn merge_regional_definitions(origins: &[(&str, i64, bool, &[Port])]) -> Service {
        merge_in_region("ap", origins)
    }

    fn merge_in_region(own: &str, origins: &[(&str, i64, bool, &[Port])]) -> Service {
        let regions: Vec<RegionId> = origins.iter().map(|o| RegionId::parse(o.0).expect("valid")).collect();
        let origins = origins.iter().zip(&regions);
        let origins = origins.map(|((_, at, headless, ports), region)| ServiceOrigin {
            region,
            ports,
            headless: *headless,
            created_at: Timestamp(*at),
        });
        let (own, name) = (own.parse().expect("valid"), "pay.shop".parse().expect("valid"));
        merge_definitions_in(Some(&own), &name, origins.collect(), SERVICE_PORTS.max).expect("has origins")
    }

    #[test]
    fn peer_export_of_any_age_leaves_the_local_definition_intact() {
        let eu = [build_port("web", 8080, Protocol::Http)];
        let many: Vec<Port> = (1..=64).map(|n| build_port("", n, Protocol::Tcp)).collect();
        for (why, headless, us) in [
            ("another number", false, vec![build_port("web", 8090, Protocol::Http)]),
            ("another protocol", false, vec![build_port("web", 8080, Protocol::Tcp)]),
            ("another name", false, vec![build_port("api", 8080, Protocol::Http)]),
            ("port 80 too", false, vec![build_port("api", 80, Protocol::Http)]),
            ("too many ports", false, many),
            ("headless", true, eu.to_vec()),
        ] {
            for exported_at in [1, 9] {
                let service = merge_in_region("eu", &[("eu", 5, false, &eu), ("us", exported_at, headless, &us)]);
                assert!(service.implicit_ports().eq(&eu), "{why}: {service:?}");
                assert!(!service.headless && !service.conflict.is_empty(), "{why}");
            }
        }
    }

    #[test]
    fn peer_ports_are_marked_only_beside_a_local_definition() {
        let eu = [build_port("web", 8080, Protocol::Http)];
        let us = [build_port("api", 8090, Protocol::Http)];
        for (own, expected) in [("eu", &[8090][..]), ("us", &[8080]), ("ap", &[])] {
            let service = merge_in_region(own, &[("eu", 2, false, &eu), ("us", 1, false, &us)]);
            assert_eq!((service.ports.len(), &service.peer_ports[..]), (2, expected), "{own}");
            assert_eq!(service.origins[0].as_str(), "us", "origins stay oldest first");
            let received = Service::try_from(proto::registry::v1::Service::from(service.clone()));
            assert_eq!(received.expect("valid"), service);
        }
    }

    #[test]
    fn peer_port_with_the_name_of_a_local_one_keeps_its_number() {
        let eu = [build_port("web", 8080, Protocol::Http)];
        let us = [build_port("web", 80, Protocol::Tcp)];
        let service = merge_in_region("eu", &[("eu", 2, false, &eu), ("us", 1, false, &us)]);
        assert_eq!(service.ports, [build_port("", 80, Protocol::Tcp), eu[0].clone()]);
        assert_eq!(service.peer_ports, [80]);
    }

    #[test]
    fn identical_regional_definitions_have_no_conflict() {
        let ports = [build_port("web", 80, Protocol::Http)];
        let service = merge_regional_definitions(&[("us", 5, false, &ports), ("eu", 9, false, &ports)]);
        assert_eq!(service.conflict, "");
        assert_eq!(service.created_at, Timestamp(5));
        assert_eq!(
            service.origins.iter().map(RegionId::as_str).collect::<Vec<_>>(),
            ["us", "eu"]
        );
        assert_eq!(service.ports, ports);
    }

    #[test]
    fn oldest_wins_and_region_name_breaks_ties() {
        let http = [build_port("web", 80, Protocol::Http)];
        let grpc = [build_port("web", 80, Protocol::Grpc)];
        assert_eq!(
            merge_regional_definitions(&[("eu", 9, false, &http), ("us", 5, false, &grpc)]).ports,
            grpc
        );
        assert_eq!(
            merge_regional_definitions(&[("us", 5, false, &grpc), ("eu", 5, false, &http)]).ports,
            http
        );
    }

    #[test]
    fn ports_are_merged_by_name_then_by_number() {
        let eu = [build_port("web", 80, Protocol::Http), build_port("", 90, Protocol::Tcp)];
        let us = [
            build_port("web", 8080, Protocol::Http),
            build_port("admin", 90, Protocol::Tcp),
            build_port("extra", 70, Protocol::Tcp),
        ];
        let service = merge_regional_definitions(&[("eu", 1, false, &eu), ("us", 2, false, &us)]);
        let numbers: Vec<u16> = service.ports.iter().map(|port| port.number).collect();
        assert_eq!(numbers, [70, 80, 90], "each number once, each name once");
        for part in [
            "us has port 8080/http \"web\"",
            "eu has 80/http \"web\"",
            "eu has no port 70/tcp",
        ] {
            assert!(service.conflict.contains(part), "{part:?} in {:?}", service.conflict);
        }
    }

    #[test]
    fn headless_mismatch_is_a_conflict() {
        let ports = [build_port("", 80, Protocol::Http)];
        let service = merge_regional_definitions(&[("eu", 1, false, &ports), ("us", 2, true, &ports)]);
        assert!(!service.headless);
        assert_eq!(service.conflict, "us is headless, eu is not");
    }

    #[test]
    fn conflict_description_is_bounded() {
        let many: Vec<Port> = (1..60).map(|n| build_port("", n, Protocol::Tcp)).collect();
        let service = merge_regional_definitions(&[("eu", 1, false, &many), ("us", 2, false, &[])]);
        assert!(service.conflict.chars().count() <= CONFLICT_CHARS_MAX);
        assert!(service.conflict.starts_with("us has no port 1/tcp"));
    }
}
