//! A federation of real processes on loopback, for the demo and for process-level tests. Allocates ports, writes
//! configuration, and starts, joins, kills and restarts processes. No process outlives it.

pub mod app;
#[doc(hidden)]
pub mod child;
mod compat;
mod config;
#[doc(hidden)]
pub mod envoy;
mod formation;
mod ingress;
pub mod kind;
pub mod load;
mod ports;
mod process;
mod region;
pub mod tally;
#[cfg(feature = "wan")]
pub mod wan;

use std::{
    fs,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use admin_client::failure::{CliError, CliResult, OrFail};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use admin_client::join_token;
pub use child::get;
pub use formation::{export_to_all, fetch_view, set_tenant};
pub use ingress::{LabCertificate, LabIngress, apply_objects};
pub use ports::PortBlock;
pub use process::{DaemonKind, LabProcess};
pub use region::{LabCaller, LabGateway, LabNode, LabRegion, LabSidecar};

#[doc(hidden)]
pub use crate::compat::root::*;

/// The topology of a local test federation.
#[derive(Clone, Debug)]
pub struct LabSpec {
    /// The `isthmus` binary.
    pub executable: PathBuf,
    /// Region names, in failover order.
    pub regions: Vec<String>,
    /// Registry nodes in each region: 1, 3 or 5.
    pub nodes: usize,
    /// Gateways in each region.
    pub gateways: usize,
    /// Workloads of `pay.shop` in each region.
    pub workloads: usize,
    /// Callers in the first region, each named after its namespace.
    pub callers: Vec<String>,
    /// The daemons' log filter.
    pub log: String,
    /// Extra registry configuration as TOML tables; usually empty.
    pub settings: String,
}

impl LabSpec {
    /// The demo's topology of three regions.
    #[must_use]
    pub fn three_regions(executable: PathBuf) -> Self {
        let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        Self {
            executable,
            regions: names(&["eu", "us", "ap"]),
            nodes: 3,
            gateways: 1,
            workloads: 2,
            callers: names(&["acme", "globex"]),
            log: "info".to_owned(),
            settings: String::new(),
        }
    }

    fn port_count(&self) -> usize {
        let region = self.nodes * config::REGISTRY_PORTS
            + self.gateways * config::GATEWAY_PORTS
            + self.workloads * config::PROXY_PORTS;
        self.regions.len() * region + self.callers.len() * config::PROXY_PORTS
    }
}

/// A multi-region federation that runs as local processes.
pub struct LocalFederation {
    dir: PathBuf,
    /// The regions, in the order of the specification.
    pub regions: Vec<LabRegion>,
    /// The callers, all in the first region.
    pub callers: Vec<LabCaller>,
    /// The ingress, once [`Self::start_ingress`] has started it.
    pub ingress: Option<LabIngress>,
    spec: LabSpec,
    // The reserved ports, held so that other test federations do not use them.
    _ports: PortBlock,
}

impl LocalFederation {
    /// Reserves ports and writes all configuration files under `dir`. Starts no process.
    ///
    /// # Errors
    /// `CliExitCode::Refused` if the directory is not empty or no port range is free.
    pub fn plan(dir: &Path, spec: &LabSpec) -> CliResult<Self> {
        // Use mode 0700, because the directory holds keys and tokens.
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.or_fail_with(format!("cannot create {}", dir.display()))?;
        if fs::read_dir(dir)?.next().is_some() {
            let text = format!("{} is not empty; choose a new directory", dir.display());
            return Err(CliError::refused(text));
        }
        let dir = dir.canonicalize()?;
        raise_file_limit()?;
        let mut ports = PortBlock::reserve(spec.port_count())?;
        let plan_region = |name: &String| LabRegion::plan(name, spec, &dir, &mut ports);
        let regions = spec.regions.iter().map(plan_region).collect::<CliResult<Vec<_>>>()?;
        let home = regions.first();
        let home = home.ok_or_else(|| CliError::usage("a lab needs at least one region"))?;
        let plan_caller = |name: &String| LabCaller::plan(name, home, spec, &dir, &mut ports);
        let callers = spec.callers.iter().map(plan_caller).collect::<CliResult<_>>()?;
        Ok(Self {
            dir,
            regions,
            callers,
            ingress: None,
            spec: spec.clone(),
            _ports: ports,
        })
    }

    /// The directory with all configuration, data and logs.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Looks up a region by name, or fails with `CliExitCode::NotFound`.
    pub fn region(&mut self, name: &str) -> CliResult<&mut LabRegion> {
        let found = self.regions.iter_mut().find(|region| region.name == name);
        found.ok_or_else(|| CliError::not_found(format!("the lab has no region {name}")))
    }

    /// Looks up a caller by namespace, or fails with `CliExitCode::NotFound`.
    pub fn caller(&mut self, name: &str) -> CliResult<&mut LabCaller> {
        let found = self.callers.iter_mut().find(|caller| caller.name == name);
        found.ok_or_else(|| CliError::not_found(format!("the lab has no caller {name}")))
    }

    /// Starts an ingress in the first region, which must be bootstrapped. With a certificate it also serves HTTPS.
    ///
    /// # Errors
    /// Includes the log of the process if it does not become ready.
    pub async fn start_ingress(&mut self, certificate: Option<&LabCertificate>) -> CliResult<&mut LabIngress> {
        let home = self.regions.first();
        let home = home.ok_or_else(|| CliError::usage("the lab has no region"))?;
        let ingress = LabIngress::start(home, &self.spec, self.dir.join("ingress"), certificate).await?;
        Ok(self.ingress.insert(ingress))
    }

    pub fn processes(&self) -> impl Iterator<Item = &LabProcess> {
        let regions = self.regions.iter().flat_map(LabRegion::processes);
        let callers = self.callers.iter().map(|caller| &caller.proxy);
        regions.chain(callers).chain(self.ingress.iter().map(|it| &it.process))
    }

    fn processes_mut(&mut self) -> impl Iterator<Item = &mut LabProcess> {
        let regions = self.regions.iter_mut().flat_map(LabRegion::processes_mut);
        let callers = self.callers.iter_mut().map(|caller| &mut caller.proxy);
        let ingress = self.ingress.iter_mut().map(|ingress| &mut ingress.process);
        regions.chain(callers).chain(ingress)
    }

    /// Checks that no process has exited unexpectedly.
    ///
    /// # Errors
    /// Includes the tail of the crashed process's log.
    pub fn check_no_crashes(&mut self) -> CliResult {
        for process in self.processes_mut() {
            if process.has_crashed() {
                return Err(process.error_with_log("exited unexpectedly"));
            }
        }
        Ok(())
    }

    /// Kills all processes and waits for them to exit. Dropping the lab also kills them, but does not wait.
    pub async fn kill_all(&mut self) {
        for process in self.processes_mut() {
            process.kill().await;
        }
    }
}

/// Raises the open file limit to the hard limit, for this process and its children. Each request that waits for an
/// unresponsive region holds a connection, which quickly exhausts the usual 1,024.
pub fn raise_file_limit() -> CliResult {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    setrlimit(Resource::Nofile, raised).or_fail_with("cannot raise the limit of open files")
}
