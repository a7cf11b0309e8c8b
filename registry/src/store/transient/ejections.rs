//! Outlier ejections reported in proxy heartbeats, for `isthmus why`. Each node keeps those of its own proxies in
//! memory for a minute and queries the other nodes on demand. They do not affect routing.

use std::{collections::BTreeMap, time::Duration};

use mesh::{
    model::{EndpointId, WorkloadId},
    route::{
        eject::FailureKind,
        report::{EndpointCondition, TierFigures, decode_health_report, encode_health_report},
    },
    runtime::clock,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How long a proxy's ejection report is kept. Longer than the heartbeat interval.
const RETENTION: Duration = Duration::from_secs(60);
/// Limits on the number and length of the entries from one proxy. An entry is an ID with an optional condition.
pub(crate) const IDS_MAX: usize = 256;
pub(crate) const ID_BYTES_MAX: usize = 96;

/// The endpoints and gateways that one proxy has ejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProxyEjections {
    pub proxy: WorkloadId,
    /// The entries of its report; see [`mesh::route::report`].
    pub ids: Vec<String>,
}

impl ProxyEjections {
    /// Removes what the proxy concluded from requests, for the endpoints that it no longer calls. Without requests it
    /// cannot see them recover, and repeats its last conclusion. It does keep testing connections.
    pub(crate) fn remove_outdated(&mut self, is_called: impl Fn(&EndpointId) -> bool) {
        let mut report = decode_health_report(self.ids.iter().cloned());
        report.retain(|id, condition| {
            matches!(
                condition,
                None | Some(EndpointCondition::Ejected(FailureKind::Connect | FailureKind::Lost))
            ) || EndpointId::parse(id).is_ok_and(|id| is_called(&id))
        });
        self.ids
            .retain(|entry| TierFigures::decode(entry).is_some_and(|(id, _)| is_called(&id)));
        self.ids.extend(encode_health_report(&report));
    }
}

/// When a proxy reported, and the ejected IDs.
type EjectionReport = (Instant, Vec<String>);

/// The latest ejection report of each proxy on this node.
#[derive(Default)]
pub(crate) struct EjectionTable(Mutex<BTreeMap<WorkloadId, EjectionReport>>);

impl EjectionTable {
    /// Replaces a proxy's ejections with those from its latest heartbeat.
    pub(crate) fn record(&self, proxy: &WorkloadId, ids: &[String]) {
        let mut table = self.0.lock();
        if ids.is_empty() {
            table.remove(proxy);
            return;
        }
        let ids = ids.iter().filter(|id| id.len() <= ID_BYTES_MAX).take(IDS_MAX);
        table.insert(proxy.clone(), (clock::now(), ids.cloned().collect()));
    }

    pub(crate) fn list(&self) -> Vec<ProxyEjections> {
        let mut table = self.0.lock();
        table.retain(|_, (heard_at, _)| heard_at.elapsed() < RETENTION);
        let one = |(proxy, (_, ids)): (&WorkloadId, &(Instant, Vec<String>))| ProxyEjections {
            proxy: proxy.clone(),
            ids: ids.clone(),
        };
        table.iter().map(one).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conclusions_about_endpoints_that_are_no_longer_called_are_removed() {
        let entries = "busy idle refused gateway busy=diverted-stalled idle=diverted-stalled refused=ejected-connect \
                       slow=degraded-slow";
        let mut report = ProxyEjections {
            proxy: WorkloadId::parse("web-1").unwrap(),
            ids: entries.split(' ').map(str::to_owned).collect(),
        };
        report.remove_outdated(|id| id.as_str() == "busy");
        assert_eq!(
            report.ids.join(" "),
            "busy gateway refused busy=diverted-stalled refused=ejected-connect"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn latest_report_per_proxy_is_kept_for_a_minute() {
        let ejected = EjectionTable::default();
        let [web, pay] = ["web-1", "pay-1"].map(|id| WorkloadId::parse(id).unwrap());
        let ids = |ids: &[&str]| ids.iter().map(ToString::to_string).collect::<Vec<_>>();
        ejected.record(&web, &ids(&["ep-1"]));
        ejected.record(&web, &ids(&["ep-2", "us-gateway", &"x".repeat(ID_BYTES_MAX + 1)]));
        ejected.record(&pay, &ids(&["ep-2"]));
        ejected.record(&pay, &[]);
        let all = ejected.list();
        assert_eq!(all.len(), 1);
        assert_eq!((&all[0].proxy, &all[0].ids), (&web, &ids(&["ep-2", "us-gateway"])));
        tokio::time::sleep(RETENTION).await;
        assert!(ejected.list().is_empty());
    }
}
