//! Reads the fields of a source object. Looking a field up does not account for it: a converter must read its value,
//! ignore it, or report it. Deterministic, no I/O.

use std::ptr;

use mesh_core::rules::{join_field_path, parse_go_duration};
use serde_json::Value;

use super::Source;
use crate::{
    detect::SourceMesh,
    names::{AccountRef, LabelMap},
    report::Severity,
};

static MISSING: Value = Value::Null;

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_zero),
    }
}

/// A field that may be missing. Its readers return `None` if it is, and also record an error if it has the wrong type.
#[derive(Clone)]
pub(crate) struct Field<'a> {
    pub(crate) source: &'a Source,
    pub(crate) path: String,
    value: &'a Value,
}

impl<'a> Field<'a> {
    pub(super) fn root(source: &'a Source) -> Self {
        Self {
            source,
            path: String::new(),
            value: &source.value,
        }
        .visit()
    }

    fn visit(self) -> Self {
        self.source.visited.borrow_mut().insert(ptr::from_ref(self.value));
        self
    }

    fn child(&self, key: &str, value: &'a Value) -> Self {
        Self {
            source: self.source,
            path: join_field_path(&self.path, key),
            value,
        }
    }

    fn children(&self) -> Vec<Self> {
        let item = |(at, value): (usize, &'a Value)| Self {
            source: self.source,
            path: format!("{}[{at}]", self.path),
            value,
        };
        match self.value {
            Value::Array(items) => items.iter().enumerate().map(item).collect(),
            Value::Object(fields) => fields.iter().map(|(key, value)| self.child(key, value)).collect(),
            _ => Vec::new(),
        }
    }

    fn check_type<T>(&self, value: Option<T>, expected: &str) -> Option<T> {
        if value.is_none() && self.is_some() {
            self.error(format!("is not {expected}"));
        }
        value
    }

    /// Looks up a key. For Consul and App Mesh, `pathExact` also finds `PathExact` and `path_exact`.
    pub(crate) fn get(&self, key: &str) -> Self {
        let ignores_case = matches!(self.source.mesh(), Some(SourceMesh::Consul | SourceMesh::AppMesh));
        let found = self.check_type(self.value.as_object(), "a map").and_then(|fields| {
            let mut others = fields.iter().take_while(|_| ignores_case);
            let exact = fields.get_key_value(key);
            exact.or_else(|| others.find(|(name, _)| name.replace('_', "").eq_ignore_ascii_case(key)))
        });
        match found {
            Some((name, value)) => self.child(name, value).visit(),
            None => self.child(key, &MISSING),
        }
    }

    pub(crate) fn items(&self) -> Vec<Self> {
        match self.check_type(self.value.as_array(), "a list") {
            Some(_) => self.children().into_iter().map(Self::visit).collect(),
            None => Vec::new(),
        }
    }

    /// Reads each item of a list, and leaves out those without a result.
    pub(crate) fn read_items<T>(&self, read: impl FnMut(&Self) -> Option<T>) -> Vec<T> {
        self.items().iter().filter_map(read).collect()
    }

    pub(crate) fn entries(&self) -> Vec<(&'a str, Self)> {
        let fields = self.check_type(self.value.as_object(), "a map").into_iter().flatten();
        fields
            .map(|(key, value)| (key.as_str(), self.child(key, value).visit()))
            .collect()
    }

    pub(crate) fn is_some(&self) -> bool {
        !self.value.is_null()
    }

    pub(crate) fn present(&self) -> Option<Self> {
        self.is_some().then(|| self.clone())
    }

    /// Like `present`, but ignores the zero values that Go programs print for fields that are not set.
    pub(crate) fn nonzero(&self) -> Option<Self> {
        if is_zero(self.value) {
            self.ignore();
            return None;
        }
        Some(self.clone())
    }

    pub(crate) fn nonempty_text(&self) -> Option<&'a str> {
        self.text().filter(|text| !text.is_empty())
    }

    pub(crate) fn note_if_nonzero(&self, text: &str) {
        if let Some(field) = self.nonzero() {
            field.note_if_present(text);
        }
    }

    /// Records an error if the field is missing.
    pub(crate) fn required(&self) -> Self {
        if !self.is_some() {
            self.error("is missing");
        }
        self.clone()
    }

    /// Returns the value without accounting for it.
    pub(crate) fn peek(&self) -> &'a Value {
        self.value
    }

    /// Returns the value and accounts for all of it.
    pub(crate) fn raw(&self) -> &'a Value {
        self.ignore();
        self.value
    }

    pub(crate) fn text(&self) -> Option<&'a str> {
        self.check_type(self.raw().as_str(), "a string")
    }

    pub(crate) fn texts(&self) -> Vec<&'a str> {
        self.read_items(|item| item.required().text())
    }

    pub(crate) fn labels(&self) -> LabelMap {
        let entries = self.entries().into_iter();
        entries
            .filter_map(|(key, value)| Some((key.to_owned(), value.required().text()?.to_owned())))
            .collect()
    }

    /// Also accepts a string, as in an annotation.
    pub(crate) fn boolean(&self) -> Option<bool> {
        let parse = || self.value.as_str()?.to_lowercase().parse::<bool>().ok();
        self.check_type(self.raw().as_bool().or_else(parse), "true or false")
    }

    /// Also accepts a string, as in an annotation.
    pub(crate) fn integer(&self) -> Option<u64> {
        let parse = || self.value.as_str()?.parse::<u64>().ok();
        self.check_type(self.raw().as_u64().or_else(parse), "a whole number")
    }

    pub(crate) fn is_true(&self) -> bool {
        self.boolean() == Some(true)
    }

    pub(crate) fn number(&self) -> Option<f64> {
        self.check_type(self.raw().as_f64(), "a number")
    }

    pub(crate) fn port(&self) -> Option<u16> {
        let port = u16::try_from(self.integer()?).ok().filter(|port| *port > 0);
        self.check_type(port, "a port from 1 to 65535")
    }

    /// Reads a Kubernetes quantity, such as `1`, `0.5` or `500m`.
    pub(crate) fn thousandths(&self) -> Option<u64> {
        let parse = |text: &str| match text.strip_suffix('m') {
            Some(digits) => digits.parse::<f64>().ok().map(|number| number / 1000.0),
            None => text.parse::<f64>().ok(),
        };
        let number = self.raw().as_f64().or_else(|| parse(self.value.as_str()?));
        let number = self.check_type(number.filter(|number| *number >= 0.0), "a quantity, such as 1 or 500m")?;
        Some((number * 1000.0).round() as u64)
    }

    /// Reads the `namespace` of a reference, which defaults to that of its object.
    pub(crate) fn namespace(&self) -> &'a str {
        self.get("namespace").text().unwrap_or(self.source.namespace())
    }

    /// Reads the `name` and `namespace` of a reference to a service account.
    pub(crate) fn account(&self) -> Option<AccountRef> {
        let namespace = self.get("namespace").nonempty_text().unwrap_or(self.source.namespace());
        let account = AccountRef::new(namespace, self.get("name").required().text()?);
        self.check_type(account, "a valid service account")
    }

    /// Reads a Go duration, rounded up to whole milliseconds.
    pub(crate) fn duration(&self) -> Option<String> {
        let duration = self.check_type(parse_go_duration(self.text()?), "a duration, such as 500ms")?;
        let millis = duration.as_micros().div_ceil(1000);
        Some(match millis % 1000 {
            0 => format!("{}s", millis / 1000),
            _ => format!("{millis}ms"),
        })
    }

    /// Accounts for a field that changes no behavior.
    pub(crate) fn ignore(&self) {
        self.source.consumed.borrow_mut().insert(ptr::from_ref(self.value));
    }

    pub(crate) fn ignore_keys(&self, keys: &[&str]) {
        for key in keys {
            self.get(key).ignore();
        }
    }

    pub(crate) fn is_consumed(&self) -> bool {
        self.source.consumed.borrow().contains(&ptr::from_ref(self.value))
    }

    /// Says what differs. The field must still be read.
    pub(crate) fn note(&self, text: impl Into<String>) {
        self.source.record(&self.path, Severity::Note, text.into());
    }

    /// Says why the field is not converted, and accounts for all of it.
    pub(crate) fn error(&self, text: impl Into<String>) {
        self.ignore();
        self.source.record(&self.path, Severity::Error, text.into());
    }

    pub(crate) fn fail<T>(&self, text: impl Into<String>) -> Option<T> {
        self.error(text);
        None
    }

    /// Leaves the field out with a note.
    pub(crate) fn note_if_present(&self, text: impl Into<String>) {
        if self.is_some() {
            self.ignore();
            self.note(text);
        }
    }

    pub(crate) fn error_if_present(&self, text: impl Into<String>) {
        if self.is_some() {
            self.error(text);
        }
    }

    /// Records an error for everything in the field that is not accounted for.
    pub(super) fn reject_unread(&self) {
        if !self.is_some() || self.is_consumed() {
            return;
        }
        let is_visited = self.source.visited.borrow().contains(&ptr::from_ref(self.value));
        if is_visited && (self.value.is_object() || self.value.is_array()) {
            self.children().iter().for_each(Self::reject_unread);
        } else {
            self.error("is not converted: it is unknown or has no equivalent");
        }
    }

    /// Whether all of the field was read without an error. Call it after reading, and grant access only if it is
    /// true: an unknown field may be a restriction.
    pub(crate) fn is_clean(&self) -> bool {
        self.reject_unread();
        let findings = self.source.findings.borrow();
        let after = findings.range((self.path.clone(), Severity::Note, String::new())..);
        let mut inside =
            after.map_while(|(path, severity, _)| Some((path.strip_prefix(self.path.as_str())?, *severity)));
        !inside.any(|(rest, severity)| {
            severity == Severity::Error && (self.path.is_empty() || rest.is_empty() || rest.starts_with(['.', '[']))
        })
    }
}
