//! Arguments of the `registry snapshot` commands for Kubernetes.

use std::{num::NonZeroUsize, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct ClusterRestoreArgs {
    /// With --context: restore this scheduled backup, or `latest`, instead of FILE
    #[arg(long, value_name = "NAME", conflicts_with_all = ["file", "config"])]
    pub(crate) backup: Option<String>,
    /// With --context: restore even if a node still has data, or the cluster trusts other roots than the snapshot's
    #[arg(long, conflicts_with = "config")]
    pub(crate) replace: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// List the scheduled backups of the cluster in --context, oldest first
    List,
    /// Copy a scheduled backup from the cluster in --context to FILE
    Download {
        /// A name from `snapshot list`, or `latest`
        name: String,
        /// The file to write
        file: PathBuf,
    },
    /// The steps that run inside the chart's pods
    #[command(subcommand, hide = true)]
    Pod(SnapshotPodCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotPodCommand {
    /// Take backups until shutdown
    Schedule {
        /// The time between backups
        #[arg(long, value_parser = super::parse_duration)]
        interval: Duration,
        /// How many backups to keep
        #[arg(long)]
        keep: NonZeroUsize,
    },
    /// Fail if a backup is overdue
    Probe {
        /// The time between backups
        #[arg(long, value_parser = super::parse_duration)]
        interval: Duration,
    },
    /// Print the names of the backups
    List,
    /// Write a backup to standard output
    Read {
        /// The backup's name
        name: String,
    },
    /// Print whether this waiting node has data
    HasData,
    /// Restore standard input beside this waiting node's data
    Stage,
    /// Replace this waiting node's data by what is staged, or by nothing
    Commit,
}
