//! Supervised tasks. Each has a name and an exit policy, and all are joined. If a critical task ends unexpectedly, the
//! process shuts down instead of running degraded.

use std::{
    future::Future,
    panic::AssertUnwindSafe,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use thiserror::Error;
use tokio_util::task::TaskTracker;
use tracing::{debug, error};

use super::{Shutdown, task_scope};

#[doc(hidden)]
pub use crate::compat::runtime_tasks::*;

/// What happens when a task ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitPolicy {
    /// The task is critical: if it ends before shutdown, the process stops with an error.
    StopProcess,
    /// The task may end at any time, as a connection does. A panic is logged.
    Ignore,
}

/// A critical task that ended.
#[derive(Clone, Debug, Error)]
pub enum TaskError {
    /// The task returned before shutdown was triggered.
    #[error("task {0} ended unexpectedly")]
    Ended(&'static str),
    /// The task panicked; the panic message is in the log.
    #[error("task {0} panicked")]
    Panicked(&'static str),
}

/// The supervised tasks of this process that have not ended.
static RUNNING_TASKS: AtomicUsize = AtomicUsize::new(0);

pub(super) fn count_running_tasks() -> usize {
    RUNNING_TASKS.load(Ordering::Relaxed)
}

/// Counts a task until it ends or is dropped.
struct RunningTask;

impl RunningTask {
    fn begin() -> Self {
        RUNNING_TASKS.fetch_add(1, Ordering::Relaxed);
        Self
    }
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        RUNNING_TASKS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Spawns and supervises the tasks of one daemon.
#[derive(Clone, Debug, Default)]
pub struct TaskSupervisor {
    tracker: TaskTracker,
    state: Arc<SupervisorState>,
}

/// The shutdown signal and the first failure of a critical task.
#[derive(Debug, Default)]
struct SupervisorState {
    stop: Shutdown,
    failure: OnceLock<TaskError>,
}

impl TaskSupervisor {
    /// Creates a supervisor that triggers `stop` when a critical task fails.
    #[must_use]
    pub fn new(stop: Shutdown) -> Self {
        let failure = OnceLock::new();
        Self {
            tracker: TaskTracker::new(),
            state: Arc::new(SupervisorState { stop, failure }),
        }
    }

    /// Returns the shutdown signal of these tasks.
    #[must_use]
    pub fn shutdown(&self) -> &Shutdown {
        &self.state.stop
    }

    /// Spawns a supervised task.
    #[track_caller]
    pub fn spawn(&self, name: &'static str, on_exit: ExitPolicy, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, on_exit, Box::pin(task));
    }

    /// Like [`Self::spawn`], for a task that is dropped at shutdown.
    #[doc(hidden)]
    #[track_caller]
    pub fn spawn_until_shutdown(
        &self,
        name: &'static str,
        on_exit: ExitPolicy,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        // Boxed, or the outer future would hold several copies of it.
        let (stop, task) = (self.shutdown().clone(), task.boxed());
        self.spawn(name, on_exit, async move {
            stop.run_until_triggered(task).await;
        });
    }

    /// Not generic, so that tokio's task code is compiled once instead of for every call site.
    #[track_caller]
    fn spawn_boxed(&self, name: &'static str, on_exit: ExitPolicy, task: BoxFuture<'static, ()>) {
        let state = (on_exit == ExitPolicy::StopProcess).then(|| Arc::clone(&self.state));
        let running = RunningTask::begin();
        let task = AssertUnwindSafe(task).catch_unwind().map(move |outcome| {
            drop(running);
            let panicked = outcome.is_err();
            if panicked {
                error!(task = name, "task panicked");
            }
            if let Some(state) = state {
                state.on_critical_exit(name, panicked);
            }
        });
        // The join handle is not needed: shutdown waits for the task through the task tracker.
        drop(task_scope::spawn_in_current_scope(self.tracker.track_future(task)));
    }

    /// Waits for shutdown, then up to `deadline` for all tasks.
    ///
    /// # Errors
    /// Returns the first critical task that ended unexpectedly.
    pub async fn join(&self, deadline: Duration) -> Result<(), TaskError> {
        self.shutdown().triggered().await;
        self.tracker.close();
        if tokio::time::timeout(deadline, self.tracker.wait()).await.is_err() {
            debug!(
                left = self.tracker.len(),
                "tasks still running at the shutdown deadline"
            );
        }
        self.state.failure.get().cloned().map_or(Ok(()), Err)
    }
}

impl SupervisorState {
    fn on_critical_exit(&self, name: &'static str, panicked: bool) {
        if self.stop.is_triggered() {
            return;
        }
        let failure = if panicked {
            TaskError::Panicked(name)
        } else {
            TaskError::Ended(name)
        };
        error!(task = name, "critical task ended; stopping");
        // Only the first failure is reported; later ones follow from it.
        let _ = self.failure.set(failure);
        self.stop.trigger();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_critical_task_stops_the_process() {
        let tasks = TaskSupervisor::new(Shutdown::default());
        tasks.spawn("hub", ExitPolicy::StopProcess, async {});
        let error = tasks.join(Duration::from_secs(1)).await.expect_err("hub ended");
        assert_eq!(error.to_string(), "task hub ended unexpectedly");
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_joins_all_tasks() {
        let tasks = TaskSupervisor::new(Shutdown::default());
        let stop = tasks.shutdown().clone();
        tasks.spawn("hub", ExitPolicy::StopProcess, async move { stop.triggered().await });
        tasks.spawn("connection", ExitPolicy::Ignore, async {});
        tasks.shutdown().trigger();
        tasks
            .join(Duration::from_secs(1))
            .await
            .expect("a triggered shutdown is not a failure");
    }
}
