//! Kubernetes status conditions and patches. Deterministic, no I/O.

use kube::core::{DynamicObject, ObjectMeta};
use serde_json::{Value, json};

/// The API server refuses longer messages.
const MESSAGE_CHARS_MAX: usize = 32_000;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct StatusCondition {
    pub(super) condition_type: &'static str,
    pub(super) is_true: bool,
    pub(super) reason: String,
    pub(super) message: String,
}

impl StatusCondition {
    pub(super) fn new(condition_type: &'static str, is_true: bool, reason: &str, message: impl Into<String>) -> Self {
        Self {
            condition_type,
            is_true,
            reason: reason.to_owned(),
            message: message.into(),
        }
    }

    /// Renders the condition for an object whose current conditions are `old`. Keeps `lastTransitionTime` if the status
    /// is unchanged.
    pub(super) fn to_json(&self, metadata: &ObjectMeta, old: &Value, now: &str) -> Value {
        let status = if self.is_true { "True" } else { "False" };
        let mut old = old.as_array().into_iter().flatten();
        let same = old.find(|old| old["type"] == self.condition_type && old["status"] == status);
        let since = same.and_then(|same| same["lastTransitionTime"].as_str());
        let message: String = self.message.chars().take(MESSAGE_CHARS_MAX).collect();
        json!({
            "type": self.condition_type,
            "status": status,
            "reason": self.reason,
            "message": message,
            "observedGeneration": metadata.generation,
            "lastTransitionTime": since.unwrap_or(now),
        })
    }
}

/// Returns `status` unless the object already has all its fields. An empty list equals a missing one.
pub(super) fn patch_if_different(object: &DynamicObject, status: Value) -> Option<Value> {
    let is_same = |(key, value): (&String, &Value)| {
        let held = &object.data["status"][key];
        held == value || held.is_null() && value.as_array().is_some_and(Vec::is_empty)
    };
    let is_current = status.as_object()?.iter().all(is_same);
    (!is_current).then_some(status)
}
