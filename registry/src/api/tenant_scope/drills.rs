//! The drills that a tenant's operator may run, and what it sees of drills and their reports. Deterministic, no I/O.

use mesh::{
    model::{OverrideId, TrafficOverride},
    rules::drill_effect,
};
use proto::admin::v1 as pb;

use super::TenantScope;
use crate::{node::context::ApiResult, store::catalog::parse_drill_effect};

const HIDDEN_VERDICT: &str = "a problem outside your tenant decided the result; an operator of the region can see it";

/// The service that a drill is limited to, if it has exactly one action.
fn find_drilled_service(spec: &pb::DrillSpec) -> Option<&str> {
    let service = match (&spec.evacuate, &spec.fault, &spec.cut_link, &spec.gateway) {
        (Some(evacuation), None, None, None) => &evacuation.scope.as_ref()?.service,
        (None, Some(fault), None, None) => &fault.service,
        _ => return None,
    };
    (!service.is_empty()).then_some(service.as_str())
}

impl TenantScope {
    pub(crate) fn check_drill(&self, spec: &pb::DrillSpec) -> ApiResult<()> {
        let Some(service) = find_drilled_service(spec) else {
            return Err(self.refuse(
                "a drill of a region, cluster, zone, link or gateway affects other tenants, so evacuate one service \
                 (--service) or inject a fault",
            ));
        };
        if spec.guards.is_some_and(|guards| guards.disabled) {
            return Err(self.refuse("guards cannot be disabled, because they also protect other tenants"));
        }
        self.check_service(service)
    }

    fn load_run(&self, id: &str) -> Option<pb::DrillRun> {
        Some(
            self.state
                .drill_run(&id.parse::<OverrideId>().ok()?)?
                .run
                .decode_report(),
        )
    }

    /// `None` if the drill is not limited to a service.
    fn owns_run(&self, run: &pb::DrillRun) -> Option<bool> {
        Some(self.owns_service(find_drilled_service(run.spec.as_ref()?)?))
    }

    pub(crate) fn check_drill_id(&self, id: &str) -> ApiResult<()> {
        let is_owned = self.load_run(id).and_then(|run| self.owns_run(&run));
        self.require(is_owned == Some(true), "drill", id)
    }

    /// Whether an active drill affects the tenant: it is of one of its services, or not limited to a service.
    pub(crate) fn is_affected_by(&self, drill: &pb::Drill) -> bool {
        if let Some(run) = self.load_run(&drill.id) {
            return self.owns_run(&run).unwrap_or(true);
        }
        let effects = self.state.objects_of_kind(drill_effect::KIND);
        let mut effects = effects
            .filter(|it| it.id.name() == drill.id)
            .filter_map(parse_drill_effect);
        effects.all(|it| {
            it.service()
                .is_none_or(|service| self.owns_namespace(service.namespace().as_str()))
        }) && !self.mentions_others(&drill.summary)
    }

    /// Returns whether to keep the event: only those of evacuations, and of this region's drills that affect the tenant.
    pub(super) fn filter_drill_event(&self, event: &mut pb::Event) -> bool {
        let Some(run) = self.load_run(&event.name) else {
            return event.name.starts_with(TrafficOverride::EVACUATION_PREFIX);
        };
        if let Some(hidden) = self.find_hidden_verdict(&run) {
            event.text = event.text.replace(&hidden, HIDDEN_VERDICT);
        }
        self.owns_run(&run).unwrap_or(true)
    }

    /// The text of the verdict, if it is about another tenant.
    fn find_hidden_verdict(&self, run: &pb::DrillRun) -> Option<String> {
        let verdict = run.verdict.as_ref().filter(|verdict| !verdict.text.is_empty())?;
        let is_other = !verdict.service.is_empty() && !self.owns_service(&verdict.service);
        (is_other || self.mentions_others(&verdict.text)).then(|| verdict.text.clone())
    }

    pub(crate) fn filter_runs(&self, list: &mut pb::DrillRunList) {
        list.runs.retain(|run| self.owns_run(run) == Some(true));
        for run in &mut list.runs {
            self.filter_run(run);
        }
    }

    /// A drill is judged by all services of the region. The totals stay, and the other services and their guards go.
    pub(crate) fn filter_run(&self, run: &mut pb::DrillRun) {
        if self.find_hidden_verdict(run).is_some() {
            run.verdict = run.verdict.take().map(|verdict| pb::DrillVerdict {
                cause: verdict.cause,
                text: HIDDEN_VERDICT.to_owned(),
                ..pb::DrillVerdict::default()
            });
        }
        run.timeline.retain(|event| !self.mentions_others(&event.text));
        if let Some(prediction) = &mut run.prediction {
            self.filter_prediction(prediction);
        }
        let Some(measured) = &mut run.measurements else { return };
        measured.services.retain(|it| self.owns_service(&it.service));
        measured.guards.retain(|guard| !self.mentions_others(&guard.name));
        for guard in measured
            .guards
            .iter_mut()
            .filter(|guard| self.mentions_others(&guard.text))
        {
            "a service of another tenant is closest to the limit".clone_into(&mut guard.text);
        }
        measured.missing.iter_mut().for_each(|text| self.redact(text));
    }

    pub(crate) fn filter_prediction(&self, prediction: &mut pb::Prediction) {
        prediction.services.retain(|it| self.owns_service(&it.service));
        prediction.missing.iter_mut().for_each(|text| self.redact(text));
    }
}
