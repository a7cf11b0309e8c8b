//! Keeps connections away from a service that fails its health check or is not active, whatever clients believe.

use std::collections::BTreeMap;

use mesh::model::ServiceName;
use tokio::sync::watch;

/// Why a service takes no new TCP connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceBlock {
    /// Open connections stay.
    Failing,
    /// The service is single-active, and this is not its active endpoint. Open connections are closed.
    Inactive,
}

pub(crate) type BlockedServices = BTreeMap<ServiceName, ServiceBlock>;

#[derive(Default)]
pub(super) struct ServiceGate(watch::Sender<BlockedServices>);

impl ServiceGate {
    pub(super) fn set(&self, blocked: BlockedServices) {
        self.0.send_if_modified(|now| std::mem::replace(now, blocked) != *now);
    }

    pub(super) fn is_blocked(&self, service: &ServiceName) -> bool {
        self.0.borrow().contains_key(service)
    }

    pub(super) async fn wait_until_inactive(&self, service: Option<&ServiceName>) {
        let is_inactive = |all: &BlockedServices| service.and_then(|it| all.get(it)) == Some(&ServiceBlock::Inactive);
        // `self` holds the sender, so this cannot fail.
        let _ = self.0.subscribe().wait_for(is_inactive).await;
    }
}
