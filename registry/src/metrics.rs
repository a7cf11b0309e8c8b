//! Node-level registry metrics. Raft, watch and federation define their own.

use std::sync::Arc;

use mesh::ops::MetricsRegistry;

/// Shared handle to the registry's metrics. Cheap to clone.
#[derive(Clone)]
pub struct RegistryMetrics {
    inner: Arc<RegistryMetricHandles>,
}

impl std::ops::Deref for RegistryMetrics {
    type Target = RegistryMetricHandles;
    fn deref(&self) -> &RegistryMetricHandles {
        &self.inner
    }
}

/// Declares a struct of metric handles, and its constructor, from a table of `field: kind(name, help, own labels)`.
macro_rules! metric_handles {
    (@type counter) => { ::metrics::Counter };
    (@type gauge) => { ::metrics::Gauge };
    (@type histogram) => { ::metrics::Histogram };
    ($vis:vis struct $name:ident { $($field:ident: $kind:ident($metric:expr, $help:expr $(, $label:expr)*),)* }) => {
        /// Metric handles. Their help texts describe them.
        #[derive(Debug)]
        $vis struct $name {
            $(pub(crate) $field: $crate::metrics::metric_handles!(@type $kind),)*
        }

        impl $name {
            /// Registers every metric with `labels`.
            pub(crate) fn new(metrics: &mesh::ops::MetricsRegistry, labels: &[(&'static str, &str)]) -> Self {
                Self { $($field: metrics.$kind($metric, $help, &[labels, &[$($label),*]].concat()),)* }
            }
        }
    };
}
pub(crate) use metric_handles;

metric_handles! {
    pub struct RegistryMetricHandles {
        services: gauge("isthmus_registry_services", "services in the catalog, imported ones included"),
        endpoints: gauge("isthmus_registry_endpoints", "endpoints in the catalog, imported ones included"),
        unverified: gauge("isthmus_registry_endpoints_unverified",
            "endpoints that mass-loss protection keeps in service"),
        peers: gauge("isthmus_registry_peers", "peer regions"),
        peers_connected: gauge("isthmus_registry_peers_connected", "peers with an open federation stream"),
        proxies_missing_policies: gauge("isthmus_registry_proxies_missing_policies",
            "proxies on this node whose release cannot enforce a policy that selects them"),
        leases_held: gauge("isthmus_registry_leases_held", "leases whose streams this node holds"),
        lapses: counter("isthmus_registry_lapses_total", "leases that expired on this node"),
        lapses_held_back: counter("isthmus_registry_lapses_held_back_total",
            "expired leases that mass-loss protection kept in service"),
        attached: counter("isthmus_registry_attached_total", "proxies and gateways registered"),
        attaches_refused: counter("isthmus_registry_attaches_refused_total", "registrations refused"),
        changes_delayed: counter("isthmus_registry_changes_delayed_total",
            "state changes delayed by limits.changes_per_caller"),
        attach: histogram("isthmus_registry_attach_seconds", "time to commit a registration"),
        issued_by_token: counter("isthmus_registry_certificates_issued_total",
            "certificates issued, by the caller's credentials", ("by", "token")),
        issued_by_svid: counter("isthmus_registry_certificates_issued_total",
            "certificates issued, by the caller's credentials", ("by", "svid")),
        issue_refused: counter("isthmus_registry_certificates_refused_total", "certificate requests refused"),
        admin_calls: counter("isthmus_registry_admin_calls_total", "admin API calls"),
        admin_refused: counter("isthmus_registry_admin_refused_total", "failed or refused admin API calls"),
        certificate_not_after: gauge("isthmus_registry_certificate_not_after_timestamp_seconds",
            "when this node's certificate expires, unix seconds"),
        authority_not_after: gauge("isthmus_registry_authority_not_after_timestamp_seconds",
            "when the region's issuing certificate expires, unix seconds"),
        gateways_ready: gauge("isthmus_registry_gateways_ready", "ready gateways of this region"),
        exports: gauge("isthmus_registry_exports", "services exported to peers"),
        drills: gauge("isthmus_registry_drills", "running drills of all regions"),
        evacuations: gauge("isthmus_registry_evacuations", "evacuations that hold until they are undone"),
        drills_succeeded: counter("isthmus_registry_drill_runs_total",
            "drills that got their verdict on this node, by outcome", ("outcome", "succeeded")),
        drills_failed: counter("isthmus_registry_drill_runs_total",
            "drills that got their verdict on this node, by outcome", ("outcome", "failed")),
        drills_inconclusive: counter("isthmus_registry_drill_runs_total",
            "drills that got their verdict on this node, by outcome", ("outcome", "inconclusive")),
        drills_interrupted: counter("isthmus_registry_drill_runs_total",
            "drills that got their verdict on this node, by outcome", ("outcome", "interrupted")),
        drills_skipped: counter("isthmus_registry_drill_runs_total",
            "drills that got their verdict on this node, by outcome", ("outcome", "skipped")),
        drill_overflows: counter("isthmus_registry_drill_overflow_total",
            "times that a drill's measurements were incomplete because a table was full"),
        drill_age: gauge("isthmus_registry_drill_age_seconds",
            "how long the oldest drill has been running, as seen by this node"),
        clock: gauge("isthmus_registry_clock_timestamp_seconds",
            "this node's wall clock, taken once a second; compare it with the time of the scrape"),
        subscriber_lag: gauge("isthmus_watch_subscriber_lag_seconds",
            "how long this node's slowest subscriber has not acknowledged an update; one to two seconds are normal"),
    }
}

impl RegistryMetrics {
    #[must_use]
    pub fn new(metrics: &MetricsRegistry) -> Self {
        let inner = Arc::new(RegistryMetricHandles::new(metrics, &[]));
        register_deprecated_metrics(metrics);
        Self { inner }
    }
}

/// Metrics of the quota leases of release 0.1.0. Dashboards and alerts that were written for it still find them.
fn register_deprecated_metrics(metrics: &MetricsRegistry) {
    const HELP: &str = "deprecated, always 0: quotas are no longer leased";
    for name in [
        "isthmus_quota_confirmed_total",
        "isthmus_quota_growth_denied_total",
        "isthmus_quota_leases_ended_total",
        "isthmus_quota_leases_settled_total",
        "isthmus_quota_terms_total",
        "isthmus_quota_unconfirmed_total",
    ] {
        metrics.counter(name, HELP, &[]).absolute(0);
    }
    metrics.gauge("isthmus_quota_exposed_ratio_max", HELP, &[]).set(0.0);
}
