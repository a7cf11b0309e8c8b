//! One index of the cluster's pods, Services and EndpointSlices, and the watches that feed it. Every registry node and
//! the leading controller run their own. A registry node's also has the NetworkPolicies and the nodes' zones. An API
//! server outage leaves the index unchanged.

mod index;
mod ingress_policy;
mod objects;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod watches;

use std::{collections::HashMap, sync::Arc};

use tokio::sync::{broadcast, watch};

pub use self::{
    index::{DiscoveryChanges, DiscoveryIndex, ServiceEndpoint, ServiceMembership, WatchStatus, WatchedKind},
    objects::{
        EndpointConditions, ObjectName, PodInfo, PodReference, ServiceInfo, ServicePortInfo, SliceEndpoint, SliceInfo,
    },
};

/// Changes queued for each subscriber. One that falls further behind is told that everything has changed.
const CHANGES_MAX: usize = 1024;

/// Handle to the index. Clones share the same state. It is empty until [`Self::run`] is polled.
#[derive(Clone)]
pub struct ClusterDiscovery {
    /// Used as a read-write lock only.
    state: Arc<watch::Sender<DiscoveryState>>,
    changes: broadcast::Sender<Arc<DiscoveryChanges>>,
}

#[derive(Default)]
struct DiscoveryState {
    index: DiscoveryIndex,
    pod_watchers: HashMap<ObjectName, watch::Sender<()>>,
    /// The size of `pod_watchers` at which unused entries are removed next.
    prune_at: usize,
    is_cut_off: bool,
}

impl Default for ClusterDiscovery {
    fn default() -> Self {
        Self {
            state: Arc::default(),
            changes: broadcast::Sender::new(CHANGES_MAX),
        }
    }
}

impl ClusterDiscovery {
    /// Reads the index. Updates wait until `read` returns, and it must not call this handle.
    pub fn read<T>(&self, read: impl FnOnce(&DiscoveryIndex) -> T) -> T {
        read(&self.state.borrow().index)
    }

    /// Whether the API server has stopped responding, so that the index may be stale. Only a registry node checks this.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.state.borrow().is_cut_off
    }

    /// Subscribes to all changes. The first result says that everything has changed.
    #[must_use]
    pub fn subscribe(&self) -> DiscoverySubscription {
        DiscoverySubscription {
            receiver: self.changes.subscribe(),
            is_new: true,
        }
    }

    /// Notifies when one pod, its open ports or its membership in a Service may have changed. The pod need not exist yet.
    #[must_use]
    pub fn watch_pod(&self, name: &ObjectName) -> watch::Receiver<()> {
        let mut receiver = None;
        self.state.send_modify(|state| {
            if state.pod_watchers.len() >= state.prune_at {
                state.pod_watchers.retain(|_, sender| !sender.is_closed());
                state.prune_at = state.pod_watchers.len() * 2 + 1;
            }
            receiver = Some(state.pod_watchers.entry(name.clone()).or_default().subscribe());
        });
        receiver.expect("`send_modify` always calls its argument")
    }

    /// Changes the index and notifies those whom the change concerns.
    pub(crate) fn update(&self, change: impl FnOnce(&mut DiscoveryIndex) -> DiscoveryChanges) {
        let mut changes = DiscoveryChanges::default();
        self.state.send_modify(|state| {
            changes = change(&mut state.index);
            let (watchers, notify) = (&state.pod_watchers, |sender: &watch::Sender<()>| {
                sender.send_replace(())
            });
            if changes.is_everything {
                watchers.values().for_each(notify);
            } else {
                changes.pods.iter().filter_map(|pod| watchers.get(pod)).for_each(notify);
            }
        });
        if !changes.is_empty() {
            // Fails only without subscribers.
            let _ = self.changes.send(Arc::new(changes));
        }
    }
}

/// Tells which pods and Services have changed.
pub struct DiscoverySubscription {
    receiver: broadcast::Receiver<Arc<DiscoveryChanges>>,
    is_new: bool,
}

impl DiscoverySubscription {
    /// Waits for a change and returns all changes since the last call. Cancel-safe.
    pub async fn next_changes(&mut self) -> DiscoveryChanges {
        if std::mem::take(&mut self.is_new) {
            return DiscoveryChanges::everything();
        }
        let mut changes = match self.receiver.recv().await {
            Ok(first) => Arc::unwrap_or_clone(first),
            Err(broadcast::error::RecvError::Lagged(_)) => DiscoveryChanges::everything(),
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        };
        loop {
            match self.receiver.try_recv() {
                Ok(next) => changes.merge(&next),
                Err(broadcast::error::TryRecvError::Lagged(_)) => changes = DiscoveryChanges::everything(),
                Err(_) => return changes,
            }
        }
    }
}
