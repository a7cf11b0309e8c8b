//! Generates the configuration for `isthmus up`: the templates of `isthmus init`, filled in for this machine.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
};

use mesh::input::format_host_port;
use toml::Value;

use crate::{
    args::DaemonKind,
    cmd::setup::init::{self, API, FEDERATION, RAFT, TUNNELS, set_config_values},
    daemon,
    failure::{CliError, CliResult},
    machine,
    regions::{LocalRegion, LocalRegions},
};

/// The documented default ports, in addition to those in `init`. The gateway avoids its usual admin ports, which leaves
/// them to a proxy on the same host.
const HTTP: u16 = 15014;
const DNS: u16 = 8053;
const READY: u16 = 15024;
const METRICS: u16 = 15094;
const PAGES: u16 = 15004;
const ALL_PORTS: [u16; 9] = [API, RAFT, HTTP, FEDERATION, DNS, TUNNELS, READY, METRICS, PAGES];
/// Each additional region offsets all ports by a multiple of this: 15112 instead of 15012.
const STEP: u16 = 100;
const STEPS: u16 = 20;
/// The gateway's drain timeout. It is short because a user is waiting and remote proxies keep tunnels open
/// until the deadline.
const DRAIN: &str = "2s";

/// Writes the configuration files of a new region.
pub(super) fn write_region_config(regions: &LocalRegions, region: &LocalRegion, advertise: Option<&str>) -> CliResult {
    let host = advertise.unwrap_or("127.0.0.1");
    let listen = choose_listen_address(host);
    let _choosing = regions.lock()?;
    let shift = find_port_offset(listen, &collect_configured_ports(regions))?;
    let example = |daemon| init::render_example_config(daemon, &region.name);
    let values = build_registry_values(region, host, listen, shift);
    let registry = set_config_values(&example(DaemonKind::Registry)?, &values);
    let values = build_gateway_values(region, host, listen, shift);
    let gateway = set_config_values(&example(DaemonKind::Gateway)?, &values);
    // Validate both files before writing either.
    daemon::parse_config("these settings", &registry, registry::Config::parse)?;
    daemon::parse_config("these settings", &gateway, eastwest_gateway::Config::parse)?;
    fs::write(region.gateway_config_path(), gateway)?;
    fs::write(region.registry_config_path(), registry)?;
    Ok(())
}

/// Listens on all interfaces unless the advertised host is an IPv4 loopback address.
fn choose_listen_address(host: &str) -> IpAddr {
    match host.parse() {
        Ok(address @ IpAddr::V4(v4)) if v4.is_loopback() => address,
        _ if machine::is_ipv6_only(host) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

fn build_registry_values(region: &LocalRegion, host: &str, listen: IpAddr, shift: u16) -> Vec<(&'static str, Value)> {
    let bound = |port| Value::from(SocketAddr::new(listen, port + shift).to_string());
    let local = |port: u16| Value::from(format_host_port("127.0.0.1", port + shift));
    let reached = |port: u16| Value::from(format_host_port(host, port + shift));
    vec![
        ("data_dir", path_to_toml(&region.dir.join("registry"))),
        ("listen.api", bound(API)),
        ("listen.raft", bound(RAFT)),
        ("listen.federation", bound(FEDERATION)),
        ("listen.http", local(HTTP)),
        ("listen.dns", local(DNS)),
        ("advertise.api", reached(API)),
        ("advertise.raft", reached(RAFT)),
        ("advertise.federation", reached(FEDERATION)),
    ]
}

fn build_gateway_values(region: &LocalRegion, host: &str, listen: IpAddr, shift: u16) -> Vec<(&'static str, Value)> {
    let local = |port: u16| Value::from(format_host_port("127.0.0.1", port + shift));
    vec![
        ("listen", SocketAddr::new(listen, TUNNELS + shift).to_string().into()),
        ("advertise", format_host_port(host, TUNNELS + shift).into()),
        ("registry", vec![format_host_port(host, API + shift)].into()),
        ("data_dir", path_to_toml(&region.dir.join("gateway"))),
        ("identity.token_file", path_to_toml(&region.dir.join("gateway.token"))),
        ("admin.ready", local(READY)),
        ("admin.metrics", local(METRICS)),
        ("admin.pages", local(PAGES)),
        ("timeouts.drain", DRAIN.into()),
    ]
}

fn path_to_toml(path: &Path) -> Value {
    path.to_string_lossy().into_owned().into()
}

/// Finds an offset at which all ports are free and not assigned to another region, running or not.
fn find_port_offset(listen: IpAddr, taken: &BTreeSet<u16>) -> CliResult<u16> {
    let is_free = |port: u16| {
        let address = SocketAddr::new(listen, port);
        !taken.contains(&port) && TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    let mut shifts = (0..STEPS).map(|step| step * STEP);
    let found = shifts.find(|shift| ALL_PORTS.iter().all(|port| is_free(port + shift)));
    found.ok_or_else(|| {
        let (second, last) = (API + STEP, API + (STEPS - 1) * STEP);
        let text = format!("no free ports: the port ranges at {API}, {second} … {last} are all in use");
        CliError::refused(text).with_hint("find the processes that use them: ss -ltnup")
    })
}

/// Collects the ports that local regions are configured with.
fn collect_configured_ports(regions: &LocalRegions) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for region in regions.list() {
        let text = |file| mesh::input::read_text(file, &mesh::input::CONFIG_SIZE).unwrap_or_default();
        // An invalid configuration cannot start, so it reserves no ports.
        if let Ok(config) = registry::Config::parse(&text(region.registry_config_path())) {
            let listen = config.listen;
            let all = [listen.api, listen.raft, listen.http, listen.federation, listen.dns];
            ports.extend(all.map(|address| address.port()));
        }
        if let Ok(config) = eastwest_gateway::Config::parse(&text(region.gateway_config_path())) {
            let admin = config.admin;
            let all = [config.listen, admin.ready, admin.metrics, admin.pages];
            ports.extend(all.map(|address| address.port()));
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generate_test_configs(host: &str) -> (registry::Config, eastwest_gateway::Config, String) {
        let region = LocalRegion {
            name: "us".into(),
            dir: "/home/ada's/regions/us".into(),
        };
        let listen = choose_listen_address(host);
        let registry = init::render_example_config(DaemonKind::Registry, "us").unwrap();
        let registry = set_config_values(&registry, &build_registry_values(&region, host, listen, 100));
        let gateway = init::render_example_config(DaemonKind::Gateway, "us").unwrap();
        let gateway = set_config_values(&gateway, &build_gateway_values(&region, host, listen, 100));
        (
            registry::Config::parse(&registry).unwrap(),
            eastwest_gateway::Config::parse(&gateway).unwrap(),
            registry,
        )
    }

    #[test]
    fn a_region_for_this_machine_listens_on_loopback_only() {
        let (registry, gateway, text) = generate_test_configs("127.0.0.1");
        assert_eq!(registry.region.as_str(), "us");
        assert_eq!(registry.listen.api, "127.0.0.1:15112".parse().unwrap());
        assert_eq!(registry.listen.dns, "127.0.0.1:8153".parse().unwrap());
        assert_eq!(registry.advertise.federation, "127.0.0.1:15116");
        assert_eq!(registry.data_dir, Path::new("/home/ada's/regions/us/registry"));
        assert_eq!(gateway.registry, ["127.0.0.1:15112"]);
        assert_eq!(gateway.listen, "127.0.0.1:15543".parse().unwrap());
        assert_eq!(gateway.admin.pages, "127.0.0.1:15104".parse().unwrap());
        assert_eq!(
            gateway.identity.token_file.unwrap(),
            Path::new("/home/ada's/regions/us/gateway.token")
        );
        assert_eq!(gateway.timeouts.drain.as_secs(), 2);
        assert!(
            text.contains("\n# heartbeat = \"100ms\"\n"),
            "unset keys stay commented out: {text}"
        );
    }

    #[test]
    fn advertised_region_listens_on_all_interfaces_except_admin_endpoints() {
        for (host, listen, advertised) in [
            ("10.0.0.5", "0.0.0.0:15112", "10.0.0.5:15116"),
            ("localhost", "0.0.0.0:15112", "localhost:15116"),
            ("fd00::5", "[::]:15112", "[fd00::5]:15116"),
        ] {
            let (registry, gateway, _) = generate_test_configs(host);
            assert_eq!(registry.listen.api, listen.parse().unwrap());
            assert_eq!(registry.advertise.federation, advertised);
            assert!(registry.listen.http.ip().is_loopback() && gateway.admin.pages.ip().is_loopback());
        }
    }

    #[test]
    fn two_regions_of_one_machine_never_share_a_port() {
        let dir = tempfile::tempdir().unwrap();
        let regions = LocalRegions::in_data_dir(dir.path());
        let mut seen = BTreeSet::new();
        for name in ["eu", "us", "ap"] {
            let region = regions.ensure_dir(name, None).unwrap();
            write_region_config(&regions, &region, None).unwrap();
            let before = seen.len();
            seen.extend(collect_configured_ports(&regions));
            assert_eq!(seen.len(), before + ALL_PORTS.len(), "{name}");
        }
    }

    #[test]
    fn invalid_host_is_rejected_before_writing() {
        let dir = tempfile::tempdir().unwrap();
        let regions = LocalRegions::in_data_dir(dir.path());
        let region = regions.ensure_dir("eu", None).unwrap();
        let failure = write_region_config(&regions, &region, Some("10.0.0.5:80")).unwrap_err();
        assert!(failure.to_string().contains("advertise.api"), "{failure}");
        assert!(!region.registry_config_path().exists() && !region.gateway_config_path().exists());
    }
}
