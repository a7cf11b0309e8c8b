//! Prometheus metrics without a global recorder, so that tests can run several daemons in one process.
//!
//! Create handles once and keep them: updating a handle is much cheaper than looking it up by label.

use std::{sync::Arc, time::Duration};

use metrics::{Counter, Gauge, Histogram, Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use parking_lot::Mutex;

/// Bucket bounds of all duration histograms, in seconds, from a local call to a typical client timeout.
const SECONDS_BUCKETS: [f64; 14] = [
    0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0,
];
/// How often buffered histogram samples are moved into buckets.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
const METADATA: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

/// Shared handle to a daemon's metrics registry.
#[derive(Clone)]
pub struct MetricsRegistry {
    recorder: Arc<PrometheusRecorder>,
    handle: PrometheusHandle,
    /// Callbacks that append further metrics on each scrape.
    renderers: Arc<Mutex<Vec<Box<MetricsRenderer>>>>,
}

/// A callback that appends metrics kept outside the metrics registry, in the Prometheus text format.
type MetricsRenderer = dyn Fn(&mut String) + Send + Sync;

impl Default for MetricsRegistry {
    fn default() -> Self {
        let builder =
            PrometheusBuilder::new().set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &SECONDS_BUCKETS);
        // The builder fails only for an empty bucket list.
        let recorder = builder.unwrap_or_else(|_| PrometheusBuilder::new()).build_recorder();
        Self {
            handle: recorder.handle(),
            recorder: Arc::new(recorder),
            renderers: Arc::default(),
        }
    }
}

impl MetricsRegistry {
    /// Registers a counter. By convention, its name ends in `_total`.
    pub fn counter(&self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)]) -> Counter {
        self.recorder.describe_counter(name.into(), None, help.into());
        self.recorder
            .register_counter(&build_metric_key(name, labels), &METADATA)
    }

    /// Registers a gauge.
    pub fn gauge(&self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)]) -> Gauge {
        self.recorder.describe_gauge(name.into(), None, help.into());
        self.recorder.register_gauge(&build_metric_key(name, labels), &METADATA)
    }

    /// Registers a duration histogram. Its name must end in `_seconds`.
    pub fn histogram(&self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)]) -> Histogram {
        self.recorder.describe_histogram(name.into(), None, help.into());
        self.recorder
            .register_histogram(&build_metric_key(name, labels), &METADATA)
    }

    /// Renders all metrics in the Prometheus text format.
    #[must_use]
    pub fn render(&self) -> String {
        let mut text = self.handle.render();
        for render in self.renderers.lock().iter() {
            render(&mut text);
        }
        text
    }

    /// Adds a callback that renders metrics kept outside this registry. For request paths that cannot afford a registry
    /// lookup or a buffered sample per value.
    pub fn add_renderer(&self, render: impl Fn(&mut String) + Send + Sync + 'static) {
        self.renderers.lock().push(Box::new(render));
    }

    /// Adds the CPU, memory and file descriptor metrics of the process. Call it on one registry per daemon.
    pub fn add_process_metrics(&self) {
        self.add_renderer(super::process_metrics::render_process_metrics);
    }

    /// Moves histogram samples into their buckets until dropped. Run it as a task, else samples pile up.
    pub async fn run_upkeep(self) {
        let mut tick = tokio::time::interval(UPKEEP_INTERVAL);
        loop {
            tick.tick().await;
            self.handle.run_upkeep();
        }
    }
}

fn build_metric_key(name: &'static str, labels: &[(&'static str, &str)]) -> Key {
    let labels = labels.iter().map(|(key, value)| Label::new(*key, (*value).to_owned()));
    Key::from_parts(name, labels.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_daemons_in_one_process_do_not_share_metrics() {
        let (one, other) = (MetricsRegistry::default(), MetricsRegistry::default());
        one.counter("isthmus_test_total", "a test", &[("kind", "a")])
            .increment(3);
        assert!(
            one.render().contains("isthmus_test_total{kind=\"a\"} 3"),
            "{}",
            one.render()
        );
        assert!(!other.render().contains("isthmus_test_total"));
    }
}
