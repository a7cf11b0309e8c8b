//! The configuration that `isthmus join` writes: only the keys that have no default. Deterministic, no I/O.

use std::{net::IpAddr, path::PathBuf};

use mesh::{
    identity::{JoinToken, SpiffeId},
    model::WorkloadId,
};
use toml::Value;

use crate::{
    args::{ConfigSource, DaemonKind, JoinArgs},
    cmd::setup::{
        init::{build_advertise_values, build_ipv6_listeners},
        ports::{format_service_table, format_upstream_table, plan_served_ports},
    },
    daemon::parse_config,
    failure::{CliError, CliResult},
    machine::{CONFIG_DIR, STATE_DIR, build_instance_id},
};

const ADMIN_PORTS: [(&str, usize); 3] = [("admin.ready", 15021), ("admin.metrics", 15090), ("admin.pages", 15000)];
/// Each further daemon of a machine adds this to its admin ports.
const ADMIN_PORT_STEP: usize = 100;

/// What is known about the machine that joins.
pub(super) struct MachineSettings<'a> {
    pub(super) args: &'a JoinArgs,
    pub(super) token: &'a JoinToken,
    /// The address from which it reaches the registry.
    pub(super) address: IpAddr,
    pub(super) host: String,
    /// Tells machines with the same host name apart.
    pub(super) suffix: u32,
    /// How many daemons with admin ports it already has.
    pub(super) neighbors: usize,
}

/// What redeeming the token needs from the configuration.
pub(super) enum DaemonIdentity {
    Node,
    Agent {
        directory: PathBuf,
        /// `None` for a gateway.
        workload: Option<WorkloadId>,
    },
}

impl MachineSettings<'_> {
    /// The file's text. Only the certificate reveals the token's account, so a draft without `id` has a placeholder.
    pub(super) fn render(&self, id: Option<&SpiffeId>) -> CliResult<String> {
        self.check_flags()?;
        let (args, name) = (self.args, self.args.daemon.as_str());
        let (namespace, account) = match id.and_then(SpiffeId::workload) {
            Some((namespace, account)) => (namespace.to_string(), account.to_string()),
            None => ("default".to_owned(), "default".to_owned()),
        };

        let values = self.collect_values(&namespace, &account).into_iter();
        let values = values.map(|(key, value)| format!("{key}={value}"));
        let keys = ConfigSource {
            config: None,
            set: values.chain(args.set.iter().cloned()).collect(),
        };
        let mut text = format!("# `isthmus init {name}` explains all keys.\n\n{}", keys.merged_toml()?);

        let own = id
            .and_then(SpiffeId::workload)
            .map(|(_, account)| account.to_label().to_string());
        let service = args.service.as_deref().or(own.as_deref()).unwrap_or(&account);
        for port in plan_served_ports(&args.port, &args.health)? {
            text += &format_service_table(service, &port);
        }
        text.extend(args.upstreams.iter().map(format_upstream_table));
        Ok(text)
    }

    /// Validates the file's text, and returns its data directory.
    pub(super) fn parse(&self, text: &str) -> CliResult<(PathBuf, DaemonIdentity)> {
        let shown = "these settings";
        let agent = |directory, workload| DaemonIdentity::Agent { directory, workload };
        let config = match self.args.daemon {
            DaemonKind::Registry => {
                let config = parse_config(shown, text, registry::Config::parse)?;
                return Ok((config.data_dir, DaemonIdentity::Node));
            }
            DaemonKind::Gateway => {
                let config = parse_config(shown, text, eastwest_gateway::Config::parse)?;
                return Ok((config.data_dir, agent(config.identity.directory, None)));
            }
            DaemonKind::Proxy => parse_config(shown, text, proxy::Config::parse)?,
            DaemonKind::Ingress => parse_config(shown, text, proxy::edge::IngressConfig::parse)?.proxy,
            DaemonKind::EgressGateway => parse_config(shown, text, proxy::Config::parse_egress_gateway)?,
        };
        Ok((
            config.data_dir,
            agent(config.identity.directory, Some(config.workload.id)),
        ))
    }

    fn check_flags(&self) -> CliResult {
        let args = self.args;
        let is_proxy = args.daemon == DaemonKind::Proxy;
        let is_workload = !matches!(args.daemon, DaemonKind::Registry | DaemonKind::Gateway);
        for (flag, is_misplaced) in [
            ("--port", !is_proxy && !args.port.is_empty()),
            ("--upstream", !is_proxy && !args.upstreams.is_empty()),
            ("--capture", !is_proxy && args.capture.is_some()),
            ("--label", !is_workload && !args.labels.is_empty()),
        ] {
            if is_misplaced {
                let daemon = args.daemon.as_str();
                return Err(CliError::usage(format!(
                    "{flag} does not apply to the {daemon}; omit it"
                )));
            }
        }
        Ok(())
    }

    fn collect_addresses(&self) -> Vec<(&'static str, Value)> {
        let (daemon, nodes) = (self.args.daemon, &self.token.addresses);
        let mut values = match (&self.args.advertise, daemon) {
            (Some(host), _) => build_advertise_values(daemon, host, nodes),
            // These detect their address, and follow it when it changes.
            (None, DaemonKind::Proxy | DaemonKind::Gateway) => vec![("registry", nodes.clone().into())],
            (None, _) => build_advertise_values(daemon, &self.address.to_string(), nodes),
        };

        if self.address.is_ipv6() || self.args.advertise.as_ref().is_some_and(|host| host.contains(':')) {
            values.extend(build_ipv6_listeners(daemon));
        }
        values
    }

    fn collect_values(&self, namespace: &str, account: &str) -> Vec<(&'static str, Value)> {
        let (args, token) = (self.args, self.token);
        let cluster = args.cluster.as_ref().map(ToString::to_string);

        let mut values = self.collect_addresses();
        values.push(("region", token.region.as_str().into()));
        values.push(("data_dir", format!("{STATE_DIR}/{}", args.daemon.as_str()).into()));
        if args.daemon == DaemonKind::Registry {
            values.push(("trust_domain", token.trust_domain.to_string().into()));
            values.push(("node.name", self.host.as_str().into()));
            values.push(("node.zone", args.zone.as_str().into()));
            values.extend(cluster.map(|cluster| ("node.cluster", cluster.into())));
            return values;
        }

        let cluster = cluster.unwrap_or_else(|| format!("{}-1", token.region));
        let id = build_instance_id(&format!("{cluster}-{}", self.host), self.suffix);
        values.extend([("cluster", cluster.into()), ("zone", args.zone.as_str().into())]);
        // The file is needed only if the machine loses its key.
        values.push((
            "identity.token_file",
            format!("{CONFIG_DIR}/{}.token", args.daemon.as_str()).into(),
        ));
        if self.neighbors > 0 {
            let offset = self.neighbors * ADMIN_PORT_STEP;
            values.extend(ADMIN_PORTS.map(|(key, port)| (key, format!("127.0.0.1:{}", port + offset).into())));
        }
        if args.daemon == DaemonKind::Gateway {
            values.push(("id", id.into()));
            return values;
        }

        let mut labels = toml::Table::new();
        if args.daemon == DaemonKind::Proxy {
            // Policies usually select by `app`, which `isthmus run` sets in the same way.
            labels.insert("app".into(), args.service.as_deref().unwrap_or(account).into());
        }
        labels.extend(
            args.labels
                .iter()
                .map(|(key, value)| (key.clone(), value.as_str().into())),
        );
        values.extend([
            ("workload.id", id.into()),
            ("workload.namespace", namespace.into()),
            ("workload.service_account", account.into()),
            ("workload.labels", labels.into()),
        ]);
        values.extend(args.capture.as_ref().map(|_| ("outbound.capture", true.into())));
        if args.daemon == DaemonKind::Ingress {
            values.push(("ingress.certificates", "/etc/isthmus/certificates".into()));
            // With labels, it serves the Istio Gateways that select them.
            let gateway = account
                .strip_suffix("-isthmus")
                .or(args.labels.is_empty().then_some(account));
            values.extend(gateway.map(|gateway| ("ingress.gateway", gateway.into())));
        }
        values
    }
}
