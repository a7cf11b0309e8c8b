//! Saves a node's request counts, events and SLO counters in the background. They are not part of the catalog, so a
//! full disk loses only what was recorded since the last save.

use std::{io, sync::Arc, time::Duration};

use mesh::{
    ops::MetricsRegistry,
    runtime::{ExitPolicy, clock},
};
use tracing::warn;

use crate::node::{context::NodeContext, environment::delayed_interval};

/// Minimum interval between saves.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Average write rate limit. Large files are saved less often.
const BYTES_PER_SECOND: u64 = 100_000;
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(300);
const SLO_COUNT_INTERVAL: Duration = Duration::from_secs(10);
const SLO_SAVE_INTERVAL: Duration = Duration::from_secs(300);

/// Starts one save task per file, so the small events file does not wait for the large traffic file.
pub(crate) fn start_history_saving(context: &Arc<NodeContext>) {
    spawn_save_task(context, "events-record", |node| node.events.save(&node.config.data_dir));
    spawn_save_task(context, "traffic-record", |node| {
        node.traffic.save(&node.config.data_dir)
    });
}

/// Saves periodically, and once more at shutdown.
fn spawn_save_task(context: &Arc<NodeContext>, record: &'static str, save: fn(&NodeContext) -> io::Result<u64>) {
    let (context, stop, tasks) = (
        Arc::clone(context),
        context.tasks.shutdown().clone(),
        context.tasks.clone(),
    );
    tasks.spawn(record, ExitPolicy::Ignore, async move {
        let (mut pause, mut is_stopping) = (SAVE_INTERVAL, false);
        while !is_stopping {
            is_stopping = stop.run_until_triggered(tokio::time::sleep(pause)).await.is_none();
            let saving = Arc::clone(&context);
            let saved = tokio::task::spawn_blocking(move || match saving.replica.has_disk_space() {
                true => save(&saving),
                false => Err(io::ErrorKind::StorageFull.into()),
            });
            pause = match saved.await {
                Ok(Ok(bytes)) => SAVE_INTERVAL.max(Duration::from_secs(bytes / BYTES_PER_SECOND)),
                Ok(Err(error)) => {
                    warn!(record, %error, "cannot save history; its newest part is lost if this node stops");
                    SAVE_RETRY_INTERVAL
                }
                // The runtime is shutting down.
                Err(_) => return,
            };
        }
    });
}

/// Counts traffic against the ServiceLevelObjectives and saves the counters, periodically and once more at shutdown.
pub(crate) async fn track_objectives(context: Arc<NodeContext>, metrics: MetricsRegistry) {
    let (objectives, stop) = (&context.objectives, context.tasks.shutdown());
    objectives.load(&context.config.data_dir);
    let mut tick = delayed_interval(SLO_COUNT_INTERVAL);
    let (mut saved, mut is_stopping) = (clock::now(), false);
    while !is_stopping {
        is_stopping = stop.run_until_triggered(tick.tick()).await.is_none();
        if let Some(now) = context.replica.clock_guard().plausible_time() {
            objectives.count_new_traffic(&context.views.load(), now, &context.traffic, &metrics);
        }
        if is_stopping || saved.elapsed() >= SLO_SAVE_INTERVAL {
            saved = clock::now();
            objectives.save(&context.config.data_dir).await;
        }
    }
}
