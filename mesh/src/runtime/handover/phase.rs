//! How far this process is in taking over from another, or in being replaced.

use std::{
    fs::File,
    path::Path,
    sync::{LazyLock, OnceLock},
};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::runtime::{DrainTracker, Shutdown};

pub static HANDOVER: LazyLock<HandoverPhases> = LazyLock::new(HandoverPhases::default);

/// The progress of a new process. Releases exchange it as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TakeoverStatus {
    #[default]
    Starting,
    WaitingFor(String),
    Ready,
    Failed(String),
}

/// Events in the life of a process, each of which happens at most once.
#[derive(Default)]
pub struct HandoverPhases {
    /// Set if hot restarts are enabled.
    pub(super) before_closing: OnceLock<fn()>,
    /// This process was started to replace another.
    pub successor: Shutdown,
    pub status: watch::Sender<TakeoverStatus>,
    /// A successor could serve, and may take the lease.
    pub(crate) prepared: Shutdown,
    /// A successor has taken over, and accepts connections.
    pub serving: Shutdown,
    /// A successor's predecessors have all finished their connections.
    pub alone: Shutdown,
    /// Another process has the sockets, the lease and the files.
    pub replaced: Shutdown,
    pub(super) stopping: Shutdown,
    /// Connections have outlasted the drain deadline.
    pub(super) overdue: Shutdown,
    /// Replaced or stopping, so clients should reconnect.
    pub(super) leaving: Shutdown,
    /// Replaced, and without connections that a stop must wait for.
    pub drained: Shutdown,
    /// DNS queries and API connections. A replaced process waits for them, but a stopping one does not.
    pub local_clients: DrainTracker,
}

impl HandoverPhases {
    /// Enables hot restarts and lingering stops. `before_closing` runs while a stopping daemon still has its listeners.
    pub fn enable(&self, before_closing: fn()) {
        self.before_closing.get_or_init(|| before_closing);
    }

    pub fn is_enabled(&self) -> bool {
        self.before_closing.get().is_some()
    }

    /// Waits for `event` if this process is a successor.
    pub(super) async fn wait_as_successor(&self, event: &Shutdown) {
        if self.successor.is_triggered() {
            event.triggered().await;
        }
    }

    /// Drops `work` when this process is replaced, and then never returns.
    pub async fn run_until_replaced<F: Future>(&self, work: F) -> F::Output {
        match self.replaced.run_until_triggered(work).await {
            Some(output) => output,
            None => std::future::pending().await,
        }
    }

    /// Runs `work` while this process is the one that serves.
    pub async fn run_in_turn(&self, work: impl Future<Output = ()>) {
        self.wait_as_successor(&self.serving).await;
        self.run_until_replaced(work).await;
    }

    /// Runs `lease` while this process should hold the registry's lease.
    pub(crate) async fn hold_lease(&self, lease: impl Future<Output = ()>) {
        self.wait_as_successor(&self.prepared).await;
        self.run_until_replaced(lease).await;
    }

    /// Runs `write` unless this process was replaced. Until then both processes write, in turns. Blocking.
    pub fn write_in_turn<E>(&self, directory: &Path, write: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        // A directory that cannot be locked is still written.
        let directory = self.is_enabled().then(|| File::open(directory).ok()).flatten();
        let _lock = directory.filter(|directory| directory.lock().is_ok());
        if self.replaced.is_triggered() { Ok(()) } else { write() }
    }
}
