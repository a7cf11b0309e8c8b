//! Runs the application as a child process. It is terminated when the proxy shuts down, and the proxy exits when it
//! does.

use std::{io, os::unix::process::ExitStatusExt, process::ExitStatus, time::Duration};

use mesh::runtime::handover::{carry_state, inherited_state};
use rustix::{
    io::Errno,
    process::{Pid, Signal, kill_process, test_kill_process},
};
use tokio::process::{Child, Command};
use tracing::{info, warn};

const PID_KEY: &str = "application";
/// How often to check on an application that is another process's child.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct ApplicationProcess {
    pid: Pid,
    /// `None` after a hot restart: the application stays a child of the first process.
    child: Option<Child>,
}

impl ApplicationProcess {
    fn new(id: Option<u32>, child: Option<Child>) -> io::Result<Self> {
        let pid = id.and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let pid = pid.ok_or_else(|| io::Error::other("it has not started yet; try again"))?;
        carry_state(PID_KEY, move || id, drop);
        Ok(Self { pid, child })
    }

    /// Takes over the application of the previous process.
    pub(crate) fn inherit() -> io::Result<Self> {
        Self::new(inherited_state(PID_KEY), None)
    }

    pub(crate) fn is_child(&self) -> bool {
        self.child.is_some()
    }

    /// Spawns `command`, prefixed by `launcher` (may be empty), without a shell. The child inherits the standard
    /// streams and the environment, plus `environment`.
    pub(crate) fn spawn(launcher: &[String], command: &[String], environment: &[(&str, String)]) -> io::Result<Self> {
        let empty = || io::Error::new(io::ErrorKind::InvalidInput, "the command is empty");
        let program = command.first().ok_or_else(empty)?;
        let mut words = launcher.iter().chain(command);
        // Kill on drop, so that a panic does not leave an unregistered application running.
        let child = Command::new(words.next().unwrap_or(program))
            .args(words)
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .kill_on_drop(true)
            .spawn()?;
        info!(program, pid = child.id(), "application started");
        Self::new(child.id(), Some(child))
    }

    /// Waits for the process to exit and returns its exit code, or 0 if it is not a child. Cancel safe.
    pub(crate) async fn wait(&mut self) -> i32 {
        let Some(child) = &mut self.child else {
            while test_kill_process(self.pid) != Err(Errno::SRCH) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            return 0;
        };
        let status = child.wait().await;
        let status = status.inspect_err(|error| warn!(%error, "cannot wait for the application"));
        status.map_or(1, shell_exit_code)
    }

    /// Sends SIGTERM, then SIGKILL if the process is still running after the grace period.
    pub(crate) async fn terminate(&mut self, patience: Duration) -> i32 {
        if let Err(error) = kill_process(self.pid, Signal::TERM) {
            warn!(%error, "cannot send SIGTERM to the application");
        }
        if let Ok(code) = tokio::time::timeout(patience, self.wait()).await {
            return code;
        }
        warn!(?patience, "application did not stop in time; killing it");
        // Fails only if the process has already exited.
        let _ = kill_process(self.pid, Signal::KILL);
        self.wait().await
    }
}

/// Returns the exit code, or 128 plus the signal number, as shells do.
fn shell_exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or(128 + status.signal().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spawn_shell(script: &str) -> ApplicationProcess {
        ApplicationProcess::spawn(&[], &["/bin/sh".into(), "-c".into(), script.into()], &[]).unwrap()
    }

    #[tokio::test]
    async fn exit_code_follows_shell_convention() {
        assert_eq!(spawn_shell("exit 7").wait().await, 7);
        assert_eq!(spawn_shell("kill -9 $$").wait().await, 137);
    }

    #[tokio::test]
    async fn terminate_sends_sigterm_then_sigkill() {
        let grace_period = Duration::from_secs(20);
        // Runs until it receives SIGTERM.
        let handles_sigterm = "trap 'exit 3' TERM; echo; while :; do sleep 0.05; done";
        let mut application = spawn_shell(handles_sigterm);
        // If the trap is not set yet, SIGTERM itself ends the shell. Either way there is no SIGKILL.
        assert!([3, 143].contains(&application.terminate(grace_period).await));
        let mut ignores_sigterm = spawn_shell("trap '' TERM; while :; do sleep 0.05; done");
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(ignores_sigterm.terminate(Duration::from_millis(200)).await, 137);
    }

    #[test]
    fn missing_command_is_an_error() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let _inside = runtime.enter();
        assert!(ApplicationProcess::spawn(&[], &["/nonexistent/program".into()], &[]).is_err());
        assert!(ApplicationProcess::spawn(&["env".into()], &[], &[]).is_err());
    }
}
