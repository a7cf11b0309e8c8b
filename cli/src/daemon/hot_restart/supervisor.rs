//! Starts new processes, one at a time, and decides whether they take over. Forwards signals to them.

use std::{env, future::pending, io, os::fd::AsFd, process::ExitStatus, time::Duration};

use futures_util::{
    StreamExt,
    future::{LocalBoxFuture, OptionFuture, join_all},
    stream::FuturesUnordered,
};
use mesh::runtime::{Shutdown, handover::TakeoverStatus};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    signal::unix::{SignalKind, signal},
    time::timeout,
};
use tracing::{info, warn};

use super::{
    channel::{HandoverChannel, HandoverMessage},
    control::{bind_control_socket, read_request},
    worker::SUPERVISOR_VARIABLE,
};
use crate::failure::{CliError, CliResult, OrFail};

/// A start takes well under a second, or a few if it waits for health checks or a leader election.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits the memory of processes that streams keep alive. Beyond it, the oldest is stopped.
const REPLACED_MAX: usize = 32;
/// Keeps a lack of file descriptors from using up the CPU.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

pub(super) struct WorkerSupervisor<'a> {
    /// The serving process, unless it is this one.
    serving: Option<Child>,
    /// Leads to the serving process.
    channel: HandoverChannel,
    /// Oldest first.
    replaced: Vec<Child>,
    /// One for each replaced process that has connections.
    draining: FuturesUnordered<LocalBoxFuture<'static, ()>>,
    stop: &'a Shutdown,
}

impl<'a> WorkerSupervisor<'a> {
    pub(super) fn new(channel: HandoverChannel, stop: &'a Shutdown) -> Self {
        Self {
            serving: None,
            channel,
            replaced: Vec::new(),
            draining: FuturesUnordered::new(),
            stop,
        }
    }

    /// Returns when a serving successor has exited. If that failed, so does this, and the service manager starts anew.
    pub(super) async fn run(mut self, name: &str) -> CliResult {
        let Ok(listener) = bind_control_socket(name).inspect_err(|error| warn!(%error, "hot restarts are unavailable"))
        else {
            return pending().await;
        };
        let (mut hangup, mut is_stopping) = (signal(SignalKind::hangup())?, false);
        let status: ExitStatus = loop {
            let has_replaced = !self.replaced.is_empty();
            let exits = join_all(self.replaced.iter_mut().map(Child::wait));
            tokio::select! {
                Some(status) = OptionFuture::from(self.serving.as_mut().map(Child::wait)) => break status?,
                accepted = listener.accept() => match accepted {
                    Ok((client, _)) => self.serve_client(HandoverChannel(client)).await?,
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
                },
                _ = hangup.recv() => send_signal(&self.serving, Signal::HUP),
                () = self.stop.triggered(), if !is_stopping => {
                    is_stopping = true;
                    send_signal(self.replaced.iter().chain(&self.serving), Signal::TERM);
                }
                _ = exits, if has_replaced => self.replaced.clear(),
                Some(()) = self.draining.next() => if self.draining.is_empty() {
                    // If the process has exited, the next round finds that.
                    let _ = self.channel.send(HandoverMessage::Alone, None).await;
                }
            }
        };

        if !status.success() {
            return Err(CliError::failed(format!("the serving process ended ({status})")));
        }
        send_signal(&self.replaced, Signal::TERM);
        join_all(self.replaced.iter_mut().map(Child::wait)).await;
        Ok(())
    }

    /// Fails only if no process may be serving any more.
    async fn serve_client(&mut self, mut client: HandoverChannel) -> CliResult {
        let stop = self.stop;
        let starting = async {
            read_request(&mut client).await?;
            let started = self.start_successor().await;
            started.inspect_err(|error| warn!("hot restart failed, the old process keeps serving: {error}"))
        };
        let result = match stop.run_until_triggered(Box::pin(starting)).await {
            Some(Ok((child, channel))) => {
                let switched = timeout(START_TIMEOUT, self.switch_to(child, channel)).await;
                let switched = switched.unwrap_or_else(|elapsed| Err(elapsed.into()));
                Ok(switched.or_fail_with("a process failed while it handed over or took over")?)
            }
            Some(Err(error)) => Err(error.to_string()),
            None => Err("it is stopping".to_owned()),
        };

        // The command may have been interrupted.
        let _ = client.send(HandoverMessage::Restarted(result), None).await;
        Ok(())
    }

    /// Runs this process's command line again, and waits until the new process is ready. Kills it otherwise.
    async fn start_successor(&mut self) -> CliResult<(Child, HandoverChannel)> {
        // Unlike /proc/self/exe, the name leads to a file that has replaced the binary, and follows a changed link.
        let program = env::args_os().next().unwrap_or_default();
        let (mut channel, other_end) = HandoverChannel::pair()?;
        let mut child = Command::new(&program)
            .args(env::args_os().skip(1))
            .env(SUPERVISOR_VARIABLE, std::process::id().to_string())
            .stdin(other_end)
            .kill_on_drop(true)
            .spawn()
            .or_fail_with(format!("cannot run {}", program.display()))?;

        let mut progress = "see the daemon's log".to_owned();
        let starting = async {
            self.channel.send(HandoverMessage::Flush, None).await?;
            self.share_state(&channel).await?;
            while let Ok((HandoverMessage::Status(status), _)) = channel.receive().await {
                match status {
                    TakeoverStatus::Ready => return Ok(()),
                    TakeoverStatus::Failed(reason) => return Err(CliError::failed(reason)),
                    TakeoverStatus::WaitingFor(condition) => {
                        progress = format!("it was waiting for {condition}");
                        self.share_state(&channel).await?;
                    }
                    _ => {}
                }
            }
            let status = child.wait().await?;
            Err(CliError::failed(format!("it ended ({status}); see the daemon's log")))
        };
        let started = timeout(START_TIMEOUT, starting).await;
        let late = |_| {
            CliError::failed(format!(
                "the new process was not ready in {START_TIMEOUT:?}; {progress}"
            ))
        };
        started
            .map_err(late)?
            .map_err(|error| error.context("the new process failed"))?;
        Ok((child, channel))
    }

    async fn share_state(&mut self, successor: &HandoverChannel) -> io::Result<()> {
        self.channel
            .send(HandoverMessage::Share, Some(successor.0.as_fd()))
            .await
    }

    async fn switch_to(&mut self, child: Child, mut channel: HandoverChannel) -> io::Result<u32> {
        self.channel
            .send(HandoverMessage::Retire, Some(channel.0.as_fd()))
            .await?;
        while !matches!(channel.receive().await?.0, HandoverMessage::Serving) {}
        let pid = child.id().unwrap_or_default();
        info!(pid, "a new process has taken over");

        let mut old = std::mem::replace(&mut self.channel, channel);
        // It sends only `Drained`, and an exit means the same.
        self.draining.push(Box::pin(async move { drop(old.receive().await) }));
        self.replaced.retain(|child| child.id().is_some());
        self.replaced.extend(self.serving.replace(child));
        if self.replaced.len() > REPLACED_MAX {
            warn!("over {REPLACED_MAX} replaced processes still have connections; stopping the oldest");
            send_signal(self.replaced.iter().rev().skip(REPLACED_MAX), Signal::TERM);
        }
        Ok(pid)
    }
}

fn send_signal<'a>(children: impl IntoIterator<Item = &'a Child>, signal: Signal) {
    let pid_of = |child: &Child| Pid::from_raw(child.id()?.try_into().ok()?);
    for pid in children.into_iter().filter_map(pid_of) {
        // Fails only if the process has exited.
        let _ = kill_process(pid, signal);
    }
}
