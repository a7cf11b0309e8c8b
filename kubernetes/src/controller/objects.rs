//! Diffs the registry's objects against the desired ones and computes the next apply request. Objects applied manually
//! are left alone. Deterministic, no I/O.

mod changes;
mod substitute;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use mesh::{
    codes::ApplyResult,
    model::{BODY_BYTES_MAX, RegionId},
    rules::{FieldFinding, FindingSeverity, ObjectKind, access::unreadable::UnreadableFallback},
};
use proto::admin::v1 as pb;
use serde_json::Value;
use sha2::{Digest, Sha256};

pub(super) use self::changes::list_changed_keys;
use self::substitute::FallbackRuleAttempts;

/// Label that marks the objects this controller manages.
pub(super) const MANAGED_BY: (&str, &str) = mesh::rules::MANAGED_BY;
/// The kinds of which the registry gets only what Gateways need: `ca.crt` and labels.
pub(super) const EXCERPT_KINDS: [&str; 2] = ["ConfigMap", "Namespace"];
/// Kind that describes a cluster's export of a service.
pub(super) const CLUSTER_EXPORT: &str = "ClusterExport";
/// Kind that sets which peers can see a service.
pub(super) const SERVICE_EXPORT: &str = "ServiceExport";
/// Label on a ClusterExport whose service was already exported manually. The manual export outlives the ClusterExport.
const EXPORTED_MANUALLY: &str = "isthmus.dev/exported-by-hand";
/// Maximum objects per request, so that one commit does not stall the other nodes.
pub(super) const BATCH_MAX: usize = 200;
/// Maximum total size per request: half the registry's message limit.
const BATCH_BYTES_MAX: usize = 512 * 1024;
const ROLLOUT: &str = "Rollout";

/// Identifies a registry object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RegistryObjectKey {
    /// The object's kind, for example `ServiceSelector`.
    pub(super) kind: &'static str,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl RegistryObjectKey {
    pub(super) fn new(kind: &'static str, namespace: &str, name: &str) -> Self {
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        Self { kind, namespace, name }
    }

    fn with_kind(&self, kind: &'static str) -> Self {
        Self { kind, ..self.clone() }
    }
}

impl fmt::Display for RegistryObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}

/// Registry objects of any kind. An unchanged object keeps its `Arc`, so comparing it is a pointer check.
pub(super) type RegistryObjects = BTreeMap<RegistryObjectKey, Arc<Value>>;

/// The registry's verdict on each desired object.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RegistrySyncReport {
    /// The desired objects that the outcomes refer to.
    pub(super) wanted: Arc<RegistryObjects>,
    pub(super) outcomes: BTreeMap<RegistryObjectKey, ObjectSyncOutcome>,
    /// The RolloutState of each Rollout.
    pub(super) states: RegistryObjects,
    /// What the registry has, including manually applied objects and the last accepted versions of rejected ones.
    pub(super) stored: RegistryObjects,
}

impl RegistrySyncReport {
    /// `None` if the object has changed since the registry evaluated it.
    pub(super) fn find_outcome(&self, key: &RegistryObjectKey, object: &Arc<Value>) -> Option<&ObjectSyncOutcome> {
        self.outcomes.get(key).filter(|_| self.wanted.get(key) == Some(object))
    }
}

/// The result of writing one object to the registry.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ObjectSyncOutcome {
    /// Stored, with any warnings.
    Accepted(Vec<FieldFinding>),
    /// Rejected by the registry.
    Refused {
        findings: Vec<FieldFinding>,
        /// A previously accepted version is still in effect.
        has_older: bool,
    },
    /// Rejected by the registry, which instead stores a fail-closed substitute for the policy.
    FailedClosed(Vec<FieldFinding>, UnreadableFallback),
    /// A manually applied object has the same name and is kept.
    NameConflict,
}

/// The controller's cached copy of the registry's objects.
#[derive(Debug, Default)]
pub(super) struct RegistrySyncState {
    objects: RegistryObjects,
    /// Rejected objects. They are not retried until they change.
    refused: RegistryObjects,
    /// The registry's findings per object since the last list, or `None` if not tracked. When tracked, every object is
    /// resubmitted once per list, because findings also depend on other objects.
    findings: Option<BTreeMap<RegistryObjectKey, Vec<FieldFinding>>>,
    substitutes: FallbackRuleAttempts,
    /// The desired objects in the last request.
    sent: Vec<RegistryObjectKey>,
}

impl RegistrySyncState {
    /// Creates a state that also tracks the registry's findings for each object.
    pub(super) fn with_findings() -> Self {
        Self {
            findings: Some(BTreeMap::new()),
            ..Self::default()
        }
    }

    /// Replaces the cache with the registry's list of all managed kinds.
    pub(super) fn reset_from_list(&mut self, region: &RegionId, rows: Vec<pb::ObjectRow>) {
        self.findings.iter_mut().for_each(BTreeMap::clear);
        self.substitutes = FallbackRuleAttempts::default();
        let own = rows.into_iter().filter(|row| row.region == region.as_str());
        let read = |row: pb::ObjectRow| {
            let name = key_from_proto(&row.name?)?;
            let object = Arc::new(serde_json::from_str(&row.body).ok()?);
            let known = self.objects.get(&name).filter(|known| **known == object).cloned();
            Some((name, known.unwrap_or(object)))
        };
        self.objects = own.filter_map(read).collect();
    }

    /// Rejects oversized objects locally, so they cannot fail a whole request. Returns the newly rejected ones with a
    /// reason.
    pub(super) fn reject_oversized(&mut self, wanted: &RegistryObjects) -> Vec<(RegistryObjectKey, String)> {
        let mut newly_rejected = Vec::new();
        for (name, object) in wanted {
            let is_judged = self
                .findings
                .as_ref()
                .is_none_or(|reported| reported.contains_key(name));
            if self.objects.get(name) == Some(object) || is_judged && self.refused.get(name) == Some(object) {
                continue;
            }
            let bytes = object.to_string().len();
            if bytes <= BODY_BYTES_MAX {
                continue;
            }
            let text = format!("has {bytes} bytes; the limit is {BODY_BYTES_MAX}");
            if self.refused.insert(name.clone(), object.clone()).as_ref() != Some(object) {
                newly_rejected.push((name.clone(), text.clone()));
            }
            if let Some(reported) = &mut self.findings {
                let (path, verdict) = (String::new(), FindingSeverity::Refused);
                reported.insert(name.clone(), vec![FieldFinding { path, verdict, text }]);
            }
        }
        newly_rejected
    }

    /// The next batch of changes toward `wanted`, or `None` when in sync.
    pub(super) fn next_request(&mut self, wanted: &RegistryObjects) -> Option<pb::ApplyRequest> {
        // Share the `Arc`, so the next comparison is a pointer check.
        for (name, held) in &mut self.objects {
            if let Some(same) = wanted.get(name).filter(|object| *object == held) {
                *held = Arc::clone(same);
            }
        }
        self.refused.retain(|name, object| wanted.get(name) == Some(object));
        let gone = self
            .objects
            .keys()
            .filter(|name| !wanted.contains_key(*name))
            .cloned()
            .collect();
        self.build_request(wanted, &gone)
            .or_else(|| self.next_substitute_rule_request())
    }

    /// A batch that writes those of `wanted` that are due, and removes those of `gone` that are ours.
    pub(super) fn build_request(
        &mut self,
        wanted: &RegistryObjects,
        gone: &BTreeSet<RegistryObjectKey>,
    ) -> Option<pb::ApplyRequest> {
        let is_due = |(name, object): &(&RegistryObjectKey, &Arc<Value>)| match self.objects.get(*name) {
            Some(held) => {
                // The cluster decides labels and CAs, also after a manifest was given to `isthmus apply`.
                let is_ours = self.is_managed(name, held) || EXCERPT_KINDS.contains(&name.kind);
                (*held != self.outgoing_object(name, object) || self.findings.is_some()) && is_ours
            }
            None => true,
        };
        let is_open = |(name, _): &(&RegistryObjectKey, &Arc<Value>)| match &self.findings {
            Some(reported) => !reported.contains_key(*name),
            None => !self.refused.contains_key(*name),
        };
        let due = wanted.iter().filter(is_open).filter(is_due).take(BATCH_MAX);
        let mut bytes = 0;
        let fits = |(_, text): &(RegistryObjectKey, String)| {
            let is_first = bytes == 0;
            bytes += text.len();
            is_first || bytes <= BATCH_BYTES_MAX
        };
        let due = due.map(|(name, object)| (name.clone(), self.outgoing_object(name, object).to_string()));
        let (sent, objects): (Vec<_>, Vec<_>) = due.take_while(fits).unzip();
        self.sent = sent;
        // Iterate in reverse, so a ServiceExport is removed before the ClusterExport that marks it as ours.
        let gone = gone.iter().rev().filter_map(|name| self.objects.get_key_value(name));
        let gone = gone.filter(|(name, held)| self.is_managed(name, held));
        let gone = gone.map(|(name, _)| key_to_proto(name));
        let removed: Vec<_> = gone.take(BATCH_MAX - objects.len()).collect();
        if objects.is_empty() && removed.is_empty() {
            return None;
        }
        Some(pb::ApplyRequest {
            objects,
            removed,
            dry_run: false,
            exact_kinds: true,
        })
    }

    /// Records the reply to a request. One rejection fails the whole request, so the next omits that object. Returns
    /// the newly rejected objects with a reason.
    pub(super) fn handle_reply(
        &mut self,
        wanted: &RegistryObjects,
        reply: &pb::ApplyReply,
    ) -> Vec<(RegistryObjectKey, String)> {
        if self.handle_substitute_reply(reply) {
            return Vec::new();
        }
        let outcomes = reply.outcomes.iter();
        let outcomes = outcomes.filter_map(|outcome| Some((key_from_proto(outcome.name.as_ref()?)?, outcome)));
        let (refused, done): (Vec<_>, Vec<_>) =
            outcomes.partition(|(_, outcome)| outcome.change == ApplyResult::Refused);
        let mut newly_rejected = self.reject_unanswered(wanted, reply);
        let is_done = refused.is_empty();
        for (name, outcome) in refused {
            let findings = findings_from_outcome(outcome);
            let before = match wanted.get(&name) {
                Some(object) => self.refused.insert(name.clone(), object.clone()),
                // The registry rejected a deletion. Drop the object from the cache; the next list restores it.
                None => self.objects.remove(&name).and(None),
            };
            if before.is_none() {
                newly_rejected.push((name.clone(), format_findings(&findings, FindingSeverity::Refused)));
            }
            if let Some(reported) = &mut self.findings {
                reported.insert(name, findings);
            }
        }
        if is_done {
            for (name, outcome) in done {
                let Some(object) = wanted.get(&name) else {
                    self.objects.remove(&name);
                    continue;
                };
                self.refused.remove(&name);
                if let Some(reported) = &mut self.findings {
                    reported.insert(name.clone(), findings_from_outcome(outcome));
                }
                let object = self.outgoing_object(&name, object);
                self.objects.insert(name, object);
            }
        }
        newly_rejected
    }

    /// A registry node of an earlier release replies to some kinds under another name. Such an object counts as
    /// rejected, or it would be sent again without a pause.
    fn reject_unanswered(
        &mut self,
        wanted: &RegistryObjects,
        reply: &pb::ApplyReply,
    ) -> Vec<(RegistryObjectKey, String)> {
        const TEXT: &str = "the registry does not know this kind; finish its upgrade";
        let names = reply.outcomes.iter().filter_map(|outcome| outcome.name.as_ref());
        let answered: BTreeSet<_> = names.filter_map(key_from_proto).collect();
        let mut newly_rejected = Vec::new();
        for name in std::mem::take(&mut self.sent) {
            let Some(object) = wanted.get(&name).filter(|_| !answered.contains(&name)) else {
                continue;
            };
            if let Some(reported) = &mut self.findings {
                let (path, verdict, text) = ("kind".to_owned(), FindingSeverity::Refused, TEXT.to_owned());
                reported.insert(name.clone(), vec![FieldFinding { path, verdict, text }]);
            }
            if self.refused.insert(name.clone(), Arc::clone(object)).is_none() {
                newly_rejected.push((name, TEXT.to_owned()));
            }
        }
        newly_rejected
    }

    /// Whether any Rollout exists. Its state changes without the controller's involvement.
    pub(super) fn has_rollout(&self) -> bool {
        self.objects.keys().any(|name| name.kind == ROLLOUT)
    }

    /// The outcome of every desired object. Call once `next_request` returns `None`.
    pub(super) fn sync_report(&self, wanted: &Arc<RegistryObjects>) -> RegistrySyncReport {
        let outcome = |name: &RegistryObjectKey| match self.findings.as_ref().and_then(|reported| reported.get(name)) {
            None => ObjectSyncOutcome::NameConflict,
            Some(findings) if self.refused.contains_key(name) => {
                let stored = self.objects.get(name);
                match stored.and_then(|stored| UnreadableFallback::from_annotations(stored)) {
                    Some(fallback) if fallback != UnreadableFallback::LastGood => {
                        ObjectSyncOutcome::FailedClosed(findings.clone(), fallback)
                    }
                    _ => ObjectSyncOutcome::Refused {
                        findings: findings.clone(),
                        has_older: stored.is_some(),
                    },
                }
            }
            Some(findings) => ObjectSyncOutcome::Accepted(findings.clone()),
        };
        let states = self.objects.iter().filter(|(name, _)| name.kind == "RolloutState");
        let states = states.map(|(name, state)| (name.with_kind(ROLLOUT), state.clone()));
        RegistrySyncReport {
            states: states.collect(),
            stored: self.objects.clone(),
            outcomes: wanted.keys().map(|name| (name.clone(), outcome(name))).collect(),
            wanted: Arc::clone(wanted),
        }
    }

    /// The object as sent to the registry, with the manual-export label where needed.
    fn outgoing_object(&self, name: &RegistryObjectKey, object: &Arc<Value>) -> Arc<Value> {
        let was_by_hand = || match self.objects.get(name) {
            Some(held) => is_exported_manually(held),
            None => self.objects.contains_key(&name.with_kind(SERVICE_EXPORT)),
        };
        if name.kind != CLUSTER_EXPORT || !was_by_hand() {
            return Arc::clone(object);
        }
        let mut object = Value::clone(object);
        object["metadata"]["labels"][EXPORTED_MANUALLY] = "true".into();
        Arc::new(object)
    }

    fn is_managed(&self, name: &RegistryObjectKey, held: &Value) -> bool {
        if name.kind != SERVICE_EXPORT {
            return has_managed_label(held);
        }
        // ServiceExports carry no labels in the registry, so ownership is read from the matching ClusterExport. A
        // ServiceExport that lists peers was written or narrowed manually.
        let beside = self.objects.get(&name.with_kind(CLUSTER_EXPORT));
        held["spec"]["to"].is_null()
            && beside.is_some_and(|beside| has_managed_label(beside) && !is_exported_manually(beside))
    }
}

/// Joins the findings of severity `verdict` into one text, each prefixed with its field path.
pub(super) fn format_findings(findings: &[FieldFinding], verdict: FindingSeverity) -> String {
    let findings = findings.iter().filter(|finding| finding.verdict == verdict);
    let texts = findings.map(crate::rule_object::format_finding);
    texts.collect::<Vec<_>>().join("; ")
}

pub(super) fn findings_from_outcome(outcome: &pb::ObjectOutcome) -> Vec<FieldFinding> {
    let finding = |finding: &pb::ObjectFinding| FieldFinding {
        path: finding.path.clone(),
        verdict: if finding.refused {
            FindingSeverity::Refused
        } else {
            FindingSeverity::Warned
        },
        text: finding.text.clone(),
    };
    outcome.findings.iter().map(finding).collect()
}

fn is_exported_manually(export: &Value) -> bool {
    !export["metadata"]["labels"][EXPORTED_MANUALLY].is_null()
}

fn has_managed_label(object: &Value) -> bool {
    object["metadata"]["labels"][MANAGED_BY.0] == MANAGED_BY.1
}

/// Converts a protobuf object name to a key; `None` for a kind that only a newer registry knows.
fn key_from_proto(name: &pb::ObjectName) -> Option<RegistryObjectKey> {
    let kind = ObjectKind::find(&name.kind)?.name;
    Some(RegistryObjectKey::new(kind, &name.namespace, &name.name))
}

fn key_to_proto(name: &RegistryObjectKey) -> pb::ObjectName {
    pb::ObjectName {
        kind: name.kind.to_owned(),
        namespace: name.namespace.clone(),
        name: name.name.clone(),
    }
}

/// 16 hexadecimal digits, for the names and annotations of generated objects.
pub(super) fn hash_text(text: &str) -> String {
    Sha256::digest(text)[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const KIND: &str = "ServiceSelector";

    fn build_test_object(name: &str, account: &str, owner: &str) -> Arc<Value> {
        Arc::new(json!({"apiVersion": "isthmus.dev/v1", "kind": KIND,
            "metadata": {"name": name, "namespace": "shop", "labels": {MANAGED_BY.0: owner}}, "spec": {"accounts": [account]}}))
    }

    fn build_test_objects(all: &[(&str, &str)]) -> RegistryObjects {
        let entry =
            |(name, account): &(&str, &str)| (build_object_key(name), build_test_object(name, account, MANAGED_BY.1));
        all.iter().map(entry).collect()
    }

    fn build_object_key(name: &str) -> RegistryObjectKey {
        RegistryObjectKey {
            kind: KIND,
            namespace: "shop".into(),
            name: name.into(),
        }
    }

    /// A fake registry that rejects objects named `bad`.
    fn apply_to_fake_registry(registry: &mut RegistryObjects, request: &pb::ApplyRequest) -> pb::ApplyReply {
        let bodies = request
            .objects
            .iter()
            .map(|text| Arc::new(serde_json::from_str::<Value>(text).unwrap()));
        let bodies: Vec<_> = bodies
            .map(|body| (build_object_key(body["metadata"]["name"].as_str().unwrap()), body))
            .collect();
        let is_refused = bodies.iter().any(|(name, _)| name.name == "bad");
        let mut outcomes = Vec::new();
        for (name, body) in bodies {
            outcomes.push(pb::ObjectOutcome {
                name: Some(key_to_proto(&name)),
                change: if name.name == "bad" { "refused" } else { "created" }.into(),
                ..pb::ObjectOutcome::default()
            });
            if !is_refused {
                registry.insert(name, body);
            }
        }
        for removed in &request.removed {
            outcomes.push(pb::ObjectOutcome {
                name: Some(removed.clone()),
                change: "removed".into(),
                ..pb::ObjectOutcome::default()
            });
            if !is_refused {
                registry.remove(&key_from_proto(removed).unwrap());
            }
        }
        pb::ApplyReply {
            outcomes,
            ..pb::ApplyReply::default()
        }
    }

    fn to_object_rows(registry: &RegistryObjects, region: &str) -> Vec<pb::ObjectRow> {
        let row = |(name, body): (&RegistryObjectKey, &Arc<Value>)| pb::ObjectRow {
            name: Some(key_to_proto(name)),
            region: region.into(),
            body: body.to_string(),
            ..pb::ObjectRow::default()
        };
        registry.iter().map(row).collect()
    }

    /// Applies requests until in sync. Returns the rejected names.
    fn sync_until_done(
        held: &mut RegistrySyncState,
        registry: &mut RegistryObjects,
        wanted: &RegistryObjects,
    ) -> Vec<RegistryObjectKey> {
        let mut refused = Vec::new();
        for _ in 0..20 {
            let Some(request) = held.next_request(wanted) else {
                return refused;
            };
            let reply = apply_to_fake_registry(registry, &request);
            refused.extend(held.handle_reply(wanted, &reply).into_iter().map(|(name, _)| name));
        }
        panic!("the sync did not converge");
    }

    #[test]
    fn oversized_object_does_not_block_others() {
        let mut wanted = build_test_objects(&[("pay", "pay"), ("large", "x")]);
        Arc::make_mut(wanted.get_mut(&build_object_key("large")).unwrap())["spec"]["accounts"] =
            "x".repeat(BODY_BYTES_MAX).into();
        let mut held = RegistrySyncState::default();
        let refused = held.reject_oversized(&wanted);
        assert_eq!(
            refused.iter().map(|(name, _)| name).collect::<Vec<_>>(),
            [&build_object_key("large")]
        );
        assert!(held.reject_oversized(&wanted).is_empty(), "reported only once");
        let request = held.next_request(&wanted).unwrap();
        assert!(
            request.objects.len() == 1 && request.objects[0].contains("pay"),
            "{request:?}"
        );
    }

    #[test]
    fn sync_writes_desired_objects_and_keeps_manual_ones() {
        let theirs = build_test_object("web", "admin", "ada");
        let mut registry = build_test_objects(&[("old", "old"), ("pay", "before"), ("same", "same")]);
        registry.insert(build_object_key("web"), theirs.clone());
        registry.insert(build_object_key("lone"), build_test_object("lone", "x", "ada"));
        let mut held = RegistrySyncState::default();
        let region = RegionId::parse("eu").unwrap();
        let mut all = to_object_rows(&registry, "eu");
        all.extend(to_object_rows(&build_test_objects(&[("far", "far")]), "us"));
        held.reset_from_list(&region, all);

        let wanted = build_test_objects(&[("pay", "pay"), ("web", "web"), ("same", "same"), ("new", "new")]);
        let first = held.next_request(&wanted).unwrap();
        assert_eq!((first.objects.len(), first.removed.len()), (2, 1), "only what differs");
        assert!(sync_until_done(&mut held, &mut registry, &wanted).is_empty());
        let names: Vec<_> = registry.keys().map(|name| name.name.as_str()).collect();
        assert_eq!(names, ["lone", "new", "pay", "same", "web"]);
        assert_eq!(registry[&build_object_key("web")], theirs);
        assert_eq!(registry[&build_object_key("pay")], wanted[&build_object_key("pay")]);
    }

    #[test]
    fn rejected_object_blocks_no_others_and_is_retried_on_change() {
        let (mut held, mut registry) = (RegistrySyncState::default(), RegistryObjects::new());
        let names: Vec<_> = (0..BATCH_MAX + 50).map(|at| format!("s{at}")).collect();
        let mut all: Vec<_> = names.iter().map(|name| (name.as_str(), "x")).collect();
        all.push(("bad", "x"));
        let wanted = build_test_objects(&all);
        assert_eq!(
            sync_until_done(&mut held, &mut registry, &wanted),
            [build_object_key("bad")]
        );
        assert_eq!(registry.len(), names.len());
        held.reset_from_list(&RegionId::parse("eu").unwrap(), to_object_rows(&registry, "eu"));
        assert!(held.next_request(&wanted).is_none());
        assert!(
            held.next_request(&build_test_objects(&[("bad", "y")]))
                .is_some_and(|request| request.objects.len() == 1)
        );
    }

    #[test]
    fn service_export_is_removed_with_its_cluster_export() {
        let entry = |kind: &'static str, name: &str, spec: Value| {
            let labels = match kind {
                CLUSTER_EXPORT => json!({MANAGED_BY.0: MANAGED_BY.1}),
                _ => Value::Null,
            };
            let body = json!({"kind": kind, "metadata": {"name": name, "labels": labels}, "spec": spec});
            (
                RegistryObjectKey {
                    kind,
                    ..build_object_key(name)
                },
                Arc::new(body),
            )
        };
        let mut registry = RegistryObjects::from([
            entry(CLUSTER_EXPORT, "pay", json!({"cluster": "eu"})),
            entry(SERVICE_EXPORT, "pay", json!({})),
            entry(CLUSTER_EXPORT, "web", json!({"cluster": "eu"})),
            entry(SERVICE_EXPORT, "web", json!({"to": ["us"]})),
            entry(SERVICE_EXPORT, "by-hand", json!({})),
        ]);
        let mut held = RegistrySyncState::default();
        held.reset_from_list(&RegionId::parse("eu").unwrap(), to_object_rows(&registry, "eu"));
        sync_until_done(&mut held, &mut registry, &RegistryObjects::new());
        let names: Vec<_> = registry.keys().map(|name| name.name.as_str()).collect();
        assert_eq!(names, ["by-hand", "web"], "what people exported, or narrowed, stays");
    }

    #[test]
    fn all_objects_are_revalidated_after_each_list() {
        let names = [("pay", "new"), ("same", "same"), ("bad", "new"), ("web", "web")];
        let wanted = Arc::new(build_test_objects(&names));
        let mut registry = build_test_objects(&[("same", "same"), ("bad", "old")]);
        registry.insert(build_object_key("web"), build_test_object("web", "admin", "ada"));
        let (mut held, region) = (RegistrySyncState::with_findings(), RegionId::parse("eu").unwrap());
        for refused in [vec![build_object_key("bad")], vec![]] {
            held.reset_from_list(&region, to_object_rows(&registry, "eu"));
            let asked = held.next_request(&wanted).unwrap().objects.len();
            assert_eq!(asked, 3, "all but what a person applied");
            assert_eq!(
                sync_until_done(&mut held, &mut registry, &wanted),
                refused,
                "reported only once"
            );
            let outcomes = held.sync_report(&wanted).outcomes;
            let (taken, findings) = (ObjectSyncOutcome::Accepted(Vec::new()), Vec::new());
            let refused = ObjectSyncOutcome::Refused {
                findings,
                has_older: true,
            };
            let expected = [refused, taken.clone(), taken, ObjectSyncOutcome::NameConflict];
            assert_eq!(outcomes.into_values().collect::<Vec<_>>(), expected);
        }
    }

    fn build_namespace(labels: &Value) -> RegistryObjects {
        let key = build_object_key("shop").with_kind("Namespace");
        let metadata = json!({"name": "shop", "labels": labels});
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
        [(key, Arc::new(object))].into()
    }

    #[test]
    fn object_that_an_earlier_registry_skips_under_another_name_waits_for_the_next_list() {
        let wanted = build_namespace(&json!({MANAGED_BY.0: MANAGED_BY.1}));
        let skipped = pb::ObjectOutcome {
            name: Some(pb::ObjectName {
                kind: "Namespace".into(),
                namespace: "default".into(),
                name: "shop".into(),
            }),
            change: "skipped".into(),
            ..pb::ObjectOutcome::default()
        };
        let reply = pb::ApplyReply {
            outcomes: vec![skipped],
            ..pb::ApplyReply::default()
        };
        let mut held = RegistrySyncState::with_findings();
        for newly_rejected in [1, 0] {
            held.reset_from_list(&RegionId::parse("eu").unwrap(), Vec::new());
            assert!(held.next_request(&wanted).is_some());
            assert_eq!(held.handle_reply(&wanted, &reply).len(), newly_rejected);
            assert_eq!(held.next_request(&wanted), None);
        }
    }

    #[test]
    fn clusters_labels_replace_those_of_a_manually_applied_namespace() {
        let manual = build_namespace(&json!({"public": "true"}));
        let mut held = RegistrySyncState::with_findings();
        held.reset_from_list(&RegionId::parse("eu").unwrap(), to_object_rows(&manual, "eu"));
        assert_eq!(held.next_request(&RegistryObjects::new()), None, "it is not deleted");
        let request = held.next_request(&build_namespace(&json!({MANAGED_BY.0: MANAGED_BY.1})));
        assert!(!request.unwrap().objects[0].contains("public"));
    }

    #[test]
    fn clusters_ca_replaces_a_manually_applied_one() {
        let build = |pem: &str, labels: Value| -> RegistryObjects {
            let object = json!({"kind": "ConfigMap", "metadata": {"labels": labels}, "data": {"ca.crt": pem}});
            [(build_object_key("ca").with_kind("ConfigMap"), Arc::new(object))].into()
        };
        let (mut held, manual) = (RegistrySyncState::with_findings(), build("manual", json!({})));
        held.reset_from_list(&RegionId::parse("eu").unwrap(), to_object_rows(&manual, "eu"));
        let request = held.next_request(&build("of the cluster", json!({MANAGED_BY.0: MANAGED_BY.1})));
        assert!(request.unwrap().objects[0].contains("of the cluster"));
    }

    #[test]
    fn change_resubmits_only_changed_and_rejected_objects() {
        let old = build_test_objects(&[
            ("bad", "x"),
            ("gone", "x"),
            ("pay", "old"),
            ("same", "x"),
            ("zero", "x"),
        ]);
        let new = Arc::new(build_test_objects(&[
            ("bad", "x"),
            ("pay", "new"),
            ("same", "x"),
            ("web", "x"),
        ]));
        let (mut held, mut registry) = (RegistrySyncState::with_findings(), RegistryObjects::new());
        sync_until_done(&mut held, &mut registry, &old);
        // Applied by a person since the last list.
        for name in ["web", "zero"] {
            registry.insert(build_object_key(name), build_test_object(name, "admin", "ada"));
        }
        let keys = list_changed_keys(&old, &new);
        assert_eq!(
            keys,
            BTreeSet::from(["gone", "pay", "web", "zero"].map(build_object_key))
        );
        held.reset_keys(&RegionId::parse("eu").unwrap(), &keys, to_object_rows(&registry, "eu"));
        let request = held.next_request(&new).unwrap();
        assert_eq!(held.sent, ["bad", "pay"].map(build_object_key));
        assert_eq!(request.removed, [key_to_proto(&build_object_key("gone"))]);
        sync_until_done(&mut held, &mut registry, &new);
        assert_eq!(
            held.sync_report(&new).outcomes[&build_object_key("web")],
            ObjectSyncOutcome::NameConflict
        );
    }
}
