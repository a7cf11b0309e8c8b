//! The leader-elected reconcilers: the webhook's CA bundle, Service selectors, rule objects, Gateways, and
//! multi-cluster exports and imports. Each compares desired with actual state, so a new leader needs no handover.

mod cluster;
mod condition;
mod direct;
mod drills;
pub(crate) mod follow;
pub(crate) mod gateway;
mod kinds;
mod lease;
mod mcs;
mod objects;
mod pacer;
mod peers;
mod pending_write;
mod registry;
mod roots;
mod rules;
mod same_mesh;
mod tenants;
#[cfg(test)]
pub(crate) mod testing;

use std::{collections::BTreeSet, sync::Arc};

use arc_swap::ArcSwap;
use kube::Client;
use mesh::{
    model::{ClusterId, RegionId},
    ops::MetricsRegistry,
    rules::access::SameMeshSpec,
    runtime::Shutdown,
    subscribe::ViewReader,
};
use tokio::sync::watch;
use tracing::{info, warn};

use self::{gateway::GatewayContext, lease::LeaderLease};
pub(crate) use self::{registry::RegistryAdminClient, roots::encode_roots_pem};
use crate::{config::IngressSettings, discovery::ClusterDiscovery, inject::InjectionConfig};

/// One replica of the Kubernetes controller.
pub(crate) struct KubeController {
    pub(crate) client: Client,
    pub(crate) registry: RegistryAdminClient,
    /// The mesh's ID for this cluster.
    pub(crate) cluster: ClusterId,
    /// The mesh view, including imports from other regions.
    pub(crate) views: ViewReader,
    /// The peers that the installation declares to be the same mesh.
    pub(crate) same_mesh: Vec<RegionId>,
    pub(crate) ingress: IngressSettings,
    /// How pods join the mesh.
    pub(crate) mesh: Arc<ArcSwap<InjectionConfig>>,
    pub(crate) metrics: MetricsRegistry,
    /// This replica's unique identity in leader election.
    pub(crate) name: String,
}

impl KubeController {
    /// Competes for the leader lease and runs the reconcilers while holding it, until shutdown.
    pub(crate) async fn run(self, stop: Shutdown) {
        let mut lease = LeaderLease::new(self.client.clone(), self.name.clone());
        let leading = async {
            loop {
                lease.acquire().await;
                info!("acquired the leader lease");
                tokio::select! {
                    () = lease.renew_until_lost() => warn!("lost the leader lease"),
                    () = self.run_reconcilers() => {}
                }
            }
        };
        tokio::select! {
            () = stop.triggered() => {}
            () = leading => {}
        }
        lease.release().await;
    }

    async fn run_reconcilers(&self) {
        let (sender, wanted) = watch::channel(None);
        let (_, same_mesh) = watch::channel(Some(Arc::new(same_mesh::build_same_mesh_objects(&self.same_mesh))));
        let discovery = ClusterDiscovery::default();
        let (backends, gateway_backends) = watch::channel(BTreeSet::new());
        let ingress = self.ingress.enabled.then_some(GatewayContext {
            client: &self.client,
            settings: &self.ingress,
            mesh: &self.mesh,
            region: &self.registry.region,
            discovery: &discovery,
            views: &self.views,
            metrics: &self.metrics,
            backends: &backends,
        });
        tokio::join!(
            discovery.run(self.client.clone()),
            follow::publish_service_selectors(&discovery, &self.cluster, &sender),
            self.registry.sync_objects(&[cluster::SELECTOR], wanted, None),
            direct::run_direct_reconciler(&discovery, &self.registry, &self.cluster, &self.views, gateway_backends),
            self.registry.sync_objects(&[SameMeshSpec::KIND], same_mesh, None),
            roots::run_ca_bundle_reconciler(&self.client, &self.registry.identity),
            rules::run_rule_reconciler(&self.client, &self.registry, ingress.as_ref()),
            mcs::run_mcs_reconciler(&self.client, &self.registry, &self.views),
            peers::run_peer_reconciler(&self.client, &self.registry),
            tenants::run_tenant_reconciler(&self.client, &self.registry),
            drills::run_drill_reconciler(&self.client, &self.registry),
        );
    }
}
