//! Renews the drills that were started from the dashboard, and ends them at shutdown. If the process dies, their leases
//! expire.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use mesh::runtime::Shutdown;
use proto::admin::v1::{DrillRun, RenewDrillRequest};
use tokio::sync::mpsc;

use crate::{
    cmd::failover::drill,
    connect::rpc,
    dashboard::region::DashboardRegionClient,
    failure::{CliError, CliExitCode},
};

/// Capacity of the queue of started drills. A full queue delays the response to the form.
const STARTED_MAX: usize = 8;

pub(in crate::dashboard) struct AttachedDrills(mpsc::Sender<DrillRun>);

impl AttachedDrills {
    /// Pass the receiver to [`Self::renew_all`].
    pub(in crate::dashboard) fn new() -> (Self, mpsc::Receiver<DrillRun>) {
        let (started, waiting) = mpsc::channel(STARTED_MAX);
        (Self(started), waiting)
    }

    pub(super) async fn attach(&self, run: DrillRun) {
        // Queueing fails only at shutdown. The drill then ends when its lease expires.
        let _ = self.0.send(run).await;
    }

    pub(in crate::dashboard) async fn renew_all(
        region: &DashboardRegionClient,
        mut started: mpsc::Receiver<DrillRun>,
        stop: &Shutdown,
    ) {
        let mut held = FuturesUnordered::new();
        loop {
            tokio::select! {
                // A drill that is still queued at shutdown must be ended too.
                biased;
                Some(run) = started.recv() => held.push(hold_drill(region, run, stop)),
                () = stop.triggered() => break,
                Some(()) = held.next() => {}
            }
        }
        while held.next().await.is_some() {}
    }
}

async fn hold_drill(region: &DashboardRegionClient, run: DrillRun, stop: &Shutdown) {
    let lease = Duration::from_millis(run.lease_ms.max(300));
    let planned = Duration::from_millis(run.ends_at_ms.abs_diff(run.started_at_ms));
    tokio::select! {
        _ = tokio::time::timeout(planned + lease, renew_until_ended(region, &run.id, lease / 3)) => {}
        () = stop.triggered() => {
            // Ignore a failure: the drill ends anyway when its lease expires.
            let id = run.id.clone();
            let _ = region.with_client(|client| async move { drill::end_drill(&client, id).await }).await;
        }
    }
}

async fn renew_until_ended(region: &DashboardRegionClient, id: &str, period: Duration) {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let request = RenewDrillRequest { id: id.to_owned() };
        let renewed = region.with_client(|client| async move {
            // Count a hung call as a lost connection, so that the next renewal can reach another node.
            let renewed = tokio::time::timeout(period, rpc!(client.renew_drill(request))).await;
            renewed.unwrap_or_else(|_| Err(CliError::unreachable("the renewal timed out")))
        });
        if renewed
            .await
            .is_err_and(|failure| failure.exit == CliExitCode::NotFound)
        {
            return;
        }
    }
}
