//! A child process of the lab that can be started, monitored, killed and restarted. Its output goes to its own log
//! file.

use std::{
    fmt, fs,
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use admin_client::failure::{CliError, CliResult, OrFail};
use rustix::process::{Signal, kill_process_group};

use super::{
    LabSpec,
    child::{LoggedChild, probe_page, read_log_tail, read_proc_kib},
};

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
    child: Option<LoggedChild>,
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
        let mut process = Command::new(&self.executable);
        process
            .args(["--die-with-parent", self.kind.as_str(), "--config"])
            .arg(&self.config)
            .args(["--log", &self.log_filter])
            .args(extra)
            .args(command)
            // Use a separate process group, so that Ctrl-C reaches only the lab's owner, which shuts down in order. An
            // application shares its proxy's group, so that both can be paused together.
            .process_group(0);
        self.child = Some(LoggedChild::spawn(process, &self.log)?);
        Ok(())
    }

    /// Whether the process was started and has not exited.
    pub fn is_running(&mut self) -> bool {
        matches!(
            self.child.as_mut().map(|child| child.process.try_wait()),
            Some(Ok(None))
        )
    }

    /// Whether the process exited without being killed by the lab.
    pub fn has_crashed(&mut self) -> bool {
        self.child.is_some() && !self.is_running()
    }

    /// Returns the process ID while the process runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref()?.pid()
    }

    /// Sends SIGKILL and waits for the process to exit. Its application exits with it.
    pub async fn kill(&mut self) {
        if let Some(child) = self.child.take() {
            child.kill().await;
        }
    }

    /// Sends SIGKILL without waiting, so that several processes can be killed at the same moment.
    pub fn kill_now(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may have exited already.
            let _ = child.process.start_kill();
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
        let pid = self.child.as_ref().and_then(LoggedChild::signal_target);
        let pid = pid.ok_or_else(|| CliError::failed(format!("{} is not running", self.name)))?;
        kill_process_group(pid, signal).or_fail_with(format!("cannot signal {}", self.name))
    }

    /// Waits until the readiness endpoint returns 200.
    ///
    /// # Errors
    /// Fails with the tail of the log if the process exits or is not ready within `timeout`.
    pub async fn wait_ready(&mut self, timeout: Duration) -> CliResult {
        let Some(child) = &mut self.child else {
            return Err(self.error_with_log("exited before it was ready"));
        };
        let is_registry = self.kind == DaemonKind::Registry;
        let probe = || probe_page(self.admin, if is_registry { "/readyz" } else { "/ready" });
        let result = child.poll_ready(timeout, probe).await;
        result.map_err(|what| self.error_with_log(&what))
    }

    /// Builds an error about this process that includes the tail of its log.
    #[must_use]
    pub fn error_with_log(&self, what: &str) -> CliError {
        let (tail, log) = (read_log_tail(&self.log), self.log.display());
        let tail = if tail.is_empty() { "(no output)" } else { &tail };
        CliError::failed(format!("{} {what}\n{tail}", self.name)).with_hint(format!("see {log}"))
    }

    /// Resident memory in KiB while it runs, from the kernel.
    #[must_use]
    pub fn resident_kib(&self) -> Option<u64> {
        read_proc_kib(self.pid()?, "status", "VmRSS:").ok()
    }

    /// Proportional set size in KiB: resident memory, with each shared page divided among the processes that map it.
    #[must_use]
    pub fn pss_kib(&self) -> Option<u64> {
        read_proc_kib(self.pid()?, "smaps_rollup", "Pss:").ok()
    }
}
