//! The command line of what looks at traffic, and of rollouts.

use std::time::Duration;

use clap::{Args, Subcommand};

/// `isthmus top …`
#[derive(Clone, Debug, Args)]
pub(crate) struct TopArgs {
    /// Only this service, as <name>.<namespace>
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) service: String,
    /// A line for each service [default]
    #[arg(long, overrides_with = "edges")]
    pub(crate) services: bool,
    /// A line for each caller, version and region, with the reasons of failures
    #[arg(long)]
    pub(crate) edges: bool,
    /// A line for each region that serves requests
    #[arg(long, conflicts_with_all = ["edges", "services"])]
    pub(crate) regions: bool,
    /// How far back; at most a week
    #[arg(long, value_name = "DURATION", value_parser = super::duration, default_value = "1m")]
    pub(crate) last: Duration,
    /// Show it again every two seconds until interrupted
    #[arg(long)]
    pub(crate) watch: bool,
}

/// `isthmus tap …`
#[derive(Clone, Debug, Args)]
pub(crate) struct TapArgs {
    /// Only requests to this service, as <name>.<namespace>
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) service: String,
    /// Only those of this caller
    #[arg(long, value_name = "NAMESPACE/ACCOUNT", value_parser = account)]
    pub(crate) from: Option<String>,
    /// Only those with this method
    #[arg(long)]
    pub(crate) method: Option<String>,
    /// Only those whose path begins like this
    #[arg(long, value_name = "PREFIX", value_parser = path)]
    pub(crate) path: Option<String>,
    /// Only those that failed
    #[arg(long)]
    pub(crate) failed: bool,
    /// Only those that took longer
    #[arg(long, value_name = "DURATION", value_parser = super::duration)]
    pub(crate) slower: Option<Duration>,
    /// Only the one with this x-request-id, or of this trace; the callee's proxy tells, too
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) request: Option<String>,
    /// Begin with what proxies have kept of this time: requests that failed, or took over a second
    #[arg(long, value_name = "DURATION", value_parser = super::duration)]
    pub(crate) last: Option<Duration>,
    /// End after so many
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
}

fn account(text: &str) -> Result<String, &'static str> {
    let is_account = text.contains('/');
    is_account.then(|| text.to_owned()).ok_or("write for example shop/web")
}

fn path(text: &str) -> Result<String, &'static str> {
    let is_path = text.starts_with('/');
    is_path.then(|| text.to_owned()).ok_or("a path begins with /")
}

/// `isthmus dashboard …`
#[derive(Clone, Debug, Args)]
pub(crate) struct DashboardArgs {
    /// Port on this machine [default: any free one]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(crate) port: u16,
    /// Only print the address
    #[arg(long)]
    pub(crate) no_browser: bool,
}

/// `isthmus events …`
#[derive(Clone, Debug, Args)]
pub(crate) struct EventsArgs {
    /// Only what concerns this service, as <name>.<namespace>
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) service: String,
    /// How far back; requests are known for a week
    #[arg(long, value_name = "DURATION", value_parser = super::duration, default_value = "1h")]
    pub(crate) last: Duration,
}

/// `isthmus rollout …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RolloutCommand {
    /// Where rollouts stand, and why
    Status {
        /// Only this one
        #[arg(value_name = "[NAMESPACE/]NAME")]
        name: Option<String>,
        /// Its namespace [default: default]
        #[arg(long, short)]
        namespace: Option<String>,
    },
    /// Take no further step; a version that breaks an objective still goes back
    Pause(RolloutArgs),
    /// Go on after a pause, or begin again after a rollback
    Resume(RolloutArgs),
    /// Take the next step now, whatever was measured
    Promote(RolloutArgs),
    /// Give all requests back to the old version
    Abort(RolloutArgs),
}

/// Which rollout.
#[derive(Clone, Debug, Args)]
pub(crate) struct RolloutArgs {
    /// Its name
    #[arg(value_name = "[NAMESPACE/]NAME")]
    pub(crate) name: String,
    /// Its namespace [default: default]
    #[arg(long, short)]
    pub(crate) namespace: Option<String>,
}
