//! Creates, starts, signals and restarts three registry processes, each with its own namespace and disk.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use admin_client::{RegistryAdminClient, load_credentials};
use lab::child::LoggedChild;
use mesh::identity::LocalIdentity;
use proto::admin::v1::CreateNodeTokenRequest;
use rustix::process::Signal;
use tokio::process::Command;

use super::{disk::LoopDisk, network::BridgeNetwork};

pub(super) const NODES: u64 = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The command that runs `isthmus`.
#[derive(Clone, Debug)]
pub struct IsthmusCommand {
    /// The path of the executable to run.
    pub path: PathBuf,
    /// Arguments that the executable needs before the `isthmus` command line.
    pub prefix: Vec<String>,
}

/// One registry process with its disk and namespace.
pub(super) struct RegistryProcess {
    pub(super) disk: LoopDisk,
    /// Incremented on every start and exit, so that clients can detect restarts.
    pub(super) restart_counter: Arc<AtomicU64>,
    address: String,
    namespace: String,
    program: IsthmusCommand,
    config: PathBuf,
    log: PathBuf,
    child: Option<LoggedChild>,
}

impl RegistryProcess {
    fn prepare(number: u64, program: &IsthmusCommand, dir: &Path) -> Result<Self, String> {
        let own = dir.join(format!("node-{number}"));
        let disk = LoopDisk::new(&own)?;
        let (address, zone) = (
            BridgeNetwork::node_address(number),
            ["a", "b", "c"][number as usize % 3],
        );
        let text = format!(
            "region = 'lin'\ndata_dir = {data:?}\n[node]\nname = 'lin-{number}'\nzone = '{zone}'\n\
             [listen]\napi = '{address}:15012'\nraft = '{address}:15013'\nhttp = '{address}:15014'\n\
             federation = '{address}:15016'\ndns = '{address}:8053'\n[raft]\nsnapshot_every = 2000\n",
            data = disk.path().join("data"),
        );
        let config = own.join("registry.toml");
        fs::write(&config, text).map_err(|error| error.to_string())?;
        Ok(Self {
            disk,
            restart_counter: Arc::default(),
            address,
            namespace: BridgeNetwork::namespace_name(number),
            program: program.clone(),
            config,
            log: own.with_extension("log"),
            child: None,
        })
    }

    pub(super) fn api_address(&self) -> String {
        format!("{}:15012", self.address)
    }

    pub(super) fn http_address(&self) -> std::net::SocketAddr {
        format!("{}:15014", self.address).parse().unwrap()
    }

    fn credentials_dir(&self) -> PathBuf {
        self.disk.path().join("data/operator")
    }

    fn build_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.namespace])
            .arg(&self.program.path)
            .args(&self.program.prefix)
            .arg("--die-with-parent")
            .args(arguments)
            .arg("--config")
            .arg(&self.config)
            .kill_on_drop(true);
        command
    }

    pub(super) fn start(&mut self, join: Option<&str>) -> Result<(), String> {
        let mut command = self.build_command(&["registry"]);
        if let Some(token) = join {
            command.args(["--join", token]);
        }
        self.restart_counter.fetch_add(1, Ordering::SeqCst);
        self.child = Some(LoggedChild::spawn(command, &self.log).map_err(|error| format!("{error:#}"))?);
        Ok(())
    }

    pub(super) fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child {
            // The process may have exited already.
            let _ = child.signal(signal);
        }
    }

    /// Sends a terminating signal and waits for the process to exit.
    pub(super) async fn terminate(&mut self, signal: Signal) {
        if let Some(child) = self.child.take() {
            // After an error, the process is gone too.
            let _ = child.stop(signal, Duration::from_secs(30)).await;
        }
        self.restart_counter.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the exit status and log tail if the process has exited unexpectedly.
    pub(super) fn crash_report(&mut self) -> Option<String> {
        let error = self.child.as_mut()?.check_running().err()?;
        self.child = None;
        self.restart_counter.fetch_add(1, Ordering::SeqCst);
        Some(error.to_string())
    }

    pub(super) async fn wait_until_ready(&mut self) -> Result<(), String> {
        let address = self.http_address();
        let child = self.child.as_mut().ok_or("the node is not running")?;
        let ready = child.wait_ready(address, "/readyz", START_TIMEOUT).await;
        ready.map_err(|error| error.to_string())
    }
}

/// Bootstraps the region as an operator would.
pub(super) async fn bootstrap_region(
    program: &IsthmusCommand,
    dir: &Path,
) -> Result<(Vec<RegistryProcess>, LocalIdentity), String> {
    let mut nodes = Vec::new();
    for number in 1..=NODES {
        nodes.push(RegistryProcess::prepare(number, program, dir)?);
    }
    let made = nodes[0].build_command(&["registry", "init"]).output().await;
    let made = made.map_err(|error| error.to_string())?;
    if !made.status.success() {
        return Err(format!("registry init: {}", String::from_utf8_lossy(&made.stderr)));
    }
    nodes[0].start(None)?;
    nodes[0].wait_until_ready().await?;
    let identity = load_credentials(&nodes[0].credentials_dir()).map_err(|failure| failure.to_string())?;
    let dialled = RegistryAdminClient::dial(&[nodes[0].api_address()], identity.clone(), START_TIMEOUT).await;
    let admin = dialled.map_err(|failure| failure.to_string())?;
    for node in &mut nodes[1..] {
        let request = CreateNodeTokenRequest { ttl_seconds: 600 };
        let token = admin.call(|mut admin| async move { admin.create_node_token(request).await });
        let token = token.await.map_err(|failure| failure.to_string())?.token;
        node.start(Some(&token))?;
        node.wait_until_ready().await?;
    }
    Ok((nodes, identity))
}
