//! Ends the connections of a process that was replaced, or that stops without closing its ports first.

use std::{pin::pin, time::Duration};

use futures_util::future::{join, join_all, select};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::phase::HANDOVER;
use crate::runtime::{DrainTracker, Shutdown, TaskSupervisor, clock};

/// How long a replaced process keeps its streams. It blocks no port, but runs an old binary.
const REPLACED_DEADLINE: Duration = Duration::from_secs(24 * 3600);
/// How long an idle HTTP/1 connection waits for a request whose response can announce the close. Most pools give up an
/// idle connection within the first; the second covers a busy client.
const REPLACED_IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const STOPPING_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a connection that reaches a leaving process is used as usual.
const LATE_CONNECTION_AGE: Duration = Duration::from_secs(1);
/// The least time that the last connections get after a lingering stop has closed the ports.
const CLOSED_DEADLINE: Duration = Duration::from_secs(2);

/// Enough to save the view and send the last spans.
const OVERDUE_EXIT_WAIT: Duration = Duration::from_millis(250);

/// Waits until an HTTP connection should take no more requests: at `stop`, or because this process is leaving.
pub async fn wait_until_retired(stop: &Shutdown) {
    if HANDOVER.leaving.is_triggered() {
        stop.run_until_triggered(Box::pin(sleep(LATE_CONNECTION_AGE))).await;
    } else {
        select(pin!(stop.triggered()), pin!(HANDOVER.leaving.triggered())).await;
    }
}

/// Delays the close of a retired HTTP/1 connection, which would lose a request that is on its way.
pub async fn wait_for_last_request() {
    if HANDOVER.leaving.is_triggered() {
        // The timers are boxed, because every connection holds this future.
        let idle = Box::pin(sleep(REPLACED_IDLE_TIMEOUT));
        HANDOVER.stopping.run_until_triggered(idle).await;
        Box::pin(sleep(STOPPING_IDLE_TIMEOUT)).await;
    }
}

/// Waits until a connection that has sent nothing should be closed.
pub async fn wait_until_unused(stop: &Shutdown) {
    wait_until_retired(stop).await;
    wait_for_last_request().await;
}

/// Drains with the ports open, until there is no connection, or until `deadline`. Returns how long the rest
/// may take once the caller has closed the ports. Without hot restarts, returns `deadline` at once.
pub async fn linger(drains: &[&DrainTracker], deadline: Duration) -> Duration {
    let Some(before_closing) = HANDOVER.before_closing.get() else {
        return deadline;
    };
    HANDOVER.stopping.trigger();
    HANDOVER.leaving.trigger();

    let (began, grace) = (clock::now(), deadline.min(CLOSED_DEADLINE));
    info!(?deadline, "stopping once the open connections have ended");
    let idle = async {
        HANDOVER.wait_as_successor(&HANDOVER.alone).await;
        while let Some(busy) = drains.iter().find(|drain| drain.count() > 0) {
            busy.finish(REPLACED_DEADLINE).await;
        }
    };
    if timeout(deadline - grace, idle).await.is_err() {
        // These get until the deadline. Waiting for them any longer would keep the ports closed.
        drains.iter().for_each(|drain| drain.abandon_current());
        HANDOVER.overdue.trigger();
        sleep(grace).await;
        info!("drain deadline reached: open connections closed");
    }

    before_closing();
    deadline.saturating_sub(began.elapsed()).max(grace)
}

/// How long to wait for tasks to exit. Those of abandoned connections never do, and the ports are closed meanwhile.
pub fn limit_exit_wait(usual: Duration) -> Duration {
    if HANDOVER.overdue.is_triggered() {
        OVERDUE_EXIT_WAIT
    } else {
        usual
    }
}

/// Waits for the connections of a replaced process, at most until `deadline` after `stop`. Then stops `tasks`.
pub async fn finish_replaced(drains: &[&DrainTracker], tasks: &TaskSupervisor, stop: &Shutdown, deadline: Duration) {
    let connections: usize = drains.iter().map(|drain| drain.count()).sum();
    info!(connections, "replaced by a new process; finishing open connections");
    HANDOVER.leaving.trigger();

    let finish = |deadline| join_all(drains.iter().map(move |drain| drain.finish(deadline)));
    let draining = async {
        // Another thread may have accepted a connection, and not counted it yet.
        sleep(LATE_CONNECTION_AGE).await;
        let all = join(
            finish(REPLACED_DEADLINE),
            HANDOVER.local_clients.finish(REPLACED_DEADLINE),
        );
        if stop.run_until_triggered(all).await.is_none() {
            HANDOVER.stopping.trigger();
            if finish(deadline).await.into_iter().any(|left| left > 0) {
                HANDOVER.overdue.trigger();
            }
        }
    };
    tasks.shutdown().run_until_triggered(Box::pin(draining)).await;

    HANDOVER.drained.trigger();
    tasks.shutdown().trigger();
}
