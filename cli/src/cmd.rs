//! Operator commands. Each calls one region's registry and prints the response.

pub(crate) mod catalog;
pub(crate) mod doctor;
pub(crate) mod failover;
mod kind;
pub(crate) mod monitor;
pub(crate) mod objects;
pub(crate) mod security;
pub(crate) mod setup;

use clap::CommandFactory;
use mesh::identity::LocalIdentity;
use serde::Serialize;
use tokio::sync::OnceCell;

use crate::{
    args::{Cli, CliCommand, GlobalOptions},
    connect::{self, RegistryAdminClient},
    failure::CliResult,
    hint::HintConnectionFlags,
    kubectl::KubectlTunnel,
    regions,
    render::OutputPrinter,
};

/// Global options, output and connection state shared by all commands.
pub(crate) struct CommandContext {
    pub(crate) global: GlobalOptions,
    pub(crate) printer: OutputPrinter,
    /// Tunnel to the `--context` cluster, opened on first use.
    tunnel: OnceCell<KubectlTunnel>,
}

impl CommandContext {
    pub(crate) fn new(global: &GlobalOptions) -> Self {
        Self {
            global: global.clone(),
            printer: OutputPrinter {
                output: global.output,
                hints: HintConnectionFlags::new(global),
            },
            tunnel: OnceCell::new(),
        }
    }

    /// Prints a value as JSON or YAML, or as the text that `render` returns.
    fn print_output<T: Serialize>(&self, value: &T, render: impl FnOnce(&T) -> String) -> CliResult {
        self.printer.show(value, render)
    }

    pub(crate) async fn connect_client(&self) -> CliResult<RegistryAdminClient> {
        connect::connect_registry(&self.resolved_options().await?, self.identity().await?).await
    }

    /// The operator's identity.
    async fn identity(&self) -> CliResult<LocalIdentity> {
        let operator = self.resolved_options().await?;
        match self.tunnel.get() {
            Some(tunnel) => Ok(tunnel.login.identity().clone()),
            None => connect::load_credentials(&operator.credentials),
        }
    }

    /// Registry addresses from `--registry`, or else from the region named by `--in`.
    fn registry_addresses(&self) -> CliResult<Vec<String>> {
        if self.global.region.is_none() || !self.global.registry.is_empty() {
            return Ok(self.global.registry.clone());
        }
        connect::find_registry_addresses(&[], &regions::resolve_credentials(&self.global)?.credentials)
    }

    /// The global options with the selected region's credentials filled in.
    async fn resolved_options(&self) -> CliResult<GlobalOptions> {
        let Some(context) = &self.global.context else {
            return regions::resolve_credentials(&self.global);
        };
        let tunnel = self.tunnel.get_or_try_init(|| KubectlTunnel::open(context)).await?;
        Ok(tunnel.login.override_options(&self.global))
    }
}

/// Runs a command that calls the registry. The daemons, the dashboard and the demo are dispatched by the caller
/// instead.
pub(crate) async fn run(context: &CommandContext, command: CliCommand) -> CliResult {
    match command {
        CliCommand::Install(args) => setup::install::print_install_manifests(&args),
        CliCommand::Check => setup::install::check_cluster(context).await,
        CliCommand::Coredns { force } => setup::install::print_coredns_config(context, force).await,
        CliCommand::Kind(args) => kind::run(args),
        CliCommand::Init(args) => setup::init::run(&args, &context.registry_addresses()?),
        CliCommand::Join(args) => Box::pin(setup::join::run(context, &args)).await,
        CliCommand::Token(args) => security::token::run(context, args).await,
        CliCommand::Access(command) => security::access::run(context, command).await,
        CliCommand::Accounts { command } => security::accounts::run(context, command).await,
        CliCommand::Operators(command) => security::operators::run(context, command).await,
        CliCommand::Login(args) => security::login::run(context, args).await,
        CliCommand::Revoke(command) => security::revoke::run(context, command).await,
        CliCommand::Peer(command) => catalog::peer::run(context, command).await,
        CliCommand::TrustDomains { command } => security::trust_domains::run(context, command).await,
        CliCommand::Ca(command) => security::ca::run(context, command).await,
        CliCommand::Services(args) => catalog::services::run(context, args).await,
        CliCommand::Endpoints(args) => catalog::services::run_endpoints_command(context, args).await,
        CliCommand::Exports => catalog::exports::print_exports(context).await,
        CliCommand::Export(args) => catalog::exports::export_service(context, args).await,
        CliCommand::Unexport(args) => catalog::exports::unexport_service(context, args).await,
        CliCommand::Apply(args) => objects::apply_objects(context, args).await,
        CliCommand::Diff(args) => objects::diff_objects(context, args).await,
        CliCommand::Get(args) => objects::get_objects(context, args).await,
        CliCommand::Describe(args) => objects::describe::run(context, args).await,
        CliCommand::Delete(args) => objects::delete_objects(context, args).await,
        CliCommand::Lint(args) => objects::lint_files(context, args),
        CliCommand::Migrate(args) => objects::migrate_objects(context, args).await,
        CliCommand::History(args) => objects::print_history(context, args).await,
        CliCommand::Rollback(args) => objects::rollback_object(context, args).await,
        CliCommand::Resolve(args) => catalog::services::resolve_name(context, args).await,
        CliCommand::Tenants { command } => catalog::tenants::run(context, command).await,
        CliCommand::Status { watch } => monitor::status::run(context, watch).await,
        CliCommand::Top(args) => monitor::top::run(context, args).await,
        CliCommand::Tap(args) => monitor::tap::run(context, args).await,
        CliCommand::Trace { id } => monitor::tap::trace_request(context, id).await,
        CliCommand::Slo { service } => monitor::slo::run(context, service.as_deref()).await,
        CliCommand::Events(args) => monitor::events::run(context, args).await,
        CliCommand::Rollout(command) => catalog::rollout::run(context, command).await,
        CliCommand::Doctor => doctor::run(context).await,
        CliCommand::Why(args) => monitor::why::run(context, args).await,
        CliCommand::WhatIf(args) => failover::what_if::run(context, args).await,
        CliCommand::Drill(command) => failover::drill::run(context, command).await,
        CliCommand::Evacuate(args) => failover::evacuate::run(context, args).await,
        CliCommand::PublicDns => setup::public_dns::run(context).await,
        CliCommand::Capture(command) => setup::capture::run(&command),
        CliCommand::Reload(args) => setup::reload::run(args.admin, http::Method::POST, "/reload").await,
        CliCommand::HotRestart { daemon } => crate::daemon::hot_restart::request_hot_restart(&daemon).await,
        CliCommand::Drain { proxy, end: false } => setup::reload::run(proxy.admin, http::Method::POST, "/drain").await,
        CliCommand::Drain { proxy, end: true } => setup::reload::run(proxy.admin, http::Method::DELETE, "/drain").await,
        CliCommand::Inject(args) => setup::inject::run(context, args).await,
        CliCommand::Version => setup::about::print_version(context),
        CliCommand::Man { dir } => setup::about::write_man_pages(&dir),
        CliCommand::Completion { shell } => print_completion(shell),
        CliCommand::Up(_)
        | CliCommand::Run(_)
        | CliCommand::Ingress(_)
        | CliCommand::Registry(_)
        | CliCommand::Gateway(_)
        | CliCommand::Controller(_)
        | CliCommand::SharedProxy(_)
        | CliCommand::EgressGateway(_)
        | CliCommand::Cni(_)
        | CliCommand::Proxy(_)
        | CliCommand::Dashboard(_)
        | CliCommand::Demo(_)
        | CliCommand::DemoApp(_)
        | CliCommand::DemoLoad(_)
        | CliCommand::Launch(_) => Ok(()),
    }
}

fn print_completion(shell: clap_complete::Shell) -> CliResult {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "isthmus", &mut script);
    crate::render::print_stdout(&String::from_utf8_lossy(&script))
}

/// Runs a command that may never end by itself. Ctrl-C ends it with success.
async fn run_until_ctrl_c(command: impl Future<Output = CliResult>) -> CliResult {
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
        done = command => done,
    }
}
