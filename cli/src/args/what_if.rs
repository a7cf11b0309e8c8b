//! Arguments of `isthmus what-if`.

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub(crate) struct WhatIfArgs {
    /// What happens to the endpoints
    #[arg(value_enum)]
    pub(crate) event: WhatIfEvent,
    /// The region of the endpoints
    #[arg(long)]
    pub(crate) region: String,
    /// Only the endpoints in this cluster
    #[arg(long)]
    pub(crate) cluster: Option<String>,
    /// Only the endpoints in this zone
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// Only the endpoints of this service
    #[arg(long, value_name = "NAME.NAMESPACE")]
    pub(crate) service: Option<String>,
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
