//! Starts an application so that it dies with its proxy, even if the proxy is killed. This binary is run again, sets
//! the parent-death signal (`--die-with-parent`), undoes what the proxy has changed for itself, and execs the application.

use std::{
    io::ErrorKind,
    os::unix::process::CommandExt,
    process::{Command, ExitCode},
    sync::LazyLock,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

use crate::{args::LaunchArgs, failure::CliResult, memory, render::print_stderr};

/// The exit codes that shells use for a command that is missing or not executable.
const NOT_FOUND: u8 = 127;
const NOT_EXECUTABLE: u8 = 126;

/// The soft limit of open files that this process started with. An application that calls `select` depends on it.
static INHERITED_FILE_LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| getrlimit(Resource::Nofile).current);

/// Raises this process's limit of open files, but not its application's. The usual 1,024 are about 500 connections.
pub(crate) fn raise_own_file_limit() {
    LazyLock::force(&INHERITED_FILE_LIMIT);
    if let Err(error) = lab::raise_file_limit() {
        warn!(%error, "the limit of open files stays as it is");
    }
}

/// The arguments that precede the application's command. `/proc/self/exe` stays valid after an upgrade replaces the
/// binary.
pub(crate) fn build_launcher_args() -> Vec<String> {
    let mut arguments = Vec::from(["/proc/self/exe", "--die-with-parent", "launch"].map(str::to_owned));
    arguments.extend(INHERITED_FILE_LIMIT.map(|limit| format!("--file-limit={limit}")));
    arguments.extend(memory::had_huge_pages().then(|| "--huge-pages".to_owned()));
    arguments.push("--".to_owned());
    arguments
}

/// Execs the command. Returns only if that fails.
pub(crate) fn exec_application(args: &LaunchArgs) -> ExitCode {
    let Some((program, arguments)) = args.command.split_first() else {
        return NOT_FOUND.into();
    };
    memory::allow_huge_pages(args.huge_pages);
    let limit = getrlimit(Resource::Nofile);
    let current = args.file_limit.or(limit.current);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, ..limit }) {
        print_stderr(&format!("isthmus: cannot restore the limit of open files: {error}"));
    }
    let error = Command::new(program).args(arguments).exec();
    print_stderr(&format!("isthmus: cannot run {program}: {error}"));
    match error.kind() {
        ErrorKind::NotFound => NOT_FOUND.into(),
        _ => NOT_EXECUTABLE.into(),
    }
}

/// Makes the kernel kill this process when its parent exits, even if the parent is killed.
#[cfg(target_os = "linux")]
pub(crate) fn die_with_parent() -> CliResult {
    use crate::failure::OrFail;

    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .or_fail_with("--die-with-parent")
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn die_with_parent() -> CliResult {
    Err(crate::failure::CliError::usage("--die-with-parent needs Linux"))
}
