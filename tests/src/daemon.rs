//! Runs a daemon on its own thread and runtime. Stopping is graceful. Killing drops the runtime abruptly, so that
//! sockets close as they do for a killed process.

use std::{future::Future, thread, time::Duration};

use anyhow::Context;
use futures_util::future::LocalBoxFuture;
use mesh::runtime::Shutdown;
use tokio::sync::oneshot;

/// Time for threads to finish a disk write when their runtime is dropped.
const SHUTDOWN: Duration = Duration::from_secs(10);

/// The future that runs a started daemon until it exits.
pub type DaemonFuture = LocalBoxFuture<'static, anyhow::Result<()>>;

/// A handle to a daemon that runs on its own thread.
pub struct DaemonHandle {
    thread: thread::JoinHandle<()>,
    stop: Shutdown,
    kill_signal: Shutdown,
    started: Option<oneshot::Receiver<()>>,
    ended: Option<oneshot::Receiver<anyhow::Result<()>>>,
}

impl DaemonHandle {
    /// Starts a daemon. `start` runs on the new runtime and returns the daemon's future once it is listening.
    pub fn launch<F>(name: &str, start: impl FnOnce(Shutdown) -> F + Send + 'static) -> Self
    where
        F: Future<Output = anyhow::Result<DaemonFuture>> + 'static,
    {
        let (stop, kill_signal) = (Shutdown::default(), Shutdown::default());
        let (started_tx, started) = oneshot::channel();
        let (ended_tx, ended) = oneshot::channel();
        let (order, killed) = (stop.clone(), kill_signal.clone());
        let body = move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            let outcome = runtime.block_on(async move {
                let whole = async {
                    let life = start(order).await?;
                    // The test may have stopped waiting for the startup result.
                    let _ = started_tx.send(());
                    life.await
                };
                tokio::select! {
                    () = killed.triggered() => Ok(()),
                    outcome = whole => outcome,
                }
            });
            runtime.shutdown_timeout(SHUTDOWN);
            // The test may have dropped the daemon's handle.
            let _ = ended_tx.send(outcome);
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(body).unwrap();
        Self {
            thread,
            stop,
            kill_signal,
            started: Some(started),
            ended: Some(ended),
        }
    }

    /// Waits until the daemon is listening.
    ///
    /// # Errors
    /// Returns the startup error.
    pub async fn wait_until_started(&mut self) -> anyhow::Result<()> {
        let Some(started) = self.started.take() else {
            return Ok(());
        };
        if started.await.is_ok() {
            return Ok(());
        }
        match self.ended.take() {
            Some(ended) => ended.await.context("the daemon's thread panicked")?,
            None => Ok(()),
        }
        .and_then(|()| anyhow::bail!("ended before it listened"))
    }

    /// Whether the daemon has exited.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Shuts the daemon down gracefully and waits for it.
    ///
    /// # Errors
    /// Returns the error that the daemon exited with.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.stop.trigger();
        match self.ended.take() {
            Some(ended) => ended.await.context("the daemon's thread panicked")?,
            None => Ok(()),
        }
    }

    /// Kills the daemon and waits until its sockets and files are closed.
    pub async fn kill(mut self) {
        self.kill_signal.trigger();
        if let Some(ended) = self.ended.take() {
            // The result is irrelevant after a kill.
            let _ = ended.await;
        }
    }
}

impl Drop for DaemonHandle {
    fn drop(&mut self) {
        self.kill_signal.trigger();
    }
}
