//! Arguments of `isthmus install`.

use clap::Args;

/// The default image without its tag. A release's build sets the one that the release publishes.
pub(crate) const IMAGE_REPOSITORY: &str = match option_env!("ISTHMUS_IMAGE") {
    Some(repository) => repository,
    None => LOCAL_IMAGE_REPOSITORY,
};
/// The image that a checkout builds. No registry has it.
pub(crate) const LOCAL_IMAGE_REPOSITORY: &str = "isthmus";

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
