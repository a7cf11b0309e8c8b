//! Counts attempts by service and locality tier. The counters are outside the metrics registry, where they would take
//! over 2 KB for each service.

use std::{
    collections::BTreeMap,
    fmt::Write,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use http::StatusCode;
use mesh::{
    model::{RegionId, ServiceName},
    ops::MetricsRegistry,
    route::TierKey,
};
use parking_lot::Mutex;

const CODES: [&str; 6] = ["failed", "1xx", "2xx", "3xx", "4xx", "5xx"];

/// The attempts at one service in one locality tier, for each of [`CODES`].
#[derive(Default)]
pub(crate) struct LocalityTierMetrics([AtomicU64; CODES.len()]);

impl LocalityTierMetrics {
    pub(crate) fn count_response(&self, status: StatusCode) {
        self.0[usize::from(status.as_u16() / 100).clamp(1, 5)].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an attempt that got no response.
    pub(crate) fn count_failure(&self) {
        self.0[0].fetch_add(1, Ordering::Relaxed);
    }
}

type TierLabels = (ServiceName, RegionId, &'static str);

/// Locked when a route is built, not per request.
pub(crate) struct TierMetricsTable(Mutex<BTreeMap<TierLabels, Arc<LocalityTierMetrics>>>);

impl TierMetricsTable {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Arc<Self> {
        let table = Arc::new(Self(Mutex::default()));
        let rendered = Arc::clone(&table);
        metrics.add_renderer(move |text| rendered.render(text));
        table
    }

    pub(crate) fn get(&self, service: &ServiceName, region: &RegionId, tier: &TierKey) -> Arc<LocalityTierMetrics> {
        let tier = match tier {
            TierKey::Zone => "zone",
            TierKey::Region => "region",
            TierKey::Peer(_) => "peer",
        };
        Arc::clone(
            self.0
                .lock()
                .entry((service.clone(), region.clone(), tier))
                .or_default(),
        )
    }

    fn render(&self, text: &mut String) {
        let name = "isthmus_outbound_requests_total";
        let help = "attempts by service, region and tier of the endpoint, and status class";
        let all = self.0.lock().clone();
        if !all.is_empty() {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        }
        for ((service, region, tier), counts) in all {
            let labels = format!(r#"service="{service}",region="{region}",tier="{tier}""#);
            for (code, count) in CODES.iter().zip(&counts.0) {
                let count = count.load(Ordering::Relaxed);
                let _ = writeln!(text, "{name}{{{labels},code=\"{code}\"}} {count}");
            }
        }
    }
}
