//! Arguments of `isthmus kind`, the local multi-cluster test environment.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct KindArgs {
    /// A local Docker image of isthmus. If it is missing, `up` makes the default one from this binary, and any other from a source checkout
    #[arg(long, global = true, env = "IMAGE", value_name = "NAME:TAG", default_value = concat!("isthmus:", env!("CARGO_PKG_VERSION")))]
    pub(crate) image: String,
    /// A local Docker image with Redis, PostgreSQL, nginx and Python, for some scenarios. Built if it is missing
    #[arg(long, global = true, value_name = "NAME:TAG", default_value = concat!("isthmus-software:", env!("CARGO_PKG_VERSION")))]
    pub(crate) software_image: String,
    /// The kind node image, if kind cannot pull its default
    #[arg(long, global = true, env = "NODE_IMAGE", value_name = "NAME:TAG")]
    pub(crate) node_image: Option<String>,
    /// A file for `kind create cluster --config`
    #[arg(long, global = true, env = "KIND_CONFIG", value_name = "FILE")]
    pub(crate) kind_config: Option<String>,
    #[command(subcommand)]
    pub(crate) command: KindCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KindCommand {
    /// Create the clusters, install Isthmus, connect the regions, and run a small shop
    Up {
        /// Number of clusters, for the regions eu, us and ap. Most scenarios need two; failover needs three
        #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
        clusters: u8,
        /// Give each cluster three nodes, and install as `isthmus install --ha` does
        #[arg(long)]
        ha: bool,
        /// Set a chart value, as for `isthmus install`. The scenarios keep it. Repeatable
        #[arg(long, value_name = "KEY=VALUE")]
        set: Vec<String>,
        /// Install this chart with Helm, instead of the built-in one with kubectl
        #[arg(long, value_name = "DIR")]
        chart: Option<PathBuf>,
        /// Install the Gateway API's CRDs from this file or URL. With them, the first region gets an ingress
        #[arg(long, value_name = "FILE")]
        gateway_api: Option<String>,
    },
    /// Run the test scenarios and print their results. Exits with 1 if one fails
    Test {
        /// Run only these scenarios [default: all but helm and uninstall]
        #[arg(value_name = "STORY")]
        stories: Vec<String>,
        /// Where to write junit.xml, and the logs and events of failed scenarios
        #[arg(long, value_name = "DIR", default_value = "kind-results")]
        results: PathBuf,
        /// The chart that the scenario helm upgrades to
        #[arg(long, value_name = "DIR")]
        chart: Option<PathBuf>,
    },
    /// Break a region's cluster
    Break {
        /// pause: freeze the cluster; kill: stop it abruptly; cut: isolate it from the other clusters
        #[arg(value_parser = ["pause", "kill", "cut"])]
        how: String,
        /// The region to break
        region: String,
        /// With cut: isolate it from this region only
        #[arg(long, value_name = "REGION")]
        from: Option<String>,
    },
    /// Undo `break`, and wait for the region
    Heal {
        /// The region to heal
        region: String,
    },
    /// Delete all kind clusters whose names begin with isthmus-
    Down,
}
