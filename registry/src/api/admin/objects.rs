//! Applies and deletes configuration objects atomically, with the same validation as `isthmus lint`.

mod calls;
mod commit;
mod delegates;
mod effects;
pub(crate) mod expiry;
mod gateways;
mod inventory;
mod list;
mod records;
mod risks;
mod sets;

use std::{cell::LazyCell, collections::BTreeSet, sync::Arc};

use mesh::{
    codes::ApplyResult,
    edge::GatewayReviewer,
    limits,
    model::{ConfigObject, ObjectId, RegionId, ServiceName, Timestamp},
    route::ObjectReviewer,
    rules::{
        self, FieldFinding, FindingSeverity, ObjectKind, Spec,
        access::{DenyBypass, FailoverDenial, WorkloadIndex},
    },
};
use proto::admin::v1 as pb;
use serde_json::Value;

use self::{effects::ChangePreview, gateways::find_earlier_istio_gateway};
use super::{AdminHandler, CatalogReadResult, ingresses, lookup, status::policies};
use crate::{
    error::check_parsed_field,
    node::context::ApiResult,
    operations::{drill::find_unknown_target, monitor::legacy_gaps},
    store::{
        catalog::{CatalogCommand, CatalogState, CommandRejection, ObjectChange},
        legacy,
    },
};

/// Skip name suggestions if a request removes more objects than this, because each suggestion scans all names.
const SUGGESTIONS_MAX: usize = 20;

/// The planned outcome for one object of an apply request, and the command that produces it.
#[derive(Debug, Default)]
struct ApplyStep {
    outcome: pb::ObjectOutcome,
    command: Option<CatalogCommand>,
    /// Stores or removes the object's ObjectExpiry.
    expiry_command: Option<CatalogCommand>,
    /// The object as proxies will receive it. `None` for removals, and for tenants, exports and import policies, which
    /// are stored as catalog records.
    object: Option<ConfigObject>,
}

impl AdminHandler {
    /// Warns about the FailoverPolicies and guardrails that connected proxies cannot enforce.
    fn warn_about_older_proxies(&self, preview: &ChangePreview, steps: &mut [ApplyStep]) {
        let failover = legacy_gaps::failover_policy_warning(&self.context);
        let guardrail = legacy_gaps::guardrail_warning(&self.context);
        for step in steps {
            let parsed = step.object.as_ref().and_then(|it| preview.after.object(&it.id));
            if parsed.is_some_and(|it| matches!(&it.rule, Spec::Failover(policy) if !policy.fallback.is_empty()))
                && let Some(warning) = legacy_gaps::fallback_warning(&self.context)
            {
                step.warn("spec.fallback", &warning);
            }
            let warning = match parsed {
                Some(parsed) if matches!(parsed.rule, Spec::Failover(_)) => &failover,
                Some(parsed) if parsed.guardrail().is_some() => &guardrail,
                _ => continue,
            };
            if let Some(warning) = warning {
                step.warn("spec", warning);
            }
        }
    }

    /// One step for each object and each removal, in the order of the request.
    fn plan_apply(&self, state: &CatalogState, request: &pb::ApplyRequest) -> ApiResult<Vec<ApplyStep>> {
        let bytes = request.objects.iter().map(String::len).sum();
        check_parsed_field("objects", limits::check_apply_size(request.objects.len(), bytes))?;
        let (mut seen, mut steps) = (BTreeSet::new(), Vec::new());
        for text in &request.objects {
            let body: Value = check_parsed_field("objects", serde_json::from_str(text))?;
            let mut step = self.plan_put(state, &body);
            self.plan_expiry(state, &mut step, rules::expiry::find_expiry(&body));
            let name = step.outcome.name.clone().unwrap_or_default();
            // Reject duplicates in the request. Skipped objects are not stored, so they do not count.
            if step.outcome.change != ApplyResult::Skipped && !seen.insert((name.kind, name.namespace, name.name)) {
                let text = "appears twice in the request; one would overwrite the other";
                step.reject("metadata.name", text);
            }
            // Check size limits per object, so that the error names the object and the Kubernetes controller can apply
            // the rest without it.
            if let Some(command @ (CatalogCommand::PutTenant(_) | CatalogCommand::PutImportPolicy { .. })) =
                &step.command
                && let Err(refusal) = state.size_limit_checker(self.context.now()).check(command)
            {
                step.reject("spec", &refusal.to_string());
            }
            steps.push(step);
        }
        let region = &self.context.config.region;
        gateways::skip_unused_objects(state, region, &request.objects, &mut steps);
        let is_few = request.removed.len() <= SUGGESTIONS_MAX;
        for name in &request.removed {
            if let Some(step) = gateways::skip_invalid_name(region, name) {
                steps.push(step);
                continue;
            }
            let target = gateways::resolve_removed_name(state, region, request, name);
            let mut step = self.plan_removal(state, target, if is_few { usize::MAX } else { 0 })?;
            self.plan_expiry(state, &mut step, None);
            step.outcome.name = Some(name.clone());
            steps.push(step);
        }
        let capacity = state.remaining_object_slots(region);
        for step in steps.iter_mut().filter(|step| step.is_new_object()).skip(capacity) {
            let max = state.objects_max();
            let text = format!("there are {max} objects already, the limit `objects-per-region`; delete some");
            step.reject("", &text);
        }
        Ok(steps)
    }

    fn plan_put(&self, state: &CatalogState, body: &Value) -> ApplyStep {
        let (read, findings) = rules::parse_object(body);
        let mut step = ApplyStep::default();
        step.outcome.findings = findings.into_iter().map(finding_to_proto).collect();
        let Some((metadata, rule)) = read else {
            step.outcome.name = Some(extract_object_name(body));
            step.outcome.change = ApplyResult::Refused.into();
            return step;
        };
        if rule == Spec::Elsewhere {
            step.outcome.name = Some(pb::ObjectName {
                kind: metadata.kind,
                namespace: metadata.namespace.to_string(),
                name: metadata.name,
            });
            step.outcome.change = ApplyResult::Skipped.into();
            return step;
        }
        if let Spec::Record(record) = rule {
            return self.put_record(state, record, step);
        }
        let region = self.context.config.region.clone();
        let id = match ObjectId::new(&metadata.kind, metadata.namespace.clone(), &metadata.name, region) {
            Ok(id) => id,
            Err(error) => return step.into_rejected("kind", &error.to_string()),
        };
        step.outcome.name = Some(object_name_to_proto(&id));
        let instead = match rule {
            Spec::Split(_) => Some("control it with `isthmus rollout`"),
            Spec::Expiry(_) => Some("use `isthmus apply --for`"),
            Spec::DrillEffect(_) => Some("start a drill with `isthmus drill`"),
            _ => None,
        };
        if let Some(instead) = instead {
            return step.into_rejected("kind", &format!("is written by the registry only; {instead}"));
        }
        if let Spec::DrillSchedule(schedule) = &rule
            && let Some(problem) = find_unknown_target(state, &schedule.drill, self.context.now())
        {
            step.warn("spec.drill", &format!("would be skipped now: {problem}"));
        }
        if let Spec::Limits(limit) = &rule
            && let Some(home) = &limit.home_region
            && let Some(problem) = check_home_region(state, &self.context.config.region, home)
        {
            step.warn("spec.homeRegion", &problem);
        }
        let hold = state.object_history(&id);
        let held = hold.and_then(|hold| hold.object(&id));
        let body = rules::canonicalize_object(body, &metadata, held.as_ref());
        let body: Arc<str> = body.to_string().into();
        if let Err(error) = limits::check_object_size(body.len()).and(state.object_size_limit().check(body.len())) {
            return step.into_rejected("", &error.to_string());
        }
        if !state.has_large_records() && legacy::needs_legacy_rewrite(id.kind(), &body) {
            let (path, cause) = match id.kind() {
                "RequestLimit" => ("spec", "burst, dryRun or homeRegion"),
                _ => ("spec.rules", "an empty list or a pseudo-header"),
            };
            let fix = "finish the upgrade of the registry nodes first";
            let error = format!("has {cause}, so proxies of release 0.2.0 would ignore it; {fix}");
            return step.into_rejected(path, &error);
        }
        step.set_change(held.as_ref().map(|held| held.body.as_ref()), Some(&body));
        if step.outcome.change != ApplyResult::Unchanged {
            let about = rule.required_exports().unwrap_or_default();
            step.command = Some(self.object_command(id.clone(), Some(Arc::clone(&body)), about));
        }
        step.object = Some(ConfigObject {
            id,
            body,
            created_at: held.map_or_else(|| self.context.now(), |held| held.created_at),
            generation: hold.map_or(0, |hold| hold.newest().number) + 1,
        });
        step
    }

    /// The command that stores an object or, without a body, removes it. `about` lists the services that it affects.
    fn object_command(&self, id: ObjectId, body: Option<Arc<str>>, about: Vec<ServiceName>) -> CatalogCommand {
        CatalogCommand::ChangeObject(Box::new(ObjectChange {
            id,
            body,
            about,
            by: self.operator.to_string(),
            expected: None,
        }))
    }

    /// Plans a removal. A missing object is only a warning, so that deletes are idempotent. Up to `suggestions` names
    /// are searched for a close match.
    fn plan_removal(&self, state: &CatalogState, target: pb::ObjectName, suggestions: usize) -> ApiResult<ApplyStep> {
        let kind = ObjectKind::find(&target.kind);
        let mut step = match kind.filter(|kind| records::is_catalog_record_kind(kind.name)) {
            Some(kind) => self.remove_record(state, kind, &target)?,
            None => {
                let namespace = check_parsed_field("namespace", target.namespace.parse())?;
                let region = self.context.config.region.clone();
                let id = check_parsed_field("name", ObjectId::new(&target.kind, namespace, &target.name, region))?;
                let id = find_earlier_istio_gateway(state, &id).unwrap_or(id);
                let held = state.object_body(&id);
                let mut step = ApplyStep::default();
                step.set_change(held, None);
                step.command = held.map(|_| self.object_command(id, None, Vec::new()));
                step
            }
        };
        if step.outcome.change == ApplyResult::Absent {
            let known = list::list_current_objects(state, |id| id.kind() == target.kind).take(suggestions);
            let known = known.filter(|row| row.region == self.context.config.region.as_str());
            let known = known.filter_map(|row| row.name).filter(|name| name.kind == target.kind);
            let known = known.map(|name| format_object_name(&name));
            let error = lookup::not_found_error("object", format_object_name(&target), known, "isthmus get lists them");
            step.warn("", &error.to_string());
        }
        step.outcome.name = Some(target);
        Ok(step)
    }
}

/// Only a warning, because the regions may be peered later.
fn check_home_region(state: &CatalogState, own: &RegionId, home: &RegionId) -> Option<String> {
    let fix = "correct the name, or peer the regions";
    (home != own && state.peer(home).is_none())
        .then(|| format!("{home} is neither this region nor a peer, so {own} counts separately; {fix}"))
}

/// Fails as committing the command would, without changing anything.
fn dry_run_command(state: &CatalogState, command: CatalogCommand, now: Timestamp) -> Result<(), CommandRejection> {
    state.size_limit_checker(now).check(&command)?;
    state.dry_run(command, now).map(drop)
}

/// Validates each object against all others as they will be after the change, and adds the findings to its step.
fn cross_validate_objects(
    preview: &ChangePreview,
    state: &CatalogState,
    steps: &mut [ApplyStep],
    policy_warning: Option<&str>,
) {
    let mut reviewer = ObjectReviewer::new(&preview.after);
    let mut gateways = GatewayReviewer::new(&preview.after);
    let workloads = LazyCell::new(|| WorkloadIndex::new(&preview.after));
    let ingresses = LazyCell::new(|| ingresses::list_ingresses(state));
    let exported = LazyCell::new(|| policies::ExportedServices::new(&preview.after));
    for step in steps {
        let parsed = step.object.as_ref().and_then(|object| preview.after.object(&object.id));
        let Some(parsed) = parsed else { continue };
        if let Some(warning) = policy_warning.filter(|_| parsed.rule.inbound_selector().is_some()) {
            step.warn("spec", warning);
        }
        if matches!(parsed.rule, Spec::Policy(_)) {
            if let Some(denial) = FailoverDenial::find(&preview.after, parsed, exported.candidates(parsed)) {
                step.warn("spec.rules", &denial.to_string());
            }
            if let Some(bypass) = DenyBypass::find(&preview.after, parsed, exported.candidates(parsed)) {
                step.warn("spec.rules", &bypass.to_string());
            }
        }
        let has_selector = parsed.rule.inbound_selector().is_some_and(|labels| !labels.is_empty())
            || !parsed.rule.target_services().is_empty();
        let unmatched = has_selector.then(|| workloads.check_selector(parsed)).flatten();
        let unmatched = unmatched.filter(|_| !ingresses::selects_ingress(parsed, &ingresses));
        let findings = reviewer.review(parsed).into_iter().chain(gateways.review(parsed));
        for finding in findings.chain(unmatched) {
            match finding.verdict {
                FindingSeverity::Warned => step.warn(&finding.path, &finding.text),
                FindingSeverity::Refused => step.reject(&finding.path, &finding.text),
            }
        }
    }
}

impl ApplyStep {
    fn removed_id(&self) -> Option<&ObjectId> {
        match &self.command {
            Some(CatalogCommand::ChangeObject(change)) if change.body.is_none() => Some(&change.id),
            _ => None,
        }
    }

    fn is_new_object(&self) -> bool {
        self.object.is_some() && self.outcome.change == ApplyResult::Created
    }

    /// Sets the outcome from the object's text before and after the change.
    fn set_change(&mut self, before: Option<&str>, after: Option<&str>) {
        let change = match (before, after) {
            (None, Some(_)) => ApplyResult::Created,
            (Some(_), None) => ApplyResult::Removed,
            (None, None) => ApplyResult::Absent,
            (Some(before), Some(after)) if before == after => ApplyResult::Unchanged,
            (Some(_), Some(_)) => ApplyResult::Changed,
        };
        self.outcome.change = change.into();
        before.unwrap_or_default().clone_into(&mut self.outcome.before);
        after.unwrap_or_default().clone_into(&mut self.outcome.after);
    }

    fn warn(&mut self, path: &str, text: &str) {
        self.outcome.findings.push(pb::ObjectFinding {
            path: path.to_owned(),
            text: text.to_owned(),
            refused: false,
        });
    }

    fn reject(&mut self, path: &str, text: &str) {
        self.warn(path, text);
        self.outcome.findings.last_mut().expect("pushed above").refused = true;
        self.outcome.change = ApplyResult::Refused.into();
        self.command = None;
        self.object = None;
    }

    fn into_rejected(mut self, path: &str, text: &str) -> Self {
        self.reject(path, text);
        self
    }
}

/// Extracts the kind, namespace and name, even from an invalid object.
fn extract_object_name(object: &Value) -> pb::ObjectName {
    let text = |path: &str| {
        let text = object.pointer(path).and_then(Value::as_str);
        text.unwrap_or_default().to_owned()
    };
    let version = text("/apiVersion");
    let group = version.split('/').next().unwrap_or_default();
    pb::ObjectName {
        kind: ObjectKind::stored_name(group, &text("/kind")).to_owned(),
        namespace: text("/metadata/namespace"),
        name: text("/metadata/name"),
    }
}

fn object_name_to_proto(id: &ObjectId) -> pb::ObjectName {
    pb::ObjectName {
        kind: id.kind().to_owned(),
        namespace: id.namespace().to_string(),
        name: id.name().to_owned(),
    }
}

/// Formats as `shop/pay`, or just `acme` for kinds without a namespace.
fn format_object_name(name: &pb::ObjectName) -> String {
    match name.namespace.as_str() {
        "" => name.name.clone(),
        namespace => format!("{namespace}/{}", name.name),
    }
}

fn finding_to_proto(finding: FieldFinding) -> pb::ObjectFinding {
    pb::ObjectFinding {
        path: finding.path,
        text: finding.text,
        refused: finding.verdict == FindingSeverity::Refused,
    }
}

#[cfg(test)]
mod tests {
    use mesh::rules::gateway::ISTIO_GATEWAY_KIND;

    use super::{gateways::list_replaced_gateways, *};
    use crate::store::catalog::testing::{TestCatalog, build_peer_record, build_tenant, parse_id};

    #[test]
    fn unknown_home_region_gets_a_warning() {
        let mut world = TestCatalog::new("eu");
        world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        for (home, warns) in [("eu", false), ("us", false), ("ue", true)] {
            let problem = check_home_region(&world.state, &parse_id("eu"), &parse_id(home));
            assert_eq!(problem.is_some(), warns, "{home}");
        }
    }

    #[test]
    fn a_dry_run_finds_conflicts_between_its_own_objects() {
        let state = TestCatalog::new("eu").state;
        let put = |name| CatalogCommand::PutTenant(build_tenant(name, &["shop"], "eu", 1.0));
        assert_eq!(dry_run_command(&state, put("one"), Timestamp(1)), Ok(()));
        assert!(
            dry_run_command(
                &state,
                CatalogCommand::Together(vec![put("one"), put("two")]),
                Timestamp(1)
            )
            .is_err()
        );
    }

    #[test]
    fn istio_gateway_replaces_its_copy_from_an_earlier_release() {
        let id = |kind| ObjectId::new(kind, parse_id("shop"), "public", parse_id("eu")).unwrap();
        let change = |group: Option<&str>| {
            let body = |group| serde_json::json!({"apiVersion": format!("{group}/v1"), "kind": "Gateway"});
            CatalogCommand::ChangeObject(Box::new(ObjectChange {
                id: id("Gateway"),
                body: group.map(|group| body(group).to_string().into()),
                about: Vec::new(),
                by: "ada".into(),
                expected: None,
            }))
        };
        let put = || ApplyStep {
            object: Some(ConfigObject {
                id: id(ISTIO_GATEWAY_KIND),
                body: "{}".into(),
                created_at: Timestamp(1),
                generation: 1,
            }),
            ..ApplyStep::default()
        };
        let removal = ApplyStep {
            command: Some(change(None)),
            ..ApplyStep::default()
        };
        let mut world = TestCatalog::new("eu");
        world.apply_command(change(Some("networking.istio.io")));
        assert_eq!(list_replaced_gateways(&world.state, &[put()]), [id("Gateway")]);
        assert_eq!(list_replaced_gateways(&world.state, &[put(), removal]), []);
        world.apply_command(change(Some("gateway.networking.k8s.io")));
        assert_eq!(list_replaced_gateways(&world.state, &[put()]), []);
    }
}
