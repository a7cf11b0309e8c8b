//! Formats the results of the WAN lab: the scoreboard as Markdown or JSON, and the details of one run.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{
    check::{Bar, Check},
    recording::{Recording, Sample, median},
    scenario::Scenario,
    topology::Region,
};

/// A request that the lab sends later than this shows that the machine is short of CPU.
const LAG_SECONDS_MAX: f64 = 0.1;
/// A run is invalid if more of its requests were sent late. Most bars allow the same percentage of failures.
const LATE_PERCENT_MAX: f64 = 1.0;

/// The value of each check in each run, by scenario and proxy.
#[derive(Debug, Default)]
pub struct Scoreboard {
    runs: BTreeMap<(&'static str, &'static str), Vec<Vec<f64>>>,
    /// How many runs were left out because the lab fell behind its schedule.
    invalid_runs: BTreeMap<(&'static str, &'static str), usize>,
}

impl Scoreboard {
    /// Adds a run. One without a recording misses all its checks. An invalid one is only counted.
    pub fn add(&mut self, scenario: &Scenario, proxy: &'static str, recording: Option<&Recording>) {
        if recording.and_then(invalid_reason).is_some() {
            *self.invalid_runs.entry((scenario.name, proxy)).or_default() += 1;
            return;
        }
        let measure = |check: &Check| recording.map_or(f64::NAN, |recording| check.measure(recording));
        let values: Vec<f64> = scenario.checks.iter().map(measure).collect();
        self.runs.entry((scenario.name, proxy)).or_default().push(values);
    }

    /// Whether every run of a scenario was valid and met every bar.
    #[must_use]
    pub fn passes(&self, scenario: &Scenario, proxy: &'static str) -> bool {
        let mut checks = scenario.checks.iter().enumerate();
        let meets_bars = checks.all(|(index, check)| {
            self.values(scenario, proxy, index)
                .iter()
                .all(|value| check.passes(*value))
        });
        meets_bars && self.count_invalid(scenario, proxy) == 0
    }

    #[must_use]
    pub fn to_markdown(&self, scenarios: &[Scenario], proxies: &[&'static str]) -> String {
        let mut text = "| scenario | measure | bar |".to_owned();
        for proxy in proxies {
            text += &format!(" {proxy}: worst | median |");
        }
        text += &format!("\n|---|---|---|{}\n", "--:|--:|".repeat(proxies.len()));
        for scenario in scenarios {
            let mut title = format!("`{}`: {}", scenario.name, scenario.summary);
            for (index, check) in scenario.checks.iter().enumerate() {
                text += &format!("| {} | {check} | {} |", std::mem::take(&mut title), check.bar);
                for &proxy in proxies {
                    text += &match worst_and_median(check, self.values(scenario, proxy, index)) {
                        Some([worst, median]) => format!(" {} | {} |", cell(check, worst), cell(check, median)),
                        None if self.count_invalid(scenario, proxy) > 0 => " invalid | invalid |".to_owned(),
                        None => " n/a | n/a |".to_owned(),
                    };
                }
                text.push('\n');
            }
        }
        if !self.invalid_runs.is_empty() {
            text += "\nInvalid runs, left out because the load generator fell behind its schedule:\n\n";
        }
        for ((scenario, proxy), count) in &self.invalid_runs {
            text += &format!("* `{scenario}`, {proxy}: {count}\n");
        }
        text
    }

    /// One object per scenario, check and proxy. A value that is missing or "never" is `null`.
    #[must_use]
    pub fn to_json(&self, scenarios: &[Scenario], proxies: &[&'static str]) -> Value {
        let mut rows = Vec::new();
        for scenario in scenarios {
            for (index, check) in scenario.checks.iter().enumerate() {
                for &proxy in proxies {
                    let values = self.values(scenario, proxy, index);
                    let invalid_runs = self.count_invalid(scenario, proxy);
                    let no_data = (invalid_runs > 0).then_some([f64::NAN; 2]);
                    if let Some([worst, median]) = worst_and_median(check, values.clone()).or(no_data) {
                        rows.push(json!({
                            "scenario": scenario.name, "proxy": proxy, "measure": check.to_string(),
                            "bar": check.bar.to_string(), "passes": check.passes(worst),
                            "worst": worst, "median": median, "runs": values, "invalid_runs": invalid_runs,
                        }));
                    }
                }
            }
        }
        Value::Array(rows)
    }

    fn count_invalid(&self, scenario: &Scenario, proxy: &'static str) -> usize {
        self.invalid_runs.get(&(scenario.name, proxy)).copied().unwrap_or(0)
    }

    fn values(&self, scenario: &Scenario, proxy: &'static str, check: usize) -> Vec<f64> {
        let runs = self.runs.get(&(scenario.name, proxy)).into_iter().flatten();
        runs.map(|run| run[check]).collect()
    }
}

fn worst_and_median(check: &Check, mut values: Vec<f64>) -> Option<[f64; 2]> {
    let badness = |value: f64| match check.bar {
        _ if value.is_nan() => f64::INFINITY,
        Bar::AtMost(_) => value,
        Bar::AtLeast(_) => -value,
    };
    values.sort_by(|one, other| badness(*one).total_cmp(&badness(*other)));
    Some([*values.last()?, values[values.len() / 2]])
}

fn cell(check: &Check, value: f64) -> String {
    if check.passes(value) {
        format_value(value)
    } else {
        format!("**{} ✗**", format_value(value))
    }
}

fn format_value(value: f64) -> String {
    if value.is_nan() {
        "no data".to_owned()
    } else if value.is_infinite() {
        "never".to_owned()
    } else {
        ((value * 100.0).round() / 100.0).to_string()
    }
}

/// One line for each check that the run missed: its value, who served the requests of its window, and why they failed.
#[must_use]
pub fn explain_misses(checks: &[Check], recording: &Recording) -> Vec<String> {
    let mut lines = Vec::new();
    for check in checks {
        let value = check.measure(recording);
        if !check.passes(value) {
            let samples = recording.samples(check.client, &check.window(recording));
            let [eu, us, ap] = count_successes(&samples);
            lines.push(format!(
                "{check}: {}, bar {}; {} sent, succeeded in eu {eu}, us {us}, ap {ap}; failures: [{}]",
                format_value(value),
                check.bar,
                samples.len(),
                list_failures(&samples)
            ));
        }
    }
    lines
}

/// Why the run's figures would describe the machine and not the proxy, or `None` for a valid run.
#[must_use]
pub fn invalid_reason(recording: &Recording) -> Option<String> {
    let samples = || recording.clients.iter().flatten();
    let late = samples().filter(|sample| sample.lag > LAG_SECONDS_MAX).count();
    let percent = 100.0 * late as f64 / samples().count() as f64;
    (percent > LATE_PERCENT_MAX).then(|| {
        let limit_ms = LAG_SECONDS_MAX * 1000.0;
        format!("the load generator sent {percent:.1} % of the requests more than {limit_ms:.0} ms late")
    })
}

/// A warning if the lab itself was short of CPU during the run.
#[must_use]
pub fn lag_warning(recording: &Recording) -> Option<String> {
    let samples = recording.clients.iter().flatten();
    let lag = samples.map(|sample| sample.lag).fold(0.0, f64::max);
    (lag > LAG_SECONDS_MAX).then(|| format!("the lab ran up to {:.0} ms late; try fewer --jobs", lag * 1000.0))
}

/// For each client and second: the requests sent in it, where they succeeded, and what the applications received. Ends with
/// the lab's own CPU use.
#[must_use]
pub fn timeline(recording: &Recording) -> String {
    let mut text = String::new();
    for client in 0..recording.clients.len() {
        text += &format!(
            "client {}      succeeded in                     received by\n",
            client + 1
        );
        text += "   s  sent    eu   us   ap  failed  p50 ms     eu   us   ap  failures\n";
        for second in recording.start as i32..recording.end as i32 {
            let window = f64::from(second)..f64::from(second + 1);
            let samples = recording.samples(client, &window);
            let [eu, us, ap] = count_successes(&samples);
            let [to_eu, to_us, to_ap] = Region::ALL.map(|region| recording.received(region, &window));
            let (sent, failed) = (samples.len(), samples.iter().filter(|sample| sample.failed()).count());
            let p50 = 1000.0 * median(samples.iter().map(|sample| sample.latency));
            text += &format!(
                "{second:4} {sent:5} {eu:5}{us:5}{ap:5} {failed:7} {p50:7.0}  {to_eu:5}{to_us:5}{to_ap:5}  {}\n",
                list_failures(&samples)
            );
        }
    }
    if let Some(cpu) = recording.lab_cpu {
        let requests: usize = recording.clients.iter().map(Vec::len).sum();
        text += &format!(
            "CPU of the lab itself: {:.1} % of a core, {:.0} µs per request\n",
            100.0 * cpu.as_secs_f64() / (recording.end - recording.start),
            1e6 * cpu.as_secs_f64() / requests as f64
        );
    }
    text
}

/// Every request of a run, as CSV.
#[must_use]
pub fn requests_csv(recording: &Recording) -> String {
    let mut text = "client,sent_s,latency_ms,is_get,session,replica,failure\n".to_owned();
    for (client, samples) in recording.clients.iter().enumerate() {
        for sample in samples {
            text += &format!(
                "{},{:.3},{:.1},{},{},{},\"{}\"\n",
                client + 1,
                sample.sent,
                sample.latency * 1000.0,
                sample.is_get,
                sample.session.map(|session| session.to_string()).unwrap_or_default(),
                sample.outcome.replica.map(|name| name.to_string()).unwrap_or_default(),
                sample.outcome.failure.as_deref().unwrap_or_default(),
            );
        }
    }
    text
}

fn count_successes(samples: &[&Sample]) -> [usize; 3] {
    Region::ALL.map(|region| {
        let succeeded = samples.iter().filter(|sample| !sample.failed());
        succeeded.filter(|sample| sample.region() == Some(region)).count()
    })
}

fn list_failures(samples: &[&Sample]) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for reason in samples.iter().filter_map(|sample| sample.outcome.failure.as_deref()) {
        *counts.entry(reason).or_default() += 1;
    }
    let entries: Vec<String> = counts
        .iter()
        .map(|(reason, count)| format!("{count} × {reason}"))
        .collect();
    entries.join(", ")
}

#[cfg(test)]
mod tests {
    use super::{
        super::{check::Metric, recording::Outcome},
        *,
    };

    /// 100 requests, of which the first `late` were sent a second late and failed.
    fn recording(late: u32) -> Recording {
        let sample = |index: u32| Sample {
            sent: f64::from(index) / 10.0,
            lag: if index < late { 1.0 } else { 0.0 },
            latency: 0.02,
            is_get: true,
            call: index.into(),
            executions: 1,
            session: None,
            outcome: Outcome {
                replica: None,
                failure: (index < late).then(|| Outcome::TIMEOUT.to_owned()),
            },
        };
        Recording {
            clients: vec![(0..100).map(sample).collect()],
            arrivals: Vec::new(),
            start: 0.0,
            end: 10.0,
            ..Recording::default()
        }
    }

    #[test]
    fn run_that_fell_behind_gives_no_figure_and_does_not_pass() {
        let scenarios = [Scenario::new("test", "", 10).check(Metric::FailedPercent.at_most(1.0))];
        let mut board = Scoreboard::default();
        board.add(&scenarios[0], "Isthmus", Some(&recording(50)));
        assert!(
            board
                .to_markdown(&scenarios, &["Isthmus"])
                .contains("| invalid | invalid |")
        );
        assert_eq!(board.to_json(&scenarios, &["Isthmus"])[0]["worst"], Value::Null);

        board.add(&scenarios[0], "Isthmus", Some(&recording(1)));
        let rows = board.to_json(&scenarios, &["Isthmus"]);
        assert_eq!((&rows[0]["runs"], &rows[0]["invalid_runs"]), (&json!([1.0]), &json!(1)));
        assert!(
            board
                .to_markdown(&scenarios, &["Isthmus"])
                .ends_with("* `test`, Isthmus: 1\n")
        );
        assert!(!board.passes(&scenarios[0], "Isthmus"));
    }
}
