//! Reads request bodies as Consul does: keys may have any case and underscores, and a zero value means that a field is
//! not set. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::{ApiError, ApiResult};

/// Longer durations are cut to a year, so that deadlines cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(365 * 86_400);

/// The fields of a JSON object that have not been taken yet.
pub(super) struct JsonFields(BTreeMap<String, (String, Value)>);

fn normalize_key(key: &str) -> String {
    key.replace('_', "").to_ascii_lowercase()
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !*is_set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(|it| matches!(it, Value::Null | Value::Bool(false))),
    }
}

impl JsonFields {
    pub(super) fn parse(body: &[u8]) -> ApiResult<Self> {
        serde_json::from_slice(body)
            .map(Self::new)
            .map_err(|error| ApiError::invalid("request body", error))
    }

    pub(super) fn new(fields: BTreeMap<String, Value>) -> Self {
        let set = fields.into_iter().filter(|(_, value)| !is_zero(value));
        Self(set.map(|(key, value)| (normalize_key(&key), (key, value))).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn take<T: DeserializeOwned>(&mut self, key: &str) -> ApiResult<Option<T>> {
        let value = self
            .0
            .remove(&normalize_key(key))
            .map(|(_, value)| serde_json::from_value(value));
        value.transpose().map_err(|error| ApiError::invalid(key, error))
    }

    /// Takes a duration, written as text or in nanoseconds.
    pub(super) fn take_duration(&mut self, key: &str) -> ApiResult<Option<Duration>> {
        let duration = match self.take::<Value>(key)? {
            None => return Ok(None),
            Some(Value::String(text)) => parse_duration(key, &text)?,
            Some(other) => parse_duration(key, &format!("{other}ns"))?,
        };
        Ok((!duration.is_zero()).then_some(duration))
    }

    /// Fails if a field other than the `ignored` ones is left, since its effect would be missing.
    pub(super) fn finish(mut self, ignored: &[&str], fix: &str) -> ApiResult<()> {
        for key in ignored {
            self.0.remove(&normalize_key(key));
        }
        match self.0.values().next() {
            Some((key, _)) => Err(ApiError::invalid(key, format!("is not supported; {fix}"))),
            None => Ok(()),
        }
    }
}

pub(super) fn parse_duration(field: &str, text: &str) -> ApiResult<Duration> {
    let invalid = |_| ApiError::invalid(field, format!("{text:?} is not a duration; write for example \"10s\""));
    Ok(humantime::parse_duration(text).map_err(invalid)?.min(DURATION_MAX))
}
