//! `isthmus version` and `isthmus man`: commands that describe the binary itself. They need no registry.

use std::{fs, path::Path};

use clap::CommandFactory;
use serde::Serialize;

use crate::{
    args::Cli,
    cmd::CommandContext,
    failure::{CliResult, OrFail},
};

/// `0.3.0 (commit)`, or only the version if the build did not know its commit.
const FULL_VERSION: &str = env!("ISTHMUS_VERSION");

#[derive(Serialize)]
struct VersionInfo {
    version: &'static str,
    commit: Option<&'static str>,
}

pub(crate) fn print_version(context: &CommandContext) -> CliResult {
    let commit = FULL_VERSION.split_once(" (");
    let info = VersionInfo {
        version: env!("CARGO_PKG_VERSION"),
        commit: commit.and_then(|(_, rest)| rest.strip_suffix(')')),
    };
    context.print_output(&info, |_| format!("isthmus {FULL_VERSION}"))
}

/// Writes one page for each visible command and subcommand.
pub(crate) fn write_man_pages(dir: &Path) -> CliResult {
    fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .or_fail_with(format!("cannot write man pages to {}", dir.display()))
}
