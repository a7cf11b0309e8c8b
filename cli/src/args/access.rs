//! The command line for questions about access.

use std::{path::PathBuf, time::Duration};

use clap::Subcommand;

/// `isthmus access …`
#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// Each service: how callers come in, who may call it and by which rule, exceptions, and where it is exported
    Report {
        /// Write it as one page for a browser, too
        #[arg(long, value_name = "FILE")]
        html: Option<PathBuf>,
        /// How far back calls are counted; at most a week
        #[arg(long, value_name = "DURATION", value_parser = super::duration, default_value = "7d")]
        last: Duration,
    },
    /// Check what policies in files would say to given calls, without a registry. Ends with 1 when one says something else
    Test {
        /// Files with tests; docs/operating/access.md shows one
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}
