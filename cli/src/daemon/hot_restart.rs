//! Hot restarts of the proxy, the gateways and the ingress on a machine. The process that was started serves until the
//! first one, and then supervises its successors, so that the daemon keeps its process ID and its application.

mod channel;
mod control;
mod supervisor;
mod systemd;
mod worker;

use futures_util::future::LocalBoxFuture;
use mesh::runtime::{ExitPolicy, Shutdown, TaskSupervisor, handover::HANDOVER};

use self::{channel::HandoverChannel, supervisor::WorkerSupervisor};
pub(crate) use self::{control::request_hot_restart, worker::report_failure};
use crate::failure::CliResult;

/// Runs `daemon`, which has not bound anything yet, until `stop`. A pod is replaced instead of restarted, so a daemon
/// with a pod's `identity` runs as it is.
pub(super) async fn run_restartable<T: Default>(
    name: &str,
    identity: &mesh::renew::IdentityConfig,
    stop: &Shutdown,
    mut daemon: LocalBoxFuture<'_, CliResult<T>>,
) -> CliResult<T> {
    if identity.pod.is_some() {
        return daemon.await;
    }
    HANDOVER.enable(systemd::store_listeners);
    if let Some(socket) = worker::connect_to_supervisor() {
        return worker::run_successor(HandoverChannel::new(socket)?, stop, daemon).await;
    }

    let tasks = TaskSupervisor::new(stop.clone());
    systemd::adopt_stored_listeners(&tasks);
    let (channel, own_end) = HandoverChannel::pair()?;
    let following = worker::follow_supervisor(HandoverChannel::new(own_end)?);
    tasks.spawn("handover", ExitPolicy::Ignore, following);

    // Not a task: the kernel kills a successor when the thread that started it ends.
    let mut supervising = Box::pin(WorkerSupervisor::new(channel, stop).run(name));
    tokio::select! {
        ended = &mut daemon => match HANDOVER.replaced.is_triggered() {
            true => supervising.await.and(ended),
            false => ended,
        },
        ended = &mut supervising => {
            ended?;
            stop.trigger();
            daemon.await
        }
    }
}
