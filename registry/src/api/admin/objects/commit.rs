//! Runs an apply: plans it against one catalog state, predicts its effect on requests, and commits it as one command.

use std::{collections::BTreeMap, sync::Arc};

use mesh::{codes::ApplyResult, model::ServiceName, traffic::TrafficEdge};
use proto::admin::v1 as pb;

use super::{
    AdminHandler, ApplyStep, CatalogReadResult, cross_validate_objects, delegates, dry_run_command,
    effects::ChangePreview, gateways::list_replaced_gateways, records::warn_about_shared_issuers,
};
use crate::{
    api::tenant_scope::TenantScope,
    error::RegistryApiError,
    node::context::ApiResult,
    operations::monitor::legacy_gaps,
    store::catalog::{CatalogCommand, CatalogState, CommandRejection},
};

/// How far back to look for affected callers.
const HOUR_MS: u64 = 3_600_000;
/// Of concurrent commits of apply sets one succeeds, and the others are planned again.
const RETRIES_MAX: usize = 8;

/// What to do about the effect of a change on live requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RiskPolicy {
    Ignore,
    Report,
    Refuse,
}

impl AdminHandler {
    pub(crate) async fn apply(&self, request: pb::ApplyRequest) -> ApiResult<pb::ApplyReply> {
        let reply = self.try_apply(&request, None, RiskPolicy::Ignore).await?;
        Ok(reply.result.unwrap_or_default())
    }

    pub(crate) async fn apply_change(&self, request: pb::ApplyChangeRequest) -> ApiResult<pb::ApplyChangeReply> {
        let (change, set) = (request.change.unwrap_or_default(), request.set.as_ref());
        let policy = if request.check {
            RiskPolicy::Refuse
        } else {
            RiskPolicy::Report
        };
        let mut retries = if set.is_some() && !change.dry_run {
            RETRIES_MAX
        } else {
            0
        };
        loop {
            match self.try_apply(&change, set, policy).await {
                Err(RegistryApiError::Refused(CommandRejection::Conflict(_))) if retries > 0 => retries -= 1,
                result => return result,
            }
        }
    }

    async fn try_apply(
        &self,
        request: &pb::ApplyRequest,
        set: Option<&pb::ApplySetChange>,
        policy: RiskPolicy,
    ) -> ApiResult<pb::ApplyChangeReply> {
        let (CatalogReadResult { state, position }, context) = (self.read_catalog(None).await?, &self.context);
        let operator = self.tenant_operator.as_ref();
        let scope = operator
            .map(|it| self.tenant_scope(Arc::clone(&state), it))
            .transpose()?;
        let (mut reply, mut result) = (pb::ApplyChangeReply::default(), pb::ApplyReply::default());
        let (mut steps, inventory) = match set {
            Some(set) => self.plan_set(&state, scope.as_ref(), request, set, &mut reply)?,
            None => (self.plan_in_scope(&state, scope.as_ref(), request)?, Vec::new()),
        };
        let region = &context.config.region;
        let preview = ChangePreview::new(region, &context.views.load(), &state, &steps, context.now());
        let legacy_warning = legacy_gaps::legacy_proxy_warning(context);
        cross_validate_objects(&preview, &state, &mut steps, legacy_warning.as_deref());
        self.warn_about_older_proxies(&preview, &mut steps);
        warn_about_shared_issuers(&state, &mut steps);
        preview.warn_about_lifted_guardrails(&mut steps);
        let is_refused = steps.iter().any(|step| step.outcome.change == ApplyResult::Refused);
        // First, because the request may also have a Gateway of the Gateway API with that ID.
        let replaced = list_replaced_gateways(&state, &steps).into_iter();
        let mut commands: Vec<_> = replaced.map(|id| self.object_command(id, None, Vec::new())).collect();
        let planned = steps
            .iter_mut()
            .flat_map(|step| [step.command.take(), step.expiry_command.take()]);
        commands.extend(planned.flatten());
        delegates::export_together(&preview, &state, self.operator.to_string(), &mut commands);
        if let Some(scope) = &scope {
            scope.add_preconditions(&mut commands);
        }
        if !is_refused && (request.dry_run || (policy != RiskPolicy::Ignore && !commands.is_empty())) {
            reply.risks = self.predict_failures(&preview, &mut result).await?;
            if request.dry_run || policy == RiskPolicy::Refuse {
                reply.risks.extend(preview.list_unrecorded_risks(&state, context.now()));
            }
            // The callers of a TCP port are not counted.
            let denies = result.cut_off.iter().any(|it| it.requests > 0 || it.caller.is_empty());
            reply.check_failed = policy == RiskPolicy::Refuse && (denies || !reply.risks.is_empty());
        }
        // Before the removals, which fail with another error if a concurrent run has made them.
        let commands: Vec<_> = inventory.into_iter().chain(commands).collect();
        result.position = if is_refused || reply.check_failed || commands.is_empty() {
            Some(position)
        } else if request.dry_run {
            dry_run_command(&state, CatalogCommand::Together(commands), context.now())?;
            Some(position)
        } else {
            self.commit(CatalogCommand::Together(commands)).await?.position
        };
        result.outcomes = steps.into_iter().map(|step| step.outcome).collect();
        if !request.dry_run {
            for outcome in &mut result.outcomes {
                (outcome.before, outcome.after) = (String::new(), String::new());
            }
        } else if !is_refused {
            result.effects = preview.routing_effects();
        }
        reply.result = Some(result);
        Ok(reply)
    }

    pub(super) fn plan_in_scope(
        &self,
        state: &CatalogState,
        scope: Option<&TenantScope>,
        request: &pb::ApplyRequest,
    ) -> ApiResult<Vec<ApplyStep>> {
        if let Some(scope) = scope {
            scope.check_apply(request)?;
        }
        self.plan_apply(state, request)
    }

    /// Adds to `reply` the callers of the last hour that the change would deny, and returns its other risks.
    async fn predict_failures(&self, preview: &ChangePreview, reply: &mut pb::ApplyReply) -> ApiResult<Vec<String>> {
        let (mut risks, mut broken) = (preview.list_opened_services(), preview.list_broken_routes());
        if broken.is_empty() && !preview.affects_access() {
            return Ok(risks);
        }
        let query = pb::TrafficRequest {
            within_ms: HOUR_MS,
            whole_region: true,
            visitors: true,
            ..pb::TrafficRequest::default()
        };
        let response = self.get_traffic(query).await?;
        let mut requests: BTreeMap<TrafficEdge, u64> = BTreeMap::new();
        let nodes = || std::iter::once(&response).chain(&response.nodes);
        for message in nodes().flat_map(|node| &node.traffic) {
            // Skip entries from a newer node that this version cannot decode.
            if let Ok((edge, counts)) = TrafficEdge::from_proto(message) {
                *requests.entry(edge).or_default() += counts.requests();
            }
        }
        if preview.affects_access() {
            reply.cut_off = preview.denied_callers(&requests, &self.context.trust_domain);
            reply.counted_ms = nodes().map(|node| node.over_ms).min().unwrap_or(0).max(1);
            reply.unanswered.clone_from(&response.unanswered);
        }
        if !response.unanswered.is_empty() {
            risks.push("a registry node did not respond, so its proxies' requests could not be checked".to_owned());
        }
        let is_called = |service: &ServiceName| requests.keys().any(|edge| edge.callee.service == *service);
        broken.retain(|route| route.counted_as.as_ref().is_none_or(|all| all.iter().any(is_called)));
        risks.extend(broken.into_iter().map(|route| route.text));
        risks.dedup();
        Ok(risks)
    }
}
