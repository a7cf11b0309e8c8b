//! Command-line definitions. The commands are implemented in `cmd`, `daemon` and `demo`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;

pub(crate) use access::AccessCommand;
pub(crate) use backups::{BackupCommand, ClusterRestoreArgs, SnapshotPodCommand};
pub(crate) use cni::{CniAgentArgs, CniCommand};
pub(crate) use daemon::{
    CaptureArgs, CaptureCommand, DaemonArgs, GatewayArgs, LogArgs, ProxyArgs, RegistryArgs, RegistryCommand,
    SnapshotCommand,
};
pub(crate) use drill::{DrillCommand, DrillKind, DrillOptions, EvacuateArgs, parse_percentage};
pub(crate) use egress_gateway::{EgressGatewayArgs, EgressGatewayCommand};
pub(crate) use ingress::IngressArgs;
pub(crate) use inject::InjectArgs;
pub(crate) use install::{IMAGE_REPOSITORY, InstallArgs, LOCAL_IMAGE_REPOSITORY};
pub(crate) use join::JoinArgs;
pub(crate) use kind::{KindArgs, KindCommand};
pub(crate) use local::{RunArgs, UpArgs};
pub(crate) use login::LoginArgs;
pub(crate) use migrate::MigrateArgs;
pub(crate) use objects::{
    ApplyArgs, ApplyTargetArgs, DeleteArgs, DiffArgs, GetArgs, LintArgs, ObjectArgs, RollbackArgs,
};
pub(crate) use operator::{
    AccountsCommand, CaCommand, EndpointsArgs, EndpointsCommand, ExportArgs, OperatorsCommand, PeerCommand,
    ResolveArgs, ServicesArgs, ServicesCommand, TenantArgs, TenantsCommand, TokenArgs, UnexportArgs, WhyArgs,
};
pub(crate) use revoke::RevokeCommand;
pub(crate) use run_ports::{HealthArg, PortArg, UpstreamArg};
pub(crate) use traffic::{DashboardArgs, EventsArgs, RolloutArgs, RolloutCommand, TapArgs, TopArgs};
pub(crate) use trust_domains::TrustDomainsCommand;
pub(crate) use what_if::{WhatIfArgs, WhatIfEvent};

pub(crate) use self::settings::ConfigSource;

mod access;
mod backups;
mod cni;
mod daemon;
mod drill;
mod egress_gateway;
mod ingress;
mod inject;
mod install;
mod join;
mod kind;
mod local;
mod login;
mod migrate;
mod objects;
mod operator;
mod revoke;
mod run_ports;
mod settings;
mod traffic;
mod trust_domains;
mod what_if;

/// Where a registry node run by systemd writes the operator credentials.
pub(crate) const DEFAULT_CREDENTIALS: &str = "/var/lib/isthmus/registry/operator";

/// Exit code summary appended to every `--help`.
const AFTER_HELP: &str = "\
Exit codes: 0 done · 1 failed · 2 wrong usage or a value that was refused as malformed · 3 not found
            4 refused or in conflict with what is there · 5 the registry could not be reached
";

/// A multi-cluster service mesh: service registry, federation gateway and sidecar proxy.
#[derive(Debug, Parser)]
#[command(name = "isthmus", version = env!("ISTHMUS_VERSION"), after_help = AFTER_HELP, propagate_version = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

impl Cli {
    /// clap misses a conflict between options on both sides of the command's name.
    pub(crate) fn check_credentials(self) -> Result<Self, clap::Error> {
        let GlobalOptions {
            credentials,
            region,
            context,
            ..
        } = &self.global;
        let given = [
            credentials.as_os_str() != DEFAULT_CREDENTIALS,
            region.is_some(),
            context.is_some(),
        ];
        if given.into_iter().filter(|is_given| *is_given).count() > 1 {
            let text = "--credentials, --in and --context each select credentials; give only one\n";
            return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, text));
        }
        Ok(self)
    }
}

/// Options shared by all operator commands.
#[derive(Clone, Debug, Args)]
pub(crate) struct GlobalOptions {
    /// A region that `isthmus up` created on this machine [default: the only one, if there are no other credentials]
    #[arg(
        long = "in",
        id = "in_region",
        global = true,
        env = "ISTHMUS_IN",
        value_name = "REGION",
        conflicts_with = "credentials",
        help_heading = "Connection"
    )]
    pub(crate) region: Option<String>,
    /// The region of a Kubernetes cluster, by its kubectl context
    #[arg(
        long,
        global = true,
        env = "ISTHMUS_CONTEXT",
        value_name = "NAME",
        conflicts_with_all = ["credentials", "in_region", "registry_addresses"],
        help_heading = "Connection"
    )]
    pub(crate) context: Option<String>,
    /// API addresses of a region's registry nodes, tried in order [default: from the credentials directory, else
    /// 127.0.0.1:15012]
    #[arg(
        long = "registry",
        id = "registry_addresses",
        global = true,
        env = "ISTHMUS_REGISTRY",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        help_heading = "Connection"
    )]
    pub(crate) registry: Vec<String>,
    /// Directory with the operator's certificate, key and bundle, as written to <data_dir>/operator by `registry init`
    #[arg(
        long,
        global = true,
        env = "ISTHMUS_CREDENTIALS",
        value_name = "DIR",
        default_value = DEFAULT_CREDENTIALS,
        help_heading = "Connection"
    )]
    pub(crate) credentials: PathBuf,
    /// Read from one node without consulting the leader; works without a quorum
    #[arg(long, global = true, help_heading = "Connection")]
    pub(crate) local: bool,
    /// How long to wait for a response
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_duration, default_value = "10s", help_heading = "Connection")]
    pub(crate) timeout: Duration,
    /// Output format
    #[arg(long, short, global = true, value_enum, default_value_t = OutputFormat::Table, help_heading = "Output")]
    pub(crate) output: OutputFormat,
    /// Exit when the parent process exits, for any reason.
    #[arg(long, global = true, hide = true)]
    pub(crate) die_with_parent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Aligned columns.
    Table,
    /// One JSON value.
    Json,
    /// One YAML document.
    Yaml,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Run a region on this machine: registry and gateway in one process. The first start creates it
    Up(UpArgs),
    /// Run a command as a workload of a region on this machine
    Run(RunArgs),
    /// Run an ingress, which serves a Gateway's listeners to clients outside the mesh
    Ingress(IngressArgs),
    /// Run or manage a registry node
    Registry(RegistryArgs),
    /// Run an east-west gateway
    Gateway(GatewayArgs),
    /// Run a sidecar proxy, alone or together with its application
    Proxy(ProxyArgs),
    /// Run the Kubernetes controller, which injects sidecars and syncs Services to the registry
    Controller(DaemonArgs),
    /// Run the shared proxy for Kubernetes pods that have no sidecar
    SharedProxy(DaemonArgs),
    /// Run an egress gateway, which carries the traffic to external hosts that an EgressPolicy sends to it
    EgressGateway(EgressGatewayArgs),
    /// Run the CNI plugin or its node agent, which capture pods' traffic without a privileged init container
    #[command(subcommand)]
    Cni(CniCommand),
    /// Print the Kubernetes installation manifests: `isthmus install --region eu | kubectl apply -f -`
    Install(InstallArgs),
    /// Check a Kubernetes cluster before or after installation. Exits with 1 if a check fails
    Check,
    /// Print the CoreDNS configuration for resolving other clusters' services: `isthmus coredns | kubectl apply -f -`
    Coredns {
        /// Skip the check that the CoreDNS image is version 1.12.2 or later
        #[arg(long)]
        force: bool,
    },
    /// Run Isthmus in local kind clusters and inject failures. Needs docker, kind and kubectl
    Kind(KindArgs),
    /// Write a commented configuration file for a daemon
    Init(InitArgs),
    /// Add this machine to a region: get its certificate and write the configuration for a systemd unit. Needs root
    Join(JoinArgs),
    /// Create a join token, with which a workload or gateway gets its first certificate
    Token(TokenArgs),
    /// List or change what the workloads of each account may serve
    Accounts {
        #[command(subcommand)]
        command: Option<AccountsCommand>,
    },
    /// Manage operator credentials for this region
    #[command(subcommand)]
    Operators(OperatorsCommand),
    /// Get operator credentials for 12 hours through your identity provider
    Login(LoginArgs),
    /// Ban a workload, account or operator here and in all peers, and close its connections
    #[command(subcommand)]
    Revoke(RevokeCommand),
    /// Connect this region with others
    #[command(subcommand)]
    Peer(PeerCommand),
    /// List or change the trusted SPIFFE trust domains outside the mesh
    TrustDomains {
        #[command(subcommand)]
        command: Option<TrustDomainsCommand>,
    },
    /// Show or replace the region's certificate authority
    #[command(subcommand)]
    Ca(CaCommand),
    /// List services, or remove one that has no endpoints
    Services(ServicesArgs),
    /// List a service's endpoints, or stop sending requests to one
    Endpoints(EndpointsArgs),
    /// List exported services and the regions they are exported to
    Exports,
    /// Export a service to more regions
    Export(ExportArgs),
    /// Stop exporting a service to some regions, or to all
    Unexport(UnexportArgs),
    /// Create or update rules and other objects from files, atomically
    Apply(ApplyArgs),
    /// Show what `apply` would change in the objects
    Diff(DiffArgs),
    /// List objects, or show one with `-o yaml`
    Get(GetArgs),
    /// Show an object with its status, warnings and history
    Describe(ObjectArgs),
    /// Delete an object, or all objects listed in files
    Delete(DeleteArgs),
    /// Check files as `apply` would, without a registry
    Lint(LintArgs),
    /// Convert another mesh's manifests, or report what differs from Istio
    Migrate(MigrateArgs),
    /// Show who changed an object, when, and how
    History(ObjectArgs),
    /// Restore an earlier version of an object, even if it was deleted, or undo the last apply of a set
    Rollback(RollbackArgs),
    /// Resolve a name as DNS does, and show the endpoints in the order in which a proxy tries them
    Resolve(ResolveArgs),
    /// Report which callers may reach which services, and test policies
    #[command(subcommand)]
    Access(AccessCommand),
    /// List tenants and their limits, or change one
    Tenants {
        #[command(subcommand)]
        command: Option<TenantsCommand>,
    },
    /// Show nodes, peers, gateways and warnings
    Status {
        /// Follow changes until interrupted
        #[arg(long)]
        watch: bool,
    },
    /// Show request rates, success and latency of services
    Top(TopArgs),
    /// Stream live requests with their outcomes
    Tap(TapArgs),
    /// Show one request at every proxy that saw it, by its x-request-id or its trace
    Trace {
        /// The request or trace ID, as in the header or the access log
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        id: String,
    },
    /// Show service level objectives and remaining error budgets
    Slo {
        /// Show only this service, as <name>.<namespace>, with its history and the callers that consumed its budget
        service: Option<String>,
    },
    /// Open a dashboard of the region's problems, changes and traffic in the browser
    Dashboard(DashboardArgs),
    /// Show what changed in a region, and when requests failed
    Events(EventsArgs),
    /// Roll out a new version of a service step by step
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// Diagnose a region from this machine and from its nodes. Exits with 1 if a check fails; warnings do not count
    Doctor,
    /// Explain where requests to a service go, and why
    Why(WhyArgs),
    /// Predict where traffic would go if a region, cluster, zone or service failed. Exits with 1 if a service would not
    /// fail over
    WhatIf(WhatIfArgs),
    /// Run drills, and show their reports
    #[command(subcommand)]
    Drill(DrillCommand),
    /// Move a region's traffic away in an outage, until it is undone
    Evacuate(EvacuateArgs),
    /// Print the records that delegate the public zone to the regions, and what users get for each name
    PublicDns,
    /// Redirect an application's connections to its proxy, so the application needs no configuration
    #[command(subcommand)]
    Capture(CaptureCommand),
    /// Reload the local proxy's configuration without restarting the application. Lists changes that need a restart; an
    /// invalid file changes nothing
    Reload(ProxyAdminArgs),
    /// Upgrade or reconfigure a daemon on this machine without a gap: a new process takes its sockets, and the old one
    /// finishes its connections. If the new one fails, the old one keeps serving
    HotRestart {
        /// proxy, gateway, ingress or egress-gateway, or the process ID that the daemon was started with
        daemon: String,
    },
    /// Drain the local proxy's workload before stopping it: new requests go elsewhere and in-flight requests finish
    Drain {
        #[command(flatten)]
        proxy: ProxyAdminArgs,
        /// End the drain: the workload or ingress gets requests again
        #[arg(long)]
        end: bool,
    },
    /// Add the sidecar to Kubernetes manifests: `kubectl get deploy -o yaml | isthmus inject -f - | kubectl apply -f -`
    Inject(InjectArgs),
    /// Print the version of this binary
    Version,
    /// Write the man pages to a directory
    #[command(hide = true)]
    Man {
        /// The directory; created if it does not exist
        dir: PathBuf,
    },
    /// Print a shell's completion script
    Completion {
        /// The shell to generate completions for
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Start three regions on this machine and show failover with real traffic
    Demo(DemoArgs),
    /// The demo application, which responds with where it runs.
    #[command(hide = true)]
    DemoApp(DemoAppArgs),
    /// Call a service at a steady rate and report the results.
    #[command(hide = true)]
    DemoLoad(DemoLoadArgs),
    /// Execute a command as a proxy's application.
    #[command(hide = true)]
    Launch(LaunchArgs),
}

#[derive(Debug, Args)]
pub(crate) struct LaunchArgs {
    /// The application's soft limit of open files
    #[arg(long, value_name = "N")]
    pub(crate) file_limit: Option<u64>,
    /// Let the application use transparent huge pages
    #[arg(long)]
    pub(crate) huge_pages: bool,
    /// The application's command
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<String>,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ProxyAdminArgs {
    /// The proxy's admin address (`admin.pages`)
    #[arg(
        long,
        env = "ISTHMUS_ADMIN",
        value_name = "ADDRESS",
        default_value = "127.0.0.1:15000"
    )]
    pub(crate) admin: SocketAddr,
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The daemon to write a configuration file for
    #[arg(value_enum)]
    pub(crate) daemon: DaemonKind,
    /// The region that the daemon belongs to
    #[arg(long, value_name = "REGION")]
    pub(crate) region: Option<String>,
    /// The cluster (network) that the daemon is in; not for a registry node
    #[arg(long, value_name = "CLUSTER")]
    pub(crate) cluster: Option<String>,
    /// The zone (failure domain) that the daemon is in
    #[arg(long, value_name = "ZONE")]
    pub(crate) zone: Option<String>,
    /// The host name or address at which others reach this machine, so the file needs no editing. If the registry runs
    /// elsewhere, also pass --registry
    #[arg(long, value_name = "HOST")]
    pub(crate) advertise: Option<String>,
    /// Write to this new file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(crate) to: Option<PathBuf>,
}

/// A daemon that `isthmus init` can write a configuration file for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum DaemonKind {
    /// A registry node, run by `isthmus registry`
    Registry,
    /// An east-west gateway, run by `isthmus gateway`
    Gateway,
    /// A sidecar proxy, run by `isthmus proxy`
    Proxy,
    /// An ingress, run by `isthmus ingress`
    Ingress,
    /// An egress gateway, run by `isthmus egress-gateway`
    EgressGateway,
}

impl DaemonKind {
    /// The name of its command, unit, configuration file and data directory.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Registry => "registry",
            Self::Gateway => "gateway",
            Self::Proxy => "proxy",
            Self::Ingress => "ingress",
            Self::EgressGateway => "egress-gateway",
        }
    }
}

#[derive(Clone, Debug, Args)]
pub(crate) struct DemoArgs {
    /// Directory for configuration, data and logs [default: a temporary directory, deleted on success]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Total duration of the scenarios; at least 30s. Excludes startup and waiting for traffic to recover
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "100s")]
    pub(crate) duration: Duration,
    /// Write the results as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,
    /// Keep the regions running after the demo, until Ctrl-C
    #[arg(long)]
    pub(crate) hold: bool,
    /// Disable colors and screen redraws
    #[arg(long)]
    pub(crate) plain: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct DemoAppArgs {
    /// The address that the demo application listens on
    #[arg(long)]
    pub(crate) listen: SocketAddr,
    /// The region to report in responses.
    #[arg(long)]
    pub(crate) region: String,
    /// The name to report in responses.
    #[arg(long)]
    pub(crate) name: String,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct DemoLoadArgs {
    /// What to call, for example http://pay.shop/
    pub(crate) url: String,
    /// Requests per second
    #[arg(long, default_value_t = 100)]
    pub(crate) rate: u32,
    /// How long to send requests
    #[arg(long, value_parser = parse_duration, default_value = "10s")]
    pub(crate) duration: Duration,
}

/// Reads a duration as in configuration files.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let span =
        humantime::parse_duration(text).map_err(|error| format!("{error}; write for example 500ms, 30s or 2h"))?;
    if span.is_zero() {
        return Err("must be more than 0".to_owned());
    }
    Ok(span)
}
