//! Arguments of `isthmus join`.

use clap::Args;
use mesh::model::{ClusterId, Zone};

use super::{DaemonKind, HealthArg, PortArg, UpstreamArg, local::parse_label};

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// The daemon that this machine will run
    #[arg(value_enum)]
    pub(crate) daemon: DaemonKind,
    /// From `isthmus token`, or `isthmus registry node-token` for a registry node; - reads standard input
    pub(crate) token: String,
    /// The cluster (network) of this machine [default: REGION-1]
    #[arg(long, value_name = "CLUSTER")]
    pub(crate) cluster: Option<ClusterId>,
    /// The zone (failure domain) of this machine
    #[arg(long, value_name = "ZONE", default_value = "a")]
    pub(crate) zone: Zone,
    /// Where others reach this machine [default: the address from which it reaches the registry]
    #[arg(long, value_name = "HOST")]
    pub(crate) advertise: Option<String>,
    /// A label for rules to match, for example version=v2; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Set any other configuration key, for example workload.id=pay-1; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// The name of the service that the application serves [default: the token's service account]
    #[arg(long, value_name = "NAME", requires = "port", help_heading = "Proxy")]
    pub(crate) service: Option<String>,
    /// A port on 127.0.0.1 that the application serves, as for `isthmus run`: 8080, 5432/tcp or 9090:50051/grpc; repeatable
    #[arg(long, value_name = "[SERVICE_PORT:]PORT[/PROTOCOL]", help_heading = "Proxy")]
    pub(crate) port: Vec<PortArg>,
    /// A health check: a path such as /healthz, or grpc[:SERVICE]; repeatable [default: the port accepts connections]
    #[arg(long, value_name = "CHECK", requires = "port", help_heading = "Proxy")]
    pub(crate) health: Vec<HealthArg>,
    /// Forward a port on 127.0.0.1 to a service, for example db.shop:5432; repeatable
    #[arg(long = "upstream", value_name = "[LOCAL_PORT:]SERVICE:PORT", help_heading = "Proxy")]
    pub(crate) upstreams: Vec<UpstreamArg>,
    /// Capture the connections and DNS queries of the application's user whenever the unit starts. Needs nftables
    #[arg(long, value_name = "USER", help_heading = "Proxy")]
    pub(crate) capture: Option<String>,
}
