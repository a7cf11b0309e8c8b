//! A component of a test region that can be started, stopped, killed and restarted with the same configuration and
//! directory.

use std::{io, sync::Arc};

use futures_util::future::LocalBoxFuture;
use mesh::runtime::Shutdown;
use parking_lot::Mutex;

use crate::{
    daemon::{DaemonFuture, DaemonHandle},
    eventually, http,
};

type ComponentStartFn = Arc<dyn Fn(Shutdown) -> LocalBoxFuture<'static, anyhow::Result<DaemonFuture>> + Send + Sync>;

/// A restartable in-process daemon or application.
pub struct TestComponent {
    /// A unique name, used in messages.
    pub name: String,
    start: ComponentStartFn,
    ready: (std::net::SocketAddr, &'static str),
    /// The handle of the running component. The lock guards nothing else.
    running: Mutex<Option<DaemonHandle>>,
}

impl TestComponent {
    pub(crate) fn new<F, S>(name: String, ready: (std::net::SocketAddr, &'static str), start: S) -> Self
    where
        F: Future<Output = anyhow::Result<DaemonFuture>> + 'static,
        S: Fn(Shutdown) -> F + Send + Sync + 'static,
    {
        Self {
            name,
            start: Arc::new(move |stop| Box::pin(start(stop))),
            ready,
            running: Mutex::default(),
        }
    }

    /// Starts the component and waits until it is ready.
    pub async fn start(&self) {
        self.start_without_waiting();
        self.wait_until_ready().await;
    }

    /// Starts the component without waiting for readiness.
    pub fn start_without_waiting(&self) {
        let mut running = self.running.lock();
        assert!(running.is_none(), "{} is already running", self.name);
        let start = Arc::clone(&self.start);
        *running = Some(DaemonHandle::launch(&self.name, move |stop| start(stop)));
    }

    /// Waits until the readiness endpoint returns 200. Panics with the cause if the component exits first.
    pub async fn wait_until_ready(&self) {
        let (address, path) = self.ready;
        eventually(&format!("{} is ready", self.name), async || {
            self.check_running().await?;
            match http::fetch_admin_page(address, path).await {
                Ok((200, _)) => Ok(()),
                Ok((status, body)) => Err(format!("{status} {body}")),
                Err(error) => Err(error.to_string()),
            }
        })
        .await;
    }

    /// Panics if the component has exited, but starts it again if a port was in use. Unlike a killed process, a daemon
    /// in this one can leave its sockets open for a moment: in its worker threads, or in a child that another test forks.
    async fn check_running(&self) -> Result<(), String> {
        let ended = self
            .running
            .lock()
            .as_ref()
            .unwrap_or_else(|| panic!("{} was not started", self.name))
            .has_ended();
        if !ended {
            return Ok(());
        }
        let daemon = self.running.lock().take().unwrap();
        match daemon.stop().await {
            Err(error) if is_address_in_use(&error) => {
                self.start_without_waiting();
                Err(format!("{error:#}"))
            }
            why => panic!("{} exited unexpectedly: {why:?}", self.name),
        }
    }

    /// Shuts the component down gracefully.
    pub async fn stop(&self) {
        let daemon = self.running.lock().take();
        let daemon = daemon.unwrap_or_else(|| panic!("{} is not running", self.name));
        if let Err(error) = daemon.stop().await {
            panic!("{} failed to shut down: {error:#}", self.name);
        }
    }

    /// Kills the component abruptly.
    pub async fn kill(&self) {
        let daemon = self.running.lock().take();
        daemon
            .unwrap_or_else(|| panic!("{} is not running", self.name))
            .kill()
            .await;
    }

    /// Whether the component was started and has not been stopped or killed since.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running.lock().is_some()
    }
}

fn is_address_in_use(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|cause| cause.kind() == io::ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use anyhow::Context;

    use super::*;
    use crate::ground::TestDirAndPorts;

    #[tokio::test]
    async fn a_component_starts_once_its_port_is_free() {
        let ports = TestDirAndPorts::new();
        let address = ports.allocate_port();
        let held = TcpListener::bind(address).unwrap();
        let component = TestComponent::new("listener".to_owned(), (address, "/"), move |stop| async move {
            let listener = TcpListener::bind(address).context("cannot listen")?;
            Ok(Box::pin(async move {
                stop.triggered().await;
                drop(listener);
                Ok(())
            }) as _)
        });
        component.start_without_waiting();
        eventually("the first start fails", async || {
            component.check_running().await.is_err()
        })
        .await;
        drop(held);
        eventually("it listens", async || {
            component.check_running().await.is_ok() && TcpStream::connect(address).is_ok()
        })
        .await;
    }
}
