//! The node agent: installs the plugin, keeps it in the network configuration, answers it, and removes it on shutdown.

use std::{
    error::Error,
    fs::{self, Permissions},
    io,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{StreamExt, stream};
use mesh::{
    admin,
    net::listen::{ListenError, listen_tcp},
    ops::format_error_chain,
    runtime::{ExitPolicy, Readiness, ReadinessGuard, Shutdown, TaskError, TaskSupervisor},
};
use thiserror::Error;
use tokio::{
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};
use tracing::{debug, info, warn};

use super::{
    conflist, files,
    pods::NodePods,
    protocol::{receive_message, send_message},
    rules::{RuleInstaller, run_blocking},
};

const SOCKET: &str = "agent.sock";
/// How often the network configuration is read. Polling also works with every way of replacing a file.
const CONFLIST_INTERVAL: Duration = Duration::from_secs(1);
/// Time for the runtime to load a changed configuration, before the files that the old one needs are removed.
const RELOAD_DELAY: Duration = Duration::from_secs(1);
/// Maximum concurrent requests; further ones wait in the socket's backlog.
const REQUESTS_MAX: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const JOIN_DEADLINE: Duration = Duration::from_secs(10);
const UNCHAINED: &str = "the plugin to be in the node's network configuration (see the log)";

/// The node agent's configuration. Each directory must have the same path on the node.
#[derive(Clone, Debug)]
pub struct CniAgentConfig {
    /// The name of the Kubernetes node.
    pub node: String,
    pub conf_dir: PathBuf,
    pub bin_dir: PathBuf,
    pub netns_dir: PathBuf,
    /// The directory of the agent's socket.
    pub run_dir: PathBuf,
    /// The listen address of `/ready` and `/livez`.
    pub ready: SocketAddr,
    /// The `isthmus` binary.
    pub program: PathBuf,
}

#[derive(Debug, Error)]
pub enum CniAgentError {
    #[error("CNI agent cannot listen")]
    Listen(#[from] ListenError),
    #[error("cannot listen on {0}; check cni.runDir")]
    Socket(PathBuf, #[source] io::Error),
    #[error("no Kubernetes API server is configured; run the agent in a pod, or set KUBECONFIG")]
    Cluster(#[source] Box<kube::Error>),
    #[error("cannot install the plugin in {0}; check cni.binDir")]
    Install(PathBuf, #[source] io::Error),
    #[error("cannot remove the plugin from {0}")]
    Remove(PathBuf, #[source] Box<dyn Error + Send + Sync>),
    #[error("CNI agent ended")]
    Task(#[from] TaskError),
}

/// Runs the agent until shutdown or failure, and removes the plugin in either case. It cannot tell an upgrade from an
/// uninstall, and need not: its successor applies the rules of the pods that start in between.
pub async fn run_agent(config: CniAgentConfig, stop: Shutdown) -> Result<(), CniAgentError> {
    // Bind first: if another agent is running, its plugin must stay.
    let probes = listen_tcp(config.ready)?;
    let (tasks, ready) = (TaskSupervisor::new(stop.clone()), Readiness::default());
    let unchained = ready.hold(UNCHAINED);
    let serving = admin::serve_admin(probes, admin::readiness_routes(ready.clone()), stop.clone());
    tasks.spawn("admin-ready", ExitPolicy::StopProcess, serving);
    let ran = match start_agent(&config, &tasks, &ready).await {
        Ok(()) => keep_plugin_installed(&config, &ready, unchained, &stop).await,
        Err(error) => Err(error),
    };
    stop.trigger();
    let removed = uninstall_plugin(&config.conf_dir, &config.bin_dir).await;
    let _ = fs::remove_file(config.run_dir.join(SOCKET)); // A socket without a listener does no harm.
    let joined = tasks.join(JOIN_DEADLINE).await.map_err(CniAgentError::Task);
    ran.and(removed).and(joined)
}

/// Removes the plugin from the network configuration, and then its files.
pub async fn uninstall_plugin(conf_dir: &Path, bin_dir: &Path) -> Result<(), CniAgentError> {
    conflist::unchain_plugin(conf_dir).map_err(|error| CniAgentError::Remove(conf_dir.into(), error.into()))?;
    sleep(RELOAD_DELAY).await;
    files::remove_files(bin_dir).map_err(|error| CniAgentError::Remove(bin_dir.into(), error.into()))?;
    info!("plugin removed");
    Ok(())
}

async fn start_agent(config: &CniAgentConfig, tasks: &TaskSupervisor, ready: &Readiness) -> Result<(), CniAgentError> {
    // Install before any task starts a process: a child would briefly hold the new files open, so they could not run.
    install_files(config).await?;
    let client = crate::client::connect_api_server().await;
    let client = client.map_err(|error| CniAgentError::Cluster(error.into()))?;
    let listener = bind_socket(&config.run_dir);
    let listener = listener.map_err(|error| CniAgentError::Socket(config.run_dir.join(SOCKET), error))?;
    let (pods, watching) = NodePods::watch(client, &config.node, ready.hold("the list of this node's pods"));
    let rules = RuleInstaller {
        pods,
        netns_dir: config.netns_dir.clone(),
        program: config.program.clone(),
    };
    tasks.spawn_until_shutdown("pods", ExitPolicy::StopProcess, watching);
    tasks.spawn_until_shutdown("repair", ExitPolicy::StopProcess, rules.clone().repair_forever());
    tasks.spawn_until_shutdown(
        "plugin-requests",
        ExitPolicy::StopProcess,
        serve_plugin(listener, rules),
    );
    Ok(())
}

/// Binds a socket that only the agent's user can connect to.
fn bind_socket(run_dir: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(run_dir)?;
    let (temporary, socket) = (run_dir.join("agent.new"), run_dir.join(SOCKET));
    let _ = fs::remove_file(&temporary); // It exists only after a crash.
    let listener = UnixListener::bind(&temporary)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o600))?;
    fs::rename(temporary, socket)?;
    Ok(listener)
}

async fn serve_plugin(listener: UnixListener, rules: RuleInstaller) {
    let connections = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    let serve = |accepted: io::Result<(UnixStream, _)>| serve_connection(accepted.map(|(stream, _)| stream), &rules);
    connections.for_each_concurrent(REQUESTS_MAX, serve).await;
}

async fn serve_connection(accepted: io::Result<UnixStream>, rules: &RuleInstaller) {
    let mut stream = match accepted {
        Ok(stream) => stream,
        Err(error) => {
            warn!(%error, "cannot accept a connection from the plugin");
            return sleep(ACCEPT_RETRY_DELAY).await;
        }
    };
    let exchange = async {
        let request = receive_message(&mut stream).await?;
        let response = rules.handle_request(request).await;
        send_message(&mut stream, &response).await
    };
    let ended = timeout(REQUEST_TIMEOUT, exchange).await;
    if let Err(error) = ended.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        debug!(%error, "plugin request ended");
    }
}

/// Returns at shutdown, but never during a write, which could otherwise land after the removal.
async fn keep_plugin_installed(
    config: &CniAgentConfig,
    ready: &Readiness,
    unchained: ReadinessGuard,
    stop: &Shutdown,
) -> Result<(), CniAgentError> {
    let (mut unchained, mut logged) = (Some(unchained), String::new());
    while !stop.is_triggered() {
        if !files::is_installed(&config.bin_dir) {
            install_files(config).await?;
        }
        let (conf_dir, bin_dir) = (config.conf_dir.clone(), config.bin_dir.clone());
        let socket = config.run_dir.join(SOCKET);
        let chained =
            run_blocking(move || conflist::chain_plugin(&conf_dir, &bin_dir, &socket).map_err(io::Error::other));
        match chained.await {
            Ok(changed) => {
                if let Some(path) = changed {
                    info!(file = %path.display(), "plugin added to the network configuration");
                }
                drop(unchained.take());
                logged.clear();
            }
            Err(error) => {
                unchained.get_or_insert_with(|| ready.hold(UNCHAINED));
                let error = format_error_chain(&error);
                if error != logged {
                    warn!(error, "cannot add the plugin to the network configuration");
                    logged = error;
                }
            }
        }
        stop.run_until_triggered(sleep(CONFLIST_INTERVAL)).await;
    }
    Ok(())
}

async fn install_files(config: &CniAgentConfig) -> Result<(), CniAgentError> {
    let (program, bin_dir) = (config.program.clone(), config.bin_dir.clone());
    let installed = run_blocking(move || files::install_files(&program, &bin_dir)).await;
    installed.map_err(|error| CniAgentError::Install(config.bin_dir.clone(), error))?;
    info!(directory = %config.bin_dir.display(), "plugin installed");
    Ok(())
}
