//! Reads an object field by field, collecting errors and warnings. Fields that the parser never reads are rejected as
//! unknown, so none is silently ignored. Deterministic, no I/O.

use std::{fmt::Display, ops::RangeInclusive, str::FromStr, time::Duration};

use serde_json::Value;

use super::{
    FieldFinding, FindingCollector, FindingSeverity, join_field_path,
    notes::{FieldId, PathSegment},
};
use crate::model::Labels;

impl FindingCollector {
    /// Returns a reader for the root of `object`.
    #[must_use]
    pub fn root<'a>(&'a self, object: &'a Value) -> SpecField<'a> {
        SpecField {
            notes: self,
            path: String::new(),
            value: Some(object),
            id: FieldId::ROOT,
        }
    }
}

/// A reader for one field of a configuration object. The field may be absent; as in Kubernetes, `null` counts as
/// absent. Accessors record an error if the value has the wrong type.
#[derive(Debug)]
pub struct SpecField<'a> {
    notes: &'a FindingCollector,
    path: String,
    value: Option<&'a Value>,
    id: FieldId,
}

impl<'a> SpecField<'a> {
    fn child(&self, step: PathSegment, value: Option<&'a Value>) -> Self {
        let path = match &step {
            PathSegment::Index(at) => format!("{}[{at}]", self.path),
            PathSegment::Key(key) => join_field_path(&self.path, key),
        };
        SpecField {
            notes: self.notes,
            path,
            value: value.filter(|value| !value.is_null()),
            id: self.notes.mark_read(self.id, step),
        }
    }

    /// Returns the child field `key` and marks it as known.
    #[must_use]
    pub fn get(&self, key: &str) -> Self {
        let fields = self.convert_type("an object with fields", Value::as_object);
        self.child(PathSegment::Key(key.into()), fields.and_then(|fields| fields.get(key)))
    }

    /// Whether the field is present.
    #[must_use]
    pub fn is_some(&self) -> bool {
        self.value.is_some()
    }

    /// Whether the field is an empty list or map.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        match self.value {
            Some(Value::Object(fields)) => fields.is_empty(),
            Some(Value::Array(items)) => items.is_empty(),
            _ => false,
        }
    }

    /// Returns the field if it is present.
    #[must_use]
    pub fn present(self) -> Option<Self> {
        self.value.is_some().then_some(self)
    }

    /// Reads the field with `read` if it is present.
    pub(super) fn optional<T>(&self, read: impl FnOnce(&Self) -> T) -> Option<T> {
        self.is_some().then(|| read(self))
    }

    /// Records an error if the field is absent.
    #[must_use]
    pub fn required(self) -> Self {
        self.reject_if_absent("is missing");
        self
    }

    /// The field's path, such as `spec.http[0]`.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Reads a list. An absent field yields no items.
    #[must_use]
    pub fn items(&self) -> Vec<Self> {
        let values = self.convert_type("a list", Value::as_array).into_iter().flatten();
        let child = |(at, item)| self.child(PathSegment::Index(at), Some(item));
        let items: Vec<_> = values.enumerate().map(child).collect();
        for item in items.iter().filter(|item| item.value.is_none()) {
            item.reject("is null; remove it or give it a value");
        }
        items.into_iter().filter(Self::is_some).collect()
    }

    /// Reads each item of a list, skipping those for which `read` returns `None`.
    pub(super) fn read_items<T>(&self, read: impl FnMut(&Self) -> Option<T>) -> Vec<T> {
        self.items().iter().filter_map(read).collect()
    }

    /// Reads a list, recording an error if it has more than `max` items.
    #[must_use]
    pub fn items_up_to(&self, max: usize) -> Vec<Self> {
        let items = self.items();
        if items.len() > max {
            self.reject(format!("has {} items; at most {max} are allowed", items.len()));
        }
        items
    }

    /// Reads a map with arbitrary keys.
    #[must_use]
    pub fn entries(&self) -> Vec<(&'a str, Self)> {
        let fields = self.convert_type("a map", Value::as_object).into_iter().flatten();
        let entry = |key: &'a str, value| (key, self.child(PathSegment::Key(key.into()), Some(value)));
        fields.map(|(key, value)| entry(key, value)).collect()
    }

    /// Reads a map of strings.
    #[must_use]
    pub fn labels(&self) -> Labels {
        let entries = self.entries();
        let texts = entries.iter().filter_map(|(key, value)| Some((*key, value.text()?)));
        texts.collect()
    }

    /// Reads a string.
    #[must_use]
    pub fn text(&self) -> Option<&'a str> {
        self.convert_type("a string; put it in quotes", Value::as_str)
    }

    /// Reads one of `words`, defaulting to the first.
    #[must_use]
    pub fn one_of(&self, words: &[&'static str]) -> Option<&'static str> {
        if !self.is_some() {
            return words.first().copied();
        }
        let text = self.text()?;
        let found = words.iter().copied().find(|word| *word == text);
        found.or_else(|| self.reject_as_none(format!("{text:?} is not one of {}", words.join(", "))))
    }

    /// Reads a boolean, defaulting to false.
    #[must_use]
    pub fn flag(&self) -> bool {
        self.convert_type("true or false", Value::as_bool).unwrap_or(false)
    }

    /// Reads an integer.
    #[must_use]
    pub fn integer<T: TryFrom<i64>>(&self) -> Option<T> {
        self.convert_type("a whole number in range", |value| T::try_from(value.as_i64()?).ok())
    }

    /// Reads an integer within `range`.
    #[must_use]
    pub fn integer_in<T: TryFrom<i64> + PartialOrd + Display>(&self, range: RangeInclusive<T>) -> Option<T> {
        let number = self.convert_type("a whole number", Value::as_i64)?;
        let inside = T::try_from(number).ok().filter(|number| range.contains(number));
        inside.or_else(|| self.reject_as_none(format!("{number} is not between {} and {}", range.start(), range.end())))
    }

    /// Reads a port number.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        self.integer_in(1..=u16::MAX)
    }

    /// Reads a finite number.
    #[must_use]
    pub fn number(&self) -> Option<f64> {
        self.convert_type("a number", |value| value.as_f64().filter(|number| number.is_finite()))
    }

    /// Reads a duration such as `1.5s` or `1h30m`, in whole milliseconds.
    #[must_use]
    pub fn duration(&self) -> Option<Duration> {
        const FIX: &str = "write for example 500ms, 1.5s or 1h30m";
        if self.value?.is_number() {
            return self.reject_as_none(format!("has no unit; {FIX}"));
        }
        let text = self.text()?;
        parse_go_duration(text).or_else(|| self.reject_as_none(format!("{text:?} is not a duration; {FIX}")))
    }

    /// Reads a duration, recording an error if it is zero.
    #[must_use]
    pub fn nonzero_duration(&self) -> Option<Duration> {
        let duration = self.duration()?;
        if duration.is_zero() {
            self.reject("must not be zero; leave it out, or give it at least 1ms");
        }
        Some(duration)
    }

    /// Reads a string and parses it with `FromStr`.
    #[must_use]
    pub fn parse<T: FromStr<Err: Display>>(&self) -> Option<T> {
        self.ok_or_reject(self.text()?.parse())
    }

    /// Returns the raw value without marking anything as read.
    pub(super) fn peek(&self) -> Option<&'a Value> {
        self.value
    }

    /// Returns the raw value and marks all nested fields as read.
    #[must_use]
    pub fn raw(&self) -> Option<&'a Value> {
        self.mark_all_read();
        self.value
    }

    /// Marks all nested fields as read, so that none is reported as unknown.
    pub fn mark_all_read(&self) {
        self.notes.mark_subtree_read(self.id);
    }

    /// Accepts these keys with any value.
    pub(super) fn skip_keys(&self, keys: &[&str]) {
        keys.iter().for_each(|key| self.get(key).mark_all_read());
    }

    /// Accepts and ignores these keys. When parsing an already stored object, ignores all other keys too, because
    /// earlier releases accepted them.
    pub(super) fn ignore(&self, keys: &[&str]) {
        self.skip_keys(keys);
        if !self.notes.is_strict {
            self.mark_all_read();
        }
    }

    /// Records an error for this field, which rejects the object.
    pub fn reject(&self, text: impl Into<String>) {
        // Do not also report the nested fields as unknown.
        self.notes.mark_subtree_read(self.id);
        self.add_finding(FindingSeverity::Refused, text.into());
    }

    /// Records an error in new input only, because earlier releases stored objects that have it.
    pub(super) fn reject_unless_stored(&self, text: impl Into<String>) {
        if self.notes.is_strict {
            self.reject(text);
        }
    }

    /// Records an error and returns `None`.
    pub(super) fn reject_as_none<T>(&self, text: impl Into<String>) -> Option<T> {
        self.reject(text);
        None
    }

    /// Returns the value of `result`, or records its error.
    pub(super) fn ok_or_reject<T>(&self, result: Result<T, impl Display>) -> Option<T> {
        result.map_err(|error| self.reject(error.to_string())).ok()
    }

    pub(super) fn reject_if_absent(&self, text: &str) {
        if !self.is_some() {
            self.reject(text);
        }
    }

    pub(super) fn reject_if_empty(&self, text: &str) {
        if self.is_empty() {
            self.reject(text);
        }
    }

    pub(super) fn reject_if_present(&self, text: &str) {
        self.optional(|field| field.reject(text));
    }

    pub(super) fn warn_if_present(&self, text: &str) {
        self.optional(|field| field.warn(text));
    }

    /// Warns about each of these keys that is present.
    pub(super) fn warn_keys(&self, keys: &[&str], text: &str) {
        keys.iter().for_each(|key| self.get(key).warn_if_present(text));
    }

    /// Warns about each key that is not in `known`.
    pub(super) fn warn_other_keys(&self, known: &[&str], text: &str) {
        for (_, other) in self.entries().iter().filter(|(key, _)| !known.contains(key)) {
            other.warn(text);
        }
    }

    /// Records an error if both this field and its sibling `other` are present.
    pub(super) fn reject_if_combined(&self, other: &Self) {
        if self.is_some() && other.is_some() {
            let key = other.path.rsplit('.').next().unwrap_or_default();
            self.reject(format!("cannot be combined with {key}; choose one"));
        }
    }

    /// Records a warning and marks all nested fields as read.
    pub fn warn(&self, text: impl Into<String>) {
        self.mark_all_read();
        self.add_finding(FindingSeverity::Warned, text.into());
    }

    /// Records a warning without marking nested fields as read.
    pub fn warn_keep_checking(&self, text: impl Into<String>) {
        self.add_finding(FindingSeverity::Warned, text.into());
    }

    /// Creates a collector for a document that is embedded in this field as a string.
    pub(super) fn nested_collector(&self) -> FindingCollector {
        let mut nested = FindingCollector::default();
        nested.is_strict = self.notes.is_strict;
        nested
    }

    /// Adds the findings of an embedded document, prefixed with this field's path.
    pub(super) fn add_nested_findings(&self, findings: Vec<FieldFinding>) {
        for finding in findings {
            let path = join_field_path(&self.path, &finding.path);
            self.notes.record(FieldFinding { path, ..finding });
        }
    }

    /// Converts the value if it is present, recording an error if it is not of the `expected` type.
    fn convert_type<T>(&self, expected: &str, convert: impl FnOnce(&'a Value) -> Option<T>) -> Option<T> {
        let value = self.value?;
        let found = match value {
            Value::Bool(_) => "true or false",
            Value::Number(_) => "a number",
            Value::String(_) => "a string",
            Value::Array(_) => "a list",
            Value::Object(_) => "a map",
            Value::Null => "nothing",
        };
        convert(value).or_else(|| self.reject_as_none(format!("is {found}, not {expected}")))
    }

    fn add_finding(&self, verdict: FindingSeverity, text: String) {
        let path = self.path.clone();
        self.notes.record(FieldFinding { path, verdict, text });
    }
}

/// Parses Go's duration format, such as `1h30m`, which Istio and the Gateway API use.
pub fn parse_go_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text;
    let mut sum = 0.0;
    while !rest.is_empty() {
        let end = rest.find(|letter: char| !letter.is_ascii_digit() && letter != '.')?;
        let number: f64 = rest[..end].parse().ok()?;
        let (milliseconds, unit) = match &rest[end..] {
            unit if unit.starts_with("ms") => (1.0, 2),
            unit if unit.starts_with("us") || unit.starts_with("ns") => return None,
            unit if unit.starts_with('s') => (1e3, 1),
            unit if unit.starts_with('m') => (60e3, 1),
            unit if unit.starts_with('h') => (3600e3, 1),
            _ => return None,
        };
        sum += number * milliseconds;
        rest = &rest[end + unit..];
    }
    // Accept only durations of whole milliseconds, up to a year.
    let is_whole = (sum - sum.round()).abs() < 1e-6;
    (!text.is_empty() && is_whole && sum <= 366.0 * 24.0 * 3600e3).then(|| Duration::from_millis(sum.round() as u64))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn collect_finding_texts(findings: &[FieldFinding]) -> Vec<String> {
        findings
            .iter()
            .map(|finding| format!("{}: {}", finding.path, finding.text))
            .collect()
    }

    #[test]
    fn unread_field_is_rejected_as_unknown() {
        let object = json!({"spec": {"hosts": ["a"], "hsots": ["b"], "labels": {"free": "text"}, "gone": null}});
        let notes = FindingCollector::default();
        let spec = notes.root(&object).get("spec");
        let hosts: Vec<_> = spec.get("hosts").items().iter().filter_map(SpecField::text).collect();
        assert_eq!(hosts, ["a"]);
        assert_eq!(spec.get("labels").entries().len(), 1);
        assert_eq!(
            collect_finding_texts(&notes.finish(&object)),
            ["spec.hsots: unknown field; did you mean hosts?"]
        );
    }

    #[test]
    fn fields_nested_in_an_error_are_not_reported() {
        let object = json!({"spec": {"http": {"route": 1}, "weight": "5"}});
        let notes = FindingCollector::default();
        let spec = notes.root(&object).get("spec");
        assert!(spec.get("http").items().is_empty());
        assert_eq!(spec.get("weight").integer::<u32>(), None);
        let found = collect_finding_texts(&notes.finish(&object));
        assert_eq!(
            found,
            [
                "spec.http: is a map, not a list",
                "spec.weight: is a string, not a whole number in range"
            ]
        );
    }

    #[test]
    fn durations_use_go_format() {
        for (text, expected) in [
            ("3s", Some(3_000)),
            ("1.5s", Some(1_500)),
            ("1h30m", Some(5_400_000)),
            ("250ms", Some(250)),
            ("0s", Some(0)),
            ("0.5ms", None),
            ("3", None),
            ("", None),
            ("-1s", None),
            ("1.5.5s", None),
            ("1 s", None),
            ("99999999h", None),
        ] {
            assert_eq!(parse_go_duration(text), expected.map(Duration::from_millis), "{text:?}");
        }
    }
}
