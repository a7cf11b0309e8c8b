//! Parses the metadata of an object and passes its spec to the parser of its kind. Deterministic, no I/O.

#[cfg(test)]
mod field_effects;
mod foreign;
pub(super) mod ingress_role;
pub(super) mod kinds;
mod lost_values;
#[cfg(test)]
mod misplaced_keys;
pub(super) mod owner;
#[cfg(test)]
mod tutorials;

use serde_json::Value;

use self::kinds::KindDefinition;
use super::{
    FieldFinding, FindingCollector, ObjectKind, ObjectMetadata, ObjectOwner, Spec, SpecField,
    access::{
        envoy::has_descriptors,
        policy::{DRY_RUN, parse_dry_run},
    },
    gateway_api::references::{CA_KEY, has_ca_certificates},
    guardrail,
    isthmus::{cluster_kinds, expiry, records},
    notes::UNKNOWN_FIELD,
    personal_data,
};
use crate::model::{ConfigObject, Labels, Namespace, ObjectId};

/// The known annotations under `isthmus.dev/`.
const ANNOTATIONS: [&str; 12] = [
    "client-cert-from",
    "collector",
    "expires-at",
    "faults",
    "guardrail",
    "guardrail-exceptions",
    "hedge",
    "log-collector",
    "min-tls-version",
    "personal-data",
    "tls-ca-certificates",
    "tls-server-name",
];

/// Parses and validates a new object of any kind. Returns its metadata and spec unless it is rejected, and all
/// findings.
#[must_use]
pub fn parse_object(object: &Value) -> (Option<(ObjectMetadata, Spec)>, Vec<FieldFinding>) {
    parse_new_object(FindingCollector::strict(), object)
}

/// Like [`parse_object`], but reports every unread key. A fail-closed form must not drop one unseen.
pub(super) fn parse_exhaustively(object: &Value) -> (Option<(ObjectMetadata, Spec)>, Vec<FieldFinding>) {
    let mut notes = FindingCollector::strict();
    notes.is_exhaustive = true;
    parse_new_object(notes, object)
}

fn parse_new_object(notes: FindingCollector, object: &Value) -> (Option<(ObjectMetadata, Spec)>, Vec<FieldFinding>) {
    let (read, mut findings) = read_with_collector(notes, object);
    if let (ObjectOwner::Isthmus, Some(kind)) = (ObjectOwner::classify(object), object["kind"].as_str()) {
        let mut lost = lost_values::find_lost_values(kind, &object["spec"]);
        lost.retain(|lost| !findings.iter().any(|known| known.is_error() && known.path == lost.path));
        findings.extend(lost);
    }
    (read.filter(|_| !has_errors(&findings)), findings)
}

/// Parses a stored object as leniently as the release that accepted it. The exception is a dotted key in a
/// security-relevant object, since ignoring it would weaken the protection.
#[must_use]
pub fn parse_stored_object(object: &Value) -> Option<(ObjectMetadata, Spec)> {
    let (read, findings) = read_with_collector(FindingCollector::default(), object);
    let loses_protection = |kind: &str| {
        let mut ignored = findings
            .iter()
            .filter(|finding| finding.text.starts_with(UNKNOWN_FIELD));
        ignored.any(|finding| kinds::is_security_kind(kind) || finding.path.contains(".tls"))
    };
    read.filter(|(metadata, _)| !has_errors(&findings) && !loses_protection(&metadata.kind))
}

fn read_with_collector(notes: FindingCollector, object: &Value) -> (Option<(ObjectMetadata, Spec)>, Vec<FieldFinding>) {
    let read = read_object(&notes.root(object));
    (read, notes.finish(object))
}

pub(super) fn has_errors(findings: &[FieldFinding]) -> bool {
    findings.iter().any(FieldFinding::is_error)
}

pub(super) fn read_object(object: &SpecField<'_>) -> Option<(ObjectMetadata, Spec)> {
    match ObjectOwner::classify(object.peek()?) {
        ObjectOwner::Isthmus => {}
        ObjectOwner::Other(warning) => return skip_foreign_object(object, warning),
        ObjectOwner::Unknown(error) => {
            object.mark_all_read();
            object.get("kind").reject(error);
            return None;
        }
    }
    // Written by Kubernetes, not by users.
    object.get("status").mark_all_read();
    let Some(mut metadata) = read_metadata(object) else {
        // Without a parser, every field of the spec would be reported as unknown.
        object.get("spec").mark_all_read();
        return None;
    };
    let spec = object.get("spec");
    let annotations = || object.get("metadata").get("annotations");
    if metadata.annotations.get(expiry::ANNOTATION).is_some() {
        expiry::read_time(&annotations().get(expiry::ANNOTATION));
    }
    let definition = KindDefinition::find(&metadata.group, &metadata.kind);
    if let Some(definition) = definition.filter(|definition| definition.is_catalog_record()) {
        let rule = (definition.parse)(object, &spec, &metadata);
        records::check_metadata(object, &metadata, definition.kind.has_namespace);
        return Some((metadata, rule?));
    }
    if let Some(value) = metadata.annotations.get(DRY_RUN) {
        match metadata.kind.as_str() {
            "AuthorizationPolicy" if parse_dry_run(value).is_some() => {}
            "AuthorizationPolicy" => annotations().get(DRY_RUN).warn_keep_checking(
                "is neither true nor false, so the policy is enforced; write \"true\" for a dry run",
            ),
            "RequestLimit" => {
                annotations().reject(format!("has {DRY_RUN}; in a RequestLimit, set spec.dryRun instead"))
            }
            _ => annotations().reject("has a dry run, which only an AuthorizationPolicy supports"),
        }
    }
    if ObjectKind::find(&metadata.kind).is_some() {
        for (key, _) in metadata.annotations.iter() {
            let is_misplaced = metadata.kind != "PeerAuthentication"
                && matches!(key, "isthmus.dev/client-cert-from" | "isthmus.dev/min-tls-version");
            let fix = is_misplaced.then(|| "put it on a PeerAuthentication".to_owned());
            if let Some(fix) = fix.or_else(|| explain_ignored_annotation(key)) {
                annotations()
                    .get(key)
                    .warn_keep_checking(format!("has no effect; {fix}"));
            }
        }
    }
    let mut rule = match definition {
        Some(definition) => (definition.parse)(object, &spec, &metadata)?,
        None if cluster_kinds::is_controller_kind(&metadata.group, &metadata.kind) => {
            cluster_kinds::check_controller_object(object, &metadata);
            Spec::Elsewhere
        }
        None if (metadata.group.as_str(), metadata.kind.as_str()) == owner::ISTIO_OPERATOR => {
            foreign::warn_istio_operator_ignored(&spec);
            Spec::Elsewhere
        }
        None => return None,
    };
    personal_data::tag_spec(object, &metadata, &mut rule);
    guardrail::check_annotations(object, &metadata, &rule);
    metadata.kind = ObjectKind::stored_name(&metadata.group, &metadata.kind).to_owned();
    Some((metadata, rule))
}

/// Returns the fix for an annotation that looks as if it configured the mesh, but does not.
fn explain_ignored_annotation(key: &str) -> Option<String> {
    match key.split_once('/')? {
        ("isthmus.dev", name) if !ANNOTATIONS.contains(&name) => Some(format!(
            "the supported isthmus.dev/ annotations are {}",
            ANNOTATIONS.join(", ")
        )),
        (domain, _) if domain.ends_with(".linkerd.io") || domain == "consul.hashicorp.com" => {
            Some("it belongs to another mesh, so convert the object with `isthmus migrate`".to_owned())
        }
        _ => None,
    }
}

/// Skips another system's object without validation, since its name and labels follow other rules.
fn skip_foreign_object(object: &SpecField<'_>, warning: String) -> Option<(ObjectMetadata, Spec)> {
    let value = object.raw()?;
    object.get("kind").warn_keep_checking(warning);
    let text = |path| value.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let namespace = Namespace::parse(text("/metadata/namespace")).or_else(|_| Namespace::parse("default"));
    let metadata = ObjectMetadata {
        kind: text("/kind").to_owned(),
        group: owner::parse_api_group(text("/apiVersion")).to_owned(),
        namespace: namespace.ok()?,
        name: text("/metadata/name").to_owned(),
        labels: Labels::default(),
        annotations: Labels::default(),
    };
    Some((metadata, Spec::Elsewhere))
}

fn read_metadata(object: &SpecField<'_>) -> Option<ObjectMetadata> {
    let metadata = object.get("metadata");
    // Written by Kubernetes, not by users.
    metadata.skip_keys(&[
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "deletionTimestamp",
        "finalizers",
        "generateName",
        "generation",
        "managedFields",
        "ownerReferences",
        "resourceVersion",
        "selfLink",
        "uid",
    ]);
    let required = |field: SpecField<'_>| field.required().text().map(str::to_owned);
    let (version, kind) = (required(object.get("apiVersion")), required(object.get("kind")));
    let name = match kind.as_deref() {
        // An IstioOperator may have no name, as in Istio's guides.
        Some("IstioOperator") if !metadata.get("name").is_some() => Some("istio".to_owned()),
        _ => required(metadata.get("name")),
    };
    if let Some(error) = name.as_deref().and_then(|name| ObjectId::check_name(name).err()) {
        metadata.get("name").reject(error.to_string());
    }
    // As in Kubernetes, an empty namespace counts as absent.
    let namespace = metadata.get("namespace").present();
    // A Namespace is stored in itself.
    let namespace = match kind.as_deref() {
        Some("Namespace") => metadata.get("name").present(),
        _ => namespace,
    };
    let namespace = namespace.filter(|namespace| namespace.text() != Some(""));
    let namespace = namespace.map_or_else(|| Namespace::parse("default").ok(), |namespace| namespace.parse());
    let (labels, annotations) = (metadata.get("labels").labels(), metadata.get("annotations").labels());
    Some(ObjectMetadata {
        kind: kind?,
        group: owner::parse_api_group(&version?).to_owned(),
        namespace: namespace?,
        name: name?,
        labels,
        annotations,
    })
}

/// Strips the fields that Kubernetes and its tools add, so that equal objects serialize identically. Keeps the creation
/// time, from `stored` if necessary, because the older of two conflicting objects wins.
#[must_use]
pub fn canonicalize_object(body: &Value, metadata: &ObjectMetadata, stored: Option<&ConfigObject>) -> Value {
    const WRITTEN_BY_KUBECTL: &str = "kubectl.kubernetes.io/last-applied-configuration";
    let mut object = body.clone();
    let labels = |labels: &Labels| -> serde_json::Map<String, Value> {
        let labels = labels.iter().filter(|(key, _)| *key != WRITTEN_BY_KUBECTL);
        labels.map(|(key, value)| (key.to_owned(), value.into())).collect()
    };
    let mut kept = serde_json::Map::new();
    kept.insert("name".to_owned(), metadata.name.as_str().into());
    kept.insert("namespace".to_owned(), metadata.namespace.as_str().into());
    for (key, written) in [("labels", &metadata.labels), ("annotations", &metadata.annotations)] {
        let labels = labels(written);
        if !labels.is_empty() {
            kept.insert(key.to_owned(), labels.into());
        }
    }
    let created = |body: &Value| Some(body["metadata"]["creationTimestamp"].as_str()?.to_owned());
    let created_before = || created(&serde_json::from_str(&stored?.body).ok()?);
    if let Some(time) = created(body).or_else(created_before) {
        kept.insert("creationTimestamp".to_owned(), time.into());
    }
    if let Some(fields) = object.as_object_mut() {
        fields.insert("metadata".to_owned(), kept.into());
        fields.remove("status");
        // Every workload can read the catalog, so the other keys of such a ConfigMap stay out of it.
        if metadata.kind == "ConfigMap" && has_ca_certificates(&body["data"]) && !has_descriptors(&body["data"]) {
            fields.insert("data".to_owned(), serde_json::json!({CA_KEY: body["data"][CA_KEY]}));
            fields.remove("binaryData");
        }
    }
    object
}
