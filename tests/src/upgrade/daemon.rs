//! One daemon process, which can be stopped and started again with another binary. Its output goes to a log file.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use lab::child::LoggedChild;
use rustix::process::Signal;
use serde_json::Value;

use crate::http;

/// Time limit for a start or a graceful stop.
const LIFECYCLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A registry node, gateway or proxy.
pub struct UpgradableDaemon {
    /// The daemon's unique name, which is also the name of its data directory.
    pub name: String,
    /// The API of a registry node, the listener of a gateway, or the outbound listener of a proxy.
    pub address: SocketAddr,
    /// The path of the daemon's configuration file.
    pub config: PathBuf,
    pub(super) subcommand: &'static str,
    pub(super) admin: SocketAddr,
    /// Arguments of the `demo-app` that a proxy starts; empty for other daemons.
    pub(super) application: Vec<String>,
    /// The binary that the daemon was last started with.
    pub(super) binary: PathBuf,
    pub(super) child: Option<LoggedChild>,
}

impl UpgradableDaemon {
    /// Starts the process without waiting for readiness.
    pub fn start(&mut self, binary: &Path, flags: &[&str]) -> Result<()> {
        ensure!(self.child.is_none(), "{} is already running", self.name);
        let mut command = Command::new(binary);
        command.args(["--die-with-parent", self.subcommand, "--config"]);
        command.arg(&self.config).args(flags);
        if !self.application.is_empty() {
            command.arg("--").arg(binary);
            command.args(["--die-with-parent", "demo-app"]).args(&self.application);
        }
        command.env_clear();
        self.child = Some(LoggedChild::spawn(command, &self.config.with_extension("log"))?);
        binary.clone_into(&mut self.binary);
        Ok(())
    }

    /// Waits until the readiness endpoint returns 200.
    pub async fn wait_until_ready(&mut self) -> Result<()> {
        let path = if self.is_registry_node() { "/readyz" } else { "/ready" };
        let child = self.child.as_mut().context("the process is not running")?;
        child.wait_ready(self.admin, path, LIFECYCLE_TIMEOUT).await
    }

    /// Starts the process and waits for readiness.
    pub async fn start_and_wait(&mut self, binary: &Path) -> Result<()> {
        self.start(binary, &[])?;
        self.wait_until_ready().await
    }

    /// Sends SIGTERM, as a service manager does, and waits for the exit.
    pub async fn stop(&mut self) -> Result<()> {
        self.check_alive()?;
        let child = self.child.take().context("the process is not running")?;
        child.stop(Signal::TERM, LIFECYCLE_TIMEOUT).await
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&mut self) {
        if let Some(child) = self.child.take() {
            child.kill().await;
        }
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().context("the process is not running")?;
        Ok(child.signal(signal)?)
    }

    /// Fails if the process exited without being stopped.
    pub(super) fn check_alive(&mut self) -> Result<()> {
        self.child.as_mut().map_or(Ok(()), LoggedChild::check_running)
    }

    pub(super) fn is_registry_node(&self) -> bool {
        self.subcommand == "registry"
    }

    async fn fetch_admin_page(&self, path: &str) -> Result<String> {
        let (status, body) = http::fetch_admin_page(self.admin, path).await?;
        ensure!(status == 200, "GET {path} returned {status}: {}", body.trim());
        Ok(body)
    }

    /// Fetches the catalog view of a gateway or proxy from its `/view` endpoint.
    pub async fn fetch_catalog_view(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.fetch_admin_page("/view").await?)?)
    }

    /// The sum of all series of a metric.
    pub(super) async fn scrape_metric(&self, name: &str) -> Result<f64> {
        let text = self.fetch_admin_page("/metrics").await?;
        let values: Vec<f64> = parse_metric_series(&text, name).map(|(_, value)| value).collect();
        ensure!(!values.is_empty(), "{} has no metric {name}", self.name);
        Ok(values.iter().sum())
    }
}

/// The series of one metric in Prometheus text format, with their values.
pub(super) fn parse_metric_series<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
    text.lines().filter_map(move |line| {
        let (series, value) = line.rsplit_once(' ')?;
        (series.split('{').next() == Some(name)).then_some((series, value.parse().ok()?))
    })
}
