//! Exchanges failover decisions with the other proxies of the region, through lease heartbeats.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use proto::registry::v1 as pb;
use tokio::time::Instant;

use crate::{model::EndpointId, route::outcome::DiversionReport, runtime::clock};

/// A heartbeat carries at most this many IDs in each list.
const IDS_MAX: usize = 256;
/// The registry's response is forgotten after this long, which exceeds the longest heartbeat interval.
const RESPONSE_RETENTION: Duration = Duration::from_secs(45);

/// The proxy's latest report, and the registry's latest response to it.
#[derive(Debug, Default)]
pub(super) struct DiversionExchange(Mutex<ExchangeState>);

#[derive(Debug, Default)]
struct ExchangeState {
    report: DiversionReport,
    /// The report names an endpoint that no heartbeat has carried yet.
    has_unsent: bool,
    response: Option<(Instant, BTreeSet<EndpointId>)>,
}

impl DiversionExchange {
    /// Replaces the report. Returns whether it needs an early heartbeat.
    pub(super) fn set_report(&self, report: DiversionReport) -> bool {
        let state = &mut *self.0.lock();
        let known = &state.report;
        state.has_unsent |=
            !report.diverted.is_subset(&known.diverted) || !report.suspected.is_subset(&known.suspected);
        state.report = report;
        state.has_unsent
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.0.lock().has_unsent
    }

    /// Returns a heartbeat that holds only the report.
    pub(super) fn take_heartbeat(&self) -> pb::Heartbeat {
        let state = &mut *self.0.lock();
        state.has_unsent = false;
        let encode = |ids: &BTreeSet<EndpointId>| ids.iter().take(IDS_MAX).map(ToString::to_string).collect();
        pb::Heartbeat {
            diverted: encode(&state.report.diverted),
            suspected: encode(&state.report.suspected),
            ..pb::Heartbeat::default()
        }
    }

    pub(super) fn apply_response(&self, response: &pb::Heartbeat) {
        let ids = response.diverted.iter().filter_map(|id| EndpointId::parse(id).ok());
        self.0.lock().response = Some((clock::now(), ids.collect()));
    }

    pub(super) fn diverted_by_others(&self) -> BTreeSet<EndpointId> {
        match &self.0.lock().response {
            Some((received_at, ids)) if received_at.elapsed() < RESPONSE_RETENTION => ids.clone(),
            _ => BTreeSet::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn new_endpoints_are_reported_early_and_responses_expire() {
        let exchange = DiversionExchange::default();
        let report = DiversionReport {
            suspected: [EndpointId::parse("ep-1").unwrap()].into(),
            ..DiversionReport::default()
        };
        assert!(exchange.set_report(report.clone()));
        let heartbeat = exchange.take_heartbeat();
        assert_eq!(heartbeat.suspected, ["ep-1"]);
        assert!(!exchange.set_report(report.clone()));
        exchange.apply_response(&pb::Heartbeat {
            diverted: heartbeat.suspected,
            ..pb::Heartbeat::default()
        });
        assert_eq!(exchange.diverted_by_others(), report.suspected);
        tokio::time::sleep(RESPONSE_RETENTION).await;
        assert!(exchange.diverted_by_others().is_empty());
    }
}
