//! Keeps the node's drill counters in step with the catalog, and feeds them with heartbeats.

use mesh::{
    runtime::clock,
    traffic::{TrafficCallee, TrafficCaller},
};
use proto::{
    federation::v1::{DrillTrafficQuery, DrillTrafficReport},
    registry::v1::Heartbeat,
};

use super::NodeContext;
use crate::{
    measurements::counts::RequestTables,
    store::catalog::{CatalogState, WorkloadLease},
};

impl NodeContext {
    /// Call this before the heartbeat is added to the traffic history, from which a drill takes its baseline.
    pub(crate) fn record_drill_traffic(&self, lease: &WorkloadLease, state: &CatalogState, heartbeat: &Heartbeat) {
        let now = clock::now();
        if self.drill_traffic.is_refresh_due(now) {
            self.refresh_drills();
        }
        self.take_drill_baselines(&heartbeat.drills);
        self.drill_traffic.record(lease, state, heartbeat, now);
    }

    pub(crate) fn report_drill_traffic(&self, query: &DrillTrafficQuery) -> DrillTrafficReport {
        self.refresh_drills();
        self.take_drill_baselines(&[]);
        let report = self.drill_traffic.report(query, clock::now());
        self.metrics.drill_overflows.increment(report.is_truncated.into());
        report
    }

    fn refresh_drills(&self) {
        let (view, now) = (self.views.load(), self.now());
        let measured = view.measured_drills(now);
        let overrides = view.overrides(now).map(|it| (it.origin.clone(), it.id.to_string()));
        let effects = view.drill_effects(now);
        let effects = effects.map(|(id, _)| (id.region().clone(), id.name().to_owned()));
        let active = overrides.chain(effects).filter(|(_, id)| measured.contains(id));
        let dropped = self.drill_traffic.refresh(active.collect(), clock::now());
        self.metrics.drill_overflows.increment(dropped);
    }

    fn take_drill_baselines(&self, tags: &[String]) {
        self.drill_traffic.take_baselines(tags, clock::now(), |span| {
            let mut counts = RequestTables::default();
            // Clients in other regions are in the baselines of their own regions.
            let edges = self.traffic.counts_by_edge(span, None).1.into_iter();
            for (edge, mut stats) in edges.filter(|(edge, _)| matches!(edge.caller, TrafficCaller::Account(..))) {
                stats.take_failures(|reason| reason == "denied");
                let callee = TrafficCallee::new(edge.callee.service, "", &edge.callee.region);
                counts.add_traffic(&callee, &stats);
            }
            counts.traffic
        });
    }
}
