//! Fallbacks for objects that this version cannot parse. A security-relevant object is rewritten into a stricter, valid
//! one: its fail-closed form. Any other object keeps its last good version. Deterministic, no I/O.

mod authorization;
mod backend_tls;
mod failover;
mod fallback;
mod forms;
mod node;
#[cfg(test)]
mod tests;

use proto::registry::v1::UnreadableObject;
use serde_json::{Value, json};

pub use self::fallback::UnreadableFallback;
use self::{
    fallback::FALLBACK_ANNOTATION,
    node::{FieldErrors, FieldWithErrors},
};
#[doc(hidden)]
pub use crate::compat::rules_unreadable::*;
use crate::{
    model::{BODY_BYTES_MAX, ConfigObject},
    rules::{
        FieldFinding, ObjectMetadata, Spec,
        access::policy::{DRY_RUN, parse_dry_run},
        guardrail::{self, Guardrail},
        parse::parse_exhaustively,
    },
};

/// Annotations that the Kubernetes controller puts on the substitute for an unreadable object: the error and the
/// [`UnreadableFallback`].
const REASON_ANNOTATION: &str = "controller.isthmus.dev/unreadable";
const SECURITY_GROUP: &str = "security.istio.io";
/// Maximum rewrite passes, since fixing one error can reveal others nested in it.
const ROUNDS_MAX: usize = 4;
/// Maximum length of the parse error kept for an unreadable object, since it is sent in heartbeats and annotations.
const REASON_CHARS_MAX: usize = 300;

/// Maximum unreadable objects that a proxy reports per heartbeat.
pub const REPORTED_MAX: usize = 20;
/// The `fallback` of a report that is about a certificate of an ingress.
pub const CERTIFICATE_FALLBACK: &str = "certificate";

/// Why an object is not applied as written, and what applies instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableStatus {
    /// The first parse error and its field, as one printable line.
    pub reason: String,
    /// The fallback that is in effect in place of the unreadable object.
    pub fallback: UnreadableFallback,
    /// The object's last readable version, if it stays in effect and the stored object does not itself contain it.
    pub(crate) last_good: Option<ConfigObject>,
}

/// Shortens an error to one printable line.
#[must_use]
pub fn sanitize_reason(text: &str) -> String {
    let chars = text.chars().map(|char| if char.is_control() { ' ' } else { char });
    chars.take(REASON_CHARS_MAX).collect()
}

/// Returns the problem and the suggested fix, for `isthmus status` and `isthmus doctor`.
#[must_use]
pub fn describe_unreadable(row: &UnreadableObject) -> (String, &'static str) {
    let UnreadableObject { object, reason, .. } = row;
    let effect =
        UnreadableFallback::parse(&row.fallback).map_or_else(|| row.fallback.clone(), |fallback| fallback.to_string());
    if row.proxies.is_empty() {
        let seen = format!("{object} cannot be read ({reason}); {effect}");
        return (seen, "correct the object and apply it again");
    }
    let proxies = row.proxies.join(", ");
    if row.fallback == CERTIFICATE_FALLBACK {
        return (
            format!("{object} of the ingress {proxies} is not usable ({reason})"),
            "replace it; the last valid one, if any, stays in use",
        );
    }
    let seen = format!("{object} cannot be read by the proxies of {proxies} ({reason}); there, {effect}");
    (seen, "upgrade these proxies, or remove the field from the object")
}

/// Returns the fail-closed form of a rejected object, annotated with the error. `None` if the object is not
/// security-relevant.
#[must_use]
pub fn fail_closed_object(body: &Value, findings: &[FieldFinding]) -> Option<Value> {
    let all = [findings, &parse_exhaustively(body).1].concat();
    let (mut form, _, fallback) = build_fail_closed_form(body["kind"].as_str()?, body, &all)?;
    annotate_fallback(&mut form, findings, fallback);
    Some(form)
}

/// Returns the stored version of an object whose new version was rejected, annotated with the error.
#[must_use]
pub fn annotate_last_good(stored: &Value, findings: &[FieldFinding]) -> Value {
    let mut body = stored.clone();
    let fallback = UnreadableFallback::from_annotations(stored).unwrap_or(UnreadableFallback::LastGood);
    annotate_fallback(&mut body, findings, fallback);
    body
}

fn annotate_fallback(body: &mut Value, findings: &[FieldFinding], fallback: UnreadableFallback) {
    let Some(metadata) = body.get_mut("metadata").and_then(Value::as_object_mut) else {
        return;
    };
    let annotations = metadata.entry("annotations").or_insert_with(|| json!({}));
    if let Some(annotations) = annotations.as_object_mut() {
        annotations.insert(REASON_ANNOTATION.to_owned(), describe_first_error(findings).into());
        annotations.insert(FALLBACK_ANNOTATION.to_owned(), fallback.as_str().into());
    }
}

fn describe_first_error(findings: &[FieldFinding]) -> String {
    sanitize_reason(&match findings.iter().find(|finding| finding.is_error()) {
        Some(FieldFinding { path, text, .. }) if path.is_empty() => text.clone(),
        Some(FieldFinding { path, text, .. }) => format!("{path}: {text}"),
        None => "unknown kind".to_owned(),
    })
}

/// Parses a stored configuration object, or returns a fallback if it is unreadable. `previous` is the spec in effect so
/// far, and the object that it was parsed from.
pub(in crate::rules) fn parse_or_fall_back(
    object: &ConfigObject,
    body: Option<Value>,
    previous: Option<(&Spec, &ConfigObject)>,
) -> (Spec, Option<UnreadableStatus>) {
    let (mut body, findings) = match body.filter(Value::is_object) {
        Some(body) => match parse_exhaustively(&body) {
            (Some((metadata, Spec::Elsewhere)), _) if metadata.group == SECURITY_GROUP => (body, Vec::new()),
            (Some((metadata, rule)), _) => return (rule, status_from_annotations(&metadata)),
            (None, findings) => (body, findings),
        },
        None => (json!({"spec": false}), vec![build_object_error("is not a JSON object")]),
    };
    // Take the name and namespace from the ID, which the registry has validated.
    if !body["metadata"].is_object() {
        body["metadata"] = json!({});
    }
    body["metadata"]["name"] = object.id.name().into();
    body["metadata"]["namespace"] = object.id.namespace().as_str().into();
    let kind = object.id.kind();
    let without = |is_dropped: fn(&str, &FieldWithErrors<'_>) -> bool| {
        let errors = FieldErrors::from_findings(&findings);
        let (_, rule) =
            parse_exhaustively(&FieldWithErrors::root(&body, &errors).without_rejected_fields(is_dropped)).0?;
        (rule != Spec::Elsewhere).then_some((rule, UnreadableFallback::Lenient, None))
    };
    let kept = || {
        let (rule, source) = previous.filter(|(rule, _)| **rule != Spec::Nothing)?;
        Some((rule.clone(), UnreadableFallback::LastGood, Some(source.clone())))
    };
    let as_stored = crate::rules::parse_stored_object(&body).filter(|(_, rule)| *rule != Spec::Elsewhere);
    let (rule, fallback, last_good) = as_stored
        .map(|(_, rule)| (rule, UnreadableFallback::Lenient, None))
        .or_else(|| build_fail_closed_form(kind, &body, &findings).map(|(_, rule, fallback)| (rule, fallback, None)))
        // A newer controller may add fields to a ServiceSelector. Ignore them, so that the service keeps its endpoints.
        .or_else(|| (kind == "ServiceSelector").then(|| without(node::is_unknown_field))?)
        .or_else(kept)
        .or_else(|| without(node::is_legacy_ignored_field))
        .unwrap_or((Spec::Nothing, UnreadableFallback::Ignored, None));
    let unreadable = UnreadableStatus {
        reason: describe_first_error(&findings),
        fallback,
        last_good,
    };
    (rule, Some(unreadable))
}

fn status_from_annotations(metadata: &ObjectMetadata) -> Option<UnreadableStatus> {
    Some(UnreadableStatus {
        reason: sanitize_reason(metadata.annotations.get(REASON_ANNOTATION)?),
        fallback: UnreadableFallback::parse(metadata.annotations.get(FALLBACK_ANNOTATION)?)
            .unwrap_or(UnreadableFallback::Closed),
        last_good: None,
    })
}

/// Builds an error for the object as a whole.
fn build_object_error(text: &str) -> FieldFinding {
    FieldFinding::error("", text)
}

/// Rewrites one kind's `spec` into its fail-closed form. Returns `None` if the object is not security-relevant.
type FailClosedRewriteFn = fn(&FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)>;

/// Builds the fail-closed form of an object and parses it.
fn build_fail_closed_form(
    kind: &str,
    body: &Value,
    findings: &[FieldFinding],
) -> Option<(Value, Spec, UnreadableFallback)> {
    let group = body["apiVersion"].as_str().and_then(|text| text.split('/').next());
    let (group, kind, rewrite): (&str, &str, FailClosedRewriteFn) = match kind {
        "AuthorizationPolicy" => (SECURITY_GROUP, kind, authorization::rewrite_authorization_policy),
        "PeerAuthentication" => (SECURITY_GROUP, kind, forms::rewrite_peer_authentication),
        "RequestAuthentication" => (SECURITY_GROUP, kind, forms::rewrite_request_authentication),
        "ExternalAuthorization" => ("isthmus.dev", kind, forms::rewrite_external_authorization),
        "RequestLimit" => ("isthmus.dev", kind, forms::rewrite_request_limit),
        "EgressPolicy" => ("isthmus.dev", kind, forms::rewrite_egress_policy),
        "Sidecar" => ("networking.istio.io", kind, forms::rewrite_sidecar),
        "FailoverPolicy" => ("isthmus.dev", kind, failover::rewrite_failover_policy),
        "EnvoyFilter" => ("networking.istio.io", kind, forms::rewrite_envoy_filter),
        "DestinationRule" => ("networking.istio.io", kind, forms::rewrite_destination_rule),
        "BackendTLSPolicy" => (
            "gateway.networking.k8s.io",
            kind,
            backend_tls::rewrite_backend_tls_policy,
        ),
        _ if group == Some(SECURITY_GROUP) => (SECURITY_GROUP, "AuthorizationPolicy", authorization::deny_all),
        _ => return None,
    };
    // Drop null keys, which Kubernetes treats as absent. Keep null conditions of an AuthorizationPolicy, since dropping
    // one would widen its rule.
    let is_absent = |_: &str, field: &FieldWithErrors<'_>| {
        field.value.is_null() && (field.has_unknown_key() || !field.is_in_authorization_rules())
    };
    let mut form =
        FieldWithErrors::root(body, &FieldErrors::from_findings(findings)).without_rejected_fields(is_absent);
    let mut findings = match (form != *body).then(|| parse_exhaustively(&form)) {
        Some((Some((_, rule)), _)) => return Some((form, rule, UnreadableFallback::Lenient)),
        Some((None, remaining)) => remaining,
        None => findings.to_vec(),
    };
    let mut fallback = UnreadableFallback::Partial;
    for round in 1..=ROUNDS_MAX {
        if round == ROUNDS_MAX {
            findings.push(build_object_error("is unreadable"));
        }
        let errors = FieldErrors::from_findings(&findings);
        let (spec, of_round) = rewrite(&FieldWithErrors::root(&form, &errors))?;
        fallback = fallback.max(of_round);
        let mut metadata = retain_metadata(kind, &body["metadata"]);
        if spec["action"] == "DENY" && guardrail::is_marked(&body["metadata"]) {
            // A guardrail is never a dry run.
            metadata["annotations"] = json!({});
        }
        form = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec});
        findings = match parse_exhaustively(&form) {
            (Some(_), _) if form.to_string().len() > BODY_BYTES_MAX => vec![build_object_error("is too large")],
            (Some((parsed, rule)), _) => {
                if let Some(mark) = Guardrail::from_metadata(&body["metadata"])
                    && guardrail::explain_ineligible(&parsed.namespace, &rule).is_none()
                {
                    mark.annotate(&mut form["metadata"]);
                }
                return Some((form, rule, fallback));
            }
            (None, findings) => findings,
        };
    }
    None
}

fn has_dry_run_annotation(metadata: &Value) -> bool {
    metadata["annotations"][DRY_RUN].as_str().and_then(parse_dry_run) == Some(true)
}

/// Returns the metadata that a fail-closed form keeps.
fn retain_metadata(kind: &str, written: &Value) -> Value {
    let mut kept = json!({"name": written["name"], "namespace": written["namespace"]});
    if written["creationTimestamp"].is_string() {
        kept["creationTimestamp"] = written["creationTimestamp"].clone();
    }
    let labels = written["labels"].as_object().into_iter().flatten();
    for (key, value) in labels.filter(|(key, value)| value.is_string() && !guardrail::resembles_annotation(key)) {
        kept["labels"][key] = value.clone();
    }
    if kind == "AuthorizationPolicy" && has_dry_run_annotation(written) {
        kept["annotations"][DRY_RUN] = "true".into();
    }
    let key = super::access::peer::MIN_TLS_VERSION;
    if kind == "PeerAuthentication" && written["annotations"].get(key).is_some_and(|it| it != "1.2") {
        kept["annotations"][key] = "1.3".into();
    }
    // Trusts no ingress. Without the annotation, every caller's `client-cert` would reach the application.
    let key = super::access::peer::CLIENT_CERT_FROM;
    if kind == "PeerAuthentication" && written["annotations"].get(key).is_some() {
        kept["annotations"][key] = "spiffe://unreadable.invalid/ns/none/sa/none".into();
    }
    kept
}
