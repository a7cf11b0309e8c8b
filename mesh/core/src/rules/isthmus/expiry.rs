//! Temporary changes: the annotation that makes an object expire, and the ObjectExpiry in which the registry records how
//! to undo the change. Deterministic, no I/O.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::{
    model::Timestamp,
    rules::{SpecField, metadata::wrap_spec},
};

/// The annotation with the time at which an object expires.
pub const ANNOTATION: &str = "isthmus.dev/expires-at";
/// The end of the year 9999, the last time that RFC 3339 can express.
const LATEST_MS: u64 = 253_402_300_799_000;

/// A pending expiry of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectExpiry {
    pub kind: String,
    /// Empty for kinds without a namespace.
    pub namespace: String,
    pub name: String,
    pub expires_at: Timestamp,
    /// A digest of the temporary version. If the object has changed since, it is left alone.
    pub digest: String,
    /// The JSON of the version to restore; `None` deletes the object.
    pub restore: Option<String>,
}

impl ObjectExpiry {
    /// The name of the kind.
    pub const KIND: &str = "ObjectExpiry";

    /// Builds the object to store.
    #[must_use]
    pub fn to_object(&self, namespace: &str, name: &str) -> Value {
        let mut spec = json!({
            "kind": self.kind, "namespace": self.namespace, "name": self.name,
            "expiresAt": format_time(self.expires_at), "digest": self.digest,
        });
        if let Some(restore) = &self.restore {
            spec["restore"] = restore.as_str().into();
        }
        wrap_spec(Self::KIND, namespace, name, &spec)
    }
}

pub(in crate::rules) fn read_object_expiry(spec: &SpecField<'_>) -> Option<ObjectExpiry> {
    let [kind, name, digest] = ["kind", "name", "digest"].map(|key| spec.get(key).required().text().map(str::to_owned));
    let [namespace, restore] = ["namespace", "restore"].map(|key| spec.get(key).text().map(str::to_owned));
    let expires_at = read_time(&spec.get("expiresAt").required());
    Some(ObjectExpiry {
        kind: kind?,
        namespace: namespace.unwrap_or_default(),
        name: name?,
        expires_at: expires_at?,
        digest: digest?,
        restore,
    })
}

pub(in crate::rules) fn read_time(field: &SpecField<'_>) -> Option<Timestamp> {
    let time = Timestamp::parse_rfc3339(field.text()?);
    time.or_else(|| field.reject_as_none("is not a time in UTC; write for example 2030-01-31T18:00:00Z"))
}

/// Returns the time in an object's annotation.
#[must_use]
pub fn find_expiry(object: &Value) -> Option<Timestamp> {
    Timestamp::parse_rfc3339(object["metadata"]["annotations"][ANNOTATION].as_str()?)
}

/// Sets or removes an object's annotation. Leaves malformed metadata for the parser to report.
pub fn set_expiry(object: &mut Value, expires_at: Option<Timestamp>) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else {
        return;
    };
    let annotations = metadata.entry("annotations").or_insert(Value::Null);
    if annotations.is_null() {
        *annotations = json!({});
    }
    if let Some(annotations) = annotations.as_object_mut() {
        match expires_at {
            Some(time) => annotations.insert(ANNOTATION.to_owned(), format_time(time).into()),
            None => annotations.remove(ANNOTATION),
        };
    }
}

/// Formats a time as the annotation needs it, rounded up to a second.
#[must_use]
pub fn format_time(time: Timestamp) -> String {
    let seconds = u64::try_from(time.0).unwrap_or(0).min(LATEST_MS).div_ceil(1_000);
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::API_VERSION;
    use crate::rules::{Spec, parse_object};

    #[test]
    fn annotation_is_validated_on_stored_objects_and_records() {
        for (kind, spec) in [
            ("DestinationRule", json!({"host": "pay"})),
            ("Tenant", json!({"namespaces": ["shop"]})),
        ] {
            let version = if kind == "Tenant" {
                API_VERSION
            } else {
                "networking.istio.io/v1"
            };
            let mut object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "pay"}, "spec": spec});
            set_expiry(&mut object, Some(Timestamp(1_500)));
            assert_eq!(
                (find_expiry(&object), parse_object(&object).1),
                (Some(Timestamp(2_000)), Vec::new())
            );
            object["metadata"]["annotations"][ANNOTATION] = "tomorrow".into();
            let (parsed, findings) = parse_object(&object);
            assert!(
                parsed.is_none() && findings[0].path.contains("expires-at"),
                "{findings:?}"
            );
        }
    }

    #[test]
    fn stored_expiry_is_parsed_unchanged() {
        let expiry = ObjectExpiry {
            kind: "Tenant".into(),
            namespace: String::new(),
            name: "acme".into(),
            expires_at: Timestamp(2_000),
            digest: "00ff".into(),
            restore: Some("{}".into()),
        };
        let (parsed, _) = parse_object(&expiry.to_object("isthmus-system", "tenant.acme"));
        assert_eq!(parsed.map(|(_, spec)| spec), Some(Spec::Expiry(expiry.into())));
    }
}
