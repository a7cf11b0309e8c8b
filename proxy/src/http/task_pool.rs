//! A per-thread pool of reusable tasks. Each request on a multiplexed connection needs a task, and spawning one costs
//! more than many requests do, so finished tasks wait for the next request.

use std::{future::poll_fn, sync::Arc, task::Poll};

use futures_util::task::AtomicWaker;
use mesh::runtime::{ExitPolicy, TaskSupervisor};
use parking_lot::Mutex;

/// A unit of work for a `TaskPool`.
pub(crate) trait TaskPoolJob: Send + 'static {
    fn run(self) -> impl Future<Output = ()> + Send;
}

/// Hands the next job to one idle task.
struct IdleTaskMailbox<J> {
    /// Only locked by tasks of one thread.
    job: Mutex<Option<J>>,
    waker: AtomicWaker,
}

/// A pool of reusable tasks on one thread.
pub(crate) struct TaskPool<J> {
    name: &'static str,
    tasks: TaskSupervisor,
    /// Only locked by tasks of one thread.
    idle: Mutex<TaskPoolIdleList<J>>,
}

struct TaskPoolIdleList<J> {
    slots: Vec<Arc<IdleTaskMailbox<J>>>,
    /// The lowest idle count since the last [`TaskPool::shrink`], which is the number of unneeded tasks.
    spare: usize,
    /// Set at shutdown, which waits for all tasks: none may stay idle.
    is_closed: bool,
}

impl<J: TaskPoolJob> TaskPool<J> {
    pub(crate) fn new(name: &'static str, tasks: TaskSupervisor) -> Arc<Self> {
        let idle = TaskPoolIdleList {
            slots: Vec::new(),
            spare: 0,
            is_closed: false,
        };
        let pool = Arc::new(Self {
            name,
            tasks,
            idle: Mutex::new(idle),
        });
        let (closing, stop) = (Arc::clone(&pool), pool.tasks.shutdown().clone());
        pool.tasks.spawn(name, ExitPolicy::Ignore, async move {
            stop.triggered().await;
            closing.idle.lock().is_closed = true;
            closing.shrink();
        });
        pool
    }

    /// Runs a job on an idle task, or on a new one if none is idle.
    pub(crate) fn submit(self: &Arc<Self>, job: J) {
        let slot = {
            let mut idle = self.idle.lock();
            let slot = idle.slots.pop();
            idle.spare = idle.spare.min(idle.slots.len());
            slot
        };
        if let Some(slot) = slot {
            *slot.job.lock() = Some(job);
            return slot.waker.wake();
        }
        let worker = Arc::clone(self).run_worker(job);
        self.tasks.spawn(self.name, ExitPolicy::Ignore, worker);
    }

    /// Runs `first`, then further jobs until `shrink` releases this task.
    async fn run_worker(self: Arc<Self>, first: J) {
        let slot = Arc::new(IdleTaskMailbox {
            job: Mutex::new(Some(first)),
            waker: AtomicWaker::new(),
        });
        loop {
            let next = poll_fn(|cx| {
                if let Some(job) = slot.job.lock().take() {
                    return Poll::Ready(Some(job));
                }
                slot.waker.register(cx.waker());
                // If this task holds the only reference to its job slot, `shrink` has removed it from the pool, so it
                // exits.
                if Arc::strong_count(&slot) == 1 {
                    Poll::Ready(slot.job.lock().take())
                } else {
                    Poll::Pending
                }
            });
            let Some(job) = next.await else { return };
            job.run().await;
            let mut idle = self.idle.lock();
            if idle.is_closed {
                return;
            }
            idle.slots.push(Arc::clone(&slot));
        }
    }

    /// Stops the tasks that have been idle since the previous call, or all idle ones after shutdown. Call periodically.
    pub(crate) fn shrink(&self) {
        let mut idle = self.idle.lock();
        let spare = if idle.is_closed { idle.slots.len() } else { idle.spare };
        let surplus: Vec<_> = idle.slots.drain(..spare).collect();
        idle.spare = idle.slots.len();
        drop(idle);
        for slot in surplus {
            let waker = slot.waker.take();
            drop(slot);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mesh::runtime::Shutdown;
    use tokio::sync::mpsc;

    use super::*;

    struct TaskIdReportJob(mpsc::Sender<tokio::task::Id>);

    impl TaskPoolJob for TaskIdReportJob {
        async fn run(self) {
            self.0.send(tokio::task::id()).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn task_is_reused_and_stopped_when_idle() {
        let tasks = TaskSupervisor::new(Shutdown::default());
        let pool = TaskPool::new("test", tasks.clone());
        let (sender, mut receiver) = mpsc::channel(8);
        let mut ids = Vec::new();
        for _ in 0..3 {
            pool.submit(TaskIdReportJob(sender.clone()));
            ids.push(receiver.recv().await.unwrap());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
        pool.shrink();
        pool.shrink();
        assert_eq!(pool.idle.lock().slots.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_and_busy_tasks_end_at_shutdown() {
        let tasks = TaskSupervisor::new(Shutdown::default());
        let pool = TaskPool::new("test", tasks.clone());
        // The channel takes one message, so the second job stays busy.
        let (sender, mut receiver) = mpsc::channel(1);
        pool.submit(TaskIdReportJob(sender.clone()));
        pool.submit(TaskIdReportJob(sender));
        tokio::time::sleep(Duration::from_millis(1)).await;
        tasks.shutdown().trigger();
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(Arc::strong_count(&pool), 2, "only the busy task is left");
        receiver.recv().await.unwrap();
        tasks.join(Duration::from_secs(1)).await.unwrap();
        assert_eq!(Arc::strong_count(&pool), 1);
    }
}
