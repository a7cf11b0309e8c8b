//! The child processes of one run, by name. Each has a log file, and none outlives the set.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use mesh::runtime::clock;
use parking_lot::Mutex;
use rustix::process::Signal;

use super::namespace::NetworkNamespace;
use crate::child::LoggedChild;

/// How long a start may take on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Child processes that are killed when the set is dropped.
pub(super) struct ProcessSet {
    dir: PathBuf,
    /// Guards the table only.
    children: Mutex<BTreeMap<String, ChildProcess>>,
}

struct ChildProcess {
    child: LoggedChild,
    is_signaled: bool,
}

impl ProcessSet {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            children: Mutex::default(),
        }
    }

    /// The path of a file in the run's directory.
    pub(super) fn path(&self, file: &str) -> PathBuf {
        self.dir.join(file)
    }

    /// Starts a process, after killing an earlier one of the same name.
    pub(super) fn start(&self, name: &str, namespace: &NetworkNamespace, command: Command) -> anyhow::Result<()> {
        let earlier = self.children.lock().remove(name);
        drop(earlier);
        let log = self.path(&format!("{name}.log"));
        let process = ChildProcess {
            child: namespace.enter(|| LoggedChild::spawn(command, &log))?,
            is_signaled: false,
        };
        self.children.lock().insert(name.to_owned(), process);
        Ok(())
    }

    /// Signals the process with this name, if it is running.
    pub(super) fn signal(&self, name: &str, signal: Signal) -> anyhow::Result<()> {
        if let Some(process) = self.children.lock().get_mut(name)
            && process.child.check_running().is_ok()
        {
            process.is_signaled = true;
            process.child.signal(signal)?;
        }
        Ok(())
    }

    /// Fails with the end of the log if a process has exited without a signal from the lab.
    pub(super) fn check_no_crashes(&self) -> anyhow::Result<()> {
        for process in self.children.lock().values_mut() {
            if !process.is_signaled {
                process.child.check_running()?;
            }
        }
        Ok(())
    }

    /// Repeats `probe` until it succeeds, a process crashes or the start times out.
    pub(super) async fn wait_for(&self, what: &str, probe: impl AsyncFn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let deadline = clock::now() + START_TIMEOUT;
        while let Err(error) = probe().await {
            self.check_no_crashes()?;
            if clock::now() > deadline {
                return Err(error.context(format!("timed out waiting for {what}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
