//! Daemon entry points: load the configuration, initialize logging and turn signals into shutdown. The daemons
//! themselves live in their own crates.

pub(crate) mod cni;
mod config;
pub(crate) mod egress_gateway;
pub(crate) mod hot_restart;
pub(crate) mod ingress;
pub(crate) mod launch;
mod pod;
mod reload;

use std::{process::ExitCode, sync::Arc};

use mesh::{
    ops::{LogFormat, init_log},
    renew::ObtainIdentityError,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor},
};
use proxy::edge::{SecretSource, SecretUpdates};
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use self::config::read_variable;
use self::{config::parse_proxy_config, hot_restart::run_restartable, reload::ReloadableConfig};
use crate::{
    args::{DaemonArgs, GatewayArgs, LogArgs, ProxyArgs, RegistryArgs},
    failure::{CliError, CliExitCode, CliResult, OrFail},
    machine,
};

#[cfg(test)]
pub(crate) use self::config::widen_listeners;
pub(crate) use self::{
    config::{load_extended_registry_config, load_gateway_config, load_proxy_config, load_registry_config},
    pod::RestoreVolume,
    reload::parse_config,
};

/// Runs a registry node until shutdown.
pub(crate) async fn run_registry(args: RegistryArgs) -> CliResult {
    init_logging(&args.log)?;
    launch::raise_own_file_limit();
    let stop = stop_on_signals()?;
    let mut settings = config::listen_on_pod_families(args.settings);
    let cluster = match args.kubernetes {
        true => Some(pod::add_registry_config(&mut settings, &stop).await?),
        false => None,
    };
    let (file, config) = ReloadableConfig::read(settings, registry::ExtendedConfig::parse)?;
    file.reload_on_hangup(signal(SignalKind::hangup())?, |_| false, drop, &stop);
    if let Some(cluster) = cluster {
        return Box::pin(pod::run_registry_pod(cluster, config, stop)).await;
    }

    let (data_dir, is_first_start) = (config.base.data_dir.clone(), args.join.is_some());
    let saved_token = || mesh::input::read_credential(data_dir.join(machine::NODE_TOKEN_FILE)).ok();
    let join = args.join.or_else(saved_token).map(registry::NodeJoinCredential::Token);
    let ended = Box::pin(registry::run_extended(config, join, stop)).await.or_fail();
    if is_first_start {
        // That start is often by hand, and the next one by the unit.
        machine::give_to_unit_user(&data_dir)?;
    }
    ended
}

/// Runs an east-west gateway until shutdown.
pub(crate) async fn run_gateway(args: GatewayArgs) -> CliResult {
    init_logging(&args.log)?;
    launch::raise_own_file_limit();
    let stop = stop_on_signals()?;
    let mut settings = config::listen_on_pod_families(args.settings);
    if args.kubernetes {
        let cluster = pod::add_gateway_config(&mut settings, &stop).await?;
        let watch = pod::stop_on_address_change(cluster, settings.clone(), stop.clone());
        TaskSupervisor::new(stop.clone()).spawn("address", ExitPolicy::Ignore, watch);
    }
    let (file, config) = ReloadableConfig::read(settings, eastwest_gateway::Config::parse)?;
    file.reload_on_hangup(signal(SignalKind::hangup())?, |_| false, drop, &stop);
    let identity = config.identity.clone();
    let gateway = async {
        eastwest_gateway::run_with_environment(config, read_variable, stop.clone())
            .await
            .or_fail()
    };
    run_restartable("gateway", &identity, &stop, Box::pin(gateway)).await
}

/// Runs the Kubernetes controller until shutdown.
pub(crate) async fn run_controller(args: DaemonArgs) -> CliResult {
    init_logging(&args.log)?;
    let settings = config::listen_on_pod_families(args.settings);
    let (file, config) = ReloadableConfig::read(settings, kubernetes::Config::parse)?;
    let stop = stop_on_signals()?;
    file.reload_on_hangup(signal(SignalKind::hangup())?, |_| false, drop, &stop);
    kubernetes::run(config, stop).await.or_fail()
}

/// Runs the shared proxy for pods without a sidecar until shutdown.
pub(crate) async fn run_shared_proxy(args: DaemonArgs) -> CliResult {
    init_logging(&args.log)?;
    launch::raise_own_file_limit();
    let stop = stop_on_signals()?;
    pod::run_shared_proxy_pod(config::listen_on_pod_families(args.settings), &stop).await
}

/// Runs a proxy, and its application if a command was given, until one of them ends.
pub(crate) async fn run_proxy(args: ProxyArgs) -> CliResult<ExitCode> {
    let (file, config) = ReloadableConfig::read(args.settings, parse_proxy_config)?;
    init_logging(&args.log)?;
    launch::raise_own_file_limit();
    let (identity, stop) = (config.identity.clone(), stop_on_signals()?);
    let proxy = Box::pin(serve_proxy(file, config, &args.command, stop.clone()));
    run_restartable("proxy", &identity, &stop, proxy).await
}

/// The Secrets that the pod's service account may read.
struct PodSecretSource;

impl SecretSource for PodSecretSource {
    fn watch(&self, namespace: &str, name: &str) -> SecretUpdates {
        kubernetes::secrets::connect_and_watch(namespace, name)
    }
}

async fn serve_proxy(
    file: ReloadableConfig<proxy::Config>,
    config: proxy::Config,
    command: &[String],
    stop: Shutdown,
) -> CliResult<ExitCode> {
    let hangup = signal(SignalKind::hangup())?;
    let started = match config.identity.pod.is_some() {
        true => proxy::start_with_secrets(config, Arc::new(PodSecretSource), stop.clone()).await,
        false => proxy::start(config, stop.clone()).await,
    };
    let running = match started {
        Err(proxy::Error::Identity(ObtainIdentityError::Stopped)) => return Ok(ExitCode::SUCCESS),
        started => started.or_fail()?,
    };
    let settings = running.settings();
    let take = move |config| settings.reload(&config);
    running.set_reload_handler(file.reload_on_hangup(hangup, proxy::is_live, take, &stop));
    let ended = match command {
        [] => running.finish().await.map(|()| proxy::ProxyExit::Stopped(None)),
        command => running.run_with_application(command.to_vec(), &[]).await,
    };
    match ended.or_fail()? {
        // A requested shutdown must not look like a failure to the supervisor.
        proxy::ProxyExit::Stopped(_) => Ok(ExitCode::SUCCESS),
        ended => Ok(to_exit_code(ended)),
    }
}

/// Returns the application's exit code.
pub(crate) fn to_exit_code(ended: proxy::ProxyExit) -> ExitCode {
    let (proxy::ProxyExit::Application(code) | proxy::ProxyExit::Stopped(Some(code))) = ended else {
        return ExitCode::SUCCESS;
    };
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}

pub(crate) fn init_logging(log: &LogArgs) -> CliResult {
    let format = if log.json { LogFormat::Json } else { LogFormat::Text };
    let filter = &log.filter;
    let invalid = format!("--log {filter:?} is not a log filter; write for example \"info,mesh=debug\"");
    init_log(filter, format).map_err(|error| CliError::new(CliExitCode::Usage, error).context(invalid))
}

/// Returns a shutdown handle that SIGTERM and Ctrl-C trigger.
pub(crate) fn stop_on_signals() -> CliResult<Shutdown> {
    let stop = Shutdown::default();
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let order = stop.clone();
    TaskSupervisor::new(stop.clone()).spawn("signals", ExitPolicy::Ignore, async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        order.trigger();
    });
    Ok(stop)
}
