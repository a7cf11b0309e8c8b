//! Validated proxy configuration. Parsing reports all errors at once, each with its key and a fix. Does no file I/O.
//! Defaults are documented on the fields.

mod consul;
mod egress_gateway;
pub(crate) mod health_check;
pub mod live_pod;
mod services;
mod workload;

use std::{
    net::{IpAddr, SocketAddr},
    num::NonZeroUsize,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use mesh::{
    admin, dns,
    model::{ClusterId, Locality, RegionId, SINGLE_ACTIVE_LABEL, ServiceName, Zone},
    ops::{ConfigErrors, ConfigSection},
    runtime::WorkerConfig,
};

pub(crate) use self::egress_gateway::read_ranges;
pub use self::{
    consul::{ConsulConfig, RegisteredService},
    services::LocalService,
    workload::WorkloadConfig,
};
use crate::{inbound, outbound, telemetry};

/// Proxy configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// `region`: the region whose registry the proxy uses. Required.
    pub region: RegionId,
    /// `cluster`: the proxy's network. Endpoints in other clusters are reached through gateways. Required.
    pub cluster: ClusterId,
    /// `zone`: the failure domain that the proxy runs in. Default `a`.
    pub zone: Zone,
    /// `registry`: `host:port` of the region's registry nodes. Required, at least one.
    pub registry: Vec<String>,
    /// `data_dir`: directory for the identity and the cached view, which let the proxy start while the registry is
    /// down. Required.
    pub data_dir: PathBuf,
    /// `threads`: number of worker threads. Each has its own connections to every endpoint in use. Default: one per
    /// available core, at most 2.
    pub threads: WorkerConfig,
    /// `capture_required`: stay unready until the capture rules are in place, and not only after they were removed.
    /// Default false.
    pub capture_required: bool,
    /// The `[workload]` table: the application's identity and attributes.
    pub workload: WorkloadConfig,
    /// The `[identity]` table: where the certificate is stored and how the first one is obtained.
    pub identity: mesh::renew::IdentityConfig,
    /// The `[spiffe]` table: the Workload API and certificate files for the application.
    pub spiffe: crate::spiffe::SpiffeConfig,
    /// `[[service]]`: the services that the application provides. Empty for a client-only workload.
    pub services: Vec<LocalService>,
    /// Additional services selected by the workload's labels. Set from ServiceSelector objects, not from the file.
    pub selected: Vec<LocalService>,
    /// The services that the application registered through Consul's API. Not from the file.
    pub registered: Vec<RegisteredService>,
    /// The `[consul]` table, if it is enabled.
    pub consul: Option<ConsulConfig>,
    /// What the registry reports about the workload's pod. Not from the file.
    pub live_pod: live_pod::LivePod,
    /// `[inbound]`: the listener for traffic from the mesh.
    pub inbound: inbound::InboundConfig,
    /// `[outbound]`, with `[outbound.eject]` and the tables `[[upstream]]`: how the application reaches others.
    pub outbound: outbound::OutboundConfig,
    /// `[dns]`: the workload's DNS server.
    pub dns: dns::DnsConfig,
    /// `dns.listen`: the DNS server's address, for UDP and TCP. Default `127.0.0.1:15053`; none when `dns.enabled =
    /// false`.
    pub dns_listen: Option<SocketAddr>,
    /// The `[admin]` table: the listeners for readiness, metrics and the admin endpoints.
    pub admin: admin::AdminListenConfig,
    /// `rate_limit_service.listen`: the loopback address of Envoy's rate limit service. Default `127.0.0.1:15081`; none
    /// without that table.
    pub rate_limit_listen: Option<SocketAddr>,
    /// The `[telemetry]` table: metrics, access logs and traces.
    pub telemetry: telemetry::TelemetryConfig,
    /// The `[drain]` table: graceful shutdown timing.
    pub drain: DrainConfig,
    /// The `[egress_gateway]` table. Set by [`Self::parse_egress_gateway`].
    pub egress_gateway: Option<outbound::EgressGatewayConfig>,
    /// The application's address when it is not local. Set by the shared proxy for each pod, not from the file.
    pub application: Option<IpAddr>,
    /// Command prefix for launching the application. Set by the code that starts the proxy, not from the file.
    pub launcher: Vec<String>,
}

/// `[drain]`: graceful shutdown timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainConfig {
    /// `drain.delay`: time between notifying the registry and closing the listener. Default 1 s; clients in other
    /// regions get the update in half that time.
    pub delay: Duration,
    /// `drain.deadline`: time allowed for in-flight requests. Default 20 s, within the Kubernetes grace period.
    pub deadline: Duration,
    /// `drain.application`: time allowed for the application to exit after SIGTERM before it is killed. Default 10 s.
    pub application: Duration,
}

/// The former name of [`mesh::renew::IdentityConfig`].
#[deprecated(since = "0.2.0", note = "use `mesh::identity::Settings`")]
pub type IdentityConfig = mesh::renew::IdentityConfig;

impl Config {
    /// Parses the contents of a configuration file.
    ///
    /// # Errors
    /// Returns all errors in the file at once.
    pub fn parse(text: &str) -> Result<Self, ConfigErrors> {
        let file = ConfigSection::parse(text)?;
        let config = Self::read(&file);
        if let Some(Self { inbound, workload, .. }) = &config
            && inbound.listen.ip().is_unspecified()
            && workload.address.is_none()
            && workload.pod.is_some()
        {
            file.add_error(
                "workload.address",
                "is missing; with workload.pod, write the pod's address",
            );
        }
        file.finish()?;
        config.ok_or_else(Self::incomplete)
    }

    pub(crate) fn incomplete() -> ConfigErrors {
        ConfigErrors(vec!["the configuration is incomplete".into()])
    }

    /// Reads a proxy's keys and records their errors in `file`, which the caller must finish.
    pub(crate) fn read(file: &ConfigSection) -> Option<Self> {
        let region = file.required("region");
        let cluster = file.required("cluster");
        let zone = file.optional("zone").or_else(|| Zone::parse("a").ok());
        let registry = file.registry_addresses();
        let data_dir: Option<PathBuf> = file.required("data_dir");
        let threads = read_worker_config(file);
        let capture_required = file.get_or("capture_required", false);
        let workload = WorkloadConfig::read(&file.section("workload"), cluster.as_ref());
        let identity =
            mesh::renew::IdentityConfig::read(file, data_dir.as_deref().unwrap_or(Path::new("")), region.as_ref());
        let spiffe = crate::spiffe::SpiffeConfig::read(file, &identity.directory);
        let namespace = workload.as_ref().map(|workload| &workload.namespace);
        let services = services::read_local_services(&file.sections("service"), namespace);
        let (inbound_section, outbound_section) = (file.section("inbound"), file.section("outbound"));
        let mut inbound = inbound::InboundConfig::read(&inbound_section);
        inbound.capacity_rps = workload.as_ref().map_or(0, |workload| workload.capacity_rps);
        inbound.labels = workload.iter().flat_map(|workload| workload.labels.clone()).collect();
        let pod = workload.as_ref().filter(|workload| workload.pod.is_some());
        inbound.pod_address = pod.and_then(|pod| pod.address).filter(|_| inbound.capture);
        inbound_section.finish_section();
        let mut outbound = outbound::OutboundConfig::read(&outbound_section, &file.sections("upstream"));
        outbound_section.finish_section();
        let consul = ConsulConfig::read(file, outbound.capture);
        if let Some(workload) = &workload
            && let Some(names) = workload.labels.get(SINGLE_ACTIVE_LABEL)
        {
            let may_gain_services = workload.pod.is_some() || !workload.ready.is_empty() || consul.is_some();
            services::check_single_active(file, names, &services, may_gain_services);
        }
        outbound.consul_names = consul.is_some();
        if capture_required && !outbound.capture && !inbound.capture {
            file.add_error(
                "capture_required",
                "has no effect; also set outbound.capture or inbound.capture",
            );
        }
        let (dns, dns_listen) = read_dns_config(file, outbound.capture);
        let admin = admin::AdminListenConfig::read(&file.section("admin"));
        let rate_limit_listen = crate::rate_limit_service::read_listen_address(file);
        let telemetry_section = file.section("telemetry");
        let telemetry = telemetry::TelemetryConfig::read(&telemetry_section);
        telemetry_section.finish_section();
        let drain = read_drain_config(file);
        Some(Self {
            region: region?,
            cluster: cluster?,
            zone: zone?,
            registry: registry?,
            data_dir: data_dir?,
            threads,
            capture_required,
            workload: workload?,
            identity,
            spiffe,
            services,
            selected: Vec::new(),
            registered: Vec::new(),
            consul,
            live_pod: live_pod::LivePod::default(),
            inbound,
            outbound,
            dns,
            dns_listen,
            admin,
            rate_limit_listen,
            telemetry,
            drain,
            egress_gateway: None,
            application: None,
            launcher: Vec::new(),
        })
    }

    /// Where this proxy runs.
    #[must_use]
    pub fn locality(&self) -> Locality {
        Locality {
            region: self.region.clone(),
            zone: self.zone.clone(),
        }
    }

    /// The address of the application's pod or machine.
    pub(crate) fn pod_address(&self) -> Option<IpAddr> {
        self.application.or(self.workload.address)
    }

    /// All services of the application, whether configured, label-selected or registered.
    pub(crate) fn all_services(&self) -> impl Iterator<Item = &LocalService> {
        let registered = self
            .registered
            .iter()
            .filter_map(|registered| registered.served.as_ref());
        let is_allowed = move |service: &&LocalService| {
            self.declared_services()
                .all(|it| it.name != service.name && !service.bypasses(it))
        };
        self.declared_services().chain(registered.filter(is_allowed))
    }

    /// The services that the workload's labels declare single-active. A pod that is a standby may not serve them.
    pub(crate) fn single_active_services(&self) -> Vec<ServiceName> {
        let labels = self.live_pod.labels.as_ref().unwrap_or(&self.workload.labels);
        let names = labels.get(SINGLE_ACTIVE_LABEL).into_iter().flat_map(|it| it.split('.'));
        let parse = |name| ServiceName::new(name, self.workload.namespace.clone()).ok();
        names.filter_map(parse).collect()
    }

    /// Formats the configuration for `/config`, with the join token redacted.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut shown = self.clone();
        shown.identity = shown.identity.redacted();
        format!("{shown:#?}\n")
    }
}

fn read_worker_config(file: &ConfigSection) -> WorkerConfig {
    // Beyond two threads, the extra connections outweigh the speedup.
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let count = NonZeroUsize::new(file.get_limit("threads", cores.min(2)));
    WorkerConfig::new(count.unwrap_or(NonZeroUsize::MIN))
}

/// With traffic capture on, the application cannot reach any other DNS resolver, so forward to the system's resolvers
/// by default.
fn read_dns_config(file: &ConfigSection, is_captured: bool) -> (dns::DnsConfig, Option<SocketAddr>) {
    let section = file.section("dns");
    let enabled = section.get_or("enabled", true);
    let listen = section.get_or("listen", SocketAddr::from(([127, 0, 0, 1], 15053)));
    let mut default = dns::DnsConfig::default();
    if is_captured {
        default.upstreams = dns::DnsUpstreams::System;
    }
    if is_captured && listen.ip().is_loopback() {
        // The application is the only client, and each dropped query would stall it for seconds.
        default.queries_per_source = 0;
    }
    let settings = dns::DnsConfig::read_with_defaults(&section, default);
    section.finish_section();
    (settings, enabled.then_some(listen))
}

fn read_drain_config(file: &ConfigSection) -> DrainConfig {
    let section = file.section("drain");
    let drain = DrainConfig {
        delay: section.get_or("delay", Duration::from_secs(1)),
        deadline: section.get_or("deadline", Duration::from_secs(20)),
        application: section.get_or("application", Duration::from_secs(10)),
    };
    section.finish_section();
    drain
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::health_check::HealthCheckKind;

    const MINIMAL_CONFIG: &str = r#"
        region = "eu"
        cluster = "eu-1"
        registry = ["127.0.0.1:15012"]
        data_dir = "/var/lib/isthmus"
        [workload]
        id = "pay-1"
        namespace = "shop"
        address = "10.0.0.5"
    "#;

    #[test]
    fn minimal_config_gets_documented_defaults() {
        let config = Config::parse(MINIMAL_CONFIG).unwrap();
        assert_eq!(config.workload.service_account.as_str(), "default");
        assert_eq!(config.identity.directory, PathBuf::from("/var/lib/isthmus/identity"));
        assert_eq!(config.dns_listen, Some("127.0.0.1:15053".parse().unwrap()));
        assert_eq!(config.admin.pages, "127.0.0.1:15000".parse().unwrap());
        assert_eq!((config.workload.weight, config.services.len()), (100, 0));
    }

    #[test]
    fn services_take_the_namespace_of_the_workload() {
        let text = format!(
            "{MINIMAL_CONFIG}\n[workload.labels]\nversion = 'v2'\n[[service]]\nname = 'pay'\nport = 80\napp = '127.0.0.1:8080'\n\
             [service.health]\nkind = 'http'\npath = '/healthz'\ninterval = '200ms'\n[[service]]\nname = 'pay'\nport = 90\n\
             protocol = 'grpc'\napp = '127.0.0.1:8090'\n"
        );
        let config = Config::parse(&text).unwrap();
        let [http, grpc] = config.services.as_slice() else {
            panic!("two ports: {:?}", config.services)
        };
        assert_eq!(http.name.to_string(), "pay.shop");
        assert_eq!(
            Some(&http.health.question),
            HealthCheckKind::from_http_path("/healthz").as_ref()
        );
        assert_eq!(http.health.interval, Duration::from_millis(200));
        assert_eq!(
            (grpc.port_name.as_str(), &grpc.health.question),
            ("grpc", &HealthCheckKind::Tcp)
        );
        assert_eq!(config.workload.labels["version"], "v2");
    }

    #[test]
    fn service_allow_list_is_parsed_and_validated() {
        let with = |allow: &str| {
            let service = "[[service]]\nname = 'pay'\nport = 80\napp = '127.0.0.1:8080'\nallow = ";
            Config::parse(&format!("{MINIMAL_CONFIG}\n{service}{allow}\n"))
        };
        let config = with("['spiffe://eu/ns/shop/sa/web']").unwrap();
        let served = crate::agent::register::build_inbound_services(&config.services, &BTreeMap::new());
        let allowed: Vec<_> = served[0].allow.iter().flatten().map(ToString::to_string).collect();
        assert_eq!(allowed, ["spiffe://eu/ns/shop/sa/web"]);
        for bad in ["[]", "['shop/web']"] {
            let ConfigErrors(errors) = with(bad).expect_err(bad);
            assert!(errors[0].contains("service[0].allow"), "{errors:?}");
        }
    }

    #[test]
    fn all_config_errors_are_reported_together() {
        let text = r#"
            region = "EU"
            registry = ["no-port"]
            data_dir = "/tmp/x"
            cluster_id = "eu-1"
            [workload]
            namespace = "shop"
            address = "0.0.0.0"
            weight = 0
            [identity]
            token = "t"
            token_file = "f"
            [[service]]
            name = "Pay"
            port = 70000
            app = "8080"
            [service.health]
            kind = "ping"
            [[service]]
            name = "cart"
            port = 80
            app = "127.0.0.1:8081"
            port_name = "No_Port"
            [service.health]
            path = "/x"
            interval = "0s"
            retries = 3
            [dns]
            upstreams = "somewhere"
            [drain]
            delay = 5
        "#;
        let errors = Config::parse(text).expect_err("the configuration is invalid").0;
        for key in [
            "region",
            "cluster",
            "cluster_id",
            "registry[0]",
            "workload.id",
            "workload.address",
            "workload.weight",
            "identity.token",
            "service[0].name",
            "service[0].port",
            "service[0].app",
            "service[0].health.kind",
            "service[1].port_name",
            "service[1].health.path",
            "service[1].health.interval",
            "service[1].health.retries",
            "dns.upstreams",
            "drain.delay",
        ] {
            let start = format!("{key}:");
            assert!(
                errors.iter().any(|error| error.starts_with(&start)),
                "{key}: {errors:#?}"
            );
        }
        assert_eq!(errors.len(), 18, "{errors:#?}");
    }

    #[test]
    fn ports_of_one_service_must_not_collide() {
        for (second, key) in [
            ("port = 80\nport_name = 'other'", "service[1].port:"),
            ("port = 81", "service[1].port_name:"),
            (
                "port = 81\nport_name = 'other'\nheadless = true",
                "service[1].headless:",
            ),
        ] {
            let text = format!(
                "{MINIMAL_CONFIG}\n[[service]]\nname = 'pay'\nport = 80\napp = '127.0.0.1:8080'\n[[service]]\nname = 'pay'\n\
                 app = '127.0.0.1:8081'\n{second}\n"
            );
            let errors = Config::parse(&text).expect_err(second).0;
            assert!(errors.len() == 1 && errors[0].starts_with(key), "{second}: {errors:?}");
        }
    }

    #[test]
    fn example_config_shows_actual_defaults() {
        let example = include_str!("../../deploy/config/proxy.toml");
        let is_setting = |line: &str| {
            let key = line.split_once(" = ").map_or("", |(key, _)| key);
            line.starts_with("[[") || !key.is_empty() && key.bytes().all(|b| b.is_ascii_lowercase() || b == b'_')
        };
        let lines = example.lines().map(|line| match line.strip_prefix("# ") {
            Some(setting) if is_setting(setting) => setting,
            _ => line,
        });
        let all = Config::parse(&lines.collect::<Vec<_>>().join("\n")).unwrap();
        let least = Config::parse(MINIMAL_CONFIG).unwrap();
        assert_eq!(all.outbound.upstreams.len(), 1);
        let plain = |config: Config| outbound::OutboundConfig {
            upstreams: Vec::new(),
            ..config.outbound
        };
        assert_eq!(format!("{:?}", plain(all)), format!("{:?}", plain(least)));
    }

    #[test]
    fn config_output_redacts_join_token() {
        let text = format!("{MINIMAL_CONFIG}\n[identity]\ntoken = 'isthmus-workload-v1.secret'\n");
        let shown = Config::parse(&text).unwrap().describe();
        assert!(shown.contains("not shown") && !shown.contains("secret"), "{shown}");
    }
}
