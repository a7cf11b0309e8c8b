//! Arguments of `isthmus what-if`.

use clap::{Args, ValueEnum};
use mesh::model::Zone;
use proto::admin::v1::EndpointScope;

#[derive(Debug, Args)]
pub(crate) struct WhatIfArgs {
    /// What happens to the endpoints
    #[arg(value_enum)]
    pub(crate) event: WhatIfEvent,
    #[command(flatten)]
    pub(crate) scope: ScopeArgs,
    /// Share of the traffic that `evacuated` moves [default: 100]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) percent: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WhatIfEvent {
    /// They fail, while the clients next to them keep sending
    Down,
    /// A drill moves their traffic away
    Evacuated,
}

#[derive(Debug, Args)]
pub(crate) struct ScopeArgs {
    /// The region of the endpoints
    #[arg(long)]
    region: String,
    /// Only the endpoints in this cluster
    #[arg(long)]
    cluster: Option<String>,
    /// Only the endpoints in this zone
    #[arg(long)]
    zone: Option<String>,
    /// Only the endpoints of this service
    #[arg(long, value_name = "NAME.NAMESPACE")]
    service: Option<String>,
}

impl From<ScopeArgs> for EndpointScope {
    fn from(args: ScopeArgs) -> Self {
        Self {
            region: args.region,
            cluster: args.cluster.unwrap_or_default(),
            zone: Zone::normalize(&args.zone.unwrap_or_default()),
            service: args.service.unwrap_or_default(),
        }
    }
}
