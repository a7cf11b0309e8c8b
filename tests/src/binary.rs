//! Runs the compiled binary, for tests that need real processes.

use std::{path::PathBuf, process::Output};

/// Returns the path of the `isthmus` binary. Panics with instructions if it has not been built.
#[must_use]
pub fn find_isthmus_binary() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    // The test executable is somewhere below `target/<profile>/`, which has the binary.
    let mut candidates = test.ancestors().skip(1).map(|directory| directory.join("isthmus"));
    let found = candidates.find(|path| path.is_file());
    found.expect("isthmus not found: this test runs real processes; run `cargo test --workspace`, which builds it")
}

/// Runs the `isthmus` binary to completion.
pub fn run_isthmus<I, S>(arguments: I) -> Output
where
    I: IntoIterator<Item = S>,
    S: AsRef<std::ffi::OsStr>,
{
    let mut command = lab::child::die_with_parent(find_isthmus_binary());
    for name in ["ISTHMUS_REGISTRY", "ISTHMUS_CREDENTIALS", "ISTHMUS_LOG"] {
        command.env_remove(name);
    }
    command.args(arguments).output().unwrap()
}
