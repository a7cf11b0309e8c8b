//! The endpoints that proxies of this region have moved their traffic away from, so that quiet proxies of earlier releases,
//! which do not pool their outcomes, can follow. Kept in memory on every node, and never sent to other regions.

use std::{collections::BTreeMap, time::Duration};

use mesh::{model::EndpointId, runtime::clock};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A report counts for this long, which spans several heartbeats at the default lease.
const RETENTION: Duration = Duration::from_secs(15);
/// An endpoint is passed on to the other nodes at most this often, however many proxies report it.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// The most IDs that are read from one message, and that are kept in all.
const MESSAGE_IDS_MAX: usize = 256;
const TABLE_IDS_MAX: usize = 16_384;

/// When each endpoint was last reported as diverted.
#[derive(Default)]
pub(crate) struct DiversionTable(Mutex<BTreeMap<EndpointId, Instant>>);

impl DiversionTable {
    /// Records a report. Returns the IDs that were new or due for renewal, which the other nodes need too.
    pub(crate) fn record(&self, ids: &[String]) -> Vec<String> {
        let (mut table, mut recorded) = (self.0.lock(), Vec::new());
        for id in parse_ids(ids) {
            if table.get(&id).is_some_and(|at| at.elapsed() < RENEWAL_INTERVAL) {
                continue;
            }
            recorded.push(id.to_string());
            table.insert(id, clock::now());
        }
        if table.len() > TABLE_IDS_MAX {
            table.retain(|_, at| at.elapsed() < RETENTION);
            // Leaves room, so that a full table is not scanned for every report.
            while table.len() > TABLE_IDS_MAX * 3 / 4 {
                table.pop_last();
            }
        }
        recorded
    }

    /// Returns those of `ids` that some proxy has diverted.
    pub(crate) fn filter_diverted(&self, ids: &[String]) -> Vec<String> {
        let table = self.0.lock();
        let diverted = parse_ids(ids).filter(|id| table.get(id).is_some_and(|at| at.elapsed() < RETENTION));
        diverted.map(|id| id.to_string()).collect()
    }
}

fn parse_ids(ids: &[String]) -> impl Iterator<Item = EndpointId> {
    let ids = ids.iter().take(MESSAGE_IDS_MAX);
    ids.filter_map(|id| EndpointId::parse(id).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn report_is_passed_on_once_per_interval_and_expires() {
        let table = DiversionTable::default();
        let ids = ["ep-1", "ep-2", "not an id"].map(String::from);
        assert_eq!(table.record(&ids[..1]), ["ep-1"]);
        assert_eq!(table.filter_diverted(&ids), ["ep-1"]);
        assert_eq!(table.record(&ids), ["ep-2"]);
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        assert_eq!(table.record(&ids[..1]), ["ep-1"]);
        tokio::time::sleep(RETENTION - RENEWAL_INTERVAL).await;
        assert_eq!(table.filter_diverted(&ids), ["ep-1"]);
    }

    #[test]
    fn table_is_bounded() {
        let table = DiversionTable::default();
        let ids: Vec<_> = (0..TABLE_IDS_MAX * 2).map(|number| format!("ep-{number}")).collect();
        ids.chunks(MESSAGE_IDS_MAX).for_each(|ids| drop(table.record(ids)));
        assert!(table.0.lock().len() <= TABLE_IDS_MAX);
    }
}
