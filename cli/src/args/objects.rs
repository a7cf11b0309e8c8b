//! Arguments of the commands that manage rules and other objects.

use std::{path::PathBuf, time::Duration};

use clap::Args;

use super::access::OtherRegionArgs;

/// The files to read objects from.
#[derive(Debug, Args)]
pub(crate) struct ObjectFileArgs {
    /// A YAML or JSON file, a directory of such files, or `-` for standard input
    #[arg(long = "file", short = 'f', required = true, num_args = 1.., value_name = "FILE|DIR|-")]
    pub(crate) files: Vec<PathBuf>,
    /// Namespace for objects that do not specify one [default: default]
    #[arg(long, short)]
    pub(crate) namespace: Option<String>,
}

/// The apply set and the regions that should match the files.
#[derive(Debug, Args)]
pub(crate) struct ApplyTargetArgs {
    /// The apply set that owns these objects
    #[arg(long, value_name = "NAME")]
    pub(crate) applyset: Option<String>,
    /// Remove the set's objects that are no longer in the files
    #[arg(long, requires = "applyset")]
    pub(crate) prune: bool,
    #[command(flatten)]
    pub(crate) others: OtherRegionArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    pub(crate) from: ObjectFileArgs,
    #[command(flatten)]
    pub(crate) target: ApplyTargetArgs,
    /// Exit with 1 if there are differences
    #[arg(long)]
    pub(crate) exit_code: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    pub(crate) from: ObjectFileArgs,
    #[command(flatten)]
    pub(crate) target: ApplyTargetArgs,
    /// Refuse the change if live requests would or may fail, or if a workload loses its last ALLOW policy
    #[arg(long)]
    pub(crate) check: bool,
    /// Undo the change after this long: restore the previous version of each object, or delete a new one
    #[arg(long = "for", value_name = "DURATION", value_parser = super::parse_duration, conflicts_with = "applyset")]
    pub(crate) lifetime: Option<Duration>,
    /// Change nothing; show what would change, including the effect on requests
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// The kind of object, for example VirtualService, virtualservices or vs [default: all]
    pub(crate) kind: Option<String>,
    /// Only the object of this name
    #[arg(value_name = "[NAMESPACE/]NAME")]
    pub(crate) name: Option<String>,
    /// Only objects of this namespace
    #[arg(long, short)]
    pub(crate) namespace: Option<String>,
    /// List objects of all namespaces, ignoring --namespace. This is the default without --namespace
    #[arg(long, short = 'A')]
    pub(crate) all_namespaces: bool,
}

/// Arguments that identify one configuration object by kind, name and namespace.
#[derive(Debug, Args)]
pub(crate) struct ObjectArgs {
    /// For example VirtualService or vs
    pub(crate) kind: String,
    /// The object's name
    #[arg(value_name = "[NAMESPACE/]NAME")]
    pub(crate) name: String,
    /// The object's namespace [default: default]
    #[arg(long, short)]
    pub(crate) namespace: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// For example VirtualService or vs
    #[arg(required_unless_present_any = ["files", "applyset"], requires = "name")]
    pub(crate) kind: Option<String>,
    /// The object's name
    #[arg(value_name = "[NAMESPACE/]NAME")]
    pub(crate) name: Option<String>,
    /// Delete all objects in these files instead; missing objects are not an error
    #[arg(long = "file", short = 'f', num_args = 1.., value_name = "FILE|DIR|-", conflicts_with = "kind")]
    pub(crate) files: Vec<PathBuf>,
    /// Delete all objects of this apply set instead
    #[arg(long, value_name = "NAME", conflicts_with_all = ["kind", "files", "namespace"])]
    pub(crate) applyset: Option<String>,
    /// Namespace for objects that do not specify one [default: default]
    #[arg(long, short)]
    pub(crate) namespace: Option<String>,
    /// Change nothing; show what would change, including the effect on requests
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct LintArgs {
    /// YAML or JSON files, directories of such files, or `-` for standard input
    #[arg(required_unless_present = "more", value_name = "FILE|DIR|-")]
    pub(crate) files: Vec<PathBuf>,
    /// Files to check, given with the same flag as for `isthmus apply`
    #[arg(long = "file", short = 'f', num_args = 1.., value_name = "FILE|DIR|-")]
    pub(crate) more: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct RollbackArgs {
    /// For example VirtualService or vs
    #[arg(required_unless_present = "applyset", requires = "name")]
    #[arg(conflicts_with_all = ["also_in", "also_context", "also_credentials"])]
    pub(crate) kind: Option<String>,
    /// The object's name
    #[arg(value_name = "[NAMESPACE/]NAME")]
    pub(crate) name: Option<String>,
    /// The object's namespace [default: default]
    #[arg(long, short)]
    pub(crate) namespace: Option<String>,
    /// Undo the last apply of this set instead, in each named region that received it
    #[arg(long, value_name = "NAME", conflicts_with_all = ["kind", "namespace", "to"])]
    pub(crate) applyset: Option<String>,
    /// Undo only this apply of the set, so that the command is safe to repeat [default: the newest]
    #[arg(long, requires = "applyset", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) revision: Option<u64>,
    #[command(flatten)]
    pub(crate) others: OtherRegionArgs,
    /// Change nothing; show what would change, including the effect on requests
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// The generation to restore, as listed by `isthmus history` [default: the one before the last change]
    #[arg(long, value_name = "GENERATION")]
    pub(crate) to: Option<u64>,
}
