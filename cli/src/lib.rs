//! The one binary, `isthmus`: runs any daemon, the demo and the operator's commands. A library, so that tests and
//! benchmarks can run it. Files, environment and flags are read here and nowhere else.

mod args;
mod cmd;
mod compat;
mod connect;
mod daemon;
mod dashboard;
pub mod demo;
mod help;
mod hint;
mod kubeconfig;
mod kubectl;
mod local;
mod machine;
mod memory;
mod platform;
#[cfg(test)]
mod reference;
mod regions;
mod render;
mod yaml;

use std::{ffi::OsString, process::ExitCode, thread};

use admin_client::failure;
use clap::FromArgMatches;

pub use admin_client::{
    RegistryAdminClient,
    failure::{CliError, CliExitCode, CliResult},
    load_credentials,
};
use args::{Cli, CliCommand};
use daemon::launch;

#[doc(hidden)]
pub use crate::{compat::root::*, memory::configure_allocator};

// Linked only to turn on the features that the tests' dependencies turn on.
#[cfg(feature = "testing")]
use opentelemetry_proto as _;

/// Parses the arguments and runs the command. Errors are printed to standard error.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let arguments = daemon::cni::expand_plugin_arguments(arguments.into_iter().collect());
    let matches = help::build_grouped_command().try_get_matches_from(arguments);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)?.check_credentials()) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version output also arrive here and are not errors. A closed pipe is ignored.
            let _ = error.print();
            return ExitCode::from(match error.use_stderr() {
                true => CliExitCode::Usage,
                false => CliExitCode::Done,
            });
        }
    };
    let hints = hint::HintConnectionFlags::new(&cli.global);
    let done = execute_command(cli);
    mesh::ops::flush_log();
    done.unwrap_or_else(|failure| {
        render::print_stderr(&hints.add_to_hints(&format!("isthmus: {failure}")));
        failure.exit.into()
    })
}

fn execute_command(cli: Cli) -> CliResult<ExitCode> {
    platform::check_platform(&cli.command, std::env::consts::OS)?;
    if cli.global.die_with_parent {
        launch::die_with_parent()?;
    }
    if let CliCommand::Launch(args) = &cli.command {
        return Ok(launch::exec_application(args));
    }
    let mut runtime = match cli.command {
        // On one CPU core, use a single-threaded runtime: work stealing gains nothing there, and slows every tunnel.
        CliCommand::Gateway(_) if thread::available_parallelism().is_ok_and(|cores| cores.get() == 1) => {
            tokio::runtime::Builder::new_current_thread()
        }
        // Servers use several threads. Other commands are sequential, and a proxy has its own worker threads.
        CliCommand::Up(_)
        | CliCommand::Registry(_)
        | CliCommand::Gateway(_)
        | CliCommand::Demo(_)
        | CliCommand::Dashboard(_) => tokio::runtime::Builder::new_multi_thread(),
        _ => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = memory::build_tokio_runtime(runtime.enable_all())?;
    let has_access_log = matches!(
        cli.command,
        CliCommand::Run(_)
            | CliCommand::Ingress(_)
            | CliCommand::Proxy(_)
            | CliCommand::SharedProxy(_)
            | CliCommand::EgressGateway(_)
            | CliCommand::Gateway(_)
            | CliCommand::Up(_)
    );
    let done = runtime.block_on(dispatch_command(cli));
    if let Err(error) = &done {
        runtime.block_on(daemon::hot_restart::report_failure(error));
    }
    if has_access_log {
        // The access log's last write blocks forever if standard output is not being read.
        runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    }
    done
}

async fn dispatch_command(cli: Cli) -> CliResult<ExitCode> {
    let context = cmd::CommandContext::new(&cli.global);
    let done = match cli.command {
        CliCommand::Run(args) => return local::run::run(&cli.global, &args).await,
        CliCommand::Proxy(args) => return daemon::run_proxy(args).await,
        CliCommand::Cni(command) => return daemon::cni::run(command).await,
        CliCommand::Up(args) => local::up::run(&args, context.printer.clone()).await,
        CliCommand::Registry(args) => match args.command {
            Some(command) => cmd::setup::registry::run(&context, command).await,
            None => Box::pin(daemon::run_registry(args)).await,
        },
        CliCommand::Ingress(args) if args.is_local() => local::ingress::run(&cli.global, &args).await,
        CliCommand::Ingress(args) => daemon::ingress::run_ingress(&args).await,
        CliCommand::Gateway(args) => daemon::run_gateway(args).await,
        CliCommand::Controller(args) => daemon::run_controller(args).await,
        CliCommand::EgressGateway(args) => return Box::pin(daemon::egress_gateway::run_egress_gateway(args)).await,
        CliCommand::SharedProxy(args) => daemon::run_shared_proxy(args).await,
        CliCommand::Dashboard(args) => dashboard::run(&context, args).await,
        CliCommand::Demo(args) => Box::pin(demo::run(&args, &context.global)).await,
        CliCommand::DemoApp(args) => {
            let stop = daemon::stop_on_signals()?;
            lab::app::serve(args.listen, &args.region, &args.name, stop, render::print_stderr).await
        }
        CliCommand::DemoLoad(args) => demo::caller::run(&args, daemon::stop_on_signals()?).await,
        command => cmd::run(&context, command).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}
