//! Records what a proxy has measured, and decides which of it is evidence about other services. SECURITY.md has the table.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh::{
    identity::SpiffeId,
    model::{EndpointId, ServiceName, View},
    route::what_if::may_call,
    runtime::clock,
    traffic::{RequestStats, TrafficCallee, decode_report, encode_report},
};
use proto::registry::v1 as pb;
use tokio::time::Instant;

use super::AgentSession;
use crate::{
    measurements::traffic::REPORT_EDGES_MAX,
    store::{catalog::CatalogState, transient::ejections::IDS_MAX},
};

/// An outsider that gives up sooner shows only its own impatience.
const OUTSIDER_WAIT_MIN: Duration = Duration::from_millis(500);
/// How long the verdict of the access policies is reused.
const ACCESS_RETENTION: Duration = Duration::from_secs(10);

/// Whether the agent may call each service, and since when that is known.
#[derive(Default)]
pub(super) struct AccessCache(BTreeMap<ServiceName, (Instant, bool)>);

impl AccessCache {
    pub(super) fn may_call(&mut self, view: &View, caller: &SpiffeId, service: &ServiceName) -> bool {
        let evaluate = || (clock::now(), may_call(view, caller, service));
        self.0.entry(service.clone()).or_insert_with(evaluate).1
    }
}

/// How a client relates to the endpoints that it reports about.
#[derive(Clone, Copy, Debug)]
struct ClientRelation {
    /// The service belongs to a tenant that the client does not.
    is_outsider: bool,
    /// The service's policies let none of the client's requests pass.
    is_shut_out: bool,
    /// The client has left its own region's endpoints. A denial then shows a policy that breaks failover.
    has_failed_over: bool,
}

/// The parts of a report, by what they may affect.
#[derive(Debug, Default)]
struct SortedReport {
    /// Only `isthmus top`.
    shown: RequestStats,
    health: RequestStats,
    drills: RequestStats,
}

impl ClientRelation {
    fn sort(self, callee: &TrafficCallee, mut counts: RequestStats) -> SortedReport {
        let mut sorted = SortedReport::default();
        if self.is_outsider {
            // Before an endpoint is chosen, only the client's own route injects faults.
            counts.take_failures(|reason| {
                reason == "bad-request" || reason == "fault-injected" && callee.region.is_empty()
            });
            let is_timeout = |reason: &str| matches!(reason, "timed-out" | "caller-left" | "grpc-deadline-exceeded");
            if 2 * counts.times.longer_than(OUTSIDER_WAIT_MIN) < counts.clone().take_failures(is_timeout).failures() {
                counts.take_failures(is_timeout);
            }
            let denied = counts.take_failures(|reason| reason == "denied" && self.has_failed_over && !self.is_shut_out);
            sorted.shown = counts.take_refusals();
            counts.merge(&denied);
        }
        if !self.is_shut_out {
            sorted.drills = counts.clone();
            sorted
                .drills
                .take_failures(|reason| reason == "denied" && !self.has_failed_over);
        }
        if !self.is_shut_out || !self.is_outsider {
            sorted.health = counts;
        }
        sorted
    }
}

/// Whether an entry of a health report is about a gateway, or an endpoint of a service in `called`.
fn is_own_observation(state: &CatalogState, called: &BTreeSet<ServiceName>, entry: &str) -> bool {
    let id = entry.split_once('=').map_or(entry, |(id, _)| id);
    EndpointId::parse(id).is_ok_and(|id| called.iter().any(|service| state.endpoint(service, &id).is_some()))
        || state.gateways().any(|gateway| gateway.id.as_str() == id)
}

impl AgentSession {
    pub(super) fn record_measurements(&mut self, heartbeat: &mut pb::Heartbeat) {
        self.access.0.retain(|_, (since, _)| since.elapsed() < ACCESS_RETENTION);
        let context = &self.agents.context;
        let (traffic, state, view) = (&context.traffic, context.replica.state(), context.views.load());
        let Some(lease) = self
            .workload_id()
            .and_then(|id| state.workload(id))
            .map(|hold| &hold.lease)
        else {
            return;
        };
        let caller = Some(&lease.identity);
        traffic.take_ingress_replies(lease, caller, &mut heartbeat.traffic);
        let (mut shown, mut health) = (Vec::new(), Vec::new());
        let reports = std::mem::take(&mut heartbeat.traffic);
        for (callee, counts) in reports.iter().take(REPORT_EDGES_MAX).flat_map(decode_report) {
            let [own, owner] = [&lease.namespace, callee.service.namespace()]
                .map(|it| state.namespace_tenant(it).map(|tenant| &tenant.id));
            let is_outsider = owner.is_some() && owner != own;
            let may_be_shut_out = (is_outsider || counts.outcomes().denied > 0)
                && state.endpoints(&callee.service).any(|it| !it.is_direct());
            let relation = ClientRelation {
                is_outsider,
                is_shut_out: may_be_shut_out && !self.access.may_call(&view, &lease.identity, &callee.service),
                has_failed_over: !callee.region.is_empty() && *callee.region != *context.config.region.as_str(),
            };
            let sorted = relation.sort(&callee, counts);
            if sorted.health != RequestStats::default() && state.is_defined(&callee.service) {
                self.called.insert(callee.service.clone());
            } else if relation.is_shut_out {
                self.called.remove(&callee.service);
            }
            shown.extend((sorted.shown.requests() > 0).then(|| encode_report(&callee, &sorted.shown)));
            health.push(encode_report(&callee, &sorted.health));
            heartbeat.traffic.push(encode_report(&callee, &sorted.drills));
        }
        if state.tenants().next().is_some() {
            self.called.retain(|service| state.is_defined(service));
            for entries in [&mut heartbeat.ejected, &mut heartbeat.diverted] {
                entries.truncate(IDS_MAX);
                entries.retain(|entry| is_own_observation(&state, &self.called, entry));
            }
        }
        context.record_drill_traffic(lease, &state, heartbeat);
        heartbeat.traffic = health;
        traffic.record_outbound(None, caller, &state, &shown);
        traffic.record_outbound(Some(&lease.id), caller, &state, &heartbeat.traffic);
        traffic.record_inbound(lease, &state, &heartbeat.received);
        traffic.record_unreadable(&lease.id, &heartbeat.unreadable);
        context.loads.record(lease, &state, heartbeat, clock::now().into_std());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_and_shut_out_clients_are_no_evidence_about_another_tenant() {
        let callee = TrafficCallee::new("pay.shop".parse().unwrap(), "", "");
        let mut counts = RequestStats::default();
        counts.failed.extend(
            [("500", 1), ("denied", 2), ("over-quota", 4), ("fault-injected", 8)]
                .map(|(reason, count)| (reason.into(), count)),
        );
        counts.times.add_to_bucket(1, 15);
        for (is_outsider, is_shut_out, has_failed_over, expected) in [
            (false, false, false, [0, 15, 13]),
            (false, false, true, [0, 15, 15]),
            (false, true, true, [0, 15, 0]),
            (true, false, false, [6, 1, 1]),
            (true, false, true, [4, 3, 3]),
            (true, true, true, [6, 0, 0]),
        ] {
            let relation = ClientRelation {
                is_outsider,
                is_shut_out,
                has_failed_over,
            };
            let SortedReport { shown, health, drills } = relation.sort(&callee, counts.clone());
            assert_eq!(
                [shown, health, drills].map(|it| (it.requests(), it.failures())),
                expected.map(|it| (it, it)),
                "{relation:?}"
            );
        }
    }

    #[test]
    fn outsider_timeouts_count_only_after_a_real_wait() {
        let callee = TrafficCallee::new("pay.shop".parse().unwrap(), "", "eu");
        for (is_outsider, waited_ms, failures) in [(true, 1, 0), (true, 1_000, 1), (false, 1, 1)] {
            let mut counts = RequestStats::default();
            counts.failed.insert("timed-out".into(), 1);
            counts.times.record(Duration::from_millis(waited_ms));
            let relation = ClientRelation {
                is_outsider,
                is_shut_out: false,
                has_failed_over: false,
            };
            assert_eq!(relation.sort(&callee, counts).health.failures(), failures);
        }
    }
}
