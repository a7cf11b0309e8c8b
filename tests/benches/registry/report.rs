//! The benchmark report as a table and as JSON: medians, ratios to etcd, and targets.

use std::{fmt, path::Path};

use bench::{compute_median, compute_quantile};
use serde::Serialize;

/// A bound that a result should meet.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) enum BenchTargetBound {
    /// A lower bound on the ratio to etcd, or on the value itself if there is no comparison.
    #[serde(rename = "at least")]
    AtLeast(f64),
    /// An upper bound on the ratio to etcd, or on the value itself if there is no comparison.
    #[serde(rename = "at most")]
    AtMost(f64),
}

/// The results for one metric.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct RegistryMetricRow {
    figure: String,
    unit: &'static str,
    /// The registry's median over all rounds.
    ours: f64,
    /// The median of etcd over all rounds, if it was measured.
    peer: Option<f64>,
    /// The median of the per-round ratios of the registry to etcd.
    ratio: Option<f64>,
    bar: BenchTargetBound,
    met: bool,
    rounds: usize,
    /// The minimum and maximum of the value that the target applies to.
    spread: [f64; 2],
}

/// All results of a benchmark run.
#[derive(Debug, Default)]
pub(crate) struct RegistryBenchReport {
    rows: Vec<RegistryMetricRow>,
}

impl RegistryBenchReport {
    /// Adds a metric measured on both the registry and etcd in each round.
    pub(crate) fn add_comparison(
        &mut self,
        figure: &str,
        unit: &'static str,
        rounds: &[(f64, f64)],
        bar: BenchTargetBound,
    ) {
        let ratios: Vec<f64> = rounds.iter().map(|(ours, peer)| ours / peer).collect();
        let ratio = compute_median(&ratios);
        self.push(RegistryMetricRow {
            figure: figure.to_owned(),
            unit,
            ours: compute_median(&rounds.iter().map(|round| round.0).collect::<Vec<_>>()),
            peer: Some(compute_median(&rounds.iter().map(|round| round.1).collect::<Vec<_>>())),
            ratio: Some(ratio),
            bar,
            met: bar.is_met(ratio),
            rounds: rounds.len(),
            spread: find_min_max(&ratios),
        });
    }

    /// Adds a metric measured on the registry only.
    pub(crate) fn add_registry_only_metric(
        &mut self,
        figure: &str,
        unit: &'static str,
        rounds: &[f64],
        bar: BenchTargetBound,
    ) {
        let ours = compute_median(rounds);
        self.push(RegistryMetricRow {
            figure: figure.to_owned(),
            unit,
            ours,
            peer: None,
            ratio: None,
            bar,
            met: bar.is_met(ours),
            rounds: rounds.len(),
            spread: find_min_max(rounds),
        });
    }

    fn push(&mut self, row: RegistryMetricRow) {
        println!("{row}");
        self.rows.push(row);
    }

    /// Writes the results as JSON.
    pub(crate) fn save(&self, path: &Path) -> anyhow::Result<()> {
        std::fs::write(path, serde_json::to_vec_pretty(&self.rows)?)?;
        println!("written to {}", path.display());
        Ok(())
    }
}

impl BenchTargetBound {
    fn is_met(self, figure: f64) -> bool {
        match self {
            Self::AtLeast(bar) => figure >= bar,
            Self::AtMost(bar) => figure <= bar,
        }
    }
}

impl fmt::Display for BenchTargetBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(bar) => write!(f, ">= {bar}"),
            Self::AtMost(bar) => write!(f, "<= {bar}"),
        }
    }
}

impl fmt::Display for RegistryMetricRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.2}"));
        write!(
            f,
            "{:<52} {:>12.2} {:>12} {:>7} {:>10} {:>5}  {} rounds, {:.2} to {:.2}",
            format!("{} ({})", self.figure, self.unit),
            self.ours,
            number(self.peer),
            number(self.ratio),
            self.bar.to_string(),
            if self.met { "met" } else { "MISS" },
            self.rounds,
            self.spread[0],
            self.spread[1],
        )
    }
}

impl fmt::Display for RegistryBenchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:<52} {:>12} {:>12} {:>7} {:>10} {:>5}",
            "figure", "isthmus", "etcd", "ratio", "bar", ""
        )?;
        self.rows.iter().try_for_each(|row| writeln!(f, "{row}"))
    }
}

fn find_min_max(values: &[f64]) -> [f64; 2] {
    [compute_quantile(values, 0.0), compute_quantile(values, 1.0)]
}
