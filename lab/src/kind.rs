//! `isthmus kind`: runs regions in local kind clusters, each installed as in production, and measures how failures
//! affect clients. Drives docker, kind, kubectl, helm and `isthmus` as child processes, and blocks while they run.

mod cluster;
mod command;
mod diagnostics;
mod fault;
mod image;
mod ingress;
mod install;
mod junit;
mod load;
mod load_report;
mod manifest;
mod namespace;
mod pod;
mod prerequisites;
mod settings;
mod stories;
mod story;
mod up;

use std::{path::PathBuf, sync::Arc};

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;

pub use self::fault::ClusterFault;
use self::{
    cluster::{CLUSTER_PREFIX, KindCluster},
    command::ToolCommand,
};

/// What all commands of the kind lab share.
#[derive(Clone, Debug)]
pub struct KindOptions {
    /// The `isthmus` binary.
    pub executable: PathBuf,
    /// The local Docker image of Isthmus.
    pub image: String,
    /// The local Docker image with Redis, PostgreSQL, nginx and Python.
    pub software_image: String,
    /// The image of kind's nodes, if not its default.
    pub node_image: Option<String>,
    /// A file for `kind create cluster --config`.
    pub kind_config: Option<String>,
    /// The source to build a missing image from.
    pub checkout: Option<PathBuf>,
    /// Prints one line of output.
    pub print: fn(&str),
}

/// The kind clusters on this machine whose names begin with `isthmus-`.
pub struct KindLab {
    options: Arc<KindOptions>,
    is_highly_available: bool,
    results: Option<PathBuf>,
}

impl KindLab {
    /// Checks that the tools are installed and that Docker is running.
    pub fn open(options: KindOptions) -> CliResult<Self> {
        prerequisites::check_tools()?;
        Ok(Self {
            options: Arc::new(options),
            is_highly_available: false,
            results: None,
        })
    }

    /// Makes [`Self::up`] create three nodes in each cluster, and install as `isthmus install --ha` does.
    #[must_use]
    pub fn with_high_availability(self, is_highly_available: bool) -> Self {
        Self {
            is_highly_available,
            ..self
        }
    }

    /// Makes [`Self::test`] write its JUnit report, and the logs of failed stories, to a directory.
    #[must_use]
    pub fn with_results(self, directory: PathBuf) -> Self {
        Self {
            results: Some(directory),
            ..self
        }
    }

    /// Breaks a region's cluster. `from` limits a cut to the link with one other region.
    pub fn break_region(&self, fault: ClusterFault, region: &str, from: Option<&str>) -> CliResult {
        let cluster = self.find_cluster(region)?;
        match from {
            Some(other) => cluster.inject_fault(fault, &[self.find_cluster(other)?]),
            None => cluster.inject_fault(fault, &self.list_clusters()?),
        }
    }

    /// Undoes [`Self::break_region`], and waits until the region accepts commands.
    pub fn heal_region(&self, region: &str) -> CliResult {
        self.find_cluster(region)?.heal(&self.list_clusters()?)
    }

    /// Deletes all clusters.
    pub fn down(&self) -> CliResult {
        for cluster in self.list_clusters()? {
            cluster.kind("delete cluster --quiet").run()?;
        }
        Ok(())
    }

    /// The existing clusters, ordered by region.
    fn list_clusters(&self) -> CliResult<Vec<KindCluster>> {
        let names = ToolCommand::new("kind").words("get clusters").run()?;
        let regions = names.lines().filter_map(|name| name.strip_prefix(CLUSTER_PREFIX));
        Ok(self.name_clusters(regions.collect()))
    }

    /// Sorts by region, because the stories identify the first and the last one by name order.
    fn name_clusters(&self, mut regions: Vec<&str>) -> Vec<KindCluster> {
        regions.sort_unstable();
        let name = |region| KindCluster::new(region, Arc::clone(&self.options));
        regions.into_iter().map(name).collect()
    }

    fn find_cluster(&self, region: &str) -> CliResult<KindCluster> {
        let clusters = self.list_clusters()?;
        let found = clusters.iter().find(|cluster| cluster.region == region);
        found.cloned().ok_or_else(|| {
            let known = cluster::join_regions(&clusters);
            CliError::not_found(format!("region {region} not found; the lab has: {known}"))
        })
    }
}

impl KindOptions {
    /// Prints a line that begins with the time of day in UTC.
    fn report(&self, text: &str) {
        let seconds = clock::wall().0 / 1000;
        let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
        (self.print)(&format!("{hour:02}:{minute:02}:{second:02}  {text}"));
    }
}
