//! Serial job queues for disk I/O. Jobs run in submission order and never block a runtime worker. Once a queue stops,
//! all further jobs fail.
//!
//! Each queue is a thread that owns one resource. In simulations it is a task that runs its jobs inline.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use mesh::{
    ops::MetricsRegistry,
    runtime::{ExitPolicy, TaskSupervisor},
};
use metrics::Histogram;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

use super::{
    flush_tracker::FlushTracker,
    records::CatalogWriteBuffer,
    storage::{DiskScheduler, EngineError, FileSystem, ReplicaStorage, StorageEngine},
};

/// Queue capacity. Raft keeps only a few jobs in flight, so it fills only if the disk hangs; submitters then wait.
const JOBS_MAX: usize = 256;

type DiskJobReceiver<T> = mpsc::Receiver<DiskQueueMessage<T>>;

enum DiskQueueMessage<T> {
    Run(Box<dyn FnOnce(&mut T) + Send>),
    /// The sender is dropped after the resource, which wakes the caller.
    Close(oneshot::Sender<()>),
}

#[derive(Debug, Error)]
pub(crate) enum DiskError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("storage thread stopped")]
    Stopped,
}

/// Submits jobs to the thread that owns a `T`. Clones share the queue.
pub(crate) struct DiskQueue<T> {
    sender: mpsc::Sender<DiskQueueMessage<T>>,
}

impl<T> Clone for DiskQueue<T> {
    fn clone(&self) -> Self {
        let sender = self.sender.clone();
        Self { sender }
    }
}

impl<T: 'static> DiskQueue<T> {
    /// Starts the queue and runs `open` on it to create its resource.
    pub(crate) async fn open<E>(
        name: &'static str,
        pace: Option<&Arc<dyn DiskScheduler>>,
        tasks: &TaskSupervisor,
        open: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<Self, E>
    where
        E: From<DiskError> + Send + 'static,
        T: Send,
    {
        let (sender, inbox) = mpsc::channel(JOBS_MAX);
        if let Some(pace) = pace {
            pace.wait().await;
            let jobs = run_jobs_simulated(inbox, open()?, Arc::clone(pace));
            // If the task ends, submitters get `Stopped`.
            tasks.spawn(name, ExitPolicy::Ignore, jobs);
            return Ok(Self { sender });
        }
        let (opened, is_open) = oneshot::channel();
        let run = move || match open() {
            Ok(owned) => {
                let _ = opened.send(Ok(())); // fails only if the caller was canceled, and then the queue closes next
                run_jobs(inbox, owned);
            }
            Err(error) => {
                let _ = opened.send(Err(error)); // fails only if the caller was canceled
            }
        };
        // A plain thread, because jobs block. If it ends, submitters get `Stopped`.
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
        thread.map_err(|_| DiskError::Stopped)?;
        is_open.await.map_err(|_| DiskError::Stopped)??;
        Ok(Self { sender })
    }

    /// Runs a job and waits for its result.
    pub(crate) async fn run<A: Send + 'static, E: From<DiskError> + Send + 'static>(
        &self,
        job: impl FnOnce(&mut T) -> Result<A, E> + Send + 'static,
    ) -> Result<A, E> {
        let (reply, result) = oneshot::channel();
        self.submit(move |owned| {
            let _ = reply.send(job(owned)); // the caller was canceled
        })
        .await?;
        result.await.map_err(|_| DiskError::Stopped)?
    }

    /// Queues a job without waiting for it to finish.
    pub(crate) async fn submit(&self, job: impl FnOnce(&mut T) + Send + 'static) -> Result<(), DiskError> {
        let order = DiskQueueMessage::Run(Box::new(job));
        self.sender.send(order).await.map_err(|_| DiskError::Stopped)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Finishes the queued jobs, then drops the resource.
    pub(crate) async fn close(&self) {
        let (closed, is_closed) = oneshot::channel();
        // If sending fails, the queue has already stopped.
        if self.sender.send(DiskQueueMessage::Close(closed)).await.is_ok() {
            let _ = is_closed.await;
        }
    }
}

fn run_jobs<T>(mut inbox: DiskJobReceiver<T>, mut owned: T) {
    while let Some(order) = inbox.blocking_recv() {
        match order {
            DiskQueueMessage::Run(job) => job(&mut owned),
            DiskQueueMessage::Close(_closed) => return drop(owned),
        }
    }
}

async fn run_jobs_simulated<T>(mut inbox: DiskJobReceiver<T>, mut owned: T, pace: Arc<dyn DiskScheduler>) {
    while let Some(order) = inbox.recv().await {
        match order {
            DiskQueueMessage::Run(job) => {
                pace.wait().await;
                job(&mut owned);
            }
            DiskQueueMessage::Close(_closed) => return drop(owned),
        }
    }
}

/// A replica's files and database. Clones share state.
#[derive(Clone)]
pub(crate) struct ReplicaDisk {
    pub(crate) files: Arc<dyn FileSystem>,
    pub(crate) database: DiskQueue<Box<dyn StorageEngine>>,
    /// Applied records not yet written to the database.
    pub(crate) records: Arc<CatalogWriteBuffer>,
    /// Progress of the leader's own log appends.
    pub(crate) flushes: Arc<FlushTracker>,
    /// Set in simulations, which have no threads and must not block.
    pub(crate) pace: Option<Arc<dyn DiskScheduler>>,
    free: Arc<FreeDiskSpace>,
    pub(crate) sync_seconds: Histogram,
    pub(crate) apply_seconds: Histogram,
}

/// The last measurement of free disk space.
struct FreeDiskSpace {
    bytes: AtomicU64,
    /// The database could not preallocate space for its next writes.
    reserve_failed: AtomicBool,
    #[cfg(test)]
    is_overridden: AtomicBool,
}

impl ReplicaDisk {
    /// Opens the database on a dedicated queue.
    pub(crate) async fn open(
        storage: ReplicaStorage,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Result<Self, DiskError> {
        let ReplicaStorage { files, engine, pace } = storage;
        let database = DiskQueue::open("raft-db", pace.as_ref(), tasks, move || Ok::<_, DiskError>(engine()?)).await?;
        let disk = Self {
            files,
            database,
            records: Arc::default(),
            flushes: Arc::default(),
            pace,
            free: Arc::new(FreeDiskSpace {
                bytes: AtomicU64::new(u64::MAX),
                reserve_failed: AtomicBool::new(false),
                #[cfg(test)]
                is_overridden: Default::default(),
            }),
            sync_seconds: metrics.histogram(
                "isthmus_raft_sync_seconds",
                "duration of one append, including its flush",
                &[],
            ),
            apply_seconds: metrics.histogram(
                "isthmus_raft_apply_seconds",
                "time to apply a batch of committed entries to the catalog",
                &[],
            ),
        };
        disk.refresh_free_space();
        Ok(disk)
    }

    /// Runs a database job and waits for its result.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn StorageEngine) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, DiskError> {
        self.database.run(|engine| Ok(job(&**engine)?)).await
    }

    /// Queues a database job without waiting for it to finish.
    pub(crate) async fn submit(&self, job: impl FnOnce(&dyn StorageEngine) + Send + 'static) -> Result<(), DiskError> {
        self.database.submit(|engine| job(&**engine)).await
    }

    /// Finishes the queued jobs and flushes the applied state, so that a restart need not replay it. Then closes the
    /// database and releases its lock.
    pub(crate) async fn close(&self) {
        let records = Arc::clone(&self.records);
        // Anything not flushed is replayed from the Raft log.
        let _ = self
            .run(move |engine| records.write(engine).and_then(|()| engine.sync()))
            .await;
        self.database.close().await;
    }

    /// Runs blocking file I/O off the runtime's workers, in no particular order.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, DiskError> {
        if let Some(pace) = &self.pace {
            pace.wait().await;
            return Ok(work());
        }
        tokio::task::spawn_blocking(work).await.map_err(|_| DiskError::Stopped)
    }

    /// Measures free disk space. Blocks for one system call.
    pub(crate) fn refresh_free_space(&self) {
        #[cfg(test)]
        if self.free.is_overridden.load(Ordering::Relaxed) {
            return;
        }
        if let Ok(bytes) = self.files.free_bytes() {
            self.free.bytes.store(bytes, Ordering::Relaxed);
        }
    }

    #[cfg(test)]
    pub(crate) fn override_free_space(&self, free_mib: Option<u64>) {
        self.free.is_overridden.store(free_mib.is_some(), Ordering::Relaxed);
        match free_mib {
            Some(free_mib) => self.free.bytes.store(free_mib << 20, Ordering::Relaxed),
            None => self.refresh_free_space(),
        }
    }

    /// Queues a job that preallocates space for the database's next writes.
    pub(crate) async fn reserve_space(&self) {
        let free = Arc::clone(&self.free);
        let keep =
            move |engine: &dyn StorageEngine| free.reserve_failed.store(engine.reserve().is_err(), Ordering::Relaxed);
        // A stopped queue is reported to the jobs that wait on it.
        let _ = self.submit(keep).await;
    }

    /// Free space at the last measurement; 0 if preallocation failed.
    pub(crate) fn free_mib(&self) -> u64 {
        if self.free.reserve_failed.load(Ordering::Relaxed) {
            return 0;
        }
        self.free.bytes.load(Ordering::Relaxed) >> 20
    }
}
