//! Follows a drill until its verdict, through registry failovers and outages. The drill's owner also renews its lease.

use std::{convert::Infallible, time::Duration};

use futures_util::future::select_ok;
use mesh::{
    codes::VerdictCause,
    runtime::{Shutdown, clock},
};
use parking_lot::Mutex;
use proto::admin::v1 as pb;

use super::{
    FAILED, INTERRUPTED, RUNNING, build_verdict, display::LiveDisplay, end_drill, fetch_drills, fetch_run, set_verdict,
};
use crate::{
    cmd::{
        CommandContext,
        monitor::top::gather::{RegionTraffic, build_per_callee_query, fetch_traffic},
    },
    connect::{RegistryAdminClient, list_all_addresses, rpc},
    failure::{CliError, CliExitCode, CliResult},
    render::{format_duration, format_millis},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Short enough to renew a lease of ten seconds on another node after one call has hung.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for an unreachable registry after the drill must have ended.
const OUTAGE_GRACE: Duration = Duration::from_secs(60);
/// How long to wait for the last measurements after Ctrl-C.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(8);

/// The calls that following one drill needs.
pub(super) trait DrillSource {
    async fn fetch(&self) -> CliResult<pb::DrillRun>;
    async fn renew(&self) -> CliResult;
    async fn end(&self) -> CliResult;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FollowRole {
    /// Renews the drill, and ends it on Ctrl-C.
    Owner,
    Watcher,
}

/// Shows the drill's progress and returns its report. If a watcher is stopped, the drill is still running.
pub(super) async fn follow_drill(
    source: &impl DrillSource,
    mut run: pb::DrillRun,
    role: FollowRole,
    stop: &Shutdown,
) -> CliResult<pb::DrillRun> {
    let lease = Duration::from_millis(run.lease_ms.max(300));
    let polled = tokio::select! {
        // Shutdown takes priority, so traffic returns promptly.
        biased;
        () = stop.triggered() => None,
        never = renew_forever(source, lease), if role == FollowRole::Owner => match never {},
        polled = poll_until_verdict(source, &mut run, role) => Some(polled),
    };
    match (polled, role) {
        (Some(Ok(())), _) | (None, FollowRole::Watcher) => {}
        (None, FollowRole::Owner) => interrupt_drill(source, &mut run).await,
        (Some(Err(_)), FollowRole::Owner) => {
            let text = "the registry stopped responding, so the drill could not be renewed";
            set_verdict(&mut run, FAILED, build_verdict(VerdictCause::LeaseExpired, text));
        }
        (Some(Err(error)), FollowRole::Watcher) => {
            let error = error.context(format!("cannot get the verdict of drill {}", run.id));
            return Err(error.with_hint(format!("isthmus drill report {}", run.id)));
        }
    }
    Ok(run)
}

async fn renew_forever(source: &impl DrillSource, lease: Duration) -> Infallible {
    loop {
        // If the drill has ended or its lease expires, the verdict says so.
        let wait = source.renew().await.map_or(POLL_INTERVAL, |()| lease / 4);
        tokio::time::sleep(wait).await;
    }
}

/// Updates `run` until it has a verdict. Fails if the registry stays unreachable.
async fn poll_until_verdict(source: &impl DrillSource, run: &mut pb::DrillRun, role: FollowRole) -> CliResult {
    let mut display = LiveDisplay::new();
    let mut seen = clock::now();
    let planned_end = seen + Duration::from_millis(u64::try_from(run.ends_at_ms - clock::wall().0).unwrap_or(0));
    while run.outcome == RUNNING {
        tokio::time::sleep(POLL_INTERVAL).await;
        match source.fetch().await {
            Ok(latest) => {
                (*run, seen) = (latest, clock::now());
                display.show_run(run);
            }
            Err(error) => {
                let ended = match role {
                    FollowRole::Owner => seen + Duration::from_millis(run.lease_ms),
                    FollowRole::Watcher => seen.max(planned_end),
                };
                if clock::now() > ended + OUTAGE_GRACE {
                    return Err(error);
                }
                display.show_outage(seen.elapsed(), &error);
            }
        }
    }
    Ok(())
}

/// Ends the drill, and waits briefly for its report.
async fn interrupt_drill(source: &impl DrillSource, run: &mut pb::DrillRun) {
    let mut is_ended = false;
    let finish = async {
        while source
            .end()
            .await
            .is_err_and(|error| error.exit != CliExitCode::NotFound)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        is_ended = true;
        poll_until_verdict(source, run, FollowRole::Owner).await
    };
    if !matches!(tokio::time::timeout(VERDICT_TIMEOUT, finish).await, Ok(Ok(()))) {
        let text = match is_ended {
            true => "the operator ended the drill; its last measurements are missing".to_owned(),
            false => format!(
                "cannot end the drill; its lease expires within {}",
                format_millis(run.lease_ms)
            ),
        };
        set_verdict(run, INTERRUPTED, build_verdict(VerdictCause::Ended, text));
    }
}

/// Registry client for one drill that connects again, to any node, after a call has found its node unreachable.
pub(super) struct ReconnectingRegistry<'a> {
    context: &'a CommandContext,
    /// Guards the cached connection only.
    client: Mutex<Option<RegistryAdminClient>>,
    id: String,
}

impl<'a> ReconnectingRegistry<'a> {
    pub(super) fn new(context: &'a CommandContext, client: RegistryAdminClient, id: &str) -> Self {
        Self {
            context,
            client: Mutex::new(Some(client)),
            id: id.to_owned(),
        }
    }

    /// Dials all nodes at once, because waiting for a dead one could outlast the lease. Takes the first that can read.
    async fn connect_to_any_node(&self) -> CliResult<RegistryAdminClient> {
        let (options, identity) = (self.context.resolved_options().await?, self.context.identity().await?);
        let addresses = list_all_addresses(&options)?;
        let attempts = addresses.chunks(1).map(|address| {
            let identity = identity.clone();
            Box::pin(async move {
                let client = RegistryAdminClient::dial(address, identity, CALL_TIMEOUT).await?;
                fetch_drills(&client).await.map(|_| client)
            })
        });
        Ok(select_ok(attempts).await?.0)
    }

    pub(super) async fn report_command(&self, text: String, has_failed: bool) -> CliResult<pb::DrillRun> {
        let result = pb::DrillCommandResult {
            id: self.id.clone(),
            text,
            has_failed,
        };
        self.call(async |client| rpc!(client.report_drill_command(result)).await)
            .await
    }

    pub(super) async fn fetch_recent_traffic(&self, window: Duration) -> CliResult<RegionTraffic> {
        // A window of zero would select the default of one minute.
        let query = build_per_callee_query(window.max(Duration::from_millis(1)));
        self.call(async |client| fetch_traffic(client, query).await).await
    }

    async fn call<T>(&self, call: impl AsyncFnOnce(&RegistryAdminClient) -> CliResult<T>) -> CliResult<T> {
        let cached = self.client.lock().clone();
        let client = match cached {
            Some(client) => client,
            None => {
                let client = Box::pin(self.connect_to_any_node()).await?;
                self.client.lock().insert(client).clone()
            }
        };
        let timed_out = |_| CliError::unreachable(format!("no response within {}", format_duration(CALL_TIMEOUT)));
        let result = tokio::time::timeout(CALL_TIMEOUT, Box::pin(call(&client))).await;
        let result = result.map_err(timed_out).and_then(|result| result);
        if result
            .as_ref()
            .is_err_and(|error| error.exit == CliExitCode::Unreachable)
        {
            *self.client.lock() = None;
        }
        result
    }
}

impl DrillSource for ReconnectingRegistry<'_> {
    async fn fetch(&self) -> CliResult<pb::DrillRun> {
        self.call(async |client| fetch_run(client, &self.id).await).await
    }

    async fn renew(&self) -> CliResult {
        let request = pb::RenewDrillRequest { id: self.id.clone() };
        let renewed = self.call(async |client| rpc!(client.renew_drill(request)).await);
        renewed.await.map(drop)
    }

    async fn end(&self) -> CliResult {
        self.call(async |client| end_drill(client, self.id.clone()).await).await
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, ops::Range};

    use tokio::time::Instant;

    use super::{super::SUCCEEDED, *};

    /// A registry whose drill succeeds after 200 s.
    struct FakeRegistry {
        begun: Instant,
        outage_seconds: Range<u64>,
        renewals: Cell<u32>,
        is_ended: Cell<bool>,
    }

    impl FakeRegistry {
        fn new(outage_seconds: Range<u64>) -> Self {
            Self {
                begun: clock::now(),
                outage_seconds,
                renewals: Cell::new(0),
                is_ended: Cell::new(false),
            }
        }

        fn respond(&self) -> CliResult {
            match self.outage_seconds.contains(&self.begun.elapsed().as_secs()) {
                true => Err(CliError::unreachable("no leader")),
                false => Ok(()),
            }
        }

        async fn follow(&self, role: FollowRole, stop: &Shutdown) -> CliResult<pb::DrillRun> {
            follow_drill(self, self.fetch().await?, role, stop).await
        }
    }

    impl DrillSource for FakeRegistry {
        async fn fetch(&self) -> CliResult<pb::DrillRun> {
            let outcome = match self.begun.elapsed().as_secs() {
                _ if self.is_ended.get() => INTERRUPTED,
                0..200 => RUNNING,
                _ => SUCCEEDED,
            };
            self.respond().map(|()| pb::DrillRun {
                outcome: outcome.into(),
                ends_at_ms: clock::wall().0 + 200_000,
                lease_ms: 10_000,
                ..pb::DrillRun::default()
            })
        }

        async fn renew(&self) -> CliResult {
            self.respond().map(|()| self.renewals.update(|count| count + 1))
        }

        async fn end(&self) -> CliResult {
            self.respond().map(|()| self.is_ended.set(true))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn outage_does_not_end_the_command_and_only_the_owner_renews() {
        for (role, outage) in [(FollowRole::Owner, 5..9), (FollowRole::Watcher, 5..230)] {
            let registry = FakeRegistry::new(outage);
            let run = registry.follow(role, &Shutdown::default()).await.unwrap();
            assert_eq!(run.outcome, SUCCEEDED);
            assert_eq!(registry.renewals.get() > 60, role == FollowRole::Owner);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn registry_that_never_returns_is_not_a_success() {
        let stop = Shutdown::default();
        let run = FakeRegistry::new(5..u64::MAX)
            .follow(FollowRole::Owner, &stop)
            .await
            .unwrap();
        assert_eq!((&*run.outcome, &*run.verdict.unwrap().cause), (FAILED, "lease-expired"));
        let error = FakeRegistry::new(5..u64::MAX).follow(FollowRole::Watcher, &stop).await;
        assert_eq!(error.unwrap_err().exit, CliExitCode::Unreachable);
    }

    #[tokio::test(start_paused = true)]
    async fn ctrl_c_ends_the_drill_only_for_its_owner() {
        let stop = Shutdown::default();
        stop.trigger();
        for (role, outcome) in [(FollowRole::Owner, INTERRUPTED), (FollowRole::Watcher, RUNNING)] {
            let registry = FakeRegistry::new(0..0);
            assert_eq!(registry.follow(role, &stop).await.unwrap().outcome, outcome);
            assert_eq!(registry.is_ended.get(), role == FollowRole::Owner);
        }
    }
}
