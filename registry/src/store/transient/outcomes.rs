//! The outcomes of requests that the proxies of this region pool, for the service ports at which they lose some. Kept in
//! memory on every node, and never sent to other regions.

use std::collections::BTreeMap;

use mesh::{
    model::{ServiceName, WorkloadId},
    route::outcome::OutcomePool,
    runtime::clock,
};
use parking_lot::Mutex;
use prost::Message;
use proto::registry::v1 as pb;
use tokio::{sync::Notify, time::Instant};

/// Bounds the memory at about 100 MB, if every pool is full.
const POOLS_MAX: usize = 512;
/// The most reports that wait to be sent to the other nodes.
const OUTBOX_REPORTS_MAX: usize = 1_024;

/// A client, and its encoded [`pb::PortOutcomes`].
pub(crate) type ForwardedOutcomes = (WorkloadId, Vec<u8>);

pub(crate) struct OutcomeTable {
    origin: Instant,
    /// Leaf locks.
    pools: Mutex<BTreeMap<(ServiceName, u32), OutcomePool>>,
    outbox: Mutex<Vec<ForwardedOutcomes>>,
    /// Notified when the outbox has a report.
    pub(crate) changed: Notify,
}

impl Default for OutcomeTable {
    fn default() -> Self {
        Self {
            origin: clock::now(),
            pools: Mutex::default(),
            outbox: Mutex::default(),
            changed: Notify::new(),
        }
    }
}

impl OutcomeTable {
    /// Adds a client's report to the pool of its port, and returns the pool's sum, which is empty unless it shows
    /// trouble. `may_call` is only asked if the port has or needs a pool.
    pub(crate) fn exchange(
        &self,
        client: &WorkloadId,
        report: &pb::PortOutcomes,
        may_call: impl FnOnce(&ServiceName, u32) -> bool,
    ) -> Option<pb::PortOutcomes> {
        let key = (ServiceName::parse(&report.service).ok()?, report.port);
        let has_pool = self
            .pools
            .lock()
            .get(&key)
            .is_some_and(|it| !it.is_expired(self.origin.elapsed()));
        if !(has_pool || OutcomePool::is_needed_for(&report.endpoints)) || !may_call(&key.0, key.1) {
            return None;
        }
        if self.record(key.clone(), client, report) {
            let mut outbox = self.outbox.lock();
            if outbox.len() < OUTBOX_REPORTS_MAX {
                outbox.push((client.clone(), report.encode_to_vec()));
            }
            self.changed.notify_one();
        }
        let endpoints = self.pools.lock().get_mut(&key)?.sum(self.origin.elapsed());
        Some(pb::PortOutcomes {
            service: report.service.clone(),
            port: report.port,
            endpoints,
        })
    }

    /// Records the reports that another node has accepted.
    pub(crate) fn record_forwarded(&self, reports: &[ForwardedOutcomes]) {
        for (client, bytes) in reports {
            if let Ok(report) = pb::PortOutcomes::decode(bytes.as_slice())
                && let Ok(service) = ServiceName::parse(&report.service)
            {
                self.record((service, report.port), client, &report);
            }
        }
    }

    /// Takes the reports that the other nodes need.
    pub(crate) fn take_outbox(&self) -> Vec<ForwardedOutcomes> {
        std::mem::take(&mut self.outbox.lock())
    }

    fn record(&self, key: (ServiceName, u32), client: &WorkloadId, report: &pb::PortOutcomes) -> bool {
        let (mut pools, now) = (self.pools.lock(), self.origin.elapsed());
        if !pools.contains_key(&key) {
            pools.retain(|_, pool| !pool.is_expired(now));
        }
        let has_room = pools.len() < POOLS_MAX || pools.contains_key(&key);
        has_room && pools.entry(key).or_default().record(client, &report.endpoints, now)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Reports that `failed` of ten requests have just failed. Returns the failures in the response, if there is one.
    pub(crate) fn report(table: &OutcomeTable, client: &str, failed: f32, may_call: bool) -> Option<f32> {
        let period = pb::OutcomePeriod {
            succeeded: 10.0 - failed,
            failed,
            ..pb::OutcomePeriod::default()
        };
        let (id, periods) = ("pay-1".to_owned(), vec![period]);
        let report = pb::PortOutcomes {
            service: "pay.shop".to_owned(),
            port: 80,
            endpoints: vec![pb::EndpointOutcomes { id, periods }],
        };
        let pool = table.exchange(&client.parse().unwrap(), &report, |_, _| may_call)?;
        Some(
            pool.endpoints
                .iter()
                .flat_map(|it| &it.periods)
                .map(|it| it.failed)
                .sum(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn pool_lasts_while_permitted_clients_lose_requests() {
        let (table, second) = (OutcomeTable::default(), std::time::Duration::from_secs(1));
        assert_eq!(report(&table, "web-1", 0.0, true), None);
        assert_eq!(report(&table, "web-1", 4.0, true), Some(0.0), "one client alone");
        assert_eq!(report(&table, "intruder", 9.0, false), None);
        tokio::time::sleep(second).await;
        assert_eq!(
            report(&table, "web-1", 4.0, true),
            Some(0.0),
            "the intruder is no second client"
        );
        tokio::time::sleep(second).await;
        assert_eq!(report(&table, "web-2", 4.0, true), Some(8.0));
        tokio::time::sleep(second * 60).await;
        assert_eq!(report(&table, "web-1", 0.0, true), None);
    }
}
