//! `isthmus init`: writes a commented daemon configuration. The templates are the examples in `deploy/config`, so the
//! documented, installed and tested files are the same.

use std::{fs::File, io::Write as _};

use mesh::input::format_host_port;
use toml::Value;

use crate::{
    args::{DaemonKind, InitArgs},
    daemon::parse_config,
    failure::{CliError, CliExitCode, CliResult},
    machine,
    render::print_stdout,
};

const REGISTRY: &str = include_str!("../../../../deploy/config/registry.toml");
const GATEWAY: &str = include_str!("../../../../deploy/config/gateway.toml");
const PROXY: &str = include_str!("../../../../deploy/config/proxy.toml");
const INGRESS: &str = include_str!("../../../../deploy/config/ingress.toml");
const EGRESS_GATEWAY: &str = include_str!("../../../../deploy/config/egress-gateway.toml");

/// The default ports that daemons advertise.
pub(crate) const API: u16 = 15012;
pub(crate) const RAFT: u16 = 15013;
pub(crate) const FEDERATION: u16 = 15016;
pub(crate) const TUNNELS: u16 = 15443;
const INBOUND: u16 = 15006;

/// Prints or writes the configuration. `nodes` are the registry addresses given on the command line, if any.
pub(crate) fn run(args: &InitArgs, nodes: &[String]) -> CliResult {
    let mut text = render_example(args)?;
    if args.to.is_some() || args.advertise.is_some() {
        text = make_id_unique(&text, machine::derive_machine_number(args.advertise.as_deref(), nodes));
    }
    if let Some(host) = &args.advertise {
        text = set_config_values(&text, &build_advertise_values(args.daemon, host, nodes));
        if machine::is_ipv6_only(host) {
            text = set_config_values(&text, &build_ipv6_listeners(args.daemon));
        }
        validate_config(args.daemon, &text)?;
    } else if !nodes.is_empty() {
        text = set_config_values(&text, &[("registry", nodes.to_vec().into())]);
    }
    let Some(path) = &args.to else {
        return print_stdout(&text);
    };
    // Never overwrite an existing configuration.
    let mut file = File::create_new(path).map_err(|error| {
        let exit = match error.kind() {
            std::io::ErrorKind::AlreadyExists => CliExitCode::Refused,
            _ => CliExitCode::Failed,
        };
        CliError::new(exit, error).context(format!("cannot create {}", path.display()))
    })?;
    file.write_all(text.as_bytes())?;
    if path.starts_with(machine::CONFIG_DIR) {
        machine::let_unit_user_read(&file)?;
    }
    print_stdout(&format!("wrote {}", path.display()))
}

/// The region and cluster names in the example configurations. They also occur within gateway IDs and registry
/// addresses.
const EXAMPLE_REGION: &str = "eu";
const EXAMPLE_CLUSTER: &str = "eu-1";

/// A daemon's example configuration, with its names derived from `region`.
pub(crate) fn render_example_config(daemon: DaemonKind, region: &str) -> CliResult<String> {
    render_example(&InitArgs {
        daemon,
        region: Some(region.to_owned()),
        cluster: None,
        zone: None,
        advertise: None,
        to: None,
    })
}

/// Sets values in an example configuration, uncommenting keys as needed.
pub(crate) fn set_config_values(example: &str, values: &[(&str, Value)]) -> String {
    let mut table = String::new();
    let mut text = String::with_capacity(example.len());
    for line in example.lines() {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            table = format!("{name}.");
        }
        let setting = line.strip_prefix("# ").unwrap_or(line);
        let key = setting.split_once(" = ").map(|(key, _)| format!("{table}{key}"));
        match values.iter().find(|(name, _)| Some(*name) == key.as_deref()) {
            Some((name, value)) => {
                let key = name.rsplit('.').next().unwrap_or(name);
                text += &format!("{key} = {value}\n");
            }
            None => text.extend([line, "\n"]),
        }
    }
    text
}

/// Two processes with one ID would displace each other.
fn make_id_unique(example: &str, suffix: u32) -> String {
    let id = example.lines().find_map(|line| line.strip_prefix("id = "));
    let id = machine::build_instance_id(id.unwrap_or_default().trim_matches('"'), suffix);
    set_config_values(example, &["id", "workload.id"].map(|key| (key, id.as_str().into())))
}

/// The keys that advertise a daemon at `host`. Without `nodes`, the registry is assumed to be on the same machine.
pub(super) fn build_advertise_values(daemon: DaemonKind, host: &str, nodes: &[String]) -> Vec<(&'static str, Value)> {
    let here = |port| Value::from(format_host_port(host, port));
    let registry = match nodes {
        [] => vec![format_host_port(host, API)].into(),
        nodes => Value::from(nodes.to_vec()),
    };
    match daemon {
        DaemonKind::Registry => vec![
            ("advertise.api", here(API)),
            ("advertise.raft", here(RAFT)),
            ("advertise.federation", here(FEDERATION)),
        ],
        DaemonKind::Gateway => vec![("advertise", here(TUNNELS)), ("registry", registry)],
        DaemonKind::Proxy | DaemonKind::EgressGateway => {
            vec![("workload.address", host.into()), ("registry", registry)]
        }
        DaemonKind::Ingress => vec![("registry", registry)],
    }
}

/// The keys that let other machines reach a daemon over IPv6 too. An ingress listens on both families by default.
pub(super) fn build_ipv6_listeners(daemon: DaemonKind) -> Vec<(&'static str, Value)> {
    let any = |port: u16| Value::from(format!("[::]:{port}"));
    match daemon {
        DaemonKind::Registry => vec![
            ("listen.api", any(API)),
            ("listen.raft", any(RAFT)),
            ("listen.federation", any(FEDERATION)),
        ],
        DaemonKind::Gateway => vec![("listen", any(TUNNELS))],
        DaemonKind::Proxy | DaemonKind::EgressGateway => vec![("inbound.listen", any(INBOUND))],
        DaemonKind::Ingress => Vec::new(),
    }
}

fn validate_config(daemon: DaemonKind, text: &str) -> CliResult {
    let shown = "these settings";
    match daemon {
        DaemonKind::Registry => parse_config(shown, text, registry::Config::parse).map(drop),
        DaemonKind::Gateway => parse_config(shown, text, eastwest_gateway::Config::parse).map(drop),
        DaemonKind::Proxy => parse_config(shown, text, proxy::Config::parse).map(drop),
        DaemonKind::Ingress => parse_config(shown, text, proxy::edge::IngressConfig::parse).map(drop),
        DaemonKind::EgressGateway => parse_config(shown, text, proxy::Config::parse_egress_gateway).map(drop),
    }
}

/// The example with its region, cluster and zone names replaced throughout.
fn render_example(args: &InitArgs) -> CliResult<String> {
    let example = match args.daemon {
        DaemonKind::Registry => REGISTRY,
        DaemonKind::Gateway => GATEWAY,
        DaemonKind::Proxy => PROXY,
        DaemonKind::Ingress => INGRESS,
        DaemonKind::EgressGateway => EGRESS_GATEWAY,
    };
    let (region, cluster, zone) = (&args.region, &args.cluster, &args.zone);
    for (key, value) in [("region", region), ("cluster", cluster), ("zone", zone)] {
        if let Some(value) = value {
            validate_name_option(example, key, value)?;
        }
    }
    let region = region.as_deref().unwrap_or(EXAMPLE_REGION);
    let cluster = cluster.clone().unwrap_or_else(|| format!("{region}-1"));
    let mut text = String::with_capacity(example.len());
    // Split the text into words that may be region, cluster or zone names, each with its trailing delimiter.
    for piece in example.split_inclusive(|c: char| !(c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')) {
        let is_name = |name: &str| {
            let rest = piece.strip_prefix(name)?;
            (!rest.starts_with(|c: char| c.is_ascii_alphanumeric())).then_some(rest)
        };
        match (is_name(EXAMPLE_CLUSTER), is_name(EXAMPLE_REGION)) {
            (Some(rest), _) => text.extend([cluster.as_str(), rest]),
            (None, Some(rest)) => text.extend([region, rest]),
            (None, None) => text.push_str(piece),
        }
    }
    if let Some(zone) = &args.zone {
        text = text.replacen("\nzone = \"a\"", &format!("\nzone = \"{zone}\""), 1);
    }
    Ok(text)
}

/// Checks that the daemon has this key and that the value is a valid name.
fn validate_name_option(example: &str, key: &str, value: &str) -> CliResult {
    if !example.lines().any(|line| line.starts_with(&format!("{key} = "))) {
        let text = format!("this daemon has no setting {key}; omit --{key}");
        return Err(CliError::usage(text));
    }
    if key == "zone" {
        mesh::model::Zone::parse(value).map_err(|error| CliError::usage(format!("--{error}")))?;
    } else if mesh::model::RegionId::parse(value).is_err() {
        let text = format!("--{key} {value:?} is not a name: use 1 to 63 lower-case letters, digits and inner '-'");
        return Err(CliError::usage(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_init_args(daemon: DaemonKind) -> InitArgs {
        InitArgs {
            daemon,
            region: Some("us-west".into()),
            cluster: None,
            zone: Some("us-west-2a".into()),
            advertise: None,
            to: None,
        }
    }

    #[test]
    fn generated_config_has_given_names_and_keeps_comments() {
        let text = render_example(&build_init_args(DaemonKind::Registry)).unwrap();
        assert!(
            text.contains("region = \"us-west\"") && text.contains("zone = \"us-west-2a\""),
            "{text}"
        );
        assert!(text.lines().any(|line| line.starts_with('#')));
    }

    #[test]
    fn all_example_names_are_replaced() {
        for (daemon, cluster, expected) in [
            (DaemonKind::Gateway, None, "\nid = \"us-west-1-gateway-1\""),
            (DaemonKind::Gateway, Some("eu-west"), "\nid = \"eu-west-gateway-1\""),
            (DaemonKind::Proxy, None, "\nid = \"us-west-1-pay-1\""),
            (
                DaemonKind::Registry,
                None,
                "\napi = \"registry-1.us-west.example:15012\"",
            ),
        ] {
            let mut args = build_init_args(daemon);
            args.cluster = cluster.map(str::to_owned);
            let text = render_example(&args).unwrap();
            assert!(text.contains(expected), "{expected} in {text}");
            let old = ["\"eu\"", "eu-1", ".eu."];
            assert!(old.iter().all(|old| !text.contains(old)), "{text}");
        }
    }

    #[test]
    fn advertise_option_yields_a_complete_config() {
        let dir = tempfile::tempdir().unwrap();
        for (daemon, nodes, expected) in [
            (DaemonKind::Registry, &[][..], "\nfederation = \"10.0.0.5:15016\"\n"),
            (DaemonKind::Gateway, &[], "\nregistry = [\"10.0.0.5:15012\"]\n"),
            (
                DaemonKind::Gateway,
                &["10.0.0.9:15012".to_owned()],
                "\nregistry = [\"10.0.0.9:15012\"]\n",
            ),
            (DaemonKind::Proxy, &[], "\naddress = \"10.0.0.5\"\n"),
            (DaemonKind::EgressGateway, &[], "\naddress = \"10.0.0.5\"\n"),
            (DaemonKind::Ingress, &[], "\nregistry = [\"10.0.0.5:15012\"]\n"),
        ] {
            let mut args = build_init_args(daemon);
            args.advertise = Some("10.0.0.5".into());
            let file = dir.path().join(format!("{daemon:?}-{}", nodes.len()));
            args.to = Some(file.clone());
            run(&args, nodes).unwrap();
            let text = std::fs::read_to_string(file).unwrap();
            assert!(text.contains(expected), "{expected} in {text}");
            assert!(!text.contains(".example"), "{text}");
        }
        let mut args = build_init_args(DaemonKind::Registry);
        args.advertise = Some("0.0.0.0".into());
        assert!(run(&args, &[]).unwrap_err().to_string().contains("advertise.api"));
    }

    #[test]
    fn daemon_with_an_ipv6_address_listens_on_ipv6() {
        let dir = tempfile::tempdir().unwrap();
        for (daemon, listeners) in [
            (DaemonKind::Registry, 3),
            (DaemonKind::Gateway, 1),
            (DaemonKind::Proxy, 1),
            (DaemonKind::EgressGateway, 1),
        ] {
            let file = dir.path().join(format!("{daemon:?}"));
            let args = InitArgs {
                advertise: Some("fd00::5".into()),
                to: Some(file.clone()),
                ..build_init_args(daemon)
            };
            run(&args, &[]).unwrap();
            let text = std::fs::read_to_string(file).unwrap();
            let settings = text.lines().filter(|line| !line.starts_with('#'));
            assert_eq!(
                settings.filter(|line| line.contains("\"[::]:")).count(),
                listeners,
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_name_and_unknown_setting_are_usage_errors() {
        let mut bad = build_init_args(DaemonKind::Registry);
        bad.region = Some("Us_West".into());
        assert_eq!(render_example(&bad).unwrap_err().exit, CliExitCode::Usage);
        let mut other = build_init_args(DaemonKind::Registry);
        other.cluster = Some("c1".into());
        assert_eq!(render_example(&other).unwrap_err().exit, CliExitCode::Usage);
    }

    #[test]
    fn existing_file_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("registry.toml");
        let mut args = build_init_args(DaemonKind::Registry);
        args.to = Some(path.clone());
        run(&args, &[]).unwrap();
        let before = std::fs::read(&path).unwrap();
        assert_eq!(run(&args, &[]).unwrap_err().exit, CliExitCode::Refused);
        assert_eq!(std::fs::read(&path).unwrap(), before);
    }

    #[test]
    fn registry_is_written_without_an_advertised_address() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("proxy.toml");
        let args = InitArgs {
            to: Some(path.clone()),
            ..build_init_args(DaemonKind::Proxy)
        };
        run(&args, &["10.0.0.5:15012".to_owned()]).unwrap();
        assert!(
            std::fs::read_to_string(path)
                .unwrap()
                .contains(r#"registry = ["10.0.0.5:15012"]"#)
        );
    }
}
