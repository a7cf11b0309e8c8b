//! `isthmus run`: runs a command as a workload of a local region. Obtains its identity with the operator's credentials,
//! starts a proxy on free ports with the command as its child, and cleans up on exit.

mod protocol;

use std::{
    fs,
    future::pending,
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    process::ExitCode,
};

use admin_client::join_token;
use futures_util::future::try_join_all;
use mesh::model::ServiceName;

use super::workload::{LocalWorkload, connect_local_region, create_work_dir, parse_account};
use crate::{
    args::{GlobalOptions, RunArgs, UpstreamArg},
    cmd::setup::ports::{ServedPort, format_service_table, format_upstream_table, plan_served_ports},
    daemon,
    failure::{CliError, CliExitCode, CliResult, OrFail},
    regions::LocalRegions,
    render::print_stderr,
};

/// The account of a client-only workload without `--account`.
const DEFAULT_ACCOUNT: &str = "default/default";
/// Loopback hosts, which bypass the proxy through `no_proxy`.
const NO_PROXY_HOSTS: &str = "localhost,127.0.0.1,::1";
/// Checks often, and allows an application some seconds to start.
const HEALTH_TIMING: &str = "interval = \"500ms\"\nunhealthy_after = 10\n";

/// Runs the command and returns its exit code.
pub(crate) async fn run(global: &GlobalOptions, args: &RunArgs) -> CliResult<ExitCode> {
    let workload = resolve_workload(args)?;
    let LocalWorkload { namespace, account, .. } = &workload;
    let ports = plan_served_ports(&args.port, &args.health)?;
    let region = LocalRegions::for_current_user()?.select_region(global.region.as_deref())?;
    check_local_ports(args)?;
    daemon::init_logging(&(&args.log).into())?;
    daemon::launch::raise_own_file_limit();
    let stop = daemon::stop_on_signals()?;

    let client = connect_local_region(global, &region).await?;
    let token = join_token(&client, namespace.as_str(), account.as_str()).await?;
    drop(client);

    let name = args.service.as_ref().map_or(account.as_str(), ServiceName::name);
    let work_dir = create_work_dir(&region, name)?;
    let gateway = daemon::load_gateway_config(&region.gateway_config_path())?;
    let settings = workload.to_toml(&gateway, work_dir.path(), &token);
    let file = work_dir.path().join("proxy.toml");
    fs::write(&file, settings + &format_proxy_settings(args, &ports))?;
    let mut config = daemon::load_proxy_config(file.as_path())?;
    if args.consul.is_some() {
        // The command may register a service, whose clients need time to learn of a shutdown.
        config.drain.delay = std::time::Duration::from_secs(1);
    }
    // The work directory's path can be too long for a socket.
    let socket_dir = args.spiffe.then(tempfile::tempdir).transpose()?;
    config.spiffe.socket = socket_dir.as_ref().map(|dir| dir.path().join("spiffe.sock"));

    let proxy = tokio::select! {
        () = stop.triggered() => return Ok(ExitCode::SUCCESS),
        started = Box::pin(proxy::start(hold_unhealthy(&config), stop.clone())) => started.or_fail()?,
    };
    let (addresses, live_config, mut healthy) = (&proxy.addresses, proxy.settings(), proxy.healthy.clone());
    let (environment, pages) = (build_proxy_env(addresses.outbound, addresses.pages), addresses.pages);
    let environment = [
        environment.to_vec(),
        proxy.consul.map(build_consul_env).unwrap_or_default(),
    ]
    .concat();
    let announce = async {
        let Some(service) = &args.service else {
            return pending().await;
        };
        if let Err(failure) = try_join_all(ports.iter().map(protocol::verify_protocol)).await {
            return failure;
        }
        live_config.reload(&config);
        if healthy.wait_for(|healthy| *healthy).await.is_ok() {
            let region = &region.name;
            print_stderr(&format!(
                "isthmus: {service} is ready in region {region}; its proxy's admin pages: http://{pages}"
            ));
        }
        pending().await
    };
    let mut running = Box::pin(proxy.run_with_application(args.command.clone(), &environment));
    tokio::select! {
        ended = &mut running => Ok(daemon::to_exit_code(ended.or_fail()?)),
        failure = announce => {
            stop.trigger();
            running.await.or_fail()?;
            Err(failure)
        }
    }
}

/// A copy of `config` in which no service becomes healthy, for use until the protocols are verified.
fn hold_unhealthy(config: &proxy::Config) -> proxy::Config {
    let mut held = config.clone();
    for service in &mut held.services {
        service.health.healthy_after = u32::MAX;
    }
    held
}

/// Checks that the ports of the command and of its upstreams are free and distinct.
fn check_local_ports(args: &RunArgs) -> CliResult {
    let mut taken: Vec<u16> = args.port.iter().map(|port| port.app_port).collect();
    for port in &taken {
        check_port_free(*port, "give the command another port")?;
    }
    for UpstreamArg {
        local_port,
        service,
        port,
    } in &args.upstreams
    {
        let fix = format!("choose another local port: --upstream LOCAL_PORT:{service}:{port}");
        if taken.contains(local_port) {
            return Err(CliError::usage(format!("--upstream: local port {local_port} is used twice")).with_hint(fix));
        }
        check_port_free(*local_port, &fix)?;
        taken.push(*local_port);
    }
    Ok(())
}

/// Fails if the port is in use: the process listening there would receive the command's requests.
fn check_port_free(port: u16, fix: &str) -> CliResult {
    let error = match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => error,
        // The listener reports any other error when it binds.
        _ => return Ok(()),
    };
    let failure = CliError::new(CliExitCode::Refused, error).context(format!("another process listens on port {port}"));
    let hint = format!("stop it (`ss -ltnp 'sport = :{port}'` shows it), or {fix}");
    Err(failure.with_hint(hint))
}

/// Determines the command's service account and labels.
fn resolve_workload(args: &RunArgs) -> CliResult<LocalWorkload> {
    let text = match (&args.account, &args.service) {
        (Some(account), _) => account.clone(),
        (None, Some(service)) => format!("{}/{}", service.namespace(), service.name()),
        (None, None) => DEFAULT_ACCOUNT.to_owned(),
    };
    let (namespace, account) = parse_account(&text)?;
    // Policies usually select by `app`, so it defaults to the name of the service, or else of the account.
    let app = args.service.as_ref().map_or(account.as_str(), ServiceName::name);
    let labels = [&[("app".to_owned(), app.to_owned())], args.labels.as_slice()].concat();
    match &args.service {
        Some(service) if *service.namespace() != namespace => Err(CliError::usage(format!(
            "--account {text} is not in the namespace of {service}; an account serves its own namespace only"
        ))),
        _ => Ok(LocalWorkload {
            namespace,
            account,
            labels,
        }),
    }
}

/// The configuration that follows [`LocalWorkload::to_toml`].
fn format_proxy_settings(args: &RunArgs, ports: &[ServedPort]) -> String {
    let mut settings = format!(
        "capacity_rps = {}\n\n\
         [outbound]\nlisten = \"127.0.0.1:0\"\n\n\
         # Other machines come in through the region's gateway.\n\
         [inbound]\nlisten = \"127.0.0.1:0\"\n\n\
         [dns]\nenabled = false\n",
        args.capacity.unwrap_or(0)
    );
    settings.extend(args.upstreams.iter().map(format_upstream_table));
    match &args.service {
        Some(service) => settings.extend(
            ports
                .iter()
                .map(|port| format_service_table(service.name(), port) + HEALTH_TIMING),
        ),
        // A client-only workload has no inbound traffic to drain.
        None => settings.push_str("\n[drain]\ndelay = \"0s\"\n"),
    }
    if let Some(port) = args.consul {
        let addresses = args.consul_addresses.as_deref().unwrap_or("loopback");
        settings += &format!("\n[consul]\nlisten = \"127.0.0.1:{port}\"\naddresses = \"{addresses}\"\n");
    }
    settings
}

/// Spring Cloud Consul does not read the variable that other clients use.
fn build_consul_env(api: SocketAddr) -> Vec<(&'static str, String)> {
    vec![
        ("CONSUL_HTTP_ADDR", api.to_string()),
        ("SPRING_CLOUD_CONSUL_PORT", api.port().to_string()),
    ]
}

/// Returns the environment variables that route non-loopback HTTP through the proxy and give its admin address.
fn build_proxy_env(outbound: SocketAddr, pages: SocketAddr) -> [(&'static str, String); 5] {
    let proxy = format!("http://{outbound}");
    let read = |name| std::env::var_os(name).map(|hosts| hosts.to_string_lossy().into_owned());
    let (lower, upper) = (read("no_proxy"), read("NO_PROXY"));
    [
        ("http_proxy", proxy.clone()),
        ("HTTP_PROXY", proxy),
        ("ISTHMUS_ADMIN", pages.to_string()),
        ("no_proxy", extend_no_proxy(lower.as_deref(), upper.as_deref())),
        ("NO_PROXY", extend_no_proxy(upper.as_deref(), lower.as_deref())),
    ]
}

/// Programs read only one spelling of the variable, so one that is newly set must not hide the other.
fn extend_no_proxy(own: Option<&str>, other: Option<&str>) -> String {
    match own.into_iter().chain(other).find(|hosts| !hosts.is_empty()) {
        Some(hosts) => format!("{hosts},{NO_PROXY_HOSTS}"),
        None => NO_PROXY_HOSTS.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{
        args::{Cli, CliCommand, DaemonKind},
        regions::LocalRegion,
    };

    fn parse_run_args(given: &[&str]) -> RunArgs {
        let line = ["isthmus", "run"].iter().chain(given).chain(&["--", "true"]);
        match Cli::try_parse_from(line).unwrap().command {
            CliCommand::Run(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn account_defaults_to_service_name() {
        let pay = ["--service", "pay.shop", "--port", "8080"];
        for (more, expected) in [
            (&[][..], Ok("shop/pay")),
            (&["--account", "shop/till"], Ok("shop/till")),
            (&["--account", "till"], Err("NAMESPACE/ACCOUNT")),
            (&["--account", "other/pay"], Err("namespace of pay.shop")),
        ] {
            let got = resolve_workload(&parse_run_args(&[&pay[..], more].concat()))
                .map(|LocalWorkload { namespace, account, .. }| format!("{namespace}/{account}"));
            match (got, expected) {
                (Ok(got), Ok(expected)) => assert_eq!(got, expected),
                (Err(failure), Err(part)) => assert!(failure.to_string().contains(part), "{failure}"),
                (got, expected) => panic!("{got:?} instead of {expected:?}"),
            }
        }
        assert!(resolve_workload(&parse_run_args(&[])).is_ok_and(|it| it.namespace.as_str() == "default"));
    }

    #[test]
    fn generated_proxy_config_parses_with_and_without_service() {
        let home = tempfile::tempdir().unwrap();
        let region = LocalRegion {
            name: "eu".into(),
            dir: home.path().join("ada's"),
        };
        let example = crate::cmd::setup::init::render_example_config(DaemonKind::Gateway, "eu").unwrap();
        let gateway = eastwest_gateway::Config::parse(&example).unwrap();
        let service = ServiceName::parse("pay.shop").unwrap();
        let flags = "--service pay.shop --port 8080 --port 9090:50051/grpc --port 9000 --health grpc:pay.Pay \
                     --health /healthz --capacity 200 --account shop/pay --upstream 15432:db.shop:5432";
        let mut args = parse_run_args(&flags.split(' ').collect::<Vec<_>>());
        let ports = plan_served_ports(&args.port, &args.health).unwrap();
        for served in [Some(&service), None] {
            let work_dir = create_work_dir(&region, "pay").unwrap();
            args.service = served.cloned();
            let mut parse_with_label = |key: &str, value: &str| {
                args.labels = vec![(key.to_owned(), value.to_owned())];
                let start = resolve_workload(&args)
                    .unwrap()
                    .to_toml(&gateway, work_dir.path(), "word");
                proxy::Config::parse(&(start + &format_proxy_settings(&args, &ports))).unwrap()
            };
            let config = parse_with_label("version", "v2");
            assert_eq!(config.cluster, gateway.cluster);
            assert_eq!(config.workload.labels["version"], "v2");
            assert_eq!(config.workload.labels["app"], "pay");
            assert_eq!(parse_with_label("app", "till").workload.labels["app"], "till");
            let describe = |it: &proxy::config::LocalService| {
                format!("{} {} {} {:?}", it.port, it.protocol, it.app.port(), it.health.question)
            };
            let expected = [
                r#"80 http 8080 Http { path: "/healthz", is_tls: false }"#,
                r#"9090 grpc 50051 Grpc { service: "pay.Pay" }"#,
                "9000 http 9000 Tcp",
            ];
            let described: Vec<_> = config.services.iter().map(describe).collect();
            assert_eq!(described, served.map_or(&[][..], |_| &expected));
            let upstream = &config.outbound.upstreams[0];
            assert_eq!((upstream.listen.port(), upstream.port), (15432, 5432));
            assert_eq!(config.workload.capacity_rps, 200);
            let path = work_dir.path().to_owned();
            drop(work_dir);
            assert!(!path.exists());
        }
    }

    #[test]
    fn only_directories_of_dead_processes_are_removed() {
        let home = tempfile::tempdir().unwrap();
        let region = LocalRegion {
            name: "eu".into(),
            dir: home.path().to_owned(),
        };
        let mut gone = std::process::Command::new("true").spawn().unwrap();
        gone.wait().unwrap();
        let (old, alive) = (format!("eu-pay-{}", gone.id()), "eu-pay-1");
        for name in [old.as_str(), alive] {
            fs::create_dir_all(region.workloads_dir().join(name)).unwrap();
        }
        let _own = create_work_dir(&region, "pay").unwrap();
        assert!(!region.workloads_dir().join(old).exists() && region.workloads_dir().join(alive).exists());
    }

    #[test]
    fn no_proxy_keeps_the_hosts_of_either_spelling() {
        for (own, other, kept) in [
            (None, None, ""),
            (None, Some("b"), "b,"),
            (Some(""), Some("b"), "b,"),
            (Some("a"), Some("b"), "a,"),
        ] {
            assert_eq!(extend_no_proxy(own, other), format!("{kept}localhost,127.0.0.1,::1"));
        }
    }
}
