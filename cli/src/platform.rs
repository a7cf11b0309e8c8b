//! Which commands run on which operating system. Daemons, and the commands that set them up, need Linux.

use crate::{
    args::{CliCommand, RegistryCommand, SnapshotCommand},
    failure::{CliError, CliResult},
};

/// `system` is a value of [`std::env::consts::OS`].
pub(crate) fn check_platform(command: &CliCommand, system: &str) -> CliResult {
    if system == "linux" || !needs_linux(command) {
        return Ok(());
    }
    let error = CliError::usage(format!("this command needs Linux, and this machine runs {system}"));
    Err(error.with_hint("run it in a Linux container or virtual machine"))
}

fn needs_linux(command: &CliCommand) -> bool {
    match command {
        CliCommand::Registry(args) => match &args.command {
            None | Some(RegistryCommand::Init { .. }) => true,
            Some(RegistryCommand::Snapshot(SnapshotCommand::Restore { config, .. })) => config.is_some(),
            Some(_) => false,
        },
        CliCommand::Up(_)
        | CliCommand::Run(_)
        | CliCommand::Demo(_)
        | CliCommand::Proxy(_)
        | CliCommand::SharedProxy(_)
        | CliCommand::Gateway(_)
        | CliCommand::Ingress(_)
        | CliCommand::EgressGateway(_)
        | CliCommand::Controller(_)
        | CliCommand::Cni(_)
        | CliCommand::Join(_)
        | CliCommand::Capture(_)
        | CliCommand::HotRestart { .. } => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn only_the_operators_commands_run_on_macos() {
        for (line, runs) in [
            ("isthmus status", true),
            ("isthmus registry node-token", true),
            ("isthmus registry init --config registry.toml", false),
            ("isthmus registry snapshot restore saved", true),
            ("isthmus registry snapshot restore saved --config registry.toml", false),
            ("isthmus capture show", false),
            ("isthmus demo", false),
        ] {
            let command = Cli::try_parse_from(line.split(' ')).unwrap().command;
            assert!(check_platform(&command, "linux").is_ok(), "{line}");
            assert_eq!(check_platform(&command, "macos").is_ok(), runs, "{line}");
        }
    }
}
