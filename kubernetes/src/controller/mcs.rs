//! Implements the Multi-Cluster Services API (`multicluster.x-k8s.io`). Local ServiceExports become registry objects,
//! which are replicated to other regions, and every region's exports appear here as ServiceImports. Idle if the CRDs
//! are not installed.

mod address;
mod merge;
mod plan;
mod pods;
mod slices;

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use k8s_openapi::api::{
    core::v1::{Namespace, Service},
    discovery::v1::EndpointSlice,
};
use kube::{
    Client, ResourceExt,
    core::{ApiResource, DynamicObject},
    runtime::reflector::{ObjectRef, Store},
};
use mesh::{
    identity::system,
    model::{RegionId, View},
    rules::{ParsedObject, Spec},
    runtime::clock,
    subscribe::ViewReader,
};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use tracing::info;

use self::{
    merge::ClusterServiceExport,
    plan::{ExportsByService, KubeObjectMap, McsClusterState},
};
use super::{
    follow::{DEBOUNCE, DesiredObjects, is_store_synced, publish_desired_objects, reflect_kind, reflect_kind_filtered},
    kinds::{self, InstalledKind, KindsByGroup},
    objects::{CLUSTER_EXPORT, SERVICE_EXPORT},
    pending_write::{self, PendingKubeWrite},
    registry::RegistryAdminClient,
};
use crate::discovery::ObjectName;

const KINDS: &KindsByGroup = &[("multicluster.x-k8s.io", &["ServiceExport", "ServiceImport"])];
/// Delay before failed writes are retried.
const RETRY: Duration = Duration::from_secs(10);

/// Reconciles ServiceExports and ServiceImports. Never returns.
pub(super) async fn run_mcs_reconciler(client: &Client, registry: &RegistryAdminClient, views: &ViewReader) {
    kinds::run_with_installed_kinds(client, KINDS, |sources| async move {
        let [exports, imports] = sources.as_slice() else {
            return std::future::pending().await;
        };
        info!("reconciling ServiceExports and ServiceImports");
        let (wanted, newest) = watch::channel(None);
        let (due, changes) = watch::channel(Vec::new());
        let region = &registry.region;
        tokio::join!(
            plan_mcs_changes(client, [exports, imports], views.clone(), region, &wanted, &due),
            registry.sync_objects(&[CLUSTER_EXPORT, SERVICE_EXPORT], newest, None),
            pending_write::run_kube_writer(client, changes),
        );
    })
    .await;
}

/// Watches the cluster and the mesh view, and publishes the desired registry objects and pending Kubernetes writes.
async fn plan_mcs_changes(
    client: &Client,
    [exports, imports]: [&InstalledKind; 2],
    mut views: ViewReader,
    region: &RegionId,
    wanted: &watch::Sender<DesiredObjects>,
    due: &watch::Sender<Vec<PendingKubeWrite>>,
) {
    let slices = ApiResource::erase::<EndpointSlice>(&());
    let own = format!("{}={}", slices::MANAGED.0, slices::MANAGED.1);
    let offers = reflect_kind(client, &exports.resource, "");
    let (offered, kind) = (offers.0.clone(), exports.resource.clone());
    // Ignore changes to Services that are neither exported nor provide the cluster IP of a ServiceImport.
    let services = reflect_kind_filtered(client, &ApiResource::erase::<Service>(&()), "", move |service| {
        service.metadata.namespace.as_deref() == Some(system::NAMESPACE)
            || offered.get(&ObjectRef::from_obj_with(service, kind.clone())).is_some()
    });
    let kinds = [
        (imports.resource.clone(), ""),
        (ApiResource::erase::<Namespace>(&()), ""),
        (slices.clone(), slices::HEADLESS),
        (slices, &own),
    ];
    let stores = kinds.iter().map(|(kind, labels)| reflect_kind(client, kind, labels));
    let (stores, changes): (Vec<_>, Vec<_>) = [offers, services].into_iter().chain(stores).unzip();
    let mut events = stream::select_all(changes);
    let mut settled = pin!(tokio::time::sleep(DEBOUNCE));
    let (mut is_new, mut view) = (true, views.load());
    loop {
        tokio::select! {
            Some(is_change) = events.next() => {
                if is_change && !is_new {
                    settled.as_mut().reset(clock::now() + DEBOUNCE);
                    is_new = true;
                }
                continue;
            }
            // Waiting for a change fails only if the publisher of catalog views is gone, at shutdown.
            Ok(_) = views.changed() => {
                let newest = views.load();
                let is_same = newest.has_same_objects(&view) || newest.region() == view.region() && list_exported_objects(&newest).eq(list_exported_objects(&view));
                view = newest;
                if is_same {
                    continue;
                }
            }
            () = &mut settled => is_new = false,
        }
        // Wait for complete lists, since missing objects would look deleted.
        if !stores.iter().all(is_store_synced) || view.region().is_none() {
            settled.as_mut().reset(clock::now() + DEBOUNCE);
            continue;
        }
        let cluster = McsClusterState {
            name: region.to_string(),
            exports: index_objects_by_name(&stores[0]),
            services: index_objects_by_name(&stores[1]),
            imports: index_objects_by_name(&stores[2]),
            namespaces: list_active_namespaces(&stores[3]),
            pods: index_objects_by_name(&stores[4]),
            slices: index_objects_by_name(&stores[5]),
            export_kind: exports.resource.clone(),
            import_kind: imports.resource.clone(),
        };
        publish_desired_objects(wanted, Some(cluster.desired_objects()));
        let changes = cluster.plan_writes(&group_exports_by_service(&view), &pending_write::now_rfc3339());
        if !is_new {
            settled.as_mut().reset(clock::now() + RETRY);
        }
        // Publish even if unchanged, to retry failed writes.
        due.send_replace(changes);
    }
}

fn index_objects_by_name(store: &Store<DynamicObject>) -> KubeObjectMap {
    let name = |object: Arc<DynamicObject>| (ObjectName::from_metadata(&object.metadata), object);
    store.state().into_iter().map(name).collect()
}

fn list_active_namespaces(namespaces: &Store<DynamicObject>) -> Vec<String> {
    let all = namespaces.state();
    let alive = all.iter().map(|namespace| &namespace.metadata);
    let alive = alive.filter(|metadata| metadata.deletion_timestamp.is_none());
    alive.filter_map(|metadata| metadata.name.clone()).collect()
}

fn has_label(object: &DynamicObject, (key, value): (&str, &str)) -> bool {
    object.labels().get(key).is_some_and(|held| held == value)
}

fn list_exported_objects(view: &View) -> impl Iterator<Item = &Arc<ParsedObject>> {
    view.objects().filter(|parsed| matches!(parsed.rule, Spec::Exported(_)))
}

/// The exports of all regions, by service.
fn group_exports_by_service(view: &View) -> ExportsByService {
    let mut known = ExportsByService::new();
    for parsed in view.objects() {
        let Spec::Exported(service) = &parsed.rule else {
            continue;
        };
        let body: Option<Value> = serde_json::from_str(&parsed.object.body).ok();
        let Some(mut export) = body.and_then(|body| ClusterServiceExport::deserialize(&body["spec"]).ok()) else {
            continue;
        };
        // Name the cluster after the region that owns the object, so that a peer cannot export in another's name.
        export.cluster = parsed.object.id.region().to_string();
        known.entry(service.clone()).or_default().push(export);
    }
    known
}

#[cfg(test)]
mod tests;
