//! Counts the inbound requests and TCP connections of all callers per service, for the registry. Independent of the
//! metrics, which can be disabled and have a cardinality limit.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
};

use mesh::model::ServiceName;
use parking_lot::Mutex;
use proto::registry::v1 as pb;

/// The load on one service since the last report.
#[derive(Debug, Default)]
pub(crate) struct InboundLoadCounter {
    /// Negative if a request was returned after the report that counted it.
    requests: AtomicI64,
    /// The part of `requests` from callers without mutual TLS.
    plaintext: AtomicI64,
    faults_injected: AtomicU64,
    was_idle: AtomicBool,
}

impl InboundLoadCounter {
    /// Counts a request when it arrives, so that streams and requests that hang count too.
    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes back the count of a request that is returned unprocessed.
    pub(crate) fn count_returned(&self) {
        self.requests.fetch_sub(1, Ordering::Relaxed);
    }

    /// Marks counted requests as plaintext, or takes that back with a negative number.
    pub(crate) fn add_plaintext(&self, requests: i64) {
        self.plaintext.fetch_add(requests, Ordering::Relaxed);
    }

    pub(super) fn count_injected_fault(&self) {
        self.faults_injected.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes the counts. Returns `None` if this report would say nothing, as the last one did.
    fn take(&self, service: &ServiceName, learned_capacity_rps: f64) -> Option<pb::InboundLoad> {
        let requests = self.requests.load(Ordering::Relaxed).max(0);
        self.requests.fetch_sub(requests, Ordering::Relaxed);
        let plaintext = self.plaintext.load(Ordering::Relaxed).clamp(0, requests);
        self.plaintext.fetch_sub(plaintext, Ordering::Relaxed);
        let faults_injected = self.faults_injected.swap(0, Ordering::Relaxed);
        let is_idle = requests == 0 && faults_injected == 0 && learned_capacity_rps <= 0.0;
        let was_idle = self.was_idle.swap(is_idle, Ordering::Relaxed);
        (!is_idle || !was_idle).then(|| pb::InboundLoad {
            service: service.to_string(),
            requests: requests.unsigned_abs(),
            plaintext_requests: plaintext.unsigned_abs(),
            learned_capacity_rps,
            faults_injected,
            ..pb::InboundLoad::default()
        })
    }
}

/// The counters of the workload's services.
#[derive(Default)]
pub(super) struct InboundLoadTable {
    /// Locked when a connection opens or a fault is injected, not per request.
    counters: Mutex<BTreeMap<ServiceName, Arc<InboundLoadCounter>>>,
}

impl InboundLoadTable {
    pub(super) fn counter(&self, service: &ServiceName) -> Arc<InboundLoadCounter> {
        Arc::clone(self.counters.lock().entry(service.clone()).or_default())
    }

    /// Takes the load of the `served` services, which map to their learned capacity or 0. Forgets all others.
    pub(super) fn take_report(&self, served: &BTreeMap<ServiceName, f64>) -> Vec<pb::InboundLoad> {
        let is_used = |service: &ServiceName, counter: &mut Arc<InboundLoadCounter>| {
            served.contains_key(service) || Arc::strong_count(counter) > 1
        };
        self.counters.lock().retain(is_used);
        let take = |(service, capacity): (&ServiceName, &f64)| self.counter(service).take(service, *capacity);
        served.iter().filter_map(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_service_is_reported_once_unless_it_has_a_learned_capacity() {
        let (table, pay) = (InboundLoadTable::default(), ServiceName::parse("pay.shop").unwrap());
        let take = |capacity| {
            let report = table.take_report(&BTreeMap::from([(pay.clone(), capacity)]));
            report.first().map(|load| (load.requests, load.faults_injected))
        };
        assert_eq!([take(0.0), take(0.0)], [Some((0, 0)), None]);
        let counter = table.counter(&pay);
        (0..3).for_each(|_| counter.count_request());
        counter.count_returned();
        counter.count_injected_fault();
        assert_eq!(take(0.0), Some((2, 1)));
        counter.count_returned();
        assert_eq!([take(0.0), take(0.0)], [Some((0, 0)), None]);
        assert_eq!([take(50.0), take(50.0)], [Some((0, 0)); 2]);
        (0..3).for_each(|_| counter.count_request());
        counter.add_plaintext(1);
        let load = counter.take(&pay, 0.0).unwrap();
        // The request that was returned late is subtracted now.
        assert_eq!((load.requests, load.plaintext_requests), (2, 1));
    }
}
