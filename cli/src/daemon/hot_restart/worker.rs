//! The steps of a serving process in a hot restart: first as the new one, later as the old one.

use std::{
    env, io,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use futures_util::future::LocalBoxFuture;
use mesh::runtime::{
    ExitPolicy, Shutdown, TaskSupervisor,
    handover::{self, HANDOVER, TakeoverStatus},
};
use tracing::warn;

use super::channel::{HandoverChannel, HandoverMessage};
use crate::{
    daemon::launch::die_with_parent,
    failure::{CliError, CliResult},
};

/// Holds the supervisor's process ID. For its children, standard input is the channel to it.
pub(super) const SUPERVISOR_VARIABLE: &str = "ISTHMUS_SUPERVISOR";
/// How often a waiting process compares itself with the old one, which may only now notice that the registry is gone.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn connect_to_supervisor() -> Option<OwnedFd> {
    env::var_os(SUPERVISOR_VARIABLE).filter(|pid| *pid == *std::os::unix::process::parent_id().to_string())?;
    io::stdin().as_fd().try_clone_to_owned().ok()
}

/// Passes the error of a new process to the command that asked for it.
pub(crate) async fn report_failure(error: &CliError) {
    if let Some(Ok(mut channel)) = connect_to_supervisor().map(HandoverChannel::new) {
        let status = TakeoverStatus::Failed(error.to_string());
        // The error is also logged.
        let _ = channel.send(HandoverMessage::Status(status), None).await;
    }
}

pub(super) async fn run_successor<T: Default>(
    mut channel: HandoverChannel,
    stop: &Shutdown,
    mut daemon: LocalBoxFuture<'_, CliResult<T>>,
) -> CliResult<T> {
    die_with_parent()?;
    HANDOVER.successor.trigger();
    receive_handover(&mut channel).await?;

    tokio::select! {
        biased; // Before it serves, the daemon must not shut down in order: it would deregister the old process.
        () = stop.triggered() => return Ok(T::default()),
        ended = &mut daemon => return ended,
        taken = take_over(&mut channel) => taken?,
    }

    TaskSupervisor::new(stop.clone()).spawn("handover", ExitPolicy::Ignore, follow_supervisor(channel));
    daemon.await
}

async fn take_over(channel: &mut HandoverChannel) -> io::Result<()> {
    let (mut changes, mut status) = (HANDOVER.status.subscribe(), TakeoverStatus::Starting);
    while status != TakeoverStatus::Ready {
        drop(tokio::time::timeout(STATUS_INTERVAL, changes.wait_for(|next| *next != status)).await);
        status = changes.borrow().clone();
        channel.send(HandoverMessage::Status(status.clone()), None).await?;
        if matches!(status, TakeoverStatus::WaitingFor(_)) {
            receive_handover(channel).await?;
        }
    }

    // The old process has kept serving, so its state may have changed.
    receive_handover(channel).await?;
    handover::set_inherited_sockets(Vec::new());
    HANDOVER.serving.trigger();
    channel.send(HandoverMessage::Serving, None).await
}

async fn receive_handover(channel: &mut HandoverChannel) -> io::Result<()> {
    let mut sockets = Vec::new();
    loop {
        let (message, socket) = channel.receive().await?;
        sockets.extend(socket);
        if let HandoverMessage::State(state) = message {
            handover::set_inherited_sockets(sockets);
            handover::import_state(state);
            return Ok(());
        }
    }
}

pub(super) async fn follow_supervisor(mut channel: HandoverChannel) {
    while let Some(Ok(received)) = HANDOVER.drained.run_until_triggered(channel.receive()).await {
        match received {
            (HandoverMessage::Alone, _) => HANDOVER.alone.trigger(),
            (HandoverMessage::Flush, _) => handover::flush_state().await,
            (request, Some(successor)) => {
                if let Err(error) = send_handover(request, successor).await {
                    warn!(%error, "cannot pass the sockets to the new process");
                }
            }
            _ => warn!("cannot reach the new process; raise the limit of open files"),
        }
    }
    // Fails only if the supervisor has exited.
    let _ = channel.send(HandoverMessage::Drained, None).await;
}

async fn send_handover(request: HandoverMessage, successor: OwnedFd) -> io::Result<()> {
    let mut successor = HandoverChannel::new(successor)?;
    let (sockets, state) = (handover::list_listeners(), handover::export_state());
    if matches!(request, HandoverMessage::Retire) {
        HANDOVER.replaced.trigger();
        handover::forget_state();
    }

    for socket in sockets {
        successor.send(HandoverMessage::Socket, Some(socket.as_fd())).await?;
    }
    successor.send(HandoverMessage::State(state), None).await
}
