//! Starts the drills of the region's DrillSchedules when they are due, and records why one could not start.

use std::sync::Arc;

use mesh::{
    codes::VerdictCause,
    health::{ProblemCause, state::FAILING},
    model::{ConfigObject, ObjectId, OverrideId, Timestamp},
    rules::{Spec, drill::DrillScheduleSpec, parse_stored_object},
};
use proto::admin::v1 as pb;
use tracing::warn;

use super::{
    admit::check_drill,
    control::{accept_drill, generate_drill_id, log_verdict},
    list::list_active_drills,
    report::{DrillEnding, SKIPPED, StoredDrill},
};
use crate::{
    node::context::{ApiResult, NodeContext},
    operations::health,
    store::catalog::{CatalogState, DRILL_RUNS_LEVEL, DrillPhase},
};

/// What the stored drills say about one schedule.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ScheduleHistory {
    pub(super) last_run: Option<Timestamp>,
    /// The schedule's newest record and its last change, if that drill did not start.
    pub(super) skipped: Option<(OverrideId, Timestamp)>,
}

impl ScheduleHistory {
    pub(super) fn load(state: &CatalogState, schedule: &ObjectId) -> Self {
        let mut runs = state.newest_drill_runs();
        runs.retain(|(_, record)| record.run.schedule.as_ref() == Some(schedule));
        let skipped = runs.first().filter(|(_, it)| it.run.phase == DrillPhase::NotStarted);
        let started = runs.iter().find(|(_, it)| it.run.phase != DrillPhase::NotStarted);
        Self {
            last_run: started.map(|(_, record)| record.created_at),
            skipped: skipped.map(|(id, record)| (OverrideId::clone(id), record.updated_at)),
        }
    }

    fn is_due(&self, schedule: &DrillScheduleSpec, now: Timestamp) -> bool {
        schedule.is_due(now, self.last_run, self.skipped.as_ref().map(|(_, at)| *at))
    }
}

/// A schedule that this version cannot read starts nothing.
fn parse_schedule(object: &ConfigObject) -> Option<Arc<DrillScheduleSpec>> {
    match parse_stored_object(&serde_json::from_str(&object.body).ok()?)? {
        (_, Spec::DrillSchedule(schedule)) => Some(schedule),
        _ => None,
    }
}

/// Starts or skips each drill that is due.
pub(super) async fn start_due_drills(context: &NodeContext) {
    let state = context.replica.state();
    let mut objects: Vec<_> = state.objects_of_kind(DrillScheduleSpec::KIND).collect();
    objects.retain(|object| *object.id.region() == context.config.region && state.level() >= DRILL_RUNS_LEVEL);
    for object in objects {
        if let Some(schedule) = parse_schedule(&object)
            && context.replica.clock_guard().is_steady()
            && ScheduleHistory::load(&state, &object.id).is_due(&schedule, context.now())
            && let Err(error) = start_or_skip(context, &object.id, &schedule).await
        {
            warn!(schedule = %object.id, %error, "cannot start scheduled drill; retrying");
        }
    }
}

async fn start_or_skip(context: &NodeContext, name: &ObjectId, schedule: &DrillScheduleSpec) -> ApiResult<()> {
    // A new leader may not know its predecessor's last run yet.
    context.replica.linearize().await?;
    let state = context.replica.state();
    let history = ScheduleHistory::load(&state, name);
    if !history.is_due(schedule, context.now()) {
        return Ok(());
    }
    let mut spec = schedule.drill.clone();
    let services = health::assess_services(context, None).await.services;
    let checked = match find_incident(&state, &list_active_drills(&state, context.now()), &services) {
        Some(text) => Err(DrillEnding::new(SKIPPED, VerdictCause::Incident, &text)),
        None => {
            let checked = check_drill(context, &state, &mut spec).await;
            checked.map_err(|error| DrillEnding::new(SKIPPED, VerdictCause::Rejected, &error.to_string()))
        }
    };
    let (now, by) = (context.now(), format!("DrillSchedule {}", name.name()));
    let mut drill = StoredDrill::new(generate_drill_id("drill"), spec, &context.config.region, &by, now);
    (drill.schedule, drill.run.schedule) = (Some(name.clone()), name.name().to_owned());
    match checked {
        // The checks take a moment, in which the window may have closed.
        Ok(_) if !history.is_due(schedule, now) => {}
        Ok(prediction) => {
            if let Some(prediction) = prediction {
                drill.set_prediction(prediction);
            }
            accept_drill(context, &state, &drill).await?;
        }
        Err(ending) => {
            // Consecutive skips share one record, so that they do not displace the reports.
            if let Some(earlier) = history.skipped.and_then(|(id, _)| StoredDrill::load(&state, &id)) {
                (drill.id, drill.revision) = (earlier.id, earlier.revision);
                (drill.run.id, drill.run.timeline) = (earlier.run.id, earlier.run.timeline);
            }
            drill.mark_ended(now, Some(ending));
            context.propose(drill.to_command()).await?;
            log_verdict(context, &drill);
        }
    }
    Ok(())
}

/// Why the mesh is in no state for an unattended drill, if it is not.
pub(super) fn find_incident(
    state: &CatalogState,
    drills: &[pb::Drill],
    services: &[pb::ServiceHealth],
) -> Option<String> {
    if let Some(drill) = drills.first() {
        return Some(format!("{} is running: {}", drill.id, drill.summary));
    }
    if let Some(status) = state.region_statuses().find(|status| !status.connected) {
        return Some(format!("peer {} is disconnected", status.region));
    }
    services.iter().find_map(|health| {
        // A service without clients, such as one that is scaled to zero, must not block every drill.
        let is_called = health.outcomes.is_some_and(|it| it != pb::RequestOutcomes::default());
        let rejections = [ProblemCause::RateLimited, ProblemCause::Denied].map(ProblemCause::as_str);
        let has_failed_over = is_called
            && health
                .problems
                .iter()
                .any(|it| !rejections.contains(&it.cause.as_str()));
        let what = match health.state.as_str() {
            FAILING => "is failing",
            _ if has_failed_over => "has failed over",
            _ => return None,
        };
        let evidence = health.problems.first().map(|problem| format!(": {}", problem.text));
        Some(format!("{} {what}{}", health.service, evidence.unwrap_or_default()))
    })
}
