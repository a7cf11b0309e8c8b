//! Arguments of `isthmus up` and `isthmus run`.

use std::path::PathBuf;

use clap::Args;
use mesh::model::ServiceName;

use super::{HealthArg, LogArgs, PortArg, UpstreamArg};

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// The region's name
    #[arg(long, value_name = "REGION")]
    pub(crate) region: String,
    /// Directory for configuration, data and credentials [default: isthmus/regions/REGION in $XDG_DATA_HOME or
    /// ~/.local/share]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// The host name or address at which others reach this machine, set at the first start [default: 127.0.0.1, for
    /// this machine only]
    #[arg(long, value_name = "HOST")]
    pub(crate) advertise: Option<String>,
    #[command(flatten)]
    pub(crate) log: QuietLogArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The service that the command serves; without it, the command only calls others
    #[arg(long, value_name = "NAME.NAMESPACE", requires = "port")]
    pub(crate) service: Option<ServiceName>,
    /// A port on 127.0.0.1 that the command serves, for example 8080, 5432/tcp or 9090:50051/grpc; repeatable. The protocol is http (default), http2, grpc or tcp. The service port is 80 for the first HTTP port, and
    /// otherwise the same number
    #[arg(long, value_name = "[SERVICE_PORT:]PORT[/PROTOCOL]", requires = "service")]
    pub(crate) port: Vec<PortArg>,
    /// A health check: a path such as /healthz for an http port, or grpc[:SERVICE] for a grpc port; repeatable [default: the port accepts connections]
    #[arg(long, value_name = "CHECK", requires = "service")]
    pub(crate) health: Vec<HealthArg>,
    /// Requests per second that the command can handle; the excess goes to other endpoints [default: unlimited]
    #[arg(long, value_name = "RPS", requires = "service", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) capacity: Option<u32>,
    /// Forward a port on 127.0.0.1 to a service, for example db.shop:5432 or 15432:db.shop:5432; repeatable
    #[arg(long = "upstream", value_name = "[LOCAL_PORT:]SERVICE:PORT")]
    pub(crate) upstreams: Vec<UpstreamArg>,
    /// Serve Consul's and Eureka's discovery APIs on 127.0.0.1, and set CONSUL_HTTP_ADDR [default: a free port]
    #[arg(long, value_name = "PORT", num_args = 0..=1, default_missing_value = "0")]
    pub(crate) consul: Option<u16>,
    /// What Consul's API returns: loopback ports that lead through the mesh, or each instance's own address for a
    /// scraper [default: loopback]
    #[arg(long, value_name = "KIND", requires = "consul", value_parser = ["loopback", "instance"])]
    pub(crate) consul_addresses: Option<String>,
    /// The account for its certificate [default: the service's name in its namespace; for a caller, default/default]
    #[arg(long, value_name = "NAMESPACE/ACCOUNT")]
    pub(crate) account: Option<String>,
    /// Serve the SPIFFE Workload API to the command, and set SPIFFE_ENDPOINT_SOCKET
    #[arg(long)]
    pub(crate) spiffe: bool,
    /// A label for rules to match, for example version=v2; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) labels: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) log: QuietLogArgs,
    /// The command, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}

pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    let label = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let (key, value) = label.ok_or("write KEY=VALUE, for example version=v2")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Logging options for a daemon that shares its terminal.
#[derive(Clone, Debug, Args)]
pub(crate) struct QuietLogArgs {
    /// What to log on standard error, for example "info,mesh=debug"
    #[arg(long = "log", env = "ISTHMUS_LOG", value_name = "FILTER", default_value = "warn")]
    filter: String,
}

impl From<&QuietLogArgs> for LogArgs {
    fn from(args: &QuietLogArgs) -> Self {
        Self {
            filter: args.filter.clone(),
            json: false,
        }
    }
}
