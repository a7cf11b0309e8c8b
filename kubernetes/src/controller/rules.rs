//! Syncs rule objects from the cluster to the registry and writes the result to each object's status. Objects applied
//! with `isthmus apply` are left alone. If a kind is uninstalled or cannot be listed, its rules stay in the registry.

pub(super) mod object;
pub(super) mod status;

use std::{pin::pin, slice, sync::LazyLock};

use futures_util::{StreamExt, future::OptionFuture, stream::SelectAll};
use kube::{Client, core::DynamicObject, runtime::reflector::Store};
use mesh::{rules::ObjectKind, runtime::clock};
use tokio::sync::watch;
use tracing::info;

use super::{
    follow::{DEBOUNCE, DesiredObjects, is_store_synced, publish_desired_objects, reflect_kind},
    gateway::{ClusterObject, EXCERPT_KINDS, GatewayContext, GatewayReconciler, INGRESS_KINDS},
    kinds::{self, InstalledKind},
    objects::{RegistryObjects, RegistrySyncReport},
    pending_write::{self, KubeWriteOp, PendingKubeWrite},
    registry::RegistryAdminClient,
};

/// Synced kinds by API group. With the ingress, its kinds are added.
static KINDS: LazyLock<Vec<(&str, &[&str])>> = LazyLock::new(|| {
    let in_groups = |kind: &'static ObjectKind| kind.groups.iter().map(|group| (*group, slice::from_ref(&kind.name)));
    ObjectKind::watched().flat_map(in_groups).collect()
});

/// Reconciles rule objects, and Gateways if the ingress is enabled. Never returns.
pub(super) async fn run_rule_reconciler(
    client: &Client,
    registry: &RegistryAdminClient,
    ingress: Option<&GatewayContext<'_>>,
) {
    let watched = [KINDS.as_slice(), ingress.map_or(&[], |_| INGRESS_KINDS)].concat();
    kinds::run_with_installed_kinds(client, &watched, |sources| async move {
        let gateways = ingress.and_then(|context| GatewayReconciler::new(context, &sources));
        let synced = sources.iter().filter(|source| source.kind != "GatewayClass");
        let mut kinds: Vec<_> = synced.map(object::to_registry_kind).collect();
        if !kinds.is_empty() {
            info!(?kinds, "watching the cluster's rule objects");
        }
        // Also list RolloutStates, which hold each Rollout's progress.
        kinds.push("RolloutState");
        kinds.extend(gateways.iter().flat_map(|_| EXCERPT_KINDS));
        let ((wanted, newest), (report, outcomes)) = (watch::channel(None), watch::channel(None));
        let (due, statuses) = watch::channel(Vec::new());
        tokio::join!(
            plan_rule_changes(client, &sources, gateways, &wanted, outcomes, &due),
            registry.sync_objects(&kinds, newest, Some(&report)),
            pending_write::run_kube_writer(client, statuses),
        );
    })
    .await;
}

/// Publishes the registry's desired objects and the pending status writes.
pub(super) async fn plan_rule_changes(
    client: &Client,
    sources: &[InstalledKind],
    mut gateways: Option<GatewayReconciler<'_>>,
    wanted: &watch::Sender<DesiredObjects>,
    mut report: watch::Receiver<Option<RegistrySyncReport>>,
    statuses: &watch::Sender<Vec<PendingKubeWrite>>,
) {
    let (mut stores, mut events) = (Vec::new(), SelectAll::new());
    for source in sources {
        let (held, changes) = reflect_kind(client, &source.resource, "");
        stores.push((source, held));
        events.push(changes);
    }
    let mut settled = pin!(tokio::time::sleep(DEBOUNCE));
    let mut is_due = true;
    loop {
        let is_new = tokio::select! {
            Some(is_new) = events.next() => Some(is_new),
            Some(()) = OptionFuture::from(gateways.as_mut().map(GatewayReconciler::changed)) => Some(true),
            Ok(()) = report.changed() => None,
            () = &mut settled, if is_due => {
                is_due = false;
                None
            }
        };
        if let Some(is_new) = is_new {
            if is_new && !is_due {
                settled.as_mut().reset(clock::now() + DEBOUNCE);
                is_due = true;
            }
            continue;
        }
        let objects = list_stored_objects(&stores);
        // Wait for complete lists, since missing objects would look deleted.
        let is_synced = stores.iter().all(|(_, store)| is_store_synced(store));
        let for_ingress = match &mut gateways {
            _ if !is_synced => None,
            Some(gateways) => gateways.select_objects(&objects),
            None => Some(RegistryObjects::new()),
        };
        if let Some(mut all) = for_ingress {
            let rules = objects.iter();
            all.extend(rules.filter_map(|(source, held)| object::to_registry_object(source, held)));
            publish_desired_objects(wanted, Some(all));
        }
        if let Some(report) = report.borrow_and_update().as_ref() {
            let gateways = gateways.as_mut().filter(|_| is_synced);
            let mut writes = gateways.map_or(Vec::new(), |gateways| gateways.plan_writes(&objects, report));
            writes.extend(plan_status_writes(&objects, report));
            statuses.send_replace(writes);
        }
    }
}

/// The reflected objects of each installed kind.
type ReflectorStoresByKind<'a> = [(&'a InstalledKind, Store<DynamicObject>)];

fn list_stored_objects<'a>(stores: &ReflectorStoresByKind<'a>) -> Vec<ClusterObject<'a>> {
    let stores = stores.iter();
    let objects = stores.flat_map(|(source, store)| store.state().into_iter().map(|object| (*source, object)));
    objects.collect()
}

fn plan_status_writes(objects: &[ClusterObject<'_>], report: &RegistrySyncReport) -> Vec<PendingKubeWrite> {
    let now = pending_write::now_rfc3339();
    let due = |(source, object): &ClusterObject<'_>| {
        let status = match object::to_registry_object(source, object) {
            Some((name, rule)) => {
                // Skip an object that changed after the registry evaluated it.
                let is_judged = report.wanted.get(&name) == Some(&rule);
                let outcome = report.outcomes.get(&name).filter(|_| is_judged)?;
                status::build_status_patch(object, outcome, report.states.get(&name).map(AsRef::as_ref), &now)
            }
            None => status::cleanup_status_patch(object),
        };
        let status = status.filter(|_| object.metadata.namespace.is_some())?;
        Some(KubeWriteOp::patch_status_of(object, status).for_object(&source.resource, object))
    };
    objects.iter().filter_map(due).collect()
}

#[cfg(test)]
pub(super) mod tests;
