//! A child process of the lab that can be started, monitored, killed and restarted. Its output goes to its own log
//! file.

use std::{
    fmt,
    fs::{self, OpenOptions},
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use admin_client::{
    failure::{CliError, CliResult, OrFail},
    http_request,
};
use bytes::Bytes;
use http::{Method, StatusCode};
use mesh::runtime::clock;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

use super::LabSpec;

/// Interval between readiness probes.
const POLL: Duration = Duration::from_millis(20);
/// Lines of a log that are shown with a failure.
const TAIL_LINES: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DaemonKind {
    Registry,
    Gateway,
    /// A sidecar proxy, with or without its application.
    Proxy,
    Ingress,
}

impl DaemonKind {
    /// Returns the daemon's subcommand, which is also its name in reports.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Registry => "registry",
            Self::Gateway => "gateway",
            Self::Proxy => "proxy",
            Self::Ingress => "ingress",
        }
    }
}

impl fmt::Display for DaemonKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Handle to a daemon process of the local test federation, which may be running or stopped.
pub struct LabProcess {
    /// Unique in the lab, for example `eu-registry-1`.
    pub name: String,
    pub kind: DaemonKind,
    pub(super) executable: PathBuf,
    pub(super) config: PathBuf,
    log_filter: String,
    log: PathBuf,
    admin: SocketAddr,
    child: Option<Child>,
}

impl LabProcess {
    /// Writes the daemon's configuration file into `dir`. `admin` is the address of its readiness endpoint.
    pub(super) fn plan(
        name: &str,
        kind: DaemonKind,
        spec: &LabSpec,
        dir: &Path,
        admin: SocketAddr,
        toml: &str,
    ) -> CliResult<Self> {
        let config = dir.join(format!("{name}.toml"));
        fs::write(&config, toml)?;
        Ok(Self {
            name: name.to_owned(),
            kind,
            executable: spec.executable.clone(),
            config,
            log_filter: spec.log.clone(),
            log: dir.join(format!("{name}.log")),
            admin,
            child: None,
        })
    }

    /// Starts the process without waiting until it is ready. Fails if it is already running.
    pub fn start(&mut self) -> CliResult {
        self.start_with(&[], &[])
    }

    /// Starts the process with one-time arguments: `extra` follows the subcommand's own, and the application's
    /// `command` comes last.
    pub(super) fn start_with(&mut self, extra: &[&str], command: &[String]) -> CliResult {
        if self.is_running() {
            return Err(CliError::failed(format!("{} is already running", self.name)));
        }
        let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        let mut process = std::process::Command::new(&self.executable);
        process
            .args(["--die-with-parent", self.kind.as_str(), "--config"])
            .arg(&self.config)
            .args(["--log", &self.log_filter])
            .args(extra)
            .args(command)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Use a separate process group, so that Ctrl-C reaches only the lab's owner, which shuts down in order. An
            // application shares its proxy's group, so that both can be paused together.
            .process_group(0);
        let child = Command::from(process).kill_on_drop(true).spawn();
        self.child = Some(child.or_fail_with(format!("cannot start {}", self.executable.display()))?);
        Ok(())
    }

    /// Whether the process was started and has not exited.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.as_mut().map(Child::try_wait), Some(Ok(None)))
    }

    /// Whether the process exited without being killed by the lab.
    pub fn has_crashed(&mut self) -> bool {
        self.child.is_some() && !self.is_running()
    }

    /// Returns the process ID while the process runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// Sends SIGKILL and waits for the process to exit. Its application exits with it.
    pub async fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already.
            let _ = child.kill().await;
        }
    }

    /// Sends SIGKILL without waiting, so that several processes can be killed at the same moment.
    pub fn kill_now(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may have exited already.
            let _ = child.start_kill();
        }
    }

    /// Sends SIGSTOP to the process and its application: connections stay open and new ones are accepted, but nothing
    /// responds. It still dies with its parent, since SIGKILL works on a stopped process.
    pub fn pause(&self) -> CliResult {
        self.send_signal(Signal::STOP)
    }

    /// Sends SIGCONT. Fails if the process is not running.
    pub fn resume(&self) -> CliResult {
        self.send_signal(Signal::CONT)
    }

    /// Sends a signal to the whole process group.
    fn send_signal(&self, signal: Signal) -> CliResult {
        let pid = self.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let pid = pid.ok_or_else(|| CliError::failed(format!("{} is not running", self.name)))?;
        kill_process_group(pid, signal).or_fail_with(format!("cannot signal {}", self.name))
    }

    /// Waits until the readiness endpoint returns 200.
    ///
    /// # Errors
    /// Fails with the tail of the log if the process exits or is not ready within `timeout`.
    pub async fn wait_ready(&mut self, timeout: Duration) -> CliResult {
        let begun = clock::now();
        loop {
            if !self.is_running() {
                return Err(self.error_with_log("exited before it was ready"));
            }
            let is_registry = self.kind == DaemonKind::Registry;
            let result = get(self.admin, if is_registry { "/readyz" } else { "/ready" }).await;
            if matches!(result, Ok((StatusCode::OK, _))) {
                return Ok(());
            }
            if begun.elapsed() > timeout {
                let detail = match result {
                    Ok((_, body)) => String::from_utf8_lossy(&body).trim().to_owned(),
                    Err(failure) => failure.to_string(),
                };
                return Err(self.error_with_log(&format!("is not ready after {timeout:?}: {detail}")));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Builds an error about this process that includes the tail of its log.
    #[must_use]
    pub fn error_with_log(&self, what: &str) -> CliError {
        let (tail, log) = (self.log_tail(), self.log.display());
        let tail = if tail.is_empty() { "(no output)" } else { &tail };
        CliError::failed(format!("{} {what}\n{tail}", self.name)).with_hint(format!("see {log}"))
    }

    fn log_tail(&self) -> String {
        let text = fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> = text.lines().rev().take(TAIL_LINES).collect();
        lines.iter().rev().map(|line| format!("    {line}\n")).collect()
    }

    /// Resident memory in KiB while it runs, from the kernel.
    #[must_use]
    pub fn resident_kib(&self) -> Option<u64> {
        self.read_kib("status", "VmRSS:")
    }

    /// Proportional set size in KiB: resident memory, with each shared page divided among the processes that map it.
    #[must_use]
    pub fn pss_kib(&self) -> Option<u64> {
        self.read_kib("smaps_rollup", "Pss:")
    }

    fn read_kib(&self, file: &str, field: &str) -> Option<u64> {
        let text = fs::read_to_string(format!("/proc/{}/{file}", self.pid()?)).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix(field))?;
        line.trim().trim_end_matches("kB").trim().parse().ok()
    }
}

/// Sends a plaintext HTTP GET request. Fails if there is no response within a second.
pub async fn get(address: SocketAddr, path: &str) -> CliResult<(StatusCode, Bytes)> {
    http_request(Method::GET, address, path, Duration::from_secs(1)).await
}
