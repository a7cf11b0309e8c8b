//! Arguments of `isthmus access`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use super::GlobalOptions;

#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// For each service, show its mTLS mode, allowed callers and rules, exceptions, and exports
    ///
    /// Also lists guardrails and personal data. To compare regions: isthmus --in eu access report --also-in us,ap
    Report {
        /// Also write the report as an HTML page
        #[arg(long, value_name = "FILE")]
        html: Option<PathBuf>,
        /// Time window for counting calls; at most a week
        #[arg(long, value_name = "DURATION", value_parser = super::parse_duration, default_value = "7d")]
        last: Duration,
        #[command(flatten)]
        others: OtherRegionArgs,
    },
    /// Test policy files against expected verdicts, without a registry. Exits with 1 on a mismatch
    Test {
        /// Test files; see docs/guides/access.md for an example
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct OtherRegionArgs {
    /// Also include these regions of this machine
    #[arg(long, value_name = "REGION", value_delimiter = ',')]
    also_in: Vec<String>,
    /// Like --also-in, for kubectl contexts
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    also_context: Vec<String>,
    /// Like --also-in, for the region of an operator's credentials; repeatable
    #[arg(long, value_name = "DIR")]
    also_credentials: Vec<PathBuf>,
}

impl OtherRegionArgs {
    /// Returns the connection options of each region, with the flag that selects it.
    pub(crate) fn list_options(&self, global: &GlobalOptions) -> Vec<(String, GlobalOptions)> {
        let select = |region: Option<&String>, context: Option<&String>, dir: Option<&PathBuf>| GlobalOptions {
            region: region.cloned(),
            context: context.cloned(),
            credentials: dir.unwrap_or(&global.credentials).clone(),
            registry: Vec::new(),
            ..global.clone()
        };
        let mut all = Vec::new();
        for region in &self.also_in {
            all.push((format!("--also-in {region}"), select(Some(region), None, None)));
        }
        for context in &self.also_context {
            all.push((format!("--also-context {context}"), select(None, Some(context), None)));
        }
        for dir in &self.also_credentials {
            all.push((
                format!("--also-credentials {}", dir.display()),
                select(None, None, Some(dir)),
            ));
        }
        all
    }
}
