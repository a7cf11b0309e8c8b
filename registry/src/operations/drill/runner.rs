//! The leader's task that runs each unfinished drill and the schedules, and removes leftover effects. Without any of
//! these, it sleeps until the catalog changes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use mesh::{
    model::{ConfigObject, OverrideId, RegionId},
    rules::{drill::DrillScheduleSpec, drill_effect},
};
use tracing::warn;

use super::{commands::remove_effect_command, schedule::start_due_drills, worker::run_drill};
use crate::{
    node::{context::NodeContext, environment::delayed_interval},
    store::catalog::{CatalogState, DrillPhase},
};

/// The longest that an accepted drill, or one that has lost its leader, waits to be noticed.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Waits until `has_work` holds for the catalog, checking at most once per `interval`.
async fn wait_for_work(context: &NodeContext, interval: Duration, has_work: impl Fn(&CatalogState) -> bool) {
    let mut versions = context.hub.watch_versions();
    while !has_work(&context.hub.state()) {
        // Cannot fail: `context` keeps the hub alive.
        let _ = versions.changed().await;
        tokio::time::sleep(interval).await;
    }
}

fn list_unfinished(state: &CatalogState) -> impl Iterator<Item = &OverrideId> {
    let unfinished = state.drill_runs().filter(|(_, record)| !record.run.phase.is_final());
    unfinished.map(|(id, _)| id)
}

pub(crate) async fn run_unfinished_drills(context: Arc<NodeContext>) {
    let (mut workers, mut running) = (FuturesUnordered::new(), BTreeSet::new());
    let mut tick = delayed_interval(SCAN_INTERVAL);
    loop {
        if workers.is_empty() {
            wait_for_work(&context, SCAN_INTERVAL, |state| list_unfinished(state).next().is_some()).await;
        }
        tokio::select! {
            biased; // running drills outrank new ones
            Some(id) = workers.next() => {
                running.remove(&id);
            }
            _ = tick.tick() => {
                let (state, is_leader) = (context.replica.state(), context.replica.position().is_leader);
                for id in list_unfinished(&state) {
                    if is_leader && running.insert(id.clone()) {
                        workers.push(run_drill(Arc::clone(&context), id.clone()).boxed());
                    }
                }
            }
        }
    }
}

/// This region's DrillEffects whose drill is not in effect, for example because an operator applied one.
fn list_leftover_effects(state: &CatalogState, own: &RegionId) -> Vec<ConfigObject> {
    let is_in_effect = |object: &ConfigObject| {
        let record = object.id.name().parse().ok().and_then(|id| state.drill_run(&id));
        record.is_some_and(|record| record.run.phase == DrillPhase::InEffect)
    };
    let mut effects: Vec<_> = state.objects_of_kind(drill_effect::KIND).collect();
    effects.retain(|object| object.id.region() == own && !is_in_effect(object));
    effects
}

pub(crate) async fn run_upkeep(context: Arc<NodeContext>) {
    let own = &context.config.region;
    let has_work = |state: &CatalogState| {
        let has_schedule = state.objects_of_kind(DrillScheduleSpec::KIND).next().is_some();
        has_schedule || !list_leftover_effects(state, own).is_empty()
    };
    loop {
        wait_for_work(&context, UPKEEP_INTERVAL, has_work).await;
        if context.replica.position().is_leader {
            for object in list_leftover_effects(&context.replica.state(), own) {
                let command = remove_effect_command(object.id.clone(), object.generation);
                if let Err(error) = context.propose(command).await {
                    warn!(object = %object.id, %error, "cannot remove leftover drill effect; retrying");
                }
            }
            start_due_drills(&context).await;
        }
        tokio::time::sleep(UPKEEP_INTERVAL).await;
    }
}
