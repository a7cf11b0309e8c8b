//! Guardrails: the annotations that keep namespaces from loosening a region-wide policy, and list its exceptions.
//! Deterministic, no I/O.

use std::fmt;

use serde_json::{Value, json};

use super::{
    FindingCollector, ObjectMetadata, Spec, SpecField,
    access::{MtlsMode, PolicyAction, is_root_namespace},
    expiry,
};
use crate::{
    input::one_line,
    model::{Namespace, ObjectId, Timestamp},
    yaml,
};

/// `"true"` makes a policy a guardrail.
pub const ANNOTATION: &str = "isthmus.dev/guardrail";
/// The exceptions of a guardrail, as a YAML list.
pub const EXCEPTIONS_ANNOTATION: &str = "isthmus.dev/guardrail-exceptions";
/// Proxies search the list whenever they compile policies.
const EXCEPTIONS_MAX: usize = 256;
/// Parts of the fields and condition keys whose values a namespace's own objects can change before DENY is evaluated.
const NAMESPACE_CONTROLLED: [&str; 5] = [
    "requestprincipals",
    "request.auth.",
    "request.headers[",
    "remoteipblocks",
    "remote.ip",
];

/// Marks a region-wide policy that no namespace may loosen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guardrail {
    /// Includes the expired ones.
    pub exceptions: Vec<GuardrailException>,
}

/// Releases one namespace from a guardrail for a limited time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuardrailException {
    pub name: String,
    pub namespace: Namespace,
    pub reason: String,
    pub expires_at: Timestamp,
}

impl fmt::Display for GuardrailException {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let until = expiry::format_time(self.expires_at);
        write!(f, "exception {} for {} until {until}", self.name, self.namespace)
    }
}

impl Guardrail {
    /// Reads an object's `metadata` so that it fails closed: a misspelled mark counts, and an invalid exception does not.
    pub(super) fn from_metadata(metadata: &Value) -> Option<Self> {
        is_marked(metadata).then(|| {
            let notes = FindingCollector::strict();
            let exceptions = read_exceptions(&notes.root(&metadata["annotations"][EXCEPTIONS_ANNOTATION]));
            Self { exceptions }
        })
    }

    /// Writes the annotations into valid `metadata`.
    pub(super) fn annotate(&self, metadata: &mut Value) {
        let items = self.exceptions.iter().map(|it| {
            let (namespace, until) = (it.namespace.as_str(), expiry::format_time(it.expires_at));
            json!({"name": it.name, "namespace": namespace, "reason": it.reason, "expiresAt": until})
        });
        metadata["annotations"][ANNOTATION] = "true".into();
        metadata["annotations"][EXCEPTIONS_ANNOTATION] = items.collect::<Value>().to_string().into();
    }
}

/// Removes the exceptions that `is_kept` rejects from an object, for a reader who may not see them.
pub fn retain_exceptions(object: &mut Value, is_kept: impl FnMut(&GuardrailException) -> bool) {
    if let Some(mut guardrail) = Guardrail::from_metadata(&object["metadata"]).filter(|it| !it.exceptions.is_empty()) {
        guardrail.exceptions.retain(is_kept);
        guardrail.annotate(&mut object["metadata"]);
    }
}

/// Whether the author of an object meant it to be a guardrail.
pub(super) fn is_marked(metadata: &Value) -> bool {
    let maps = ["annotations", "labels"].map(|key| metadata[key].as_object());
    let mut entries = maps.into_iter().flatten().flatten();
    metadata["annotations"][ANNOTATION] != "false" && entries.any(|(key, _)| resembles_annotation(key))
}

pub(super) fn resembles_annotation(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let is_close = |known: &str| known.len().abs_diff(key.len()) <= 3 && strsim::osa_distance(known, &key) <= 3;
    key.starts_with("isthmus.") && key.contains("/guard") || is_close(ANNOTATION) || is_close(EXCEPTIONS_ANNOTATION)
}

/// Explains why a policy cannot be a guardrail.
pub(super) fn explain_ineligible(namespace: &Namespace, rule: &Spec) -> Option<&'static str> {
    let has_selector = rule.inbound_selector().is_some_and(|labels| !labels.is_empty());
    Some(match rule {
        _ if !matches!(rule, Spec::PeerMode(_) | Spec::Policy(_) | Spec::Egress(_)) => {
            "is only for a PeerAuthentication, an EgressPolicy or an AuthorizationPolicy with action DENY"
        }
        _ if !is_root_namespace(namespace) => "is only for region-wide policies; move the object to isthmus-system",
        _ if has_selector || !rule.policy_targets().is_empty() => {
            "cannot be combined with a selector or targetRefs, because namespaces choose their own labels and Gateways"
        }
        Spec::PeerMode(peer) if peer.mode != Some(MtlsMode::Strict) => "needs spec.mtls.mode: STRICT",
        Spec::Policy(policy) if policy.action != PolicyAction::Deny => "needs spec.action: DENY",
        Spec::Policy(policy) if policy.is_dry => "cannot be combined with a dry run; remove one of the two annotations",
        Spec::Egress(egress) if !egress.denies && egress.gateway.is_none() => "needs spec.default: deny or a gateway",
        _ => return None,
    })
}

/// Validates the guardrail annotations of an object.
pub(super) fn check_annotations(object: &SpecField<'_>, metadata: &ObjectMetadata, rule: &Spec) {
    let written = object.get("metadata");
    if !written.peek().is_some_and(is_marked) {
        return;
    }
    let annotations = written.get("annotations");
    let mut others = annotations.entries();
    others.retain(|(key, _)| ![ANNOTATION, EXCEPTIONS_ANNOTATION].contains(key));
    others.extend(written.get("labels").entries());
    others.retain(|(key, _)| resembles_annotation(key));
    for (_, field) in &others {
        field.reject(format!(
            "is not recognized; write {ANNOTATION} or {EXCEPTIONS_ANNOTATION} under metadata.annotations"
        ));
    }
    let mark = annotations.get(ANNOTATION);
    if others.is_empty() && mark.text() != Some("true") {
        mark.reject("must be \"true\" or \"false\"");
    }
    if let Some(problem) = explain_ineligible(&metadata.namespace, rule) {
        mark.reject(problem);
    }
    if let Some(exceptions) = annotations.get(EXCEPTIONS_ANNOTATION).present() {
        read_exceptions(&exceptions);
    }
    if matches!(rule, Spec::Policy(_)) {
        let rules = object.get("spec").get("rules");
        let text = rules.peek().map(Value::to_string).unwrap_or_default().to_lowercase();
        if NAMESPACE_CONTROLLED.iter().any(|part| text.contains(part)) {
            rules.warn_keep_checking(
                "tests tokens or headers, which a namespace's RequestAuthentication or CUSTOM policy can supply; base a \
                 guardrail on principals or namespaces",
            );
        }
    }
}

/// Returns the valid exceptions, and records an error for each other one.
fn read_exceptions(field: &SpecField<'_>) -> Vec<GuardrailException> {
    let items = field.text().and_then(|text| field.ok_or_reject(parse_list(text)));
    let mut exceptions: Vec<GuardrailException> = Vec::new();
    for (at, item) in items.iter().flatten().enumerate() {
        let notes = FindingCollector::strict();
        let exception = read_exception(&notes.root(item), &exceptions);
        let errors = notes.finish(item);
        exceptions.extend(exception.filter(|_| errors.is_empty()));
        for error in errors {
            field.reject(format!("exception {}: {} {}", at + 1, error.path, error.text));
        }
    }
    exceptions
}

fn parse_list(text: &str) -> Result<Vec<Value>, String> {
    let mut items = Vec::new();
    for document in yaml::read_documents(text).map_err(|error| error.to_string())? {
        document.check_unique_keys().map_err(|error| error.to_string())?;
        let Value::Array(list) = document.value() else {
            return Err("is not a YAML list of name, namespace, reason and expiresAt".to_owned());
        };
        items.extend(list);
    }
    match items.len() {
        0..=EXCEPTIONS_MAX => Ok(items),
        count => Err(format!("has {count} items; at most {EXCEPTIONS_MAX} are allowed")),
    }
}

fn read_exception(item: &SpecField<'_>, earlier: &[GuardrailException]) -> Option<GuardrailException> {
    let [name, namespace, reason, until] =
        ["name", "namespace", "reason", "expiresAt"].map(|key| item.get(key).required());
    if let Some(text) = name.text() {
        name.ok_or_reject(ObjectId::check_name(text));
        if earlier.iter().any(|other| other.name == text) {
            name.reject("is the name of an earlier exception; choose another");
        }
    }
    if reason.text().is_some_and(|text| text.trim().is_empty()) {
        reason.reject("is empty; say why the namespace needs the exception");
    }
    let (namespace, expires_at) = (namespace.parse::<Namespace>(), expiry::read_time(&until));
    Some(GuardrailException {
        name: name.text()?.to_owned(),
        namespace: namespace?,
        reason: one_line(reason.text()?.trim()),
        expires_at: expires_at?,
    })
}
