//! Plans the change of an apply set: what to prune or restore, and the inventory to commit with it.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    codes::ApplyResult,
    model::{Namespace, ObjectId},
    rules::access::SameMeshSpec,
};
use proto::admin::v1 as pb;

use super::{
    AdminHandler, ApplyStep,
    expiry::compute_digest,
    gateways::{build_id, is_from_controller, parse_body},
    inventory::{EarlierVersion, MemberKey, SetInventory},
    records::is_catalog_record_kind,
};
use crate::{
    api::tenant_scope::TenantScope,
    error::{RegistryApiError, check_parsed_field},
    node::context::ApiResult,
    store::catalog::{APPLY_SET_KIND, APPLY_SETS_LEVEL, CatalogCommand, CatalogState, CommandRejection, ObjectChange},
};

/// Inventories are named `set.<name>`, or `set.<tenant>.<name>`.
const INVENTORY_PREFIX: &str = "set.";
/// Every commit of a set replaces this object by compare-and-swap, so that no two sets can claim one member.
const SEQUENCE_NAME: &str = "sequence";

impl AdminHandler {
    /// Returns the steps, and the commands that store the inventory. Describes the set in `reply`.
    pub(super) fn plan_set(
        &self,
        state: &CatalogState,
        scope: Option<&TenantScope>,
        request: &pb::ApplyRequest,
        set: &pb::ApplySetChange,
        reply: &mut pb::ApplyChangeReply,
    ) -> ApiResult<(Vec<ApplyStep>, Vec<CatalogCommand>)> {
        if state.level() < APPLY_SETS_LEVEL {
            return Err(refuse(
                "--applyset needs a newer registry; upgrade all nodes of the region",
            ));
        }
        let id = self.resolve_inventory_id(scope, &set.name)?;
        let stored = state
            .object_body(&id)
            .map(parse_inventory)
            .transpose()?
            .unwrap_or_default();
        let mut next = stored.clone();
        let mut steps = if set.rollback {
            let replaced = next.undo(set.revision).map(|it| it.replaced).unwrap_or_default();
            self.plan_in_scope(state, scope, &self.build_undo_request(state, replaced)?)?
        } else {
            let mut texts: Vec<_> = request.objects.iter().map(|it| compute_digest(it)).collect();
            texts.sort();
            let digest = compute_digest(&format!("{} {}", texts.concat(), set.prune));
            reply.is_current = digest == stored.digest();
            if !request.dry_run && !reply.is_current && set.revision <= stored.revision() {
                return Err(refuse("the apply set was modified concurrently; run the command again"));
            }
            let (steps, members) = self.plan_members(state, scope, request, set, &stored.members)?;
            let changed = steps.iter().filter(|step| step.command.is_some());
            let replaced = changed.map(|step| (to_key(step), find_earlier_version(step)));
            next.record(set.revision, digest, members, replaced.collect());
            steps
        };
        reject_foreign_members(state, &id, &mut steps)?;
        let mut commands = Vec::new();
        if next != stored || steps.iter().any(|step| step.command.is_some()) {
            next.generation += 1;
            let body = next.encode(state.object_size_limit().max);
            let body = body.ok_or_else(|| refuse("the apply set has too many objects; split it into several sets"))?;
            commands.push(self.advance_sequence(state)?);
            commands.push(self.object_command(id, Some(body.into()), Vec::new()));
        }
        (reply.revision, reply.generation) = (stored.revision(), next.generation);
        next.digest().clone_into(&mut reply.digest);
        Ok((steps, commands))
    }

    /// Returns the steps that write and prune, and the members afterward.
    fn plan_members(
        &self,
        state: &CatalogState,
        scope: Option<&TenantScope>,
        request: &pb::ApplyRequest,
        set: &pb::ApplySetChange,
        stored: &BTreeSet<MemberKey>,
    ) -> ApiResult<(Vec<ApplyStep>, BTreeSet<MemberKey>)> {
        let mut steps = self.plan_in_scope(state, scope, request)?;
        let mut members = if set.prune { BTreeSet::new() } else { stored.clone() };
        if !set.allow_empty && steps.iter().all(|step| step.outcome.change == ApplyResult::Skipped) {
            return Err(refuse(
                "no objects to apply; to remove a whole set, use isthmus delete --applyset",
            ));
        }
        for step in &mut steps {
            let key = to_key(step);
            if !stored.contains(&key) {
                if step.outcome.change == ApplyResult::Skipped {
                    continue;
                }
                if !step.outcome.before.is_empty() {
                    step.warn(
                        "metadata.name",
                        &format!("exists already; apply set {} adopts it", set.name),
                    );
                }
            }
            members.insert(key);
        }
        let pruned = pb::ApplyRequest {
            removed: stored.difference(&members).cloned().map(to_name).collect(),
            exact_kinds: true,
            ..pb::ApplyRequest::default()
        };
        steps.extend(self.plan_in_scope(state, scope, &pruned)?);
        Ok((steps, members))
    }

    fn build_undo_request(
        &self,
        state: &CatalogState,
        replaced: Vec<(MemberKey, EarlierVersion)>,
    ) -> ApiResult<pb::ApplyRequest> {
        let (mut objects, mut removed) = (Vec::new(), Vec::new());
        for (key, version) in replaced {
            let name = to_name(key);
            match version {
                EarlierVersion::Absent => removed.push(name),
                EarlierVersion::Body(body) => objects.push(body),
                EarlierVersion::Digest(digest) => {
                    let id = build_id(&name.kind, &name, &self.context.config.region);
                    let history = id.and_then(|id| state.object_history(&id));
                    let generations = history.into_iter().flat_map(|it| &it.generations);
                    let mut bodies = generations.filter_map(|it| it.body.as_deref());
                    let Some(body) = bodies.find(|body| compute_digest(body) == digest) else {
                        let pb::ObjectName { kind, namespace, name } = name;
                        let fix = "apply the earlier files instead";
                        return Err(refuse(format!(
                            "{kind} {namespace}/{name}: earlier version not found; {fix}"
                        )));
                    };
                    objects.push(body.to_owned());
                }
            }
        }
        Ok(pb::ApplyRequest {
            objects,
            removed,
            dry_run: false,
            exact_kinds: true,
        })
    }

    /// Each tenant has its own set names. Operators of the region write them as `<tenant>/<name>`.
    fn resolve_inventory_id(&self, scope: Option<&TenantScope>, name: &str) -> ApiResult<ObjectId> {
        let parts = match (name.split_once('/'), scope) {
            (Some((tenant, _)), Some(scope)) if tenant != scope.tenant.as_str() => {
                return Err(scope.refuse(format!("apply set {name} is not in your tenant")));
            }
            (Some((tenant, name)), _) => vec![tenant, name],
            (None, Some(scope)) => vec![scope.tenant.as_str(), name],
            (None, None) => vec![name],
        };
        for part in &parts {
            let problem = |_| format!("{part:?} is not a DNS label; use lower-case letters, digits and '-'");
            check_parsed_field("applyset", part.parse::<Namespace>().map_err(problem))?;
        }
        self.build_set_id(&format!("{INVENTORY_PREFIX}{}", parts.join(".")))
    }

    fn build_set_id(&self, name: &str) -> ApiResult<ObjectId> {
        let namespace = check_parsed_field("applyset", SameMeshSpec::NAMESPACE.parse::<Namespace>())?;
        let region = self.context.config.region.clone();
        check_parsed_field("applyset", ObjectId::new(APPLY_SET_KIND, namespace, name, region))
    }

    fn advance_sequence(&self, state: &CatalogState) -> ApiResult<CatalogCommand> {
        let id = self.build_set_id(SEQUENCE_NAME)?;
        let number = state.object_history(&id).map_or(0, |it| it.newest().number);
        Ok(CatalogCommand::ChangeObject(Box::new(ObjectChange {
            id,
            body: Some(number.to_string().into()),
            about: Vec::new(),
            by: self.operator.to_string(),
            expected: Some(number),
        })))
    }
}

/// Rejects the steps for objects of another set or of the Kubernetes controller.
fn reject_foreign_members(state: &CatalogState, own: &ObjectId, steps: &mut [ApplyStep]) -> ApiResult<()> {
    let mut owners = BTreeMap::new();
    for other in state.objects_of_kind(APPLY_SET_KIND) {
        let is_other = other.id != *own && other.id.region() == own.region();
        if let Some(name) = other.id.name().strip_prefix(INVENTORY_PREFIX).filter(|_| is_other) {
            let members = parse_inventory(&other.body)?.members;
            owners.extend(members.into_iter().map(|key| (key, name.replace('.', "/"))));
        }
    }
    for step in steps
        .iter_mut()
        .filter(|step| step.outcome.change != ApplyResult::Skipped)
    {
        let owner = match owners.get(&to_key(step)) {
            Some(name) => format!("apply set {name}"),
            None if is_from_controller(&parse_body(&step.outcome.before)) => "the Kubernetes controller".to_owned(),
            None => continue,
        };
        step.outcome.findings.retain(|it| it.refused);
        if step.outcome.change == ApplyResult::Removed {
            (step.command, step.expiry_command) = (None, None);
            step.outcome.after.clone_from(&step.outcome.before);
            step.outcome.change = ApplyResult::Unchanged.into();
            step.warn("", &format!("is not removed, because it now belongs to {owner}"));
        } else {
            step.reject(
                "metadata.name",
                &format!("belongs to {owner}; remove it there, or use another name"),
            );
        }
    }
    Ok(())
}

fn find_earlier_version(step: &ApplyStep) -> EarlierVersion {
    match step.outcome.before.as_str() {
        "" => EarlierVersion::Absent,
        body if is_catalog_record_kind(&to_key(step).0) => EarlierVersion::Body(body.to_owned()),
        body => EarlierVersion::Digest(compute_digest(body)),
    }
}

fn parse_inventory(body: &str) -> ApiResult<SetInventory> {
    check_parsed_field("stored apply set", serde_json::from_str(body))
}

fn to_key(step: &ApplyStep) -> MemberKey {
    let name = step.outcome.name.clone().unwrap_or_default();
    (name.kind, name.namespace, name.name)
}

fn to_name((kind, namespace, name): MemberKey) -> pb::ObjectName {
    pb::ObjectName { kind, namespace, name }
}

fn refuse(text: impl Into<String>) -> RegistryApiError {
    CommandRejection::Conflict(text.into()).into()
}
