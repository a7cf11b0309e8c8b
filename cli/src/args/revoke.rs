//! Arguments of `isthmus revoke`.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum RevokeCommand {
    /// Revoke one workload
    Workload {
        /// The ID of the workload or of one of its endpoints; in Kubernetes also NAMESPACE/POD of a pod with a sidecar
        id: String,
        #[command(flatten)]
        options: RevokeOptions,
    },
    /// Revoke all workloads of an account, including future ones
    Account {
        /// The account, for example shop/pay
        #[arg(value_name = "NAMESPACE/NAME")]
        account: String,
        #[command(flatten)]
        options: RevokeOptions,
    },
    /// Revoke an operator, the operators that they added, and their unused tokens
    Operator {
        /// The name that was given to `isthmus operators add`, or shared-admin for the credentials from a node or Kubernetes
        name: String,
        /// Leave the operators that they added valid
        #[arg(long, conflicts_with = "undo")]
        keep_added: bool,
        #[command(flatten)]
        options: RevokeOptions,
    },
    /// List the revocations of this region and its peers, and where they are not in effect
    List,
}

#[derive(Debug, Args)]
pub(crate) struct RevokeOptions {
    /// The reason, for the list, the events and the audit log
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// Also revoke a name that the registry does not know, or a system account
    #[arg(long)]
    pub(crate) force: bool,
    /// End the revocation; unexpired certificates become valid again, including stolen ones
    #[arg(long, conflicts_with_all = ["reason", "force"])]
    pub(crate) undo: bool,
}
