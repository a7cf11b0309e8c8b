//! The command line of `isthmus cni`.

use std::{net::SocketAddr, path::PathBuf};

use clap::{Args, Subcommand};

use crate::args::LogArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum CniCommand {
    /// Run the node agent: install the plugin, and apply the capture rules of this node's pods. Removes the plugin when
    /// it stops
    Agent(CniAgentArgs),
    /// Run the plugin, as a container runtime does: with the CNI_* variables, and the configuration on standard input
    Plugin,
    /// Remove the plugin from this node, if its agent was killed before it could do so
    Remove(CniDirectoryArgs),
}

#[derive(Debug, Args)]
pub(crate) struct CniAgentArgs {
    /// The name of this Kubernetes node
    #[arg(long, value_name = "NAME")]
    pub(crate) node: String,
    #[command(flatten)]
    pub(crate) directories: CniDirectoryArgs,
    /// Where the container runtime mounts the pods' network namespaces
    #[arg(long, value_name = "DIR", default_value = "/var/run/netns")]
    pub(crate) netns_dir: PathBuf,
    /// Where the agent creates the socket for the plugin
    #[arg(long, value_name = "DIR", default_value = "/var/run/isthmus-cni")]
    pub(crate) run_dir: PathBuf,
    /// The listen address of /ready and /livez
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:15029")]
    pub(crate) ready: SocketAddr,
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CniDirectoryArgs {
    /// The container runtime's directory of network configurations
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    pub(crate) conf_dir: PathBuf,
    /// The container runtime's directory of plugins
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    pub(crate) bin_dir: PathBuf,
}
