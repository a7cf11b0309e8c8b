//! The child process behind every lab, test harness and benchmark.

use std::{
    ffi::OsStr,
    fmt, fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use admin_client::{failure::CliResult, http_request};
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use mesh::runtime::clock;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::process::Child;

/// Interval between readiness probes.
const POLL: Duration = Duration::from_millis(20);
/// Lines of a log that are shown with a failure.
const TAIL_LINES: usize = 12;

/// A process whose output is appended to a log file. Dropping it kills the process and waits for the exit.
///
/// A parent that is killed drops nothing, so the command needs `--die-with-parent` or [`die_with_parent`].
pub struct LoggedChild {
    pub(crate) process: Child,
    log: PathBuf,
}

impl LoggedChild {
    pub fn spawn(command: impl Into<tokio::process::Command>, log: &Path) -> anyhow::Result<Self> {
        let output = fs::File::options().create(true).append(true).open(log)?;
        let mut command = command.into();
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let process = command.spawn();
        Ok(Self {
            process: process.with_context(|| format!("cannot start {}", command.as_std().get_program().display()))?,
            log: log.to_owned(),
        })
    }

    /// Returns `None` once the exit has been noticed.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.id()
    }

    pub(crate) fn signal_target(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.pid()?).ok()?)
    }

    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(
            self.signal_target().ok_or(rustix::io::Errno::SRCH)?,
            signal,
        )?)
    }

    /// Sends SIGKILL and waits for the exit without blocking the thread.
    pub async fn kill(mut self) {
        // The process may have exited already.
        let _ = self.process.kill().await;
    }

    /// Sends `signal` and waits for the exit. After `timeout`, kills the process and fails.
    pub async fn stop(mut self, signal: Signal, timeout: Duration) -> anyhow::Result<()> {
        self.signal(signal)?;
        let exit = tokio::time::timeout(timeout, self.process.wait()).await;
        exit.map_err(|_| self.error_with_log(format!("did not stop after {signal:?}")))??;
        Ok(())
    }

    /// Fails with the tail of the log if the process has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        match self.process.try_wait()? {
            Some(status) => Err(self.error_with_log(format!("exited ({status})"))),
            None => Ok(()),
        }
    }

    /// Waits until a page returns 200.
    pub async fn wait_ready(&mut self, admin: SocketAddr, path: &str, timeout: Duration) -> anyhow::Result<()> {
        self.wait_for(timeout, || probe_page(admin, path)).await
    }

    /// Repeats `probe` until it succeeds. Fails with the tail of the log after an exit or `timeout`.
    pub async fn wait_for<F, T, E>(&mut self, timeout: Duration, probe: impl Fn() -> F) -> anyhow::Result<()>
    where
        F: Future<Output = Result<T, E>>,
        E: fmt::Display,
    {
        let result = self.poll_ready(timeout, probe).await;
        result.map_err(|what| self.error_with_log(what))
    }

    pub(crate) async fn poll_ready<F, T, E>(&mut self, timeout: Duration, probe: impl Fn() -> F) -> Result<(), String>
    where
        F: Future<Output = Result<T, E>>,
        E: fmt::Display,
    {
        let begun = clock::now();
        while matches!(self.process.try_wait(), Ok(None)) {
            match probe().await {
                Ok(_) => return Ok(()),
                Err(error) if begun.elapsed() > timeout => {
                    return Err(format!("is not ready after {timeout:?}: {error}"));
                }
                Err(_) => {}
            }
            tokio::time::sleep(POLL).await;
        }
        Err("exited before it was ready".to_owned())
    }

    fn error_with_log(&self, what: String) -> anyhow::Error {
        let name = self.log.file_stem().unwrap_or_default();
        anyhow!("{} {what}\n{}", name.display(), read_log_tail(&self.log))
    }
}

impl Drop for LoggedChild {
    fn drop(&mut self) {
        if let Some(pid) = self.signal_target()
            && kill_process(pid, Signal::KILL).is_ok()
        {
            // Afterward, its ports and files are free. Tokio reaps it, also if this wait fails.
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        }
    }
}

/// A command whose process the kernel kills when the thread that spawned it ends. Needs util-linux.
pub fn die_with_parent(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

pub(crate) fn read_log_tail(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().rev().take(TAIL_LINES).collect();
    lines.iter().rev().map(|line| format!("    {line}\n")).collect()
}

/// Reads a size, such as `VmRSS:`, from a file in `/proc/PID`.
pub fn read_proc_kib(pid: u32, file: &str, field: &str) -> anyhow::Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    let line = line.with_context(|| format!("no {field} in /proc/{pid}/{file}"))?;
    Ok(line.trim_end_matches("kB").trim().parse()?)
}

/// Sends a plaintext HTTP GET request. Fails if there is no response within a second.
pub async fn get(address: SocketAddr, path: &str) -> CliResult<(StatusCode, Bytes)> {
    http_request(Method::GET, address, path, Duration::from_secs(1)).await
}

pub(crate) async fn probe_page(address: SocketAddr, path: &str) -> anyhow::Result<()> {
    let (status, body) = get(address, path).await.map_err(anyhow::Error::msg)?;
    ensure!(status == StatusCode::OK, "{}", String::from_utf8_lossy(&body).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    async fn start_sleep() -> LoggedChild {
        let mut command = die_with_parent("sleep");
        command.arg("600");
        let mut child = LoggedChild::spawn(command, Path::new("/dev/null")).unwrap();
        let name = format!("/proc/{}/comm", child.pid().unwrap());
        let has_started = || async {
            ensure!(fs::read_to_string(&name)? == "sleep\n");
            Ok(())
        };
        child.wait_for(Duration::from_secs(60), has_started).await.unwrap();
        child
    }

    #[tokio::test]
    async fn dropped_child_is_gone() {
        let pid = start_sleep().await.pid().unwrap();
        assert!(read_proc_kib(pid, "status", "VmRSS:").is_err());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn child_dies_with_a_parent_that_does_not_drop_it() {
        let runtime = tokio::runtime::Handle::current();
        let mut child = std::thread::spawn(move || runtime.block_on(start_sleep()))
            .join()
            .unwrap();
        assert_eq!(
            child.process.wait().await.unwrap().signal(),
            Some(Signal::KILL.as_raw())
        );
    }
}
