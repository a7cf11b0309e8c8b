//! Arguments of `isthmus egress-gateway`.

use clap::{Args, Subcommand};
use mesh::rules::IpRange;

use crate::args::{ConfigSource, LogArgs};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct EgressGatewayArgs {
    #[command(flatten)]
    pub(crate) settings: ConfigSource,
    /// Run as a pod of the Helm chart: discover the region's trust roots
    #[arg(long)]
    pub(crate) kubernetes: bool,
    #[command(flatten)]
    pub(crate) log: LogArgs,
    #[command(subcommand)]
    pub(crate) command: Option<EgressGatewayCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum EgressGatewayCommand {
    /// Print a NetworkPolicy that keeps a namespace's pods from bypassing the gateway
    NetworkPolicy {
        /// Addresses of another region's east-west gateways, which stay reachable on port 15443; repeatable
        #[arg(long, value_name = "CIDR", value_parser = parse_cidr)]
        peer: Vec<String>,
    },
}

fn parse_cidr(text: &str) -> Result<String, &'static str> {
    match text.parse::<IpRange>() {
        Ok(_) if text.contains('/') => Ok(text.to_owned()),
        _ => Err("write a CIDR block, such as 203.0.113.7/32"),
    }
}
