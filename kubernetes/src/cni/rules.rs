//! Applies capture rules: when the plugin asks, and for pods that started without them. Runs `isthmus capture apply`
//! with the init container's arguments, so both ways give the same rules.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use mesh::input::one_line;
use tokio::{task::spawn_blocking, time::sleep};
use tracing::{info, warn};

use super::{
    netns::PodNetwork,
    pods::{CaptureArguments, NodePods, StartingSidecar},
    protocol::{CaptureRequest, CaptureResponse},
};

const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// After this many failures in a row, a repair is logged and then tried only at this multiple of the interval. The
/// first few are normal: the sidecar is not listening yet.
const REPAIR_FAILURES_PER_LOG: u32 = 10;

#[derive(Clone)]
pub(super) struct RuleInstaller {
    pub(super) pods: NodePods,
    pub(super) netns_dir: PathBuf,
    /// The `isthmus` binary.
    pub(super) program: PathBuf,
}

/// The state of a starting sidecar's repair.
#[derive(Clone, Copy)]
enum RepairState {
    /// The number of intervals for which it has been failing.
    Pending(u32),
    Done,
}

impl RuleInstaller {
    pub(super) async fn handle_request(&self, request: CaptureRequest) -> CaptureResponse {
        let pod = one_line(&format!("{}/{}", request.namespace, request.name));
        let arguments = match self.pods.find_capture_arguments(&request).await {
            Ok(Some(arguments)) => arguments,
            Ok(None) => return CaptureResponse::NotNeeded,
            Err(error) => {
                warn!(
                    pod,
                    error, "cannot read the pod; if it has a sidecar, it gets its capture rules later"
                );
                return CaptureResponse::Unknown;
            }
        };
        let (netns_dir, program) = (self.netns_dir.clone(), self.program.clone());
        let applied = run_blocking(move || {
            let network = PodNetwork::open(&netns_dir, &request.netns).map_err(|error| {
                let path = request.netns.display();
                io::Error::other(format!(
                    "cannot open network namespace {path}: {error}; check cni.netnsDir"
                ))
            })?;
            run_isthmus(&network, &program, &arguments.map_err(io::Error::other)?)
        });
        match applied.await {
            Ok(_) => {
                info!(pod, "capture rules applied");
                CaptureResponse::Applied
            }
            Err(error) => {
                warn!(pod, %error, "cannot apply the capture rules");
                CaptureResponse::Failed(error.to_string())
            }
        }
    }

    /// Checks each starting sidecar once, and applies its rules if they are missing. That happens if the pod started
    /// while the agent was down, or before the plugin was in the network configuration.
    pub(super) async fn repair_forever(self) {
        let mut states = BTreeMap::new();
        loop {
            let mut earlier = std::mem::take(&mut states);
            for (sidecar, arguments) in self.pods.list_starting_sidecars() {
                let state = match earlier.remove(&sidecar).unwrap_or(RepairState::Pending(0)) {
                    RepairState::Pending(failures) => self.try_repair(&sidecar, arguments, failures).await,
                    RepairState::Done => RepairState::Done,
                };
                states.insert(sidecar, state);
            }
            sleep(REPAIR_INTERVAL).await;
        }
    }

    async fn try_repair(&self, sidecar: &StartingSidecar, arguments: CaptureArguments, failures: u32) -> RepairState {
        let (is_slow, failed) = (failures >= REPAIR_FAILURES_PER_LOG, RepairState::Pending(failures + 1));
        if is_slow && !failures.is_multiple_of(REPAIR_FAILURES_PER_LOG) {
            return failed;
        }
        let (netns_dir, program, address) = (self.netns_dir.clone(), self.program.clone(), sidecar.address);
        let repaired = run_blocking(move || {
            let network = PodNetwork::find_sidecar(&netns_dir, address)?;
            let shown = run_isthmus(&network, &program, &["capture".to_owned(), "show".to_owned()])?;
            let is_missing = !shown.starts_with("table ");
            if is_missing {
                run_isthmus(&network, &program, &arguments.map_err(io::Error::other)?)?;
            }
            Ok(is_missing)
        });
        match repaired.await {
            Ok(true) => info!(
                pod = sidecar.pod,
                "capture rules applied to a pod that started without them"
            ),
            Ok(false) => {}
            Err(error) => {
                if is_slow {
                    warn!(pod = sidecar.pod, %error, "cannot check or apply the capture rules of a starting pod");
                }
                return failed;
            }
        }
        RepairState::Done
    }
}

pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}

/// Runs the binary in a pod's network namespace, and returns its output.
fn run_isthmus(network: &PodNetwork, program: &Path, arguments: &[String]) -> io::Result<String> {
    let output = network.run(|| Command::new(program).args(arguments).stdin(Stdio::null()).output());
    let output = output.map_err(|error| io::Error::other(format!("cannot enter the network namespace: {error}")))??;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(one_line(
        String::from_utf8_lossy(&output.stderr).trim(),
    )))
}
