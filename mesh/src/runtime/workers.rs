//! The data path's worker threads. Each has its own single-threaded runtime and tasks never migrate, which avoids
//! cross-thread wakeups and contention on per-thread state.

use std::{
    fmt,
    future::Future,
    io,
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

use super::{ExitPolicy, Shutdown, TaskSupervisor};

#[doc(hidden)]
pub use crate::compat::runtime_workers::*;

/// How long tasks get to finish after shutdown is triggered.
const JOIN_DEADLINE: Duration = Duration::from_secs(5);

/// Configuration of the worker threads.
#[derive(Clone, Copy)]
pub struct WorkerConfig {
    pub count: NonZeroUsize,
    /// Called whenever a thread parks, for example to return memory to the system.
    pub on_idle: fn(),
}

impl fmt::Debug for WorkerConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.count.fmt(f)
    }
}

impl WorkerConfig {
    /// Configures `count` threads without an idle hook.
    #[must_use]
    pub fn new(count: NonZeroUsize) -> Self {
        Self { count, on_idle: || {} }
    }
}

struct StopOnDrop(Shutdown);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.trigger();
    }
}

/// Shared handle to a daemon's worker threads.
#[derive(Clone, Debug)]
pub struct WorkerPool {
    handles: Arc<[Handle]>,
    next: Arc<AtomicUsize>,
    tasks: TaskSupervisor,
}

impl WorkerPool {
    /// Starts the threads. They exit after `tasks` shuts down.
    pub fn start(threads: WorkerConfig, tasks: &TaskSupervisor) -> io::Result<Self> {
        let mut handles = Vec::with_capacity(threads.count.get());
        for at in 0..threads.count.get() {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .on_thread_park(threads.on_idle)
                .build()?;
            handles.push(runtime.handle().clone());
            let tasks = tasks.clone();
            thread::Builder::new().name(format!("worker-{at}")).spawn(move || {
                // Ignore the result: the daemon joins the same tasks and reports any failure.
                let _ = runtime.block_on(tasks.join(JOIN_DEADLINE));
            })?;
        }
        Ok(Self {
            handles: handles.into(),
            next: Arc::default(),
            tasks: tasks.clone(),
        })
    }

    /// Runs `start` on a new thread, which keeps serving the sockets and tasks that it creates.
    #[doc(hidden)]
    pub async fn start_on_own_thread<T: Send + 'static>(
        tasks: &TaskSupervisor,
        start: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        // A program that only drops its runtime must get the ports back too.
        let stop = StopOnDrop(tasks.shutdown().clone());
        tasks.spawn(
            "thread-owner",
            ExitPolicy::Ignore,
            async move { stop.0.triggered().await },
        );
        let (report, started) = oneshot::channel();
        let pool = Self::start(WorkerConfig::new(NonZeroUsize::MIN), tasks)?;
        pool.spawn("start", |_| async move { drop(report.send(start.await)) });
        started.await.map_err(io::Error::other)
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.handles.len()
    }

    /// Spawns a task on the next thread, round robin. `make` gets the thread's index and runs in its runtime context,
    /// so it can register sockets there.
    pub fn spawn<F>(&self, name: &'static str, make: impl FnOnce(usize) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let at = self.next.fetch_add(1, Ordering::Relaxed) % self.handles.len();
        self.spawn_on(at, name, || make(at));
    }

    /// Spawns a task on the thread with index `at`.
    pub fn spawn_on<F>(&self, at: usize, name: &'static str, make: impl FnOnce() -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let _entered = self.handles[at % self.handles.len()].enter();
        self.tasks.spawn(name, ExitPolicy::Ignore, make());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tokio::sync::mpsc;

    use super::*;
    use crate::runtime::Shutdown;

    #[tokio::test]
    async fn tasks_are_spawned_round_robin_and_never_change_thread() {
        let tasks = TaskSupervisor::new(Shutdown::default());
        let workers = WorkerPool::start(WorkerConfig::new(NonZeroUsize::new(2).unwrap()), &tasks).unwrap();
        let (sender, mut receiver) = mpsc::channel(8);
        for _ in 0..4 {
            let sender = sender.clone();
            workers.spawn("test", |at| async move {
                let before = thread::current().id();
                tokio::time::sleep(Duration::from_millis(5)).await;
                assert_eq!(thread::current().id(), before);
                sender
                    .send((at, thread::current().name().map(str::to_owned)))
                    .await
                    .unwrap();
            });
        }
        let mut seen = BTreeSet::new();
        for _ in 0..4 {
            seen.insert(receiver.recv().await.unwrap());
        }
        let expected = [0, 1].map(|at| (at, Some(format!("worker-{at}"))));
        assert_eq!(seen, BTreeSet::from(expected));
        tasks.shutdown().trigger();
        tasks.join(Duration::from_secs(5)).await.unwrap();
    }
}
