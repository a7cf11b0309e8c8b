//! Arguments of `isthmus install`.

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct InstallArgs {
    /// The region's name; required
    #[arg(long, value_name = "REGION")]
    pub(crate) region: Option<String>,
    /// For production: three registry nodes, and pods spread over nodes and zones
    #[arg(long)]
    pub(crate) ha: bool,
    /// Change a value of the chart, for example gateway.service.type=NodePort; repeatable.
    /// deploy/helm/isthmus/values.yaml explains all of them
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
}
