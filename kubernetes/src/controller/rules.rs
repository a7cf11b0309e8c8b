//! Syncs rule objects from the cluster to the registry and writes the result to each object's status. Objects applied
//! with `isthmus apply` are left alone. If a kind is uninstalled or cannot be listed, its rules stay in the registry.

mod object;
pub(super) mod status;

use std::{
    pin::pin,
    slice,
    sync::{Arc, LazyLock},
};

use futures_util::{StreamExt, stream::SelectAll};
use kube::{Client, core::DynamicObject, runtime::reflector::Store};
use mesh::{rules::ObjectKind, runtime::clock};
use tokio::sync::watch;
use tracing::info;

use super::{
    follow::{DEBOUNCE, DesiredObjects, is_store_synced, publish_desired_objects, reflect_kind},
    kinds::{self, InstalledKind},
    objects::RegistrySyncReport,
    pending_write::{self, KubeWriteOp, PendingKubeWrite},
    registry::RegistryAdminClient,
};

/// Synced kinds by API group. Kinds such as Gateway have no effect in this mesh and are left to Istio.
static KINDS: LazyLock<Vec<(&str, &[&str])>> = LazyLock::new(|| {
    let in_groups = |kind: &'static ObjectKind| kind.groups.iter().map(|group| (*group, slice::from_ref(&kind.name)));
    ObjectKind::watched().flat_map(in_groups).collect()
});

/// Reconciles rule objects. Never returns.
pub(super) async fn run_rule_reconciler(client: &Client, registry: &RegistryAdminClient) {
    kinds::run_with_installed_kinds(client, &KINDS, |sources| async move {
        let mut kinds: Vec<_> = sources.iter().map(|source| source.kind).collect();
        if !kinds.is_empty() {
            info!(?kinds, "watching the cluster's rule objects");
        }
        // Also list RolloutStates, which hold each Rollout's progress.
        kinds.push("RolloutState");
        let ((wanted, newest), (report, outcomes)) = (watch::channel(None), watch::channel(None));
        let (due, statuses) = watch::channel(Vec::new());
        tokio::join!(
            plan_rule_changes(client, &sources, &wanted, outcomes, &due),
            registry.sync_objects(&kinds, newest, Some(&report)),
            pending_write::run_kube_writer(client, statuses),
        );
    })
    .await;
}

/// Publishes the registry's desired objects and the pending status writes.
async fn plan_rule_changes(
    client: &Client,
    sources: &[InstalledKind],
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
        tokio::select! {
            Some(is_new) = events.next() => {
                if is_new && !is_due {
                    settled.as_mut().reset(clock::now() + DEBOUNCE);
                    is_due = true;
                }
                continue;
            }
            Ok(()) = report.changed() => {}
            () = &mut settled, if is_due => is_due = false,
        }
        // Wait for complete lists, since missing objects would look deleted.
        if stores.iter().all(|(_, store)| is_store_synced(store)) {
            let objects =
                list_stored_objects(&stores).filter_map(|(source, held)| object::to_registry_object(source, &held));
            publish_desired_objects(wanted, Some(objects.collect()));
        }
        if let Some(report) = report.borrow_and_update().as_ref() {
            statuses.send_replace(plan_status_writes(&stores, report));
        }
    }
}

/// The reflected objects of each installed kind.
type ReflectorStoresByKind<'a> = [(&'a InstalledKind, Store<DynamicObject>)];

fn list_stored_objects<'a>(
    stores: &'a ReflectorStoresByKind<'_>,
) -> impl Iterator<Item = (&'a InstalledKind, Arc<DynamicObject>)> {
    stores
        .iter()
        .flat_map(|(source, store)| store.state().into_iter().map(|object| (*source, object)))
}

fn plan_status_writes(stores: &ReflectorStoresByKind<'_>, report: &RegistrySyncReport) -> Vec<PendingKubeWrite> {
    let now = pending_write::now_rfc3339();
    let due = |(source, object): (&InstalledKind, Arc<DynamicObject>)| {
        let status = match object::to_registry_object(source, &object) {
            Some((name, rule)) => {
                // Skip an object that changed after the registry evaluated it.
                let is_judged = report.wanted.get(&name) == Some(&rule);
                let outcome = report.outcomes.get(&name).filter(|_| is_judged)?;
                status::build_status_patch(&object, outcome, report.states.get(&name).map(AsRef::as_ref), &now)
            }
            None => status::cleanup_status_patch(&object),
        };
        let status = status.filter(|_| object.metadata.namespace.is_some())?;
        Some(KubeWriteOp::patch_status_of(&object, status).for_object(&source.resource, &object))
    };
    list_stored_objects(stores).filter_map(due).collect()
}

#[cfg(test)]
mod tests;
