//! Forwards quota usage to the leader and returns its rate caps. Usage is transient, so it bypasses the Raft log.

use std::time::Duration;

use mesh::runtime::Shutdown;

use crate::{
    node::environment::delayed_interval,
    store::{
        catalog::CatalogState,
        raft::{LeaderState, NodeRequestRef, NodeResponse, RaftReplica},
        transient::quota::coordinator::{QuotaCoordinator, QuotaGrant, QuotaUsageReport},
    },
};

/// Maximum interval between exchanges with the leader.
const TICK: Duration = Duration::from_secs(1);
/// After an urgent usage report, how long to wait for more before forwarding them to the leader.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// Timeout for the leader's response. Usage older than this is stale.
const CHARGE_TIMEOUT: Duration = Duration::from_secs(1);

impl RaftReplica {
    /// Reports usage to the leader and returns its grants; `None` if no leader responds in time.
    pub async fn charge_usage(&self, reports: Vec<QuotaUsageReport>) -> Option<Vec<QuotaGrant>> {
        let (id, node) = match self.leader_state() {
            LeaderState::Me => return Some(self.quota_coordinator().charge(&self.state(), reports)),
            LeaderState::Other(id, node) => (id, node),
            LeaderState::NoLeader => return None,
        };
        let request = NodeRequestRef::Charge(&reports);
        match self.call_node(id, &node, &request, CHARGE_TIMEOUT).await? {
            NodeResponse::Charged(grants) => Some(grants),
            _ => None,
        }
    }
}

impl QuotaCoordinator {
    /// Forwards usage to the leader and stores the returned grants, until shutdown.
    pub async fn run(self, replica: RaftReplica, stop: Shutdown) {
        let mut tick = delayed_interval(TICK);
        let woken = async || {
            self.wait_for_urgent_report().await;
            tokio::time::sleep(BATCH_DELAY).await;
        };
        loop {
            tokio::select! {
                biased; // shutdown takes priority
                () = stop.triggered() => return,
                _ = tick.tick() => {}
                () = woken() => {}
            }
            let reports = self.take_reports();
            let limited = |state: &CatalogState| state.tenants().any(|tenant| tenant.quota.requests_per_second > 0.0);
            if reports.is_empty() && !self.has_grants() && !limited(&replica.state()) {
                continue;
            }
            let response = tokio::select! {
                biased; // shutdown takes priority
                () = stop.triggered() => return,
                response = replica.charge_usage(reports) => response,
            };
            if let Some(grants) = response {
                self.set_grants(grants);
            }
        }
    }
}
