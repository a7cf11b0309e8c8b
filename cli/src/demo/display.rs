//! The demo's progress output: live bars on a terminal, plain lines otherwise.

use std::{io::IsTerminal, time::Duration};

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use lab::tally::{LoadStats, RequestRecorder};
use mesh::runtime::{Shutdown, clock};
use tokio::time::Instant;

use crate::render::{join_items, print_stderr, print_stdout};

const REFRESH: Duration = Duration::from_millis(250);
/// Interval between status lines when the output cannot be redrawn.
const STATUS_LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The window that the displayed statistics cover.
const WINDOW: Duration = Duration::from_secs(1);

/// Where and how the demo prints its progress.
#[derive(Clone)]
pub(crate) enum DemoDisplay {
    /// Text lines and live progress bars on a terminal.
    Live(ProgressBars),
    /// Lines on standard output.
    Plain,
    /// Lines on standard error, because standard output carries JSON.
    Stderr,
}

#[derive(Clone)]
pub(crate) struct ProgressBars {
    all: MultiProgress,
    scenario: ProgressBar,
    regions: Vec<(String, ProgressBar)>,
    figures: ProgressBar,
}

impl DemoDisplay {
    pub(crate) fn new(plain: bool, json: bool, regions: &[String]) -> Self {
        if json {
            return Self::Stderr;
        }
        if plain || !std::io::stdout().is_terminal() {
            return Self::Plain;
        }
        let all = MultiProgress::with_draw_target(ProgressDrawTarget::stdout());
        let line = |length, template: &str| {
            let bar = all.add(ProgressBar::new(length));
            if let Ok(style) = ProgressStyle::with_template(template) {
                bar.set_style(style);
            }
            bar
        };
        let scenario = line(0, "\n{spinner:.cyan} {msg:.bold}");
        scenario.enable_steady_tick(Duration::from_millis(120));
        let regions = regions.iter().map(|region| {
            let bar = line(100, "    {prefix:4} {bar:40.green/dim} {msg}");
            bar.set_prefix(region.clone());
            (region.clone(), bar)
        });
        let regions = regions.collect();
        let figures = line(0, "    {msg}");
        Self::Live(ProgressBars {
            all,
            scenario,
            regions,
            figures,
        })
    }

    /// Prints one line of progress.
    pub(crate) fn print_line(&self, text: &str) {
        match self {
            // Ignore output errors; the final report repeats the results.
            Self::Live(live) => drop(live.all.println(text)),
            Self::Plain => drop(print_stdout(text)),
            Self::Stderr => print_stderr(text),
        }
    }

    /// Prints the heading of the current scenario.
    pub(crate) fn begin_scenario(&self, name: &str, text: &str) {
        self.print_line(&format!("\n{name}: {text}"));
        if let Self::Live(live) = self {
            live.scenario.set_message(format!("{name}: {text}"));
        }
    }

    /// Shows load statistics until `stop` is triggered.
    pub(crate) async fn show_load_stats(self, tally: RequestRecorder, regions: Vec<String>, stop: Shutdown) {
        let mut tick = tokio::time::interval(REFRESH);
        let mut line = clock::now();
        while stop.run_until_triggered(tick.tick()).await.is_some() {
            let now = clock::now();
            let figures = tally.window(now - WINDOW, now);
            match &self {
                Self::Live(live) => live.show(&figures, &tally, now),
                Self::Plain | Self::Stderr if line.elapsed() >= STATUS_LINE_INTERVAL => {
                    line = now;
                    let share = |region: &String| format!("{region} {:.0}%", figures.share(region));
                    let shares = join_items(regions.iter().map(share), "  ");
                    self.print_line(&format!("  {shares}  {}", format_summary(&figures)));
                }
                Self::Plain | Self::Stderr => {}
            }
        }
    }

    /// Clears the progress bars and leaves the printed lines.
    pub(crate) fn finish(&self) {
        if let Self::Live(live) = self {
            live.scenario.finish_and_clear();
            live.figures.finish_and_clear();
            for (_, bar) in &live.regions {
                bar.finish_and_clear();
            }
        }
    }
}

impl ProgressBars {
    fn show(&self, figures: &LoadStats, tally: &RequestRecorder, now: Instant) {
        for (region, bar) in &self.regions {
            let share = figures.share(region);
            bar.set_position(share.round() as u64);
            bar.set_message(format!("{share:.0}%"));
        }
        let LoadStats { requests, failed, .. } = tally.total(now);
        let summary = format_summary(figures);
        let text = format!("{summary}   in all: {requests} requests, {failed} failed");
        self.figures.set_message(text);
    }
}

/// Formats the rate, success rate and latency on one line.
fn format_summary(figures: &LoadStats) -> String {
    let waiting = match figures.waiting {
        // Mention pending requests only if there are many, since a few are always in flight.
        few if few * 10 < figures.requests => String::new(),
        many => format!("  {many} awaiting a response"),
    };
    let (rate, success) = (figures.requests, figures.success());
    let [p50, p99] = [0.5, 0.99].map(|quantile| figures.latency(quantile).as_secs_f64() * 1e3);
    format!("{rate} req/s  success {success:.1}%  p50 {p50:.1}ms  p99 {p99:.1}ms{waiting}")
}
