//! Arguments of the operator commands.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// The workload's namespace; `isthmus-system` for a gateway
    #[arg(long)]
    pub(crate) namespace: String,
    /// The workload's service account; `gateway` for a gateway
    #[arg(long)]
    pub(crate) service_account: String,
    /// How long the token is valid
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration, default_value = "1h")]
    pub(crate) ttl: Duration,
    /// How many times the token can be used
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) uses: u32,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AccountsCommand {
    /// Allow an account's workloads to serve services other than the one named after the account. Workloads that exceed
    /// these permissions are disconnected
    Set {
        /// <namespace>/<service account>, for example shop/blog
        account: String,
        /// All additional services that its workloads may serve, as <name>.<namespace> [default: unchanged]
        #[arg(long, num_args = 1.., value_delimiter = ',', value_name = "SERVICE", required_unless_present = "weight_max")]
        serves: Vec<String>,
        /// The maximum load balancing weight of a workload [default: unchanged, initially 100]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
        weight_max: Option<u32>,
    },
    /// Reset an account, so that its workloads may serve only the service named after the account
    Remove {
        /// The account, as <namespace>/<service account>
        account: String,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum OperatorsCommand {
    /// Create a directory with a person's credentials, valid for 30 days
    Add {
        /// The person's name in the audit log: lower-case letters, digits and '-'
        name: String,
        /// The operator's role
        #[arg(long, value_enum)]
        role: OperatorRole,
        /// Limit the role read or operate to this tenant's namespaces
        #[arg(long)]
        tenant: Option<mesh::model::TenantId>,
        /// The directory to create [default: ./NAME]
        #[arg(long, value_name = "DIR")]
        to: Option<PathBuf>,
    },
}

/// What an operator may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OperatorRole {
    /// Read-only access to everything
    Read,
    /// Read access, plus changes to drills, exports, maintenance, services and tenants
    Operate,
    /// Full access, including tokens, accounts, peers, nodes and the certificate authority
    Administer,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PeerCommand {
    /// Peer regions that you operate: each with all others, or only with the hubs. Keeps existing peerings
    Connect {
        /// A name as for --in, context:NAME as for --context, or a path with a slash as for --credentials
        #[arg(required = true, value_name = "REGION")]
        regions: Vec<String>,
        /// Peer the other regions only with this one; can be repeated, and hubs peer with each other
        #[arg(long = "hub", value_name = "REGION")]
        hubs: Vec<String>,
        /// Show what would be done, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Create a token with which another region can join this one
    Token {
        /// Only this region may use the token [default: any]
        #[arg(long = "for", value_name = "REGION", default_value = "", hide_default_value = true)]
        for_region: String,
        /// How long the token is valid
        #[arg(long, value_name = "DURATION", value_parser = super::parse_duration, default_value = "1h")]
        ttl: Duration,
    },
    /// Join the region that created TOKEN
    Join {
        /// The token printed by `isthmus peer token` in the other region
        token: String,
        /// Let `cluster.local` in this region's policies also match that region's workloads
        #[arg(long)]
        same_mesh: bool,
    },
    /// Let `cluster.local` in this region's policies also match the workloads of these peers
    SameMesh {
        /// The peers
        #[arg(required = true, value_name = "REGION")]
        regions: Vec<String>,
        /// Stop matching them
        #[arg(long)]
        off: bool,
    },
    /// List peers and their connections
    List,
    /// Disconnect from a region: remove its services here, and stop trusting its certificates
    Remove {
        /// The peer
        region: String,
    },
    /// Fetch a new copy of a peer's services, if `isthmus status` reports that the copy differs
    Repair {
        /// The peer
        region: String,
    },
    /// Choose which of a peer's exported services this region uses [default: all]
    Accept {
        /// The peer
        region: String,
        /// Import all exported services
        #[arg(long, conflicts_with = "services")]
        all: bool,
        /// Import only these services, as <name>.<namespace>
        #[arg(required_unless_present = "all", value_name = "SERVICE")]
        services: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Replace the region's root certificate without an interruption. The registry does it in steps, which take about a month;
    /// see `isthmus ca status`
    Rotate,
    /// Show when the issuing certificate expires, and the progress of a root rotation
    Status,
    /// Print a signing request for an external CA, to move the region under it or to renew. The key stays in the registry
    Request {
        /// Use a new key even for a renewal, and discard the pending request
        #[arg(long)]
        new_key: bool,
        /// Discard the pending request
        #[arg(long, conflicts_with = "new_key")]
        cancel: bool,
    },
    /// Check the certificate that an external CA signed for `isthmus ca request`, and move to it without an interruption
    Import {
        /// PEM file with the signed certificate, followed by any intermediates
        #[arg(long, value_name = "FILE")]
        chain: PathBuf,
        /// PEM file with the external CA's root certificate
        #[arg(long, value_name = "FILE")]
        root: PathBuf,
    },
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ServicesArgs {
    /// Only services of this namespace
    #[arg(long, value_name = "NAMESPACE", default_value = "", hide_default_value = true)]
    pub(crate) namespace: String,
    #[command(subcommand)]
    pub(crate) command: Option<ServicesCommand>,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ServicesCommand {
    /// Remove a service that has no endpoints in this region, and its export. Services also expire 10 minutes after
    /// their last endpoint, but their export remains
    Remove {
        /// <name>.<namespace>
        service: String,
    },
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct EndpointsArgs {
    /// <name>.<namespace>
    #[arg(required = true)]
    pub(crate) service: Option<String>,
    #[command(subcommand)]
    pub(crate) command: Option<EndpointsCommand>,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum EndpointsCommand {
    /// Take a workload out of service: it gets no new requests, also after a restart, until you add --end
    Maintenance {
        /// The workload's id, or the id of one of its endpoints
        id: String,
        /// End the maintenance: the endpoints get requests again
        #[arg(long)]
        end: bool,
    },
    /// Remove unverified endpoints. When 5 or more proxies disconnect within 30 s, and these are over 15 % of the region's, their
    /// endpoints stay in service as unverified
    ReleaseUnverified,
}

#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// <name>.<namespace>
    pub(crate) service: String,
    /// The regions to add, or `all`
    #[arg(long, required = true, num_args = 1.., value_delimiter = ',', value_name = "all|REGION")]
    pub(crate) to: Vec<String>,
    /// Export to exactly these regions, and no longer to any other
    #[arg(long)]
    pub(crate) replace: bool,
    /// Accept a service or a peer that does not exist yet
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UnexportArgs {
    /// <name>.<namespace>
    pub(crate) service: String,
    /// The regions to remove, or `all` [default: all]
    #[arg(long, num_args = 1.., value_delimiter = ',', value_name = "REGION")]
    pub(crate) from: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ResolveArgs {
    /// The name to resolve, for example pay.shop, pay.shop.svc.clusterset.local or
    /// _http._tcp.pay.shop.svc.clusterset.local
    pub(crate) name: String,
    /// Resolve as a client in this REGION[/ZONE] [default: the queried region]
    #[arg(long, value_name = "REGION[/ZONE]", default_value = "", hide_default_value = true)]
    pub(crate) from: String,
}

#[derive(Debug, Args)]
#[command(override_usage = "isthmus why [OPTIONS] [SOURCE] <DESTINATION>")]
pub(crate) struct WhyArgs {
    /// Where the request comes from: a workload's id, or REGION[/ZONE]. A single argument is the destination, and the
    /// source is then the connected region
    // With clap's `allow_missing_positional`, no option could stand between the two arguments.
    pub(crate) source: Option<String>,
    /// The destination: <name>.<namespace>[:port], a service's DNS name, or the URL of a request to an ingress
    #[arg(required_unless_present = "source")]
    pub(crate) destination: Option<String>,
    /// The request's method [default: GET]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) method: String,
    /// The request's path, including any query [default: /]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) path: String,
    /// A request header; repeatable
    #[arg(long = "header", short = 'H', value_name = "NAME:VALUE")]
    pub(crate) headers: Vec<String>,
    /// The caller to evaluate the destination's policies for: an account of the source's region, a SPIFFE ID, or `none`
    /// for a caller without mutual TLS [default: the workload, if SOURCE is one]
    #[arg(
        long,
        value_name = "NAMESPACE/ACCOUNT",
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) caller: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TenantsCommand {
    /// Add or change a tenant; limits that you omit are unlimited
    Set(TenantArgs),
    /// Remove a tenant and its limits
    Remove {
        /// The tenant's name
        name: String,
    },
}

/// A tenant with its quota. 0 = unlimited.
#[derive(Debug, Args)]
pub(crate) struct TenantArgs {
    /// The tenant's name
    pub(crate) name: String,
    /// The tenant's namespaces
    #[arg(long, required = true, value_delimiter = ',', value_name = "NAMESPACE,…")]
    pub(crate) namespaces: Vec<String>,
    /// Request rate limit across all regions
    #[arg(long, value_name = "N", default_value_t = 0.0)]
    pub(crate) requests_per_second: f64,
    /// Burst size in requests [default: one second's worth]
    #[arg(long, value_name = "N")]
    pub(crate) burst: Option<f64>,
    /// Maximum number of services
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) services: u32,
    /// Maximum number of endpoints
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) endpoints: u32,
}
