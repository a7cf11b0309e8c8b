//! The command line of the lab in kind.

use clap::{Args, Subcommand};

/// `isthmus kind …`
#[derive(Debug, Args)]
pub(crate) struct KindArgs {
    /// An image of isthmus that docker has. In a checkout of the source, `up` builds it if it is missing
    #[arg(long, global = true, env = "IMAGE", value_name = "NAME:TAG", default_value = concat!("isthmus:", env!("CARGO_PKG_VERSION")))]
    pub(crate) image: String,
    /// The image of kind's nodes, where kind cannot pull its own
    #[arg(long, global = true, env = "NODE_IMAGE", value_name = "NAME:TAG")]
    pub(crate) node_image: Option<String>,
    /// A file for `kind create cluster --config`
    #[arg(long, global = true, env = "KIND_CONFIG", value_name = "FILE")]
    pub(crate) kind_config: Option<String>,
    #[command(subcommand)]
    pub(crate) command: KindCommand,
}

/// What to do with the lab.
#[derive(Debug, Subcommand)]
pub(crate) enum KindCommand {
    /// Create the clusters, install Isthmus, connect the regions, and run a small shop
    Up {
        /// How many: the regions eu, us and ap. Most stories need two, those of failover three
        #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
        clusters: u8,
    },
    /// Run the stories and print their figures. The exit code is 1 if one fails
    Test {
        /// Only these [default: all but uninstall]
        #[arg(value_name = "STORY")]
        stories: Vec<String>,
    },
    /// Break a region's cluster
    Break {
        /// pause: it falls silent; kill: it ends at once; cut: it runs, but reaches no other cluster
        #[arg(value_parser = ["pause", "kill", "cut"])]
        how: String,
        /// Which one
        region: String,
        /// With cut: from this cluster only
        #[arg(long, value_name = "REGION")]
        from: Option<String>,
    },
    /// Undo `break`
    Heal {
        /// Which one
        region: String,
    },
    /// Delete all kind clusters whose names begin with isthmus-
    Down,
}
