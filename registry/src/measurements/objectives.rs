//! Tracks `ServiceLevelObjective`s from the traffic of this node's proxies. Counts are saved to disk, so long windows
//! survive restarts. Region-wide results are gathered by querying all nodes.

mod record;

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use mesh::{
    health::is_hanging,
    identity::write_private_file,
    model::{ObjectId, Timestamp, View},
    ops::{MetricsRegistry, format_error_chain},
    rules::{SloSpec, SloTarget, Spec},
    traffic::{
        RequestStats,
        budget::{BURN_WINDOWS, BudgetWindow},
    },
};
use parking_lot::Mutex;
use proto::admin::v1 as pb;
use tracing::warn;

use self::record::SloHistory;
use super::traffic::{HEALTH_WINDOW, TrafficStore};

/// Name of the SLO history file in the node's data directory.
const FILE: &str = "objectives.json";
const DAY: Duration = Duration::from_secs(86_400);

/// This node's request history for each SLO target, keyed by object name and latency limit.
#[derive(Default)]
pub(crate) struct SloTracker {
    /// This lock is never held across an await.
    records: Mutex<BTreeMap<String, SloHistory>>,
}

/// The storage key of an SLO target. Changing the percentage keeps its history; changing the latency limit does not.
fn slo_history_key(id: &ObjectId, objective: &SloSpec, target: &SloTarget) -> String {
    let (service, limit) = (&objective.service, latency_limit_ms(target));
    format!("{}/{} {service} {limit}", id.namespace(), id.name())
}

fn latency_limit_ms(target: &SloTarget) -> u64 {
    target.limit.map_or(0, |limit| limit.as_millis() as u64)
}

/// All SLO targets defined in this region. Cheap, because the view has already parsed its objects.
fn local_slo_targets(view: &View) -> Vec<(ObjectId, Arc<SloSpec>, SloTarget)> {
    let mut targets = Vec::new();
    for parsed in view.objects() {
        let id = &parsed.object.id;
        if let Spec::Objective(objective) = &parsed.rule
            && Some(id.region()) == view.region()
        {
            let each = objective.promises.iter();
            targets.extend(each.map(|target| (id.clone(), Arc::clone(objective), *target)));
        }
    }
    targets
}

/// The waiting requests among the `latest` that miss a target. A few slow ones count only once they have ended.
fn count_waiting_misses(latest: &RequestStats, limit: Option<Duration>) -> u64 {
    match is_hanging(latest) {
        true => latest.slo_total(limit) - latest.requests(),
        false => 0,
    }
}

impl SloTracker {
    /// Adds the traffic since the last call and updates the metrics.
    pub(crate) fn count_new_traffic(
        &self,
        view: &View,
        now: Timestamp,
        traffic: &TrafficStore,
        metrics: &MetricsRegistry,
    ) {
        let targets = local_slo_targets(view);
        let mut records = self.records.lock();
        // Do not prune before the first catalog view arrives: with no SLOs known, every history would be dropped.
        if view.region().is_some() {
            let key = |(id, objective, target): &(_, Arc<SloSpec>, _)| slo_history_key(id, objective, target);
            let known: Vec<_> = targets.iter().map(key).collect();
            records.retain(|key, _| known.contains(key));
        }
        for (id, objective, target) in &targets {
            let record = records.entry(slo_history_key(id, objective, target)).or_default();
            let new = traffic.counts_since(&objective.service, &mut record.counted_to);
            let (mut requests, mut missed) = (0, 0);
            for (age, mut counts) in new {
                counts.take_refusals();
                let (all, bad) = (counts.requests(), counts.slo_misses(target.limit));
                record.add(now.minus(age), all, bad);
                (requests, missed) = (requests + all, missed + bad);
            }
            let (name, limit) = (
                format!("{}/{}", id.namespace(), id.name()),
                latency_limit_ms(target).to_string(),
            );
            let labels = [("objective", name.as_str()), ("limit_ms", limit.as_str())];
            let counter = |name, help| metrics.counter(name, help, &labels);
            let help = "requests covered by a ServiceLevelObjective; limit_ms 0 = a success rate objective";
            counter("isthmus_objective_requests_total", help).increment(requests);
            let help = "requests that violated a ServiceLevelObjective";
            counter("isthmus_objective_missed_total", help).increment(missed);
            let help = "fraction of requests allowed to violate a ServiceLevelObjective";
            let allowed = metrics.gauge("isthmus_objective_allowed", help, &labels);
            allowed.set(1.0 - target.part);
        }
    }

    pub(crate) fn load(&self, directory: &Path) {
        let path = directory.join(FILE);
        let Ok(text) = std::fs::read_to_string(&path) else {
            return; // Nothing has been saved yet.
        };
        match serde_json::from_str(&text) {
            Ok(records) => *self.records.lock() = records,
            Err(error) => warn!(path = %path.display(), %error, "error budgets reset: their file is damaged"),
        }
    }

    pub(crate) async fn save(&self, directory: &Path) {
        let (directory, text) = (directory.to_owned(), serde_json::to_string(&*self.records.lock()));
        let Ok(text) = text else { return };
        let written = tokio::task::spawn_blocking(move || write_private_file(&directory, FILE, &text)).await;
        if let Ok(Err(error)) = written {
            warn!(error = %format_error_chain(&error), "cannot save error budgets; the last minutes are lost if this node stops");
        }
    }

    /// The counts of every SLO target, from this node's proxies. While a service hangs, its overdue requests count in
    /// every span. They enter the history when they end.
    pub(crate) fn list(&self, view: &View, now: Timestamp, traffic: &TrafficStore) -> Vec<pb::Objective> {
        let waiting = traffic.list_waiting(|_| true);
        let records = self.records.lock();
        let show = |(id, objective, target): (ObjectId, Arc<SloSpec>, SloTarget)| {
            let whole = DAY * objective.days;
            let record = records.get(&slo_history_key(&id, &objective, &target));
            let mut latest = RequestStats::default();
            if waiting.iter().any(|(edge, _)| edge.callee.service == objective.service) {
                let (_, callees) = traffic.counts_by_callee(HEALTH_WINDOW, Some(&objective.service));
                callees.iter().for_each(|(_, counts)| latest.merge(counts));
            }
            let overdue = count_waiting_misses(&latest, target.limit);
            let spans = BURN_WINDOWS.into_iter().filter(|span| *span < whole).chain([whole]);
            let spans = spans.map(|over| {
                let BudgetWindow { requests, missed, .. } = record
                    .map(|record| record.counts_in_window(over, now))
                    .unwrap_or_default();
                pb::Span {
                    over_ms: over.as_millis() as u64,
                    requests: requests + overdue,
                    missed: missed + overdue,
                }
            });
            pb::Objective {
                name: format!("{}/{}", id.namespace(), id.name()),
                service: objective.service.to_string(),
                percent: target.part * 100.0,
                limit_ms: latency_limit_ms(&target),
                days: objective.days,
                known_ms: record.map_or(0, |record| record.covered_duration(now).as_millis() as u64),
                spans: spans.collect(),
            }
        };
        local_slo_targets(view).into_iter().map(show).collect()
    }
}

#[cfg(test)]
mod tests {
    use mesh::model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, Timestamp};

    use super::*;

    #[test]
    fn unchanged_objective_is_not_reparsed() {
        let object = |name: &str, region: &str| {
            let id = ObjectId::new(
                "ServiceLevelObjective",
                "shop".parse().unwrap(),
                name,
                region.parse().unwrap(),
            );
            let body = format!(
                r#"{{"apiVersion": "isthmus.dev/v1", "kind": "ServiceLevelObjective", "metadata": {{"name": "{name}", "namespace": "shop"}},
                "spec": {{"service": "{name}", "successRate": 99.9}}}}"#
            );
            CatalogResource::Object(ConfigObject {
                id: id.unwrap(),
                body: body.into(),
                created_at: Timestamp(0),
                generation: 1,
            })
        };
        let update = |upserts| CatalogUpdate {
            region: "eu".parse().unwrap(),
            held: Cursor::default(),
            full: false,
            upserts,
            removed: Vec::new(),
            committed_at: None,
        };
        let before = View::default().with_update(update(vec![object("pay", "eu"), object("pay", "us")]));
        let after = before.with_update(update(vec![object("cart", "eu")]));
        let (before, after) = (local_slo_targets(&before), local_slo_targets(&after));
        assert_eq!((before.len(), after.len()), (1, 2), "those of the own region");
        let pay = after.iter().find(|(id, ..)| id.name() == "pay").unwrap();
        assert!(Arc::ptr_eq(&before[0].1, &pay.1));
    }

    #[test]
    fn waiting_requests_burn_the_budget_only_while_the_service_hangs() {
        for (finished, overdue, expected) in [(98, 2, 0), (100, 40, 0), (100, 100, 100), (0, 3, 3)] {
            let mut latest = RequestStats::default();
            latest.times.add_to_bucket(100, finished);
            latest.waiting.overdue = overdue;
            assert_eq!(
                count_waiting_misses(&latest, None),
                expected,
                "{overdue} and {finished}"
            );
        }
    }
}
