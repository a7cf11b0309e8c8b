//! Pools the outcomes of requests with the other proxies of the region, through lease heartbeats.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use proto::registry::v1 as pb;
use tokio::{sync::Notify, time::Instant};

use crate::{
    model::ServiceName,
    route::{
        RouteTarget,
        outcome::{EndpointHistories, OutcomePool},
    },
    runtime::clock,
};

/// A heartbeat carries the outcomes of at most this many ports, those with trouble first.
pub const OUTCOME_PORTS_MAX: usize = 32;
/// A route's outcomes are reported for this long after they were shared.
const REPORT_RETENTION: Duration = Duration::from_secs(300);
/// The registry's response is forgotten after this long, which exceeds the longest heartbeat interval.
const RESPONSE_RETENTION: Duration = Duration::from_secs(45);

/// The proxy's latest outcomes, and the registry's latest response to them.
#[derive(Debug)]
pub struct OutcomeExchange {
    /// A leaf lock.
    state: Mutex<ExchangeState>,
    /// Notified when a heartbeat may have become due.
    due: Arc<Notify>,
}

#[derive(Debug, Default)]
struct ExchangeState {
    reports: HashMap<RouteTarget, RouteReport>,
    /// A route with trouble has shared its outcomes since the last heartbeat.
    is_urgent: bool,
    response: Option<(Instant, Vec<pb::PortOutcomes>)>,
}

#[derive(Debug)]
struct RouteReport {
    shared_at: Instant,
    is_urgent: bool,
    endpoints: Vec<pb::EndpointOutcomes>,
}

impl OutcomeExchange {
    pub(super) fn new(due: Arc<Notify>) -> Self {
        let state = Mutex::default();
        Self { state, due }
    }

    /// Replaces a route's outcomes. If they are urgent, a heartbeat follows within a second.
    pub fn share(&self, target: &RouteTarget, endpoints: Vec<pb::EndpointOutcomes>, is_urgent: bool) {
        let state = &mut *self.state.lock();
        if endpoints.is_empty() {
            state.reports.remove(target);
            return;
        }
        let shared_at = clock::now();
        state.reports.insert(
            target.clone(),
            RouteReport {
                shared_at,
                is_urgent,
                endpoints,
            },
        );
        if is_urgent && !std::mem::replace(&mut state.is_urgent, true) {
            self.due.notify_one();
        }
    }

    /// The outcomes of all clients of a route's port, if several of them lose requests there.
    #[must_use]
    pub fn pooled(&self, target: &RouteTarget) -> Option<EndpointHistories> {
        let state = self.state.lock();
        let (received_at, ports) = state
            .response
            .as_ref()
            .filter(|it| it.0.elapsed() < RESPONSE_RETENTION)?;
        let pool = find_port(ports, &target.service, target.port).filter(|it| !it.endpoints.is_empty())?;
        let mut histories = EndpointHistories::default();
        histories.add_report(&pool.endpoints, received_at.elapsed());
        Some(histories)
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.state.lock().is_urgent
    }

    /// Returns the outcomes for a heartbeat. Those of a port's subsets are added up. A port without trouble is only
    /// named, until the registry responds that it has a pool for it.
    pub(super) fn take_report(&self) -> Vec<pb::PortOutcomes> {
        let state = &mut *self.state.lock();
        state.is_urgent = false;
        state
            .reports
            .retain(|_, report| report.shared_at.elapsed() < REPORT_RETENTION);
        let mut reports: Vec<_> = state.reports.iter().collect();
        reports.sort_unstable_by_key(|(_, report)| Reverse((report.is_urgent, report.shared_at)));
        let mut ports: BTreeMap<(&ServiceName, u16), EndpointHistories> = BTreeMap::new();
        for (target, report) in reports.into_iter().take(OUTCOME_PORTS_MAX) {
            let histories = ports.entry((&target.service, target.port)).or_default();
            histories.add_report(&report.endpoints, report.shared_at.elapsed());
        }
        let pools = state.response.as_ref().map_or(&[][..], |(_, pools)| pools);
        let encode = |((service, port), histories): ((&ServiceName, u16), EndpointHistories)| {
            let endpoints = histories.to_report();
            let is_wanted = find_port(pools, service, port).is_some() || OutcomePool::is_needed_for(&endpoints);
            pb::PortOutcomes {
                service: service.to_string(),
                port: port.into(),
                endpoints: if is_wanted { endpoints } else { Vec::new() },
            }
        };
        ports.into_iter().map(encode).collect()
    }

    pub(super) fn apply_response(&self, response: &pb::Heartbeat) {
        self.state.lock().response = Some((clock::now(), response.outcomes.clone()));
    }
}

fn find_port<'a>(ports: &'a [pb::PortOutcomes], service: &ServiceName, port: u16) -> Option<&'a pb::PortOutcomes> {
    ports
        .iter()
        .find(|it| it.port == u32::from(port) && it.service == service.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(exchange: &OutcomeExchange, failed: f32) -> RouteTarget {
        let target = RouteTarget {
            service: "pay.shop".parse().unwrap(),
            port: 80,
            protocol: crate::model::Protocol::Http,
            region: None,
            subset: None,
            routed_from: None,
        };
        let period = pb::OutcomePeriod {
            succeeded: 5.0,
            failed,
            ..pb::OutcomePeriod::default()
        };
        let (id, periods) = ("pay-1".to_owned(), vec![period]);
        exchange.share(&target, vec![pb::EndpointOutcomes { id, periods }], false);
        target
    }

    #[tokio::test]
    async fn healthy_port_is_only_named_until_it_has_a_pool() {
        let exchange = OutcomeExchange::new(Arc::default());
        let target = share(&exchange, 0.0);
        let outcomes = exchange.take_report();
        assert_eq!((&*outcomes[0].service, outcomes[0].endpoints.len()), ("pay.shop", 0));
        exchange.apply_response(&pb::Heartbeat {
            outcomes,
            ..pb::Heartbeat::default()
        });
        assert_eq!(exchange.pooled(&target), None);
        assert_eq!(exchange.take_report()[0].endpoints.len(), 1);
    }

    #[tokio::test]
    async fn lost_requests_are_reported_unasked() {
        let exchange = OutcomeExchange::new(Arc::default());
        share(&exchange, 1.0);
        assert_eq!(exchange.take_report()[0].endpoints.len(), 1);
    }
}
