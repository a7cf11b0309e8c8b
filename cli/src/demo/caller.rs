//! `isthmus demo-load`: sends requests to a service and prints statistics at short intervals. Cluster tests parse this
//! output.

use std::time::Duration;

use lab::{load::LoadGenerator, tally::LoadStats};
use mesh::runtime::{Shutdown, TaskSupervisor, clock};

use super::REQUEST_TIMEOUT;
use crate::{
    args::DemoLoadArgs,
    failure::{CliError, CliExitCode, CliResult},
    render::print_stdout,
};

/// The reporting interval.
const STEP: Duration = Duration::from_millis(100);

/// Sends requests until the duration elapses or shutdown starts.
pub(crate) async fn run(args: &DemoLoadArgs, stop: Shutdown) -> CliResult {
    let rest = args.url.strip_prefix("http://").unwrap_or(&args.url);
    let host = rest.split('/').next().unwrap_or(rest);
    let port = if host.contains(':') { "" } else { ":80" };
    let target = format!("{host}{port}");
    let found = tokio::net::lookup_host(&target).await.map(|mut found| found.next());
    let unknown =
        |error: anyhow::Error| CliError::new(CliExitCode::NotFound, error).context(format!("cannot resolve {host}"));
    let address = found.map_err(|error| unknown(error.into()))?;
    let load = LoadGenerator {
        proxy: address.ok_or_else(|| unknown(anyhow::anyhow!("it has no address")))?,
        url: args.url.as_str().into(),
        rate: args.rate,
        patience: REQUEST_TIMEOUT,
    };
    let calling = stop.child();
    let tally = load.start(&TaskSupervisor::new(calling.clone()), &calling);
    let (begun, began) = (clock::now(), clock::wall());
    let steps = args.duration.as_millis() / STEP.as_millis();
    let mut tick = tokio::time::interval(STEP);
    // A request counts toward the reporting interval in which it was scheduled. An interval is printed once all its
    // requests have started, however late, and have ended or timed out.
    for step in 0..u32::try_from(steps).unwrap_or(u32::MAX) {
        let until = begun + STEP * (step + 1);
        let has_pending = || tally.window(until - STEP, until).waiting > 0;
        while !tally.has_started_all(until) || (has_pending() && clock::now() < until + REQUEST_TIMEOUT) {
            if stop.run_until_triggered(tick.tick()).await.is_none() {
                return Ok(());
            }
        }
        let figures = tally.window(until - STEP, until);
        print_stdout(&format_interval_stats(began.plus(STEP * step).0, &figures))?;
    }
    calling.trigger();
    Ok(())
}

/// Formats one reporting interval: `1798000000000 requests=50 failed=1 slowest_ms=12 eu=49`, followed by `refused=N`
/// for rate-limited requests and one error message, if any.
fn format_interval_stats(at_ms: i64, figures: &LoadStats) -> String {
    let (requests, failed) = (figures.requests, figures.failed + figures.waiting);
    let slowest = figures.slowest().as_millis();
    let mut line = format!("{at_ms} requests={requests} failed={failed} slowest_ms={slowest}");
    for (region, count) in &figures.served {
        line += &format!(" {region}={count}");
    }
    if figures.refused > 0 {
        line += &format!(" refused={}", figures.refused);
    }
    if let Some(failure) = &figures.failure {
        line += &format!(" ({})", failure.replace('\n', "; "));
    }
    line
}
