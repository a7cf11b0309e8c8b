//! The benchmark report as a table and as JSON: medians, ratios to HAProxy and Envoy, targets, and reliability
//! warnings.

use std::{collections::BTreeMap, fmt, path::Path};

use bench::{compute_median, compute_quantile};
use serde::Serialize;

use crate::{contender::ProxyImplementation, load::BenchSample};

/// Variation in CPU time between rounds above which a result is flagged.
const VARIES_MAX: f64 = 0.15;
/// Below this CPU utilization, the load generator was the bottleneck and not the proxy.
const BUSY_MIN: f64 = 0.9;

/// Samples per proxy implementation, in round order.
pub(crate) type SamplesByProxy = BTreeMap<ProxyImplementation, Vec<BenchSample>>;

/// An upper bound that a result should meet.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PerformanceTarget {
    /// An upper bound on the value measured for Isthmus.
    Absolute(f64),
    /// A bound on the ratio of Isthmus to another proxy.
    RelativeTo(ProxyImplementation, f64),
}

#[derive(Clone, Debug, Serialize)]
struct TargetResult {
    over: Option<ProxyImplementation>,
    at_most: f64,
    is: f64,
    met: bool,
}

/// The per-round ratios of Isthmus to another proxy.
#[derive(Clone, Copy, Debug, Serialize)]
struct RatioStats {
    median: f64,
    lowest: f64,
    highest: f64,
}

impl RatioStats {
    fn from_rounds(ours: &[f64], theirs: &[f64]) -> Self {
        let each: Vec<_> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
        Self {
            median: compute_median(&each),
            lowest: compute_quantile(&each, 0.0),
            highest: compute_quantile(&each, 1.0),
        }
    }
}

/// The results for one metric.
#[derive(Clone, Debug, Serialize)]
struct MetricRow {
    figure: String,
    unit: &'static str,
    medians: BTreeMap<ProxyImplementation, f64>,
    /// Ratios of Isthmus to each other proxy.
    ratios: BTreeMap<ProxyImplementation, RatioStats>,
    bars: Vec<TargetResult>,
    rounds: BTreeMap<ProxyImplementation, Vec<f64>>,
    distrust: Vec<String>,
}

/// All results of a benchmark run.
#[derive(Debug, Default)]
pub(crate) struct DataPlaneReport {
    rows: Vec<MetricRow>,
}

impl DataPlaneReport {
    /// Adds a metric with one value per round, and prints it.
    pub(crate) fn add_metric(
        &mut self,
        figure: impl Into<String>,
        unit: &'static str,
        rounds: BTreeMap<ProxyImplementation, Vec<f64>>,
        bars: &[PerformanceTarget],
        distrust: Vec<String>,
    ) {
        let medians: BTreeMap<_, _> = rounds
            .iter()
            .map(|(who, values)| (*who, compute_median(values)))
            .collect();
        let ours = rounds.get(&ProxyImplementation::Isthmus).cloned().unwrap_or_default();
        let peers = rounds.iter().filter(|(who, _)| **who != ProxyImplementation::Isthmus);
        let ratios: BTreeMap<_, _> = peers
            .map(|(who, theirs)| (*who, RatioStats::from_rounds(&ours, theirs)))
            .collect();
        let evaluate = |bar: &PerformanceTarget| {
            let (over, at_most, is) = match *bar {
                PerformanceTarget::Absolute(at_most) => {
                    (None, at_most, medians.get(&ProxyImplementation::Isthmus).copied())
                }
                PerformanceTarget::RelativeTo(peer, at_most) => {
                    (Some(peer), at_most, ratios.get(&peer).map(|ratio| ratio.median))
                }
            };
            // Skip targets against a proxy that was not measured.
            is.map(|is| TargetResult {
                over,
                at_most,
                is,
                met: is <= at_most,
            })
        };
        let row = MetricRow {
            figure: figure.into(),
            unit,
            bars: bars.iter().filter_map(evaluate).collect(),
            medians,
            ratios,
            rounds,
            distrust,
        };
        println!("{row}");
        self.rows.push(row);
    }

    /// Adds the main metric, the proxies' CPU time per unit of work, and the same figure for the load generator and
    /// backend.
    pub(crate) fn add_cpu_time(&mut self, figure: &str, rounds: &SamplesByProxy, bars: &[PerformanceTarget]) {
        self.add_metric(
            figure,
            "us",
            extract_sample_values(rounds, |sample| sample.cpu_us),
            bars,
            list_reliability_warnings(rounds),
        );
        let harness = format!("{figure}, load generator and backend");
        self.add_metric(
            harness,
            "us",
            extract_sample_values(rounds, |sample| sample.load_cpu_us),
            &[],
            Vec::new(),
        );
    }

    /// Adds the ratio of the CPU times of two Isthmus configurations.
    pub(crate) fn add_cpu_ratio(&mut self, figure: &str, over: &SamplesByProxy, under: &SamplesByProxy, at_most: f64) {
        let [over_cpu, under_cpu] = [over, under].map(|rounds| extract_sample_values(rounds, |sample| sample.cpu_us));
        let each = over_cpu.iter().map(|(who, over)| {
            let under = under_cpu.get(who).into_iter().flatten();
            (*who, over.iter().zip(under).map(|(over, under)| over / under).collect())
        });
        let doubts = [over, under].into_iter().flat_map(list_reliability_warnings).collect();
        self.add_metric(
            figure,
            "times",
            each.collect(),
            &[PerformanceTarget::Absolute(at_most)],
            doubts,
        );
    }

    /// Adds the throughput in requests, tunnels or gigabytes per second.
    pub(crate) fn add_throughput(&mut self, figure: &str, unit: &'static str, rounds: &SamplesByProxy, factor: f64) {
        let idle = rounds.iter().filter_map(|(who, samples)| {
            let busy = compute_median(&samples.iter().map(|sample| sample.busy).collect::<Vec<_>>());
            (busy < BUSY_MIN).then(|| {
                format!(
                    "{who} used {:.0} % of its core: it was not the bottleneck",
                    busy * 100.0
                )
            })
        });
        let idle = idle.collect();
        self.add_metric(
            figure,
            unit,
            extract_sample_values(rounds, |sample| sample.rate * factor),
            &[],
            idle,
        );
    }

    /// Adds how often the proxies were woken per unit of work.
    pub(crate) fn add_wakeups(&mut self, figure: &str, rounds: &SamplesByProxy) {
        let wakeups = extract_sample_values(rounds, |sample| sample.wakeups);
        self.add_metric(figure, "each", wakeups, &[], Vec::new());
    }

    /// Adds the p50 and p99 latency.
    pub(crate) fn add_latencies(&mut self, name: impl Fn(&str) -> String, rounds: &SamplesByProxy) {
        for (what, of) in [
            ("p50", (|sample| sample.p50_us) as fn(&BenchSample) -> f64),
            ("p99", |sample| sample.p99_us),
        ] {
            self.add_metric(name(what), "us", extract_sample_values(rounds, of), &[], Vec::new());
        }
    }

    /// Writes the results as JSON.
    pub(crate) fn save(&self, path: &Path) -> anyhow::Result<()> {
        std::fs::write(path, serde_json::to_vec_pretty(&self.rows)?)?;
        println!("written to {}", path.display());
        Ok(())
    }
}

/// Extracts one value from each sample.
pub(crate) fn extract_sample_values(
    rounds: &SamplesByProxy,
    of: impl Fn(&BenchSample) -> f64,
) -> BTreeMap<ProxyImplementation, Vec<f64>> {
    let each = rounds.iter();
    each.map(|(who, samples)| (*who, samples.iter().map(&of).collect()))
        .collect()
}

/// Lists the reasons why the measured CPU times may be unreliable.
fn list_reliability_warnings(rounds: &SamplesByProxy) -> Vec<String> {
    let mut doubts = Vec::new();
    for (who, samples) in rounds {
        let cpu: Vec<_> = samples.iter().map(|sample| sample.cpu_us).collect();
        let varies = (compute_quantile(&cpu, 1.0) - compute_quantile(&cpu, 0.0)) / compute_median(&cpu);
        if varies > VARIES_MAX {
            doubts.push(format!("{who} varies by {:.0} % between rounds", varies * 100.0));
        }
        let disturbed = samples.iter().filter_map(|sample| sample.disturbance.as_ref());
        let worst = disturbed.clone().max_by(|one, other| one.cores.total_cmp(&other.cores));
        if let Some(worst) = worst {
            doubts.push(format!(
                "{who}: other processes interfered in {} of {} rounds, using up to {:.0} % of a core, mostly {}",
                disturbed.count(),
                samples.len(),
                worst.cores * 100.0,
                worst.by
            ));
        }
    }
    doubts
}

impl fmt::Display for MetricRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<66}", format!("{} ({})", self.figure, self.unit))?;
        for who in ProxyImplementation::ALL {
            match self.medians.get(&who) {
                Some(median) => write!(f, " {:>10}", format_number(*median))?,
                None => write!(f, " {:>10}", "-")?,
            }
        }
        for peer in [ProxyImplementation::Haproxy, ProxyImplementation::Envoy] {
            match self.ratios.get(&peer) {
                Some(ratio) => {
                    let spread = format!("{:.2} ({:.2}-{:.2})", ratio.median, ratio.lowest, ratio.highest);
                    write!(f, " {spread:>17}")?;
                }
                None => write!(f, " {:>17}", "-")?,
            }
        }
        for bar in &self.bars {
            let over = bar.over.map(|peer| format!("{peer} ")).unwrap_or_default();
            write!(
                f,
                "  {over}<= {}: {}",
                bar.at_most,
                if bar.met { "met" } else { "MISS" }
            )?;
        }
        self.distrust
            .iter()
            .try_for_each(|doubt| write!(f, "\n    distrust: {doubt}"))
    }
}

impl fmt::Display for DataPlaneReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [ours, haproxy, envoy] = ProxyImplementation::ALL;
        writeln!(
            f,
            "{:<66} {ours:>10} {haproxy:>10} {envoy:>10} {:>17} {:>17}  bars",
            "median of the rounds", "/haproxy", "/envoy"
        )?;
        self.rows.iter().try_for_each(|row| writeln!(f, "{row}"))
    }
}

/// Formats a number with about three significant digits.
fn format_number(value: f64) -> String {
    match value.abs() {
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_apply_to_median_ratio() {
        let mut report = DataPlaneReport::default();
        let rounds = [
            (ProxyImplementation::Isthmus, vec![10.0, 30.0, 20.0]),
            (ProxyImplementation::Haproxy, vec![10.0, 10.0, 40.0]),
        ];
        let bars = [
            PerformanceTarget::RelativeTo(ProxyImplementation::Haproxy, 1.0),
            PerformanceTarget::RelativeTo(ProxyImplementation::Envoy, 0.1),
            PerformanceTarget::Absolute(19.0),
        ];
        report.add_metric("figure", "us", rounds.into(), &bars, Vec::new());
        let row = &report.rows[0];
        let met: Vec<_> = row.bars.iter().map(|bar| (bar.is, bar.met)).collect();
        // Envoy has no samples here, so the target relative to it is skipped.
        assert_eq!(met, [(1.0, true), (20.0, false)]);
        let ratio = row.ratios[&ProxyImplementation::Haproxy];
        assert_eq!((ratio.lowest, ratio.highest), (0.5, 3.0));
    }
}
