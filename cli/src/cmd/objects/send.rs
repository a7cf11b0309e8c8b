//! Builds the `apply` and `delete` requests for objects read from files. Objects of other tools, which may be Secrets,
//! are never sent.

use mesh::{
    codes::ApplyResult,
    model::Timestamp,
    rules::{ObjectOwner, expiry},
};
use proto::admin::v1::{ApplyReply, ApplyRequest, ObjectFinding, ObjectOutcome};

use super::files::ObjectFromFile;

/// The request that creates or changes the objects.
pub(super) fn build_apply_request(sources: &[ObjectFromFile], dry_run: bool) -> ApplyRequest {
    let sent = sources.iter().filter(|source| !source.is_skipped());
    ApplyRequest {
        objects: sent.map(|source| source.body.clone()).collect(),
        dry_run,
        ..ApplyRequest::default()
    }
}

/// Annotates the objects with the time at which they expire.
pub(super) fn add_expiry(sources: &mut [ObjectFromFile], expires_at: Timestamp) {
    for source in sources {
        // Skipped objects have no body.
        if let Ok(mut object) = serde_json::from_str(&source.body) {
            expiry::set_expiry(&mut object, Some(expires_at));
            source.body = object.to_string();
        }
    }
}

/// Builds the request that deletes the objects. Names carry no API group, so it is checked here: a wrong group returns
/// a rejection as `Err`, and nothing is deleted.
pub(super) fn build_delete_request(sources: &[ObjectFromFile], dry_run: bool) -> Result<ApplyRequest, Box<ApplyReply>> {
    let (mut removed, mut outcomes) = (Vec::new(), Vec::new());
    for source in sources.iter().filter(|source| !source.is_skipped()) {
        removed.push(source.name.clone());
        outcomes.push(match &source.owner {
            ObjectOwner::Unknown(error) => build_object_outcome(source, ApplyResult::Refused, error),
            _ => ObjectOutcome {
                name: Some(source.name.clone()),
                change: ApplyResult::Unchanged.into(),
                ..ObjectOutcome::default()
            },
        });
    }
    if outcomes.iter().any(|outcome| outcome.change == ApplyResult::Refused) {
        return Err(Box::new(ApplyReply {
            outcomes,
            ..ApplyReply::default()
        }));
    }
    Ok(ApplyRequest {
        objects: Vec::new(),
        removed,
        dry_run,
        exact_kinds: true,
    })
}

/// Adds an outcome for each object that was not sent, so that the outcomes are in the order of `sources`.
pub(super) fn insert_skipped_outcomes(mut reply: ApplyReply, sources: &[ObjectFromFile]) -> ApplyReply {
    let mut sent = std::mem::take(&mut reply.outcomes).into_iter();
    for source in sources {
        reply
            .outcomes
            .extend(build_skipped_outcome(source).or_else(|| sent.next()));
    }
    reply.outcomes.extend(sent);
    reply
}

/// Returns the "skipped" outcome if the object belongs to another tool.
pub(super) fn build_skipped_outcome(source: &ObjectFromFile) -> Option<ObjectOutcome> {
    match &source.owner {
        ObjectOwner::Other(warning) => Some(build_object_outcome(source, ApplyResult::Skipped, warning)),
        ObjectOwner::Isthmus | ObjectOwner::Unknown(_) => None,
    }
}

fn build_object_outcome(source: &ObjectFromFile, change: ApplyResult, text: &str) -> ObjectOutcome {
    ObjectOutcome {
        name: Some(source.name.clone()),
        change: change.into(),
        findings: vec![ObjectFinding {
            path: "kind".to_owned(),
            text: text.to_owned(),
            refused: change == ApplyResult::Refused,
        }],
        ..ObjectOutcome::default()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::files, *};

    fn read_test_sources(objects: &[(&str, &str)]) -> Vec<ObjectFromFile> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let object = |(version, kind): &(&str, &str)| {
            format!("---\n{{apiVersion: {version}, kind: {kind}, metadata: {{name: pay}}}}\n")
        };
        std::fs::write(file.path(), objects.iter().map(object).collect::<String>()).unwrap();
        files::read_object_names(&[file.path().to_owned()], None).unwrap()
    }

    #[test]
    fn delete_removes_only_objects_of_our_api_groups() {
        let sources = read_test_sources(&[
            ("policy.linkerd.io/v1alpha1", "AuthorizationPolicy"),
            ("security.istio.io/v1", "PeerAuthentication"),
            ("argoproj.io/v1alpha1", "Rollout"),
            ("capsule.clastix.io/v1beta2", "Tenant"),
        ]);
        let request = build_delete_request(&sources, false).unwrap();
        assert_eq!(request.removed, [sources[1].name.clone()]);
        let reply = ApplyReply {
            outcomes: vec![build_object_outcome(&sources[1], ApplyResult::Removed, "")],
            ..ApplyReply::default()
        };
        let outcomes = insert_skipped_outcomes(reply, &sources).outcomes;
        let changes: Vec<_> = outcomes.iter().map(|outcome| outcome.change.as_str()).collect();
        assert_eq!(changes, ["skipped", "removed", "skipped", "skipped"]);
    }

    #[test]
    fn delete_removes_nothing_when_an_api_group_is_wrong() {
        let sources = read_test_sources(&[("isthmus.dev/v1", "Rollout"), ("v1", "AuthorizationPolicy")]);
        let reply = build_delete_request(&sources, false).unwrap_err();
        assert!(reply.outcomes[1].findings[0].refused, "{reply:?}");
    }

    #[test]
    fn apply_does_not_send_a_secret() {
        let request = build_apply_request(
            &read_test_sources(&[("v1", "Secret"), ("isthmus.dev/v1", "Rollout")]),
            false,
        );
        assert_eq!(request.objects.len(), 1);
    }
}
