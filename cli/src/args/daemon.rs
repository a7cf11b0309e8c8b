//! Arguments of the daemons and of the registry maintenance commands.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::args::{BackupCommand, ClusterRestoreArgs, ConfigSource};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct RegistryArgs {
    #[command(flatten)]
    pub(crate) settings: ConfigSource,
    /// A node token of the region to join; needed for the first start only
    #[arg(long, value_name = "TOKEN", conflicts_with = "kubernetes")]
    pub(crate) join: Option<String>,
    /// Run as a pod of the Helm chart: create or join the region automatically, and accept pods' service account tokens
    #[arg(long)]
    pub(crate) kubernetes: bool,
    #[command(flatten)]
    pub(crate) log: LogArgs,
    #[command(subcommand)]
    pub(crate) command: Option<RegistryCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RegistryCommand {
    /// Create a region on its first node: certificate authority, empty catalog and operator credentials
    Init {
        /// The node's configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Back up the catalog to a file, or restore a region from one
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Create a token for another node of this region: `isthmus join registry TOKEN`
    NodeToken {
        /// How long the token is valid
        #[arg(long, value_name = "DURATION", value_parser = super::parse_duration, default_value = "1h")]
        ttl: std::time::Duration,
    },
    /// Remove a node from the region; refused if the quorum would be lost
    RemoveNode {
        /// The node's ID in `isthmus status`
        id: u64,
    },
    /// Let a restored registry take over its region; refused while the original is running
    Promote,
    /// Let machines rejoin whose certificates expired before the region was restored. Repeat lost revocations first
    Readmit,
    /// Reconnect the running nodes of a region after most of them got new addresses
    Readdress {
        /// The API address that each node has now
        #[arg(required = true, num_args = 2.., value_name = "HOST:PORT")]
        nodes: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save the catalog of a running region to FILE
    Save {
        /// The file to write
        file: PathBuf,
    },
    /// Test a backup by restoring it into a temporary directory, without using the network
    Verify {
        /// A file written by `snapshot save`
        file: PathBuf,
    },
    /// Restore the catalog from FILE into a stopped node's empty data directory, or into the cluster in --context
    Restore {
        /// A file written by `snapshot save`
        #[arg(required_unless_present = "backup")]
        file: Option<PathBuf>,
        /// Configuration file of the restored region's first node
        #[arg(long, value_name = "FILE", requires = "file")]
        config: Option<PathBuf>,
        /// Refuse proxies, gateways and peers until `isthmus registry promote`
        #[arg(long, requires = "config", conflicts_with_all = ["backup", "replace"])]
        standby: bool,
        #[command(flatten)]
        cluster: ClusterRestoreArgs,
    },
    #[command(flatten)]
    Backups(BackupCommand),
}

#[derive(Debug, Args)]
pub(crate) struct GatewayArgs {
    #[command(flatten)]
    pub(crate) settings: ConfigSource,
    /// Run as a pod of the Helm chart: discover the region and this gateway's external address
    #[arg(long)]
    pub(crate) kubernetes: bool,
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DaemonArgs {
    #[command(flatten)]
    pub(crate) settings: ConfigSource,
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    #[command(flatten)]
    pub(crate) settings: ConfigSource,
    #[command(flatten)]
    pub(crate) log: LogArgs,
    /// The application to start; both stop together
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}

/// How a daemon logs, on standard error.
#[derive(Clone, Debug, Args)]
pub(crate) struct LogArgs {
    /// Log filter, for example "info,mesh=debug". The Raft library logs only if named: "info,openraft=info"
    #[arg(long = "log", env = "ISTHMUS_LOG", value_name = "FILTER", default_value = "info")]
    pub(crate) filter: String,
    /// Log JSON, one object per line
    #[arg(long = "log-json", env = "ISTHMUS_LOG_JSON")]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CaptureCommand {
    /// Capture a user's connections, replacing earlier rules. Needs root and nftables. Other users' connections, such
    /// as SSH, are not affected
    Apply(CaptureArgs),
    /// Show the installed capture rules
    Show,
    /// Remove the capture rules
    Remove,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct CaptureArgs {
    /// The user that the application runs as; the proxy must run as another one
    #[arg(
        long,
        required_unless_present = "all_but",
        conflicts_with = "all_but",
        value_delimiter = ',',
        value_name = "USER"
    )]
    pub(crate) user: Vec<String>,
    /// Capture all users except this UID, which the proxy runs as. For pods and containers with their own network
    /// namespace
    #[arg(long, value_name = "UID")]
    pub(crate) all_but: Option<u32>,
    /// Port of the proxy's `outbound.listen`
    #[arg(long, value_name = "PORT", default_value_t = 15001, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) proxy_port: u16,
    /// Port of the proxy's `dns.listen`; 0 disables DNS capture
    #[arg(long, value_name = "PORT", default_value_t = 15053)]
    pub(crate) dns_port: u16,
    /// Ports of other hosts that are not captured
    #[arg(long, value_delimiter = ',', value_name = "PORT")]
    pub(crate) skip_port: Vec<u16>,
    /// Also capture inbound connections, so that policies apply to callers outside the mesh: a list of ports, or `all`
    /// in pods and containers. Requires `inbound.capture` in the proxy's configuration
    #[arg(long, value_delimiter = ',', value_name = "PORT")]
    pub(crate) inbound: Vec<String>,
    /// With `--inbound all`: ports that are not redirected, because the application has to see the caller's address
    #[arg(long, value_delimiter = ',', value_name = "PORT")]
    pub(crate) skip_inbound_port: Vec<u16>,
    /// Port of the proxy's `inbound.listen`
    #[arg(long, value_name = "PORT", default_value_t = 15006, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) inbound_port: u16,
    /// Show the rules instead of applying them
    #[arg(long)]
    pub(crate) dry_run: bool,
}
