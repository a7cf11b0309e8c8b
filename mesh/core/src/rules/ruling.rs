//! Configuration objects paired with their parsed specs. Deterministic, no I/O.

use std::sync::Arc;

use serde_json::Value;

use super::{
    ServiceSelectorSpec, Spec,
    guardrail::{Guardrail, explain_ineligible},
    unreadable::{self, UnreadableFallback, UnreadableStatus},
};
use crate::model::{ConfigObject, ObjectId, Timestamp};

/// A configuration object and its parsed spec.
#[derive(Clone, Debug)]
pub struct ParsedObject {
    /// The object as stored.
    pub object: ConfigObject,
    /// The spec that is in effect.
    pub rule: Spec,
    unreadable: Option<Box<UnreadableStatus>>,
    guardrail: Option<Box<Guardrail>>,
    created_at: Timestamp,
    /// Whether it has [`ServiceSelectorSpec::SINGLE_ACTIVE_ANNOTATION`].
    pub(crate) is_single_active: bool,
}

/// Compares only the stored objects.
impl PartialEq for ParsedObject {
    fn eq(&self, other: &Self) -> bool {
        self.object == other.object
    }
}

impl ParsedObject {
    /// Parses a stored object. If this version cannot parse a security-relevant object, it fails closed; see
    /// [`Self::unreadable`].
    #[must_use]
    pub fn parse(object: ConfigObject) -> Self {
        Self::parse_replacement(object, None)
    }

    /// Parses a new version of an object. If it is unreadable and not security-relevant, `previous` stays in effect.
    pub(crate) fn parse_replacement(object: ConfigObject, previous: Option<&Self>) -> Self {
        let body: Option<Value> = serde_json::from_str(&object.body).ok();
        let created_at = body
            .as_ref()
            .and_then(parse_creation_timestamp)
            .unwrap_or(object.created_at);
        let previous =
            previous.map(|previous| (&previous.rule, previous.last_good_version().unwrap_or(&previous.object)));
        let guardrail = body.as_ref().and_then(|it| Guardrail::from_metadata(&it["metadata"]));
        let is_single_active = body
            .as_ref()
            .is_some_and(|it| it["metadata"]["annotations"][ServiceSelectorSpec::SINGLE_ACTIVE_ANNOTATION] == "true");
        let (rule, unreadable) = unreadable::parse_or_fall_back(&object, body, previous);
        let guardrail = guardrail.filter(|_| explain_ineligible(object.id.namespace(), &rule).is_none());
        Self {
            guardrail: guardrail.map(Box::new),
            object,
            rule,
            unreadable: unreadable.map(Box::new),
            created_at,
            is_single_active,
        }
    }

    /// Returns the guardrail settings if no namespace may loosen this policy.
    #[must_use]
    pub fn guardrail(&self) -> Option<&Guardrail> {
        self.guardrail.as_deref()
    }

    /// If the object could not be parsed, returns the error and the fallback that applies instead.
    #[must_use]
    pub fn unreadable(&self) -> Option<&UnreadableStatus> {
        self.unreadable.as_deref()
    }

    /// Whether the object could not be parsed and so denies or restricts everything for the workloads that it may
    /// select.
    pub(crate) fn fails_closed(&self) -> bool {
        self.unreadable()
            .is_some_and(|it| it.fallback == UnreadableFallback::Closed)
    }

    /// The earlier version of the object that stays in effect because this version could not be parsed.
    pub(crate) fn last_good_version(&self) -> Option<&ConfigObject> {
        self.unreadable()?.last_good.as_ref()
    }

    /// Sort key for conflicting objects, where the lowest wins: `metadata.creationTimestamp` or else the time of the
    /// first apply, then the ID.
    #[must_use]
    pub fn creation_order(&self) -> (Timestamp, &ObjectId) {
        (self.created_at, &self.object.id)
    }

    pub(crate) fn oldest_first<'a>(objects: impl Iterator<Item = &'a Arc<Self>>) -> Vec<&'a Arc<Self>> {
        let mut objects: Vec<_> = objects.collect();
        objects.sort_by_key(|parsed| parsed.creation_order());
        objects
    }
}

fn parse_creation_timestamp(body: &Value) -> Option<Timestamp> {
    Timestamp::parse_rfc3339(body["metadata"]["creationTimestamp"].as_str()?)
}
