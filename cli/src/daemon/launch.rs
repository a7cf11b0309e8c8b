//! Starts an application so that it dies with its proxy, even if the proxy is killed. This binary is run again, sets
//! the parent-death signal (`--die-with-parent`) and execs the application.

use std::{
    io::ErrorKind,
    os::unix::process::CommandExt,
    process::{Command, ExitCode},
};

use crate::{failure::CliResult, render::print_stderr};

/// The exit codes that shells use for a command that is missing or not executable.
const NOT_FOUND: u8 = 127;
const NOT_EXECUTABLE: u8 = 126;

/// The arguments that precede the application's command. `/proc/self/exe` stays valid after an upgrade replaces the
/// binary.
pub(crate) fn build_launcher_args() -> Vec<String> {
    let arguments = ["/proc/self/exe", "--die-with-parent", "launch", "--"];
    arguments.map(str::to_owned).into()
}

/// Execs the command. Returns only if that fails.
pub(crate) fn exec_application(command: &[String]) -> ExitCode {
    let Some((program, arguments)) = command.split_first() else {
        return NOT_FOUND.into();
    };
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
