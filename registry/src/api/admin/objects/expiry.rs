//! Objects that expire. `apply` stores an ObjectExpiry beside a temporary change, in the same commit. When its time has
//! come, the leader applies the version from before, or deletes the object if there was none.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesh::{
    codes::ApplyResult,
    model::{ObjectId, Timestamp},
    rules::{
        ParsedObject, Spec,
        access::SameMeshSpec,
        expiry::{self, ANNOTATION, ObjectExpiry},
    },
};
use proto::admin::v1 as pb;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tracing::warn;

use super::{AdminHandler, ApplyStep};
use crate::{
    identity::authz::CallerRole,
    node::{
        context::{ApiResult, NodeContext},
        environment::delayed_interval,
    },
    store::catalog::CatalogState,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a version could not be restored.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The author of restored versions in `isthmus history`.
const AUTHOR: &str = "expiry";

impl AdminHandler {
    /// Records the expiry of a planned change, or cancels a pending one if `expires_at` is `None`.
    pub(super) fn plan_expiry(&self, state: &CatalogState, step: &mut ApplyStep, expires_at: Option<Timestamp>) {
        let is_stored = !matches!(
            ApplyResult::from_code(&step.outcome.change),
            ApplyResult::Refused | ApplyResult::Skipped
        );
        let Some(target) = step.outcome.name.clone().filter(|_| is_stored) else {
            return;
        };
        let id = self.expiry_id(&target);
        let pending = id.as_ref().and_then(|id| find_pending_expiry(state, id));
        let Some(expires_at) = expires_at else {
            step.expiry_command = pending.and(id).map(|id| self.object_command(id, None, Vec::new()));
            return;
        };
        let path = format!("metadata.annotations.{ANNOTATION}");
        let Some(id) = id else {
            return step.reject(&path, "needs a shorter object name");
        };
        if expires_at <= self.context.now() {
            // Not an error, so that a directory with an expired object can still be applied.
            (step.command, step.object) = (None, None);
            step.outcome.change = ApplyResult::Skipped.into();
            return step.warn(&path, "has passed, so the object is not applied");
        }
        let restore = match &pending {
            // A second temporary change still returns to the version from before the first.
            Some(pending) if pending.digest == compute_digest(&step.outcome.before) => pending.restore.clone(),
            _ => without_expiry(&step.outcome.before),
        };
        let next = ObjectExpiry {
            kind: target.kind,
            namespace: target.namespace,
            name: target.name,
            expires_at,
            digest: compute_digest(&step.outcome.after),
            restore,
        };
        let body = next.to_object(id.namespace().as_str(), id.name()).to_string();
        if let Err(error) = state.object_size_limit().check(body.len()) {
            return step.reject(&path, &format!("cannot keep the version to restore: it {error}"));
        }
        if pending.as_deref() != Some(&next) {
            step.expiry_command = Some(self.object_command(id, Some(body.into()), Vec::new()));
        }
    }

    /// Returns `None` if the name would be too long.
    fn expiry_id(&self, target: &pb::ObjectName) -> Option<ObjectId> {
        let namespace = match target.namespace.as_str() {
            "" => SameMeshSpec::NAMESPACE,
            namespace => namespace,
        };
        let name = format!("{}.{}", target.kind.to_ascii_lowercase(), target.name);
        let region = self.context.config.region.clone();
        ObjectId::new(ObjectExpiry::KIND, namespace.parse().ok()?, &name, region).ok()
    }

    /// Undoes a temporary change. Returns the reasons if the earlier version is no longer valid.
    async fn expire_object(&self, id: &ObjectId) -> ApiResult<Vec<String>> {
        let state = self.latest_state().await?;
        let Some(expiry) = find_pending_expiry(&state, id).filter(|it| it.expires_at <= self.context.now()) else {
            return Ok(Vec::new());
        };
        let target = pb::ObjectName {
            kind: expiry.kind.clone(),
            namespace: expiry.namespace.clone(),
            name: expiry.name.clone(),
        };
        // Commands such as `isthmus tenants set` change an object without `apply`.
        let current = self.plan_removal(&state, target.clone(), 0)?.outcome.before;
        if compute_digest(&current) != expiry.digest {
            self.commit(self.object_command(id.clone(), None, Vec::new())).await?;
            return Ok(Vec::new());
        }
        let request = pb::ApplyRequest {
            objects: expiry.restore.iter().cloned().collect(),
            removed: expiry.restore.is_none().then_some(target).into_iter().collect(),
            dry_run: false,
            exact_kinds: true,
        };
        let outcomes = self.apply(request).await?.outcomes;
        let findings = outcomes.into_iter().flat_map(|outcome| outcome.findings);
        let errors = findings.filter(|finding| finding.refused);
        Ok(errors.map(|error| format!("{}: {}", error.path, error.text)).collect())
    }
}

/// On the leader, undoes temporary changes when they expire. Never returns.
pub(crate) async fn expire_objects(context: Arc<NodeContext>) {
    let handler = AdminHandler {
        operator: AUTHOR.into(),
        who: CallerRole::Administrator,
        ..AdminHandler::new(Arc::clone(&context))
    };
    let (mut tick, mut retry_at) = (delayed_interval(CHECK_INTERVAL), BTreeMap::new());
    loop {
        tick.tick().await;
        if !context.replica.position().is_leader {
            continue;
        }
        let (view, now) = (context.views.load(), context.replica.clock_guard().earliest());
        retry_at.retain(|_, at| now < *at);
        let is_due = |parsed: &&Arc<ParsedObject>| {
            matches!(&parsed.rule, Spec::Expiry(expiry) if expiry.expires_at <= now)
                && *parsed.object.id.region() == context.config.region
                && !retry_at.contains_key(&parsed.object.id)
        };
        let due: Vec<_> = view
            .objects()
            .filter(is_due)
            .map(|parsed| parsed.object.id.clone())
            .collect();
        drop(view);
        for id in due {
            let errors = handler.expire_object(&id).await;
            let errors = errors.unwrap_or_else(|error| vec![error.to_string()]);
            if !errors.is_empty() {
                warn!(object = %id, ?errors, "cannot undo an expired change; retrying");
                retry_at.insert(id, now.plus(RETRY_INTERVAL));
            }
        }
    }
}

fn find_pending_expiry(state: &CatalogState, id: &ObjectId) -> Option<Arc<ObjectExpiry>> {
    match ParsedObject::parse(state.object_history(id)?.object(id)?).rule {
        Spec::Expiry(expiry) => Some(expiry),
        _ => None,
    }
}

/// Returns `None` for an empty text, which stands for a missing object.
fn without_expiry(text: &str) -> Option<String> {
    let mut object: Value = serde_json::from_str(text).ok()?;
    expiry::set_expiry(&mut object, None);
    Some(object.to_string())
}

pub(super) fn compute_digest(text: &str) -> String {
    Sha256::digest(text)
        .iter()
        .take(16)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
