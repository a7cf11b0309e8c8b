//! Syncs rule objects from the cluster to the registry and writes the result to each object's status. Objects applied
//! with `isthmus apply` are left alone. If a kind is uninstalled or cannot be listed, its rules stay in the registry.

pub(super) mod conversions;
pub(super) mod object;
pub(super) mod status;

use std::{
    slice,
    sync::{Arc, LazyLock},
    time::Duration,
};

use futures_util::{StreamExt, future::OptionFuture, stream::SelectAll};
use kube::{
    Client,
    core::DynamicObject,
    runtime::{reflector::Store, watcher::Event},
};
use mesh::{
    rules::{InferencePoolSpec, ObjectKind},
    runtime::clock,
};
use tokio::sync::watch;
use tracing::info;

use self::conversions::ConversionCache;
use super::{
    follow::{DEBOUNCE, DesiredObjects, is_store_synced, publish_desired_objects, reflect_kind_events},
    gateway::{GatewayContext, GatewayReconciler, INGRESS_KINDS},
    kinds::{self, ClusterObject, InstalledKind},
    objects::{EXCERPT_KINDS, RegistryObjects, RegistrySyncReport},
    pacer::JobPacer,
    pending_write::{self, KubeWriteOp, PendingKubeWrite},
    registry::RegistryAdminClient,
};
use crate::rule_object::GATEWAY_API;

/// While rules keep changing, selecting them for the registry takes at most a quarter of the time.
const SELECTION_REST_FACTOR: u32 = 3;
/// Planning the statuses reads every object, and holds up a change that arrives meanwhile. It gets a tenth of the time.
const STATUS_REST_FACTOR: u32 = 9;
const STATUS_REST_MAX: Duration = Duration::from_secs(2);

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
        let (held, changes) = reflect_kind_events(client, &source.resource, "");
        stores.push((source, held));
        events.push(changes.map(move |event| (source, event)));
    }
    let mut conversions = ConversionCache::default();
    // The objects that were created or updated since the last selection; `None` if anything else has changed.
    let mut applied: Option<Vec<ClusterObject<'_>>> = None;
    let mut selection = JobPacer::new(SELECTION_REST_FACTOR, DEBOUNCE);
    let mut planning = JobPacer::new(STATUS_REST_FACTOR, STATUS_REST_MAX);
    // Until the lists are complete, missing objects would look deleted.
    let is_synced = || stores.iter().all(|(_, store)| is_store_synced(store));
    selection.schedule(clock::now() + DEBOUNCE);
    loop {
        tokio::select! {
            Some((source, event)) = events.next() => if let Some(event) = event {
                match (event, &mut applied) {
                    (Event::Apply(object), Some(applied)) => applied.push((source, Arc::new(object))),
                    _ => applied = None,
                }
                selection.schedule(clock::now());
            },
            Some(()) = OptionFuture::from(gateways.as_mut().map(GatewayReconciler::changed)) => {
                applied = None;
                selection.schedule(clock::now());
            }
            Ok(()) = report.changed() => planning.schedule(clock::now()),
            () = selection.wait_until_due() => {
                let started = clock::now();
                let updated = applied.take().and_then(|applied| {
                    update_selection(wanted.borrow().as_deref()?, &applied, gateways.as_ref(), &mut conversions)
                });
                let select_all = || select_objects(&stores, gateways.as_mut(), &mut conversions);
                if is_synced() && let Some(all) = updated.or_else(select_all) {
                    publish_desired_objects(wanted, Some(all));
                    applied = Some(Vec::new());
                }
                conversions.prune(wanted.borrow().clone().unwrap_or_default());
                selection.record_run(started, clock::now());
                // The registry's report brings this forward.
                planning.schedule(started + DEBOUNCE);
            }
            () = planning.wait_until_due() => {
                let started = clock::now();
                if let Some(report) = report.borrow_and_update().as_ref() {
                    let (objects, gateways) = (list_stored_objects(&stores), gateways.as_mut().filter(|_| is_synced()));
                    let mut writes = gateways.map_or(Vec::new(), |gateways| gateways.plan_writes(&objects, report));
                    writes.extend(plan_status_writes(&objects, report));
                    statuses.send_replace(writes);
                }
                planning.record_run(started, clock::now());
            }
        }
    }
}

/// Gives the result of [`select_objects`] without reading the unchanged objects, which takes 20 ms for 3,000 routes.
/// `None` if one of `applied` can affect which others are selected.
fn update_selection(
    selected: &RegistryObjects,
    applied: &[ClusterObject<'_>],
    gateways: Option<&GatewayReconciler<'_>>,
    conversions: &mut ConversionCache,
) -> Option<RegistryObjects> {
    let convert = |object: &ClusterObject<'_>| {
        let is_independent =
            object.0.resource.group != GATEWAY_API || gateways.is_some_and(|it| it.is_independent_route(object));
        is_independent.then(|| conversions.convert(object))?
    };
    let converted: Vec<_> = applied.iter().map(convert).collect::<Option<_>>()?;
    let mut all = selected.clone();
    all.extend(converted);
    Some(all)
}

/// The registry's desired objects; `None` while the gateway reconciler does not know its part.
fn select_objects(
    stores: &ReflectorStoresByKind<'_>,
    gateways: Option<&mut GatewayReconciler<'_>>,
    conversions: &mut ConversionCache,
) -> Option<RegistryObjects> {
    let objects = list_stored_objects(stores);
    let mut all = match gateways {
        Some(gateways) => gateways.select_objects(&objects, conversions)?,
        None => RegistryObjects::new(),
    };
    let rules = objects
        .iter()
        .filter(|(source, held)| object::is_mesh_rule(source, held));
    all.extend(rules.filter_map(|rule| conversions.convert(rule)));
    Some(all)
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
            // Its status has no conditions of its own.
            Some(_) if source.kind == InferencePoolSpec::KIND => None,
            Some((name, rule)) => {
                let outcome = report.find_outcome(&name, &rule)?;
                status::build_status_patch(object, outcome, report.states.get(&name).map(AsRef::as_ref), &now)
            }
            None => status::cleanup_status_patch(object),
        };
        let status = status.filter(|_| object.metadata.namespace.is_some())?;
        Some(KubeWriteOp::Status(status).for_object(&source.resource, object))
    };
    objects.iter().filter_map(due).collect()
}

#[cfg(test)]
pub(super) mod tests;
