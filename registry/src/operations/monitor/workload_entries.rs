//! Keeps the catalog's endpoints in step with the region's WorkloadEntries. Runs on the leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh::model::{Cursor, DirectSource};
use tracing::warn;

use crate::{
    discovery::direct::{DeclaredService, declare_workload_entries, plan_direct_change},
    node::{context::NodeContext, environment::delayed_interval},
    store::catalog::{DIRECT_ENDPOINTS_LEVEL, DirectSetKey},
};

const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

/// Reconciles until dropped.
pub(crate) async fn reconcile_workload_entries(context: Arc<NodeContext>) {
    let mut reconciler = WorkloadEntryReconciler::default();
    let mut tick = delayed_interval(RECONCILE_INTERVAL);
    loop {
        tick.tick().await;
        if context.replica.position().is_leader {
            reconciler.reconcile(&context).await;
        } else {
            reconciler = WorkloadEntryReconciler::default();
        }
    }
}

#[derive(Default)]
struct WorkloadEntryReconciler {
    /// The position at which nothing was left to do.
    settled_at: Option<Cursor>,
    /// Whether the last pass found neither entries nor their endpoints, so that other changes can be ignored.
    is_unused: bool,
    /// The last error of each set, so that it is logged once.
    errors: BTreeMap<DirectSetKey, String>,
}

impl WorkloadEntryReconciler {
    async fn reconcile(&mut self, context: &NodeContext) {
        let (state, view) = (context.replica.state(), context.views.load());
        let has_entries = state.objects_of_kind("WorkloadEntry").next().is_some();
        if state.level() < DIRECT_ENDPOINTS_LEVEL
            || self.settled_at == Some(view.cursor())
            || self.is_unused && !has_entries
            || view.region().is_none()
        {
            return;
        }
        // The node's own cluster counts without a lease, so that its first or only proxy finds the endpoints at once.
        let mut clusters = BTreeSet::from([context.config.node.cluster.clone()]);
        for (_, record) in state.workloads() {
            if !clusters.contains(&record.lease.cluster) {
                clusters.insert(record.lease.cluster.clone());
            }
        }
        let (mut sets, cursor) = (declare_workload_entries(&view, &clusters), view.cursor());
        drop(view);
        for stored in state.direct_set_sizes().into_keys() {
            if stored.source == DirectSource::WorkloadEntry {
                sets.entry(stored).or_insert_with(DeclaredService::default);
            }
        }
        self.is_unused = sets.is_empty() && !has_entries;
        let (mut errors, mut is_settled) = (BTreeMap::new(), true);
        for (set, declared) in sets {
            let error = match plan_direct_change(&context.replica.state(), &set, &declared) {
                Ok(None) => continue,
                Ok(Some(command)) => match context.propose(command).await {
                    Ok(_) => continue,
                    Err(error) => {
                        is_settled = false;
                        error.to_string()
                    }
                },
                Err(error) => error.to_string(),
            };
            if self.errors.get(&set) != Some(&error) {
                warn!(service = %set.service, %error, "cannot update the endpoints of WorkloadEntries");
            }
            errors.insert(set, error);
        }
        (self.errors, self.settled_at) = (errors, is_settled.then_some(cursor));
    }
}
