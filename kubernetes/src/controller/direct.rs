//! Publishes the endpoints without a sidecar of the Services that are in the mesh. The registry keeps them while the
//! controller or the API server is down.

mod declare;
mod plan;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use mesh::{
    model::{ClusterId, ServiceName},
    runtime::{ExponentialBackoff, clock},
    subscribe::ViewReader,
};
use proto::admin::v1::ListDirectServicesRequest;
use tokio::sync::watch;
use tonic::Code;
use tracing::{info, warn};

use self::plan::DirectEndpointPlanner;
use super::{
    follow::DEBOUNCE,
    registry::{RegistryAdminClient, RegistryCallError, RegistryCallResult},
};
use crate::discovery::{ClusterDiscovery, DiscoveryIndex};

/// Minimum and maximum retry backoff. Short, because clients use stale endpoints until a call succeeds.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// How often to ask a registry that cannot store these endpoints yet.
const UPGRADE_RETRY: Duration = Duration::from_secs(30);
/// How often all Services are compared with the registry.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// The errors that concern one Service: a limit or an invalid field, a conflict, and a message that is too large.
const REFUSALS: [Code; 3] = [Code::InvalidArgument, Code::FailedPrecondition, Code::OutOfRange];

/// Reconciles the endpoints without a sidecar. Never returns.
pub(super) async fn run_direct_reconciler(
    discovery: &ClusterDiscovery,
    registry: &RegistryAdminClient,
    cluster: &ClusterId,
    views: &ViewReader,
    gateway_backends: watch::Receiver<BTreeSet<ServiceName>>,
) {
    let mut reconciler = DirectReconciler {
        discovery,
        registry,
        cluster,
        views: views.clone(),
        gateway_backends,
        planner: DirectEndpointPlanner::default(),
        backoff: ExponentialBackoff::new(RETRY.0, RETRY.1),
    };
    loop {
        let Err(error) = reconciler.run_session().await;
        let is_old = |code| matches!(code, Code::Unimplemented | Code::PermissionDenied);
        if matches!(&error, RegistryCallError::Status(status) if is_old(status.code())) {
            info!(%error, "endpoints without a sidecar get no traffic from sidecars until the registry is upgraded");
            tokio::time::sleep(UPGRADE_RETRY).await;
        } else {
            warn!(%error, "cannot publish the endpoints without a sidecar; retrying");
            tokio::time::sleep(reconciler.backoff.next_wait()).await;
        }
    }
}

struct DirectReconciler<'a> {
    discovery: &'a ClusterDiscovery,
    registry: &'a RegistryAdminClient,
    cluster: &'a ClusterId,
    views: ViewReader,
    gateway_backends: watch::Receiver<BTreeSet<ServiceName>>,
    planner: DirectEndpointPlanner,
    backoff: ExponentialBackoff,
}

impl DirectReconciler<'_> {
    /// Syncs over one connection until it fails. Changes are collected again between calls, so that they overtake a
    /// resync.
    async fn run_session(&mut self) -> RegistryCallResult<Infallible> {
        let mut admin = self.registry.connect().await?;
        let mut changes = self.discovery.subscribe();
        let (mut resync_at, mut view_due) = (clock::now(), Some(clock::now()));
        let mut is_idle = false;
        loop {
            tokio::select! {
                biased; // Every input is read before the next call.
                () = tokio::time::sleep_until(resync_at) => {
                    let request = ListDirectServicesRequest { cluster: self.cluster.to_string() };
                    let list = admin.list_direct_services(request).await?.into_inner();
                    if !list.is_writable {
                        return Err(tonic::Status::unimplemented("the region is below feature level 8").into());
                    }
                    self.planner.resync(&list.services);
                    resync_at = clock::now() + RESYNC_INTERVAL;
                }
                changed = changes.next_changes() => self.planner.record_changes(changed),
                Ok(()) = self.gateway_backends.changed() => {
                    self.planner.set_gateway_backends(&self.gateway_backends.borrow_and_update());
                }
                () = tokio::time::sleep_until(view_due.unwrap_or(resync_at)), if view_due.is_some() => {
                    self.planner.set_view(self.views.load());
                    view_due = None;
                }
                // Waiting for a change fails only if the publisher of catalog views is gone, at shutdown.
                Ok(_) = self.views.changed(), if view_due.is_none() => view_due = Some(clock::now() + DEBOUNCE),
                () = std::future::ready(()), if !is_idle => {}
            }
            let plan = |index: &DiscoveryIndex| self.planner.next_change(index, clock::now().into_std());
            let Some((service, declared)) = self.discovery.read(plan) else {
                is_idle = true;
                continue;
            };
            is_idle = false;
            match admin
                .set_direct_endpoints(declared.to_request(&service, self.cluster))
                .await
            {
                Ok(_) => {
                    self.backoff.reset();
                    self.planner.confirm(service, declared);
                }
                // Sending the same again would not help, and must not hold up other Services.
                Err(status) if REFUSALS.contains(&status.code()) => {
                    warn!(%service, "registry refused the endpoints without a sidecar: {}", status.message());
                    self.planner.withdraw(service);
                }
                Err(status) => return Err(status.into()),
            }
        }
    }
}
