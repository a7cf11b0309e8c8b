//! The command line of `isthmus inject`.

use std::path::PathBuf;

use clap::Args;

use super::install::IMAGE_REPOSITORY;

#[derive(Clone, Debug, Args)]
pub(crate) struct InjectArgs {
    /// Manifests as YAML or JSON, or `-` for standard input
    #[arg(value_name = "FILE|-", required_unless_present = "file")]
    pub(crate) manifests: Option<PathBuf>,
    /// The manifests, as an alternative to the positional argument
    #[arg(long, short, value_name = "FILE|-", conflicts_with = "manifests")]
    pub(crate) file: Option<PathBuf>,
    /// The image of the sidecar
    #[arg(long, default_value_t = format!("{IMAGE_REPOSITORY}:{}", env!("CARGO_PKG_VERSION")))]
    pub(crate) image: String,
    /// Leave the capture rules to the CNI plugin (`cni.enabled` in the chart), and add no privileged init container
    #[arg(long)]
    pub(crate) cni: bool,
    /// The region [default: read from the current kubectl context's cluster, as are --cluster and --roots]
    #[arg(long, requires_all = ["cluster", "roots"], value_name = "REGION")]
    pub(crate) region: Option<String>,
    /// The cluster's name in the mesh
    #[arg(long, requires = "region", value_name = "CLUSTER")]
    pub(crate) cluster: Option<String>,
    /// A file with the region's root certificates, as PEM
    #[arg(long, requires = "region", value_name = "FILE")]
    pub(crate) roots: Option<PathBuf>,
}
