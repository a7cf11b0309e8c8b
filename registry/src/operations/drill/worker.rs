//! Runs one drill on the leader. One loop polls the monitor and another commits, so a slow peer never delays a renewal.

use std::{sync::Arc, time::Duration};

use mesh::{
    codes::VerdictCause,
    model::{OverrideId, Timestamp},
};
use tokio::sync::watch;
use tracing::{debug, warn};

use super::{
    control::log_verdict,
    decide::{DrillAction, DrillInputs, DrillObservation, find_new_shift, has_settled, needs_checkpoint, next_action},
    report::{DrillEnding, FAILED, INCONCLUSIVE, SKIPPED, SUCCEEDED, StoredDrill},
};
use crate::{
    error::RegistryApiError,
    node::{
        context::{ApiResult, NodeContext},
        environment::delayed_interval,
    },
    operations::drill_monitor::DrillMonitor,
    store::catalog::{CatalogCommand, CatalogState, CommandRejection, DrillPhase},
};

const DECIDE_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The monitor's newest result; `None` until it has its baseline.
type LatestObservation = Option<Arc<DrillObservation>>;

/// Runs a drill until it has its verdict or this node's term as the leader ends. Returns the drill's ID.
pub(super) async fn run_drill(context: Arc<NodeContext>, id: OverrideId) -> OverrideId {
    let term = context.replica.position().term;
    // A new leader may not have applied all of its predecessor's commits yet.
    if context.replica.linearize().await.is_err() {
        return id;
    }
    let (sender, observed) = watch::channel(None);
    let worker = DrillWorker {
        context: &context,
        id: &id,
        term,
        leading_since: context.now(),
    };
    tokio::select! {
        biased; // renewals outrank measurements
        () = Box::pin(worker.commit_actions(&observed)) => {}
        _ = Box::pin(worker.poll_monitor(&sender)) => {}
    }
    context.live_drills.lock().remove(&id);
    id
}

struct DrillWorker<'a> {
    context: &'a NodeContext,
    id: &'a OverrideId,
    term: u64,
    leading_since: Timestamp,
}

impl DrillWorker<'_> {
    /// Updates `drill` if its record has changed, and returns the catalog. `None` means that there is nothing left to run.
    fn reload(&self, drill: &mut StoredDrill) -> Option<Arc<CatalogState>> {
        let (state, position) = (self.context.replica.state(), self.context.replica.position());
        if Some(state.drill_run(self.id)?.revision) != drill.revision {
            *drill = StoredDrill::load(&state, self.id)?;
        }
        (position.is_leader && position.term == self.term && !drill.phase.is_final()).then_some(state)
    }

    async fn commit_actions(&self, observed: &watch::Receiver<LatestObservation>) {
        let Some(mut drill) = StoredDrill::load(&self.context.replica.state(), self.id) else {
            return;
        };
        while let Some(state) = self.reload(&mut drill) {
            let observed = observed.borrow().clone();
            let inputs = DrillInputs {
                drill: &drill,
                lease_expiry: state.drill_lease(self.id).unwrap_or_default(),
                has_effect: drill.commands(&state).has_effect(),
                observed: observed.as_deref(),
                term: self.term,
                leading_since: self.leading_since,
                now: self.context.now(),
            };
            let result = match next_action(&inputs) {
                Some(action) => self.commit(&state, &inputs, action).await,
                None => Ok(()),
            };
            match result {
                Ok(()) => {}
                // Another writer came first. The next decision starts from its result.
                Err(RegistryApiError::Refused(error)) => debug!(drill = %self.id, %error, "drill update rejected"),
                Err(error) => {
                    warn!(drill = %self.id, %error, "cannot update drill; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            tokio::time::sleep(DECIDE_INTERVAL).await;
        }
    }

    async fn commit(&self, state: &CatalogState, inputs: &DrillInputs<'_>, action: DrillAction) -> ApiResult<()> {
        let is_start = action == DrillAction::Start;
        let (mut drill, command) = self.apply_action(state, inputs, action);
        match self.context.propose(command).await {
            // For example, a peer has begun to evacuate the same region since the drill was accepted.
            Err(RegistryApiError::Refused(CommandRejection::Conflict(text))) if is_start => {
                drill = inputs.drill.clone();
                drill.mark_ended(
                    inputs.now,
                    Some(DrillEnding::new(SKIPPED, VerdictCause::Rejected, &text)),
                );
                self.context.propose(drill.to_command()).await?
            }
            result => result?,
        };
        log_verdict(self.context, &drill);
        Ok(())
    }

    /// The drill after `action`, and the command that commits it.
    fn apply_action(
        &self,
        state: &CatalogState,
        inputs: &DrillInputs<'_>,
        action: DrillAction,
    ) -> (StoredDrill, CatalogCommand) {
        let (mut drill, now) = (inputs.drill.clone(), inputs.now);
        if let Some(observed) = inputs.observed {
            if let Some(shift) = find_new_shift(&drill, observed) {
                let text = format!("traffic shifted after {:.1} s", shift.as_secs_f64());
                drill.add_event(Timestamp(drill.run.started_at_ms).plus(shift), &text);
            }
            drill.run.measurements = Some(observed.measurements.clone());
            if let Some(checkpoint) = &observed.checkpoint {
                drill.checkpoint.clone_from(checkpoint);
            }
        }
        let command = match action {
            DrillAction::Start => {
                drill.mark_started(now, self.term);
                drill.commands(state).start(now)
            }
            DrillAction::Renew => drill.commands(state).renew(now),
            DrillAction::Resume => {
                drill.term = self.term;
                let text = format!("leader changed; node {} continues the drill", self.context.node);
                drill.add_event(self.leading_since, &text);
                drill.to_command()
            }
            DrillAction::Step(percent) => {
                drill.run.percent = percent;
                drill.add_event(now, &format!("next step: {percent} %"));
                drill.commands(state).change_step()
            }
            DrillAction::Checkpoint => drill.to_command(),
            DrillAction::End(at, ending) => {
                drill.mark_ended(at, ending);
                drill.commands(state).end()
            }
            DrillAction::Finish(judged) => {
                drill.mark_finished(judged);
                drill.to_command()
            }
        };
        (drill, command)
    }

    /// Publishes what the monitor finds. Returns `None` when there is nothing left to run.
    async fn poll_monitor(&self, sender: &watch::Sender<LatestObservation>) -> Option<()> {
        let context = self.context;
        let mut drill = StoredDrill::load(&context.replica.state(), self.id)?;
        let is_new = drill.phase == DrillPhase::Preparing;
        let resumed = (!is_new).then(|| DrillMonitor::resume(&drill.checkpoint)).flatten();
        let has_baseline = is_new || resumed.is_some();
        let mut monitor = match resumed {
            Some(monitor) => monitor,
            None => DrillMonitor::prepare(context, &drill.to_proto()).await,
        };
        let (mut tick, mut breach) = (delayed_interval(POLL_INTERVAL), None);
        loop {
            tick.tick().await;
            let (state, now) = (self.reload(&mut drill)?, context.now());
            if state.drill_lease(self.id).is_some_and(|expiry| expiry <= now) {
                // The effect is over, but the report does not say so yet.
                continue;
            }
            let run = drill.to_proto();
            if drill.phase != DrillPhase::Preparing {
                breach = monitor
                    .poll(context, &run)
                    .await
                    .filter(|_| breach.is_none())
                    .or(breach);
            }
            let has_settled = has_settled(&drill, monitor.is_awaiting_peer(&run), now);
            let mut observed = DrillObservation {
                measurements: monitor.measurements(&run),
                checkpoint: None,
                breach: breach.clone(),
                judged: has_settled.then(|| match (breach.clone(), monitor.verdict(&run)) {
                    (Some(verdict), _) => DrillEnding {
                        outcome: FAILED,
                        verdict,
                    },
                    (None, (SUCCEEDED, _)) if !has_baseline => {
                        let text = "the new leader could not read the earlier measurements; run the drill again";
                        DrillEnding::new(INCONCLUSIVE, VerdictCause::NoMeasurements, text)
                    }
                    (None, (outcome, verdict)) => DrillEnding { outcome, verdict },
                }),
            };
            observed.checkpoint = needs_checkpoint(&drill, &observed, now).then(|| monitor.checkpoint());
            let live = observed.measurements.clone();
            context.live_drills.lock().insert(self.id.clone(), live);
            sender.send_replace(Some(Arc::new(observed)));
        }
    }
}
