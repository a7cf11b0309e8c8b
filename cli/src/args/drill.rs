//! Arguments of `isthmus drill` and `isthmus evacuate`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand, builder::NonEmptyStringValueParser, value_parser};

use super::what_if::ScopeArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum DrillCommand {
    #[command(flatten)]
    Start(Box<DrillKind>),
    /// List the running drills and evacuations of all regions
    List,
    /// Follow a running drill, and print its report. Ctrl-C does not end the drill
    Watch {
        /// The drill's ID in `isthmus drill list`
        id: String,
    },
    /// End a drill now
    End {
        /// The drill's ID in `isthmus drill list`
        id: String,
    },
    /// Print a drill's report. Exits with 0 only if the drill succeeded
    Report {
        /// The drill's ID in `isthmus drill history` [default: the latest]
        id: Option<String>,
        /// Also write the report, with charts, to this self-contained HTML file
        #[arg(long, value_name = "FILE")]
        html: Option<PathBuf>,
    },
    /// List this region's earlier drills, and when it was last proven
    History,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DrillKind {
    /// Shift traffic away from a region, or from one of its clusters, zones or services
    Evacuate {
        #[command(flatten)]
        scope: ScopeArgs,
        /// Share of the traffic to move
        #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=100))]
        percent: u32,
        /// Ascending shares to move, each for an equal part of the time, such as 10,50,100
        #[arg(long, value_name = "PERCENT,…", value_delimiter = ',', conflicts_with = "percent")]
        #[arg(value_parser = value_parser!(u32).range(1..=100))]
        steps: Vec<u32>,
        /// Also close long-lived streams and TCP connections to the evacuated endpoints
        #[arg(long)]
        drain: bool,
        /// A shell command that moves the database's primary, run once when the drill starts. The test after -- measures the time without service
        #[arg(long, value_name = "SHELL COMMAND", requires = "command", conflicts_with_all = ["percent", "steps"])]
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        promote: Option<String>,
        /// End the drill unless the promotion has exited and the test passes again within this time
        #[arg(long, value_name = "DURATION", value_parser = super::parse_duration)]
        #[arg(default_value = "30s", requires = "promote")]
        max_pause: Duration,
        #[command(flatten)]
        options: DrillOptions,
    },
    /// Disconnect this region's registry from a peer's
    CutLink {
        /// The peer region
        peer: String,
        /// Also stop requests between the two regions
        #[arg(long)]
        data: bool,
        #[command(flatten)]
        options: DrillOptions,
    },
    /// Take one of this region's gateways out of use
    Gateway {
        /// The gateway's ID in `isthmus status`, or the `workload.id` of an ingress or egress gateway
        id: String,
        /// Also close the open connections through it
        #[arg(long)]
        drain: bool,
        #[command(flatten)]
        options: DrillOptions,
    },
    /// Add latency or errors to a service's endpoints in this region
    #[command(group = ArgGroup::new("injected").args(["delay", "errors"]).required(true).multiple(true))]
    Fault {
        /// <name>.<namespace>
        service: String,
        /// Delay each request by this long
        #[arg(long, value_name = "DURATION", value_parser = super::parse_duration)]
        delay: Option<Duration>,
        /// Fail this share of the requests
        #[arg(long, value_name = "PERCENT", value_parser = value_parser!(u32).range(1..=100))]
        errors: Option<u32>,
        /// The HTTP status of the failed requests, 500 to 599 [default: 500]
        #[arg(long, value_name = "N", requires = "errors")]
        status: Option<u32>,
        #[command(flatten)]
        options: DrillOptions,
    },
}

/// The options of all kinds of drill.
#[derive(Debug, Args)]
pub(crate) struct DrillOptions {
    /// How long the drill lasts
    #[arg(long = "for", value_name = "DURATION", value_parser = super::parse_duration, default_value = "60s")]
    pub(crate) hold: Duration,
    /// Only show the prediction, and fail if the drill would be rejected
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Start even if requests are predicted to fail, or could not move
    #[arg(long)]
    pub(crate) force: bool,
    /// Print the drill's ID and exit. Otherwise the drill ends with this command, even if it is killed
    #[arg(long)]
    pub(crate) detach: bool,
    /// The reason, shown in `isthmus drill list` and the report
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// End the drill if any service's success rate falls below this, instead of 99. ServiceLevelObjectives are enforced without a flag
    #[arg(long, value_name = "PERCENT", value_parser = parse_percentage)]
    pub(crate) min_success: Option<f64>,
    /// End the drill if any service's p99 latency exceeds this
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration)]
    pub(crate) max_p99: Option<Duration>,
    /// Never end the drill early because of failures or latency
    #[arg(long, conflicts_with_all = ["min_success", "max_p99"])]
    pub(crate) no_guards: bool,
    /// Your own test or load. It starts 5 s before the drill and is repeated until the end. If it fails, so does the drill
    #[arg(last = true, conflicts_with_all = ["detach", "no_guards"])]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct EvacuateArgs {
    /// The region to evacuate: this one or a peer. With --undo, needed only if several are evacuated
    #[arg(required_unless_present = "undo")]
    pub(crate) region: Option<String>,
    /// The reason, shown in `isthmus drill list`
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// Evacuate even if requests are predicted to fail, or could not move
    #[arg(long)]
    pub(crate) force: bool,
    /// End the evacuation, so that traffic returns
    #[arg(long, conflicts_with_all = ["reason", "force"])]
    pub(crate) undo: bool,
}

/// Parses a percentage. Accepts only 1 to 100, so that 0.99 is not mistaken for 99 %.
pub(crate) fn parse_percentage(text: &str) -> Result<f64, String> {
    let percent = text.trim_end_matches('%').parse().ok();
    percent
        .filter(|percent| (1.0..=100.0).contains(percent))
        .ok_or_else(|| "not a percentage from 1 to 100; write for example 99.5".to_owned())
}
