//! Runs `isthmus demo-load` in a pod.

use std::time::Duration;

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;

use super::{
    cluster::KindCluster,
    command::{RunningCommand, retry},
    load_report::LoadReport,
    namespace::{EFFECT_TIMEOUT, LabNamespace},
};

/// The duration of a load that lasts as long as its story. Killing kubectl does not end it, so the story deletes the
/// client's pod.
pub(super) const UNTIL_POD_ENDS: u64 = 1800;

/// A Deployment whose pod sends requests.
#[derive(Clone)]
pub(super) struct LoadClient {
    pub(super) namespace: LabNamespace,
    pub(super) deployment: &'static str,
}

impl KindCluster {
    /// The shop's client with a sidecar.
    pub(super) fn web(&self) -> LoadClient {
        LoadClient {
            namespace: self.shop(),
            deployment: "web",
        }
    }

    /// The client without a sidecar.
    pub(super) fn plain_caller(&self) -> LoadClient {
        LoadClient {
            namespace: self.namespace("old"),
            deployment: "caller",
        }
    }
}

impl LoadClient {
    /// Starts to send `rate` requests per second to `target`, a URL without its scheme. Returns once they flow.
    pub(super) fn start(&self, target: &str, rate: u32, seconds: u64) -> CliResult<RunningLoad> {
        let path = if target.contains('/') { "" } else { "/" };
        let load = format!("/usr/bin/isthmus demo-load http://{target}{path} --rate {rate} --duration {seconds}s");
        let command = self.namespace.exec(&format!("deployment/{}", self.deployment), &load);
        let mut load = RunningLoad {
            command: command.timeout(Duration::from_secs(seconds) + EFFECT_TIMEOUT).spawn()?,
            taken_lines: 0,
        };
        load.wait_for_interval(1)?;
        Ok(load)
    }

    pub(super) fn call(&self, target: &str, rate: u32, seconds: u64) -> CliResult<LoadReport> {
        self.start(target, rate, seconds)?.finish()
    }

    /// Repeats a short load until `is_expected` accepts its outcome.
    pub(super) fn wait_for(&self, target: &str, is_expected: impl Fn(&LoadReport) -> bool) -> CliResult {
        retry(EFFECT_TIMEOUT, || {
            let report = self.call(target, 20, 1)?;
            let client = format!("{} in {}", self.deployment, self.namespace.cluster);
            match is_expected(&report) {
                true => Ok(()),
                false => Err(CliError::failed(format!(
                    "unexpected result when {client} calls {target}: {report}"
                ))),
            }
        })
    }

    /// Ends the loads that run [`UNTIL_POD_ENDS`].
    pub(super) fn replace_pod(&self) -> CliResult {
        self.namespace.replace_pods(self.deployment)
    }
}

/// A load in the background.
pub(super) struct RunningLoad {
    command: RunningCommand,
    /// How many lines earlier reports have covered.
    taken_lines: usize,
}

impl RunningLoad {
    /// Waits for the end of the load.
    pub(super) fn finish(mut self) -> CliResult<LoadReport> {
        self.command.wait()?;
        Ok(self.peek())
    }

    /// The requests that have completed since the last [`Self::take_report`].
    pub(super) fn peek(&self) -> LoadReport {
        let lines = self.command.lines();
        LoadReport::parse(lines.iter().skip(self.taken_lines).map(|line| line.text.as_str()))
    }

    /// Waits for the requests that were sent until now, and reports those since the last call. The load continues.
    pub(super) fn take_report(&mut self) -> CliResult<LoadReport> {
        let now_ms = clock::wall().0;
        self.wait_for_interval(now_ms)?;
        let lines = self.command.lines().split_off(self.taken_lines);
        self.taken_lines += lines.len();
        let report = LoadReport::parse(lines.iter().map(|line| line.text.as_str()));
        match report.end_ms() >= now_ms {
            true => Ok(report),
            false => Err(self.command.error("ended before its story")),
        }
    }

    /// Waits until the output reaches `at_ms` or the load has ended.
    fn wait_for_interval(&mut self, at_ms: i64) -> CliResult {
        let has_exited = retry(EFFECT_TIMEOUT, || {
            let has_exited = self.command.has_exited()?;
            match has_exited || self.peek().end_ms() >= at_ms {
                true => Ok(has_exited),
                false => Err(self.command.error("reports no requests")),
            }
        })?;
        if has_exited {
            self.command.wait()?;
        }
        Ok(())
    }
}
