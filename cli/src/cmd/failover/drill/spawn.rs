//! Starts the operator's commands beside a drill.

use std::{ffi::OsStr, io, process::Stdio};

use tokio::process::{Child, Command};

/// Standard output is for the report. In its own group, Ctrl-C does not make the command fail.
pub(super) fn spawn_command(program: &str, arguments: &[impl AsRef<OsStr>]) -> io::Result<Child> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(io::stderr());
    command.process_group(0).spawn()
}
