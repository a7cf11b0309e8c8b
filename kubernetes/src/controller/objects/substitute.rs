//! Substitutes for rules that the registry rejected. Kubernetes has already accepted the rule, so its author relies on
//! it: a policy is stored in its fail-closed form, and any other rule keeps its last good version, annotated with the
//! error. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use mesh::{
    codes::ApplyResult,
    rules::{
        FieldFinding,
        access::unreadable::{annotate_last_good, fail_closed_object},
    },
};
use proto::admin::v1 as pb;
use serde_json::Value;

use super::{RegistryObjectKey, RegistrySyncState, findings_from_outcome};

/// Tracks the substitutes for rejected rules that were sent since the registry's objects were last listed.
#[derive(Debug, Default)]
pub(super) struct FallbackRuleAttempts {
    tried: BTreeSet<RegistryObjectKey>,
    /// The key and object of the substitute request in flight.
    sent: Option<(RegistryObjectKey, Arc<Value>)>,
}

impl RegistrySyncState {
    /// The request for the next substitute (of a rejected rule) that the registry lacks. Each is sent alone, because
    /// one rejection fails a whole request.
    pub(super) fn next_substitute_rule_request(&mut self) -> Option<pb::ApplyRequest> {
        let reported = self.findings.as_ref()?;
        for (name, rejected) in &self.refused {
            let Some(findings) = reported.get(name) else { continue };
            let stored = self.objects.get(name);
            if stored.is_some_and(|stored| !self.is_managed(name, stored))
                || !self.substitutes.tried.insert(name.clone())
            {
                continue;
            }
            let substitute =
                fail_closed_object(rejected, findings).or_else(|| Some(annotate_last_good(stored?, findings)));
            if let Some(substitute) =
                substitute.filter(|substitute| stored.is_none_or(|stored| **stored != *substitute))
            {
                let objects = vec![substitute.to_string()];
                self.substitutes.sent = Some((name.clone(), Arc::new(substitute)));
                return Some(pb::ApplyRequest {
                    objects,
                    ..pb::ApplyRequest::default()
                });
            }
        }
        None
    }

    /// Handles the reply if the last request carried a substitute for a rejected rule. Returns whether it did.
    pub(super) fn handle_substitute_reply(&mut self, reply: &pb::ApplyReply) -> bool {
        let Some((name, substitute)) = self.substitutes.sent.take() else {
            return false;
        };
        let Some(rejected) = reply
            .outcomes
            .iter()
            .find(|outcome| outcome.change == ApplyResult::Refused)
        else {
            self.objects.insert(name, substitute);
            return true;
        };
        // The substitute may exceed the registry's size limit, which can be lower than ours. Record that error and
        // retry with the smallest substitute.
        let is_whole = |finding: &FieldFinding| finding.path.is_empty();
        if let Some(reported) = self.findings.as_mut().and_then(|reported| reported.get_mut(&name))
            && let Some(error) = findings_from_outcome(rejected).into_iter().find(is_whole)
            && !reported.iter().any(is_whole)
        {
            reported.push(error);
            self.substitutes.tried.remove(&name);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use mesh::{
        model::BODY_BYTES_MAX,
        rules::{self, FindingSeverity, access::unreadable::UnreadableFallback},
    };
    use serde_json::json;

    use super::{
        super::{MANAGED_BY, ObjectSyncOutcome, RegistryObjects, key_to_proto},
        *,
    };

    /// Runs one sync against a fake registry that stores every valid object. Returns the outcome and the number of
    /// writes.
    fn sync_once(
        held: &mut RegistrySyncState,
        stored: &mut Option<Value>,
        group: &str,
        kind: &'static str,
        spec: Value,
    ) -> (ObjectSyncOutcome, usize) {
        let name = RegistryObjectKey {
            kind,
            namespace: "shop".into(),
            name: "pay".into(),
        };
        let metadata = json!({"name": "pay", "namespace": "shop", "labels": {MANAGED_BY.0: MANAGED_BY.1}});
        let object = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec});
        let wanted = Arc::new(RegistryObjects::from([(name.clone(), Arc::new(object))]));
        let row = |body: &Value| pb::ObjectRow {
            name: Some(key_to_proto(&name)),
            region: "eu".into(),
            body: body.to_string(),
            ..pb::ObjectRow::default()
        };
        held.reset_from_list(&"eu".parse().unwrap(), stored.iter().map(row).collect());
        held.reject_oversized(&wanted);
        let mut writes = 0;
        while let Some(request) = held.next_request(&wanted) {
            assert!(request.objects[0].len() <= BODY_BYTES_MAX);
            let body: Value = serde_json::from_str(&request.objects[0]).unwrap();
            let (read, findings) = rules::parse_object(&body);
            let findings = findings.into_iter().map(|finding| pb::ObjectFinding {
                refused: finding.verdict == FindingSeverity::Refused,
                path: finding.path,
                text: finding.text,
            });
            let outcome = pb::ObjectOutcome {
                name: Some(key_to_proto(&name)),
                change: if read.is_some() { "changed" } else { "refused" }.into(),
                findings: findings.collect(),
                ..pb::ObjectOutcome::default()
            };
            if read.is_some() {
                (*stored, writes) = (Some(body), writes + 1);
            }
            let reply = pb::ApplyReply {
                outcomes: vec![outcome],
                ..pb::ApplyReply::default()
            };
            held.handle_reply(&wanted, &reply);
        }
        (held.sync_report(&wanted).outcomes.remove(&name).unwrap(), writes)
    }

    #[test]
    fn a_rejected_policy_is_stored_in_its_fail_closed_form_until_it_is_fixed() {
        let (mut held, mut stored) = (RegistrySyncState::with_findings(), None);
        let mut write = |spec: &Value| {
            let (outcome, writes) = sync_once(
                &mut held,
                &mut stored,
                "security.istio.io",
                "AuthorizationPolicy",
                spec.clone(),
            );
            let stored: &Value = stored.as_ref().unwrap();
            let is_closed = matches!(outcome, ObjectSyncOutcome::FailedClosed(..));
            assert_eq!(is_closed, UnreadableFallback::from_annotations(stored).is_some());
            (is_closed, writes, stored["spec"]["rules"].clone())
        };
        let unknown = json!({"rules": [{"when": [{"key": "experimental.envoy.filters.a[b]", "values": ["c"]}]}]});
        let large = json!({"rules": [{"to": [{"operation": {"paths": ["a".repeat(BODY_BYTES_MAX)]}}]}]});
        for spec in [unknown, large] {
            assert_eq!(write(&spec), (true, 1, json!([])));
            assert_eq!(write(&spec), (true, 0, json!([])), "written once");
            assert_eq!(write(&json!({"rules": [{}]})), (false, 1, json!([{}])));
        }
    }

    #[test]
    fn a_rejected_route_keeps_its_last_good_version_with_the_error() {
        let (mut held, mut stored) = (RegistrySyncState::with_findings(), None);
        let spec = |key: &str| json!({"hosts": ["pay"], "http": [{"route": [{"destination": {key: "pay"}}]}]});
        sync_once(
            &mut held,
            &mut stored,
            "networking.istio.io",
            "VirtualService",
            spec("host"),
        );
        let (outcome, _) = sync_once(
            &mut held,
            &mut stored,
            "networking.istio.io",
            "VirtualService",
            spec("hots"),
        );
        assert!(matches!(outcome, ObjectSyncOutcome::Refused { has_older: true, .. }));
        let stored = stored.unwrap();
        assert_eq!(
            (&stored["spec"], UnreadableFallback::from_annotations(&stored)),
            (&spec("host"), Some(UnreadableFallback::LastGood))
        );
    }
}
