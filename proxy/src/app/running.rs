//! A running proxy and its shutdown: announces the drain, closes the inbound side, stops the application, then closes the outbound side.

use std::{sync::Arc, time::Duration};

use mesh::{
    ops::MetricsRegistry,
    runtime::{
        DrainTracker, Readiness, Shutdown, TaskSupervisor,
        handover::{self, HANDOVER},
    },
    subscribe::{LeaseAttachment, Subscription},
};
use tokio::sync::watch;
use tracing::info;

use crate::{
    addresses::Addresses,
    child::ApplicationProcess,
    error::Error,
    outbound::OutboundProxy,
    pages::{self, DrainSignal},
    reload::LiveConfig,
};

/// How long to delay the application's start until the first catalog view arrives, without which its first requests
/// would fail. A cached view needs no wait.
const VIEW_WAIT: Duration = Duration::from_secs(5);

/// How long to wait for tasks to exit after the drain.
pub(crate) const JOIN_DEADLINE: Duration = Duration::from_secs(5);

/// Why the proxy exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyExit {
    /// Shutdown was requested. Holds the application's exit code, if there was an application.
    Stopped(Option<i32>),
    /// The application exited on its own with this code.
    Application(i32),
}

/// Handle to a running proxy.
pub struct Running {
    pub addresses: Addresses,
    /// The bound address of Consul's HTTP API, if it is enabled.
    pub consul: Option<std::net::SocketAddr>,
    /// Readiness state, including the conditions still pending.
    pub ready: Readiness,
    /// Whether the application passes its health checks.
    pub healthy: watch::Receiver<bool>,
    pub(crate) metrics: MetricsRegistry,
    pub(super) settings: Arc<LiveConfig>,
    pub(super) reload: pages::ReloadHandler,
    pub(super) shutdown: Shutdown,
    /// The proxy's background tasks, which are stopped last, after the drain.
    pub(super) tasks: TaskSupervisor,
    pub(super) attachment: Arc<LeaseAttachment>,
    pub(super) subscription: Subscription,
    /// Marks the workload as draining without stopping traffic.
    pub(crate) drainer: DrainSignal,
    pub(super) outbound: OutboundProxy,
    pub(super) inbound_side: ListenerShutdown,
    pub(super) outbound_side: ListenerShutdown,
}

/// Shutdown state of one traffic direction: stop accepting, then drain.
pub(crate) struct ListenerShutdown {
    pub(crate) accept: Shutdown,
    pub(crate) drain: DrainTracker,
}

impl ListenerShutdown {
    /// The listener also stops accepting when `tasks` stop.
    pub(crate) fn new(tasks: &TaskSupervisor) -> Self {
        Self {
            accept: tasks.shutdown().child(),
            drain: DrainTracker::default(),
        }
    }

    pub(crate) async fn close(&self, deadline: Duration) {
        self.accept.trigger();
        let left = self.drain.finish(deadline).await;
        if left > 0 {
            info!(left, "drain deadline reached: open connections closed");
        }
    }
}

impl Running {
    /// Waits for shutdown or a critical task failure. Then reports the workload as draining, waits for clients to learn
    /// of it, finishes in-flight requests and deregisters.
    ///
    /// # Errors
    /// Fails if a critical task exited unexpectedly.
    pub async fn finish(self) -> Result<(), Error> {
        self.wait_and_shut_down(None, std::future::pending()).await.map(drop)
    }

    /// Like `finish`, for an application managed elsewhere. If `gone` is triggered, exits without waiting for the
    /// drain.
    pub(crate) async fn finish_or_exit_early(self, gone: &Shutdown) -> Result<(), Error> {
        self.wait_and_shut_down(None, gone.triggered()).await.map(drop)
    }

    /// Runs the application as a child process, adding `environment` to what it inherits. On shutdown it is terminated
    /// after its in-flight requests complete. If it exits on its own, so does the proxy.
    ///
    /// # Errors
    /// Fails if the application cannot be spawned or a critical task exits.
    pub async fn run_with_application(
        self,
        command: Vec<String>,
        environment: &[(&str, String)],
    ) -> Result<ProxyExit, Error> {
        if HANDOVER.successor.is_triggered() {
            let program = command.into_iter().next().unwrap_or_default();
            let application = ApplicationProcess::inherit().map_err(|source| Error::Application { program, source })?;
            return self.wait_and_shut_down(Some(application), std::future::pending()).await;
        }

        tokio::select! {
            () = self.ready.wait() => {}
            () = tokio::time::sleep(VIEW_WAIT) => {}
            () = self.shutdown.triggered() => {}
        }
        let mut environment = environment.to_vec();
        environment.extend(self.settings.current().spiffe.socket_variable());
        match ApplicationProcess::spawn(&self.settings.current().launcher, &command, &environment) {
            Ok(application) => self.wait_and_shut_down(Some(application), std::future::pending()).await,
            Err(source) => {
                self.shutdown.trigger();
                // Report the spawn error, not the result of the shutdown.
                let _ = self.wait_and_shut_down(None, std::future::pending()).await;
                let program = command.into_iter().next().unwrap_or_default();
                Err(Error::Application { program, source })
            }
        }
    }

    /// Returns the handle used to apply a new configuration.
    #[must_use]
    pub fn settings(&self) -> Arc<LiveConfig> {
        Arc::clone(&self.settings)
    }

    /// Sets the handler for `POST /reload`, which rereads the configuration and returns a summary of the changes or the
    /// errors.
    pub fn set_reload_handler(&self, handler: Arc<dyn Fn() -> Result<String, String> + Send + Sync>) {
        // Only the first call has an effect.
        let _ = self.reload.set(handler);
    }

    /// The outbound proxy, from which callers get the addresses of `[[upstream]]` listeners and explanations of routing
    /// decisions.
    #[must_use]
    pub fn outbound(&self) -> &OutboundProxy {
        &self.outbound
    }

    /// The registry subscription, which exposes the connection state and the age of the view.
    #[must_use]
    pub fn subscription(&self) -> &Subscription {
        &self.subscription
    }

    async fn wait_and_shut_down(
        self,
        mut application: Option<ApplicationProcess>,
        gone: impl Future<Output = ()>,
    ) -> Result<ProxyExit, Error> {
        let ended = tokio::select! {
            () = self.shutdown.triggered() => None,
            () = self.tasks.shutdown().triggered() => None,
            code = wait_for_application(&mut application) => Some(code),
            () = gone => Some(0),
            () = HANDOVER.replaced.triggered() => None,
        };
        if HANDOVER.replaced.is_triggered() {
            return Ok(Box::pin(self.finish_replaced(application)).await);
        }

        let drain = self.settings.current().drain;
        let lingers = HANDOVER.is_enabled() && ended.is_none() && !self.tasks.shutdown().is_triggered();
        let _unready = self.ready.hold("draining");
        if !lingers {
            self.drainer.set(true);
        }
        match ended {
            // The application no longer responds, so skip the drain delay.
            Some(code) => info!(code, "application ended"),
            None if self.attachment.is_attached() && !self.tasks.shutdown().is_triggered() => {
                tokio::time::sleep(drain.delay).await;
            }
            None => {}
        }
        let mut deadline = ended.map_or(drain.deadline, |_| Duration::ZERO);
        if lingers {
            let mut drains = vec![&self.inbound_side.drain];
            // The streams of a child end with it.
            drains.extend(application.is_none().then_some(&self.outbound_side.drain));
            deadline = Box::pin(handover::linger(&drains, deadline)).await;
            self.drainer.set(true);
        }

        self.inbound_side.close(deadline).await;
        // The application may make requests while it exits, so the outbound listener closes after it.
        let code = match (&mut application, ended) {
            (Some(application), None) => Some(application.terminate(drain.application).await),
            _ => None,
        };
        self.outbound_side.close(deadline).await;
        self.attachment.detach().await;
        self.tasks.shutdown().trigger();
        self.tasks.join(handover::limit_exit_wait(JOIN_DEADLINE)).await?;
        Ok(ended.map_or(ProxyExit::Stopped(code), ProxyExit::Application))
    }

    /// Finishes the connections, and leaves the lease alone. The new process stops the application, but only the
    /// application's parent can get its exit code.
    async fn finish_replaced(self, application: Option<ApplicationProcess>) -> ProxyExit {
        let (stop, tasks) = (self.shutdown.clone(), self.tasks.clone());
        let has_application = application.is_some();
        let draining = async move {
            let drains = [&self.inbound_side.drain, &self.outbound_side.drain];
            let deadline = self.settings.current().drain.deadline;
            // The application's own connections end only after the new process has stopped it.
            let release_application = async {
                self.shutdown.triggered().await;
                self.inbound_side.drain.finish(deadline).await;
                HANDOVER.drained.trigger();
                std::future::pending().await
            };
            tokio::select! {
                () = handover::finish_replaced(&drains, &self.tasks, &self.shutdown, deadline) => {}
                () = release_application, if has_application => {}
            }

            // A failed task is logged, and no reason to end the application.
            let _ = self.tasks.join(handover::limit_exit_wait(JOIN_DEADLINE)).await;
            drop(self);
        };
        let waiting = async {
            let code = application.filter(ApplicationProcess::is_child)?.wait().await;
            tasks.shutdown().trigger();
            (!stop.is_triggered()).then_some(ProxyExit::Application(code))
        };
        tokio::join!(draining, waiting).1.unwrap_or(ProxyExit::Stopped(None))
    }
}

/// Returns the application's exit code. Pends forever if there is no application.
async fn wait_for_application(application: &mut Option<ApplicationProcess>) -> i32 {
    match application {
        Some(application) => application.wait().await,
        None => std::future::pending().await,
    }
}
