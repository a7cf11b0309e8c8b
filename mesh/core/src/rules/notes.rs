//! Collects errors and warnings while an object is parsed, and detects fields that no parser read.
//! Deterministic, no I/O.

use std::{
    cell::{LazyCell, RefCell},
    collections::{BTreeMap, HashSet},
};

use serde_json::Value;

use crate::input::one_line;

/// The prefix of every finding about an unknown key.
pub(super) const UNKNOWN_FIELD: &str = "unknown field";

/// Maximum total size of one object's unknown-field errors, enough for about 500.
const UNKNOWN_BYTES_MAX: usize = 64 * 1024;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FindingSeverity {
    /// The object is accepted. The text explains how it behaves differently from what was written.
    Warned,
    /// The object is rejected.
    Refused,
}

/// An error or warning about one field of an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FieldFinding {
    /// The field's path, such as `spec.http[0].timeout`. Empty for the object as a whole.
    pub path: String,
    pub verdict: FindingSeverity,
    /// The problem and the suggested fix.
    pub text: String,
}

impl FieldFinding {
    pub(crate) fn error(path: &str, text: &str) -> Self {
        let (path, text, verdict) = (path.to_owned(), text.to_owned(), FindingSeverity::Refused);
        Self { path, verdict, text }
    }

    pub(crate) fn warning(path: &str, text: String) -> Self {
        let (path, verdict) = (path.to_owned(), FindingSeverity::Warned);
        Self { path, verdict, text }
    }

    pub(super) fn is_error(&self) -> bool {
        self.verdict == FindingSeverity::Refused
    }
}

/// Identifies a field. A path would be ambiguous: `a.b` can be a nested key or a key with a dot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct FieldId(usize);

impl FieldId {
    pub(super) const ROOT: Self = Self(0);
}

/// One segment of a field path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathSegment {
    Index(usize),
    Key(Box<str>),
}

/// Collects the findings for one object and tracks which fields were read.
///
/// The default is lenient, for stored objects: releases before 0.3.0 ignored some unknown keys, and objects that they
/// accepted must keep working. New input uses [`Self::strict`].
#[derive(Debug, Default)]
pub struct FindingCollector {
    pub(super) is_strict: bool,
    /// Whether to report unread keys even where an error may have stopped the parser.
    pub(super) is_exhaustive: bool,
    findings: RefCell<Vec<FieldFinding>>,
    seen: RefCell<HashSet<FieldFinding>>,
    /// The fields that a parser asked for, whether or not they exist.
    read_fields: RefCell<BTreeMap<(FieldId, PathSegment), FieldId>>,
    /// Fields whose content is not searched for unknown keys: read as a whole, or already rejected.
    closed: RefCell<HashSet<FieldId>>,
}

/// Accumulates unknown-field errors, up to a size limit.
#[derive(Default)]
struct UnknownFields {
    findings: Vec<FieldFinding>,
    bytes: usize,
}

impl FindingCollector {
    /// Creates a collector for new input, in which every unknown key is an error, even one without a value.
    #[must_use]
    pub fn strict() -> Self {
        Self {
            is_strict: true,
            ..Self::default()
        }
    }

    /// Whether any error has been recorded.
    #[must_use]
    pub fn has_errors(&self) -> bool {
        self.findings.borrow().iter().any(FieldFinding::is_error)
    }

    /// Returns all findings, adding an error for each field that no parser read.
    #[must_use]
    pub fn finish(self, object: &Value) -> Vec<FieldFinding> {
        let mut unread = UnknownFields::default();
        self.find_unread(FieldId::ROOT, None, "", object, &mut unread);
        let mut findings = self.findings.into_inner();
        findings.extend(unread.findings);
        findings
    }

    /// Records that a parser reads a field.
    pub(super) fn mark_read(&self, parent: FieldId, step: PathSegment) -> FieldId {
        let mut read_fields = self.read_fields.borrow_mut();
        let next = FieldId(read_fields.len() + 1);
        *read_fields.entry((parent, step)).or_insert(next)
    }

    /// Marks everything nested in `field` as read.
    pub(super) fn mark_subtree_read(&self, field: FieldId) {
        self.closed.borrow_mut().insert(field);
    }

    /// Records a finding unless it is a duplicate. Escapes the message, which may quote the user's text.
    pub(super) fn record(&self, mut finding: FieldFinding) {
        finding.text = one_line(&finding.text);
        if self.seen.borrow_mut().insert(finding.clone()) {
            self.findings.borrow_mut().push(finding);
        }
    }

    fn child_id(&self, parent: FieldId, step: PathSegment) -> Option<FieldId> {
        self.read_fields.borrow().get(&(parent, step)).copied()
    }

    fn key_id(&self, parent: FieldId, key: &str) -> Option<FieldId> {
        self.child_id(parent, PathSegment::Key(key.into()))
    }

    /// Reports unread fields recursively. `outer` is the enclosing map.
    fn find_unread(
        &self,
        field: FieldId,
        outer: Option<FieldId>,
        path: &str,
        value: &Value,
        unread: &mut UnknownFields,
    ) {
        if self.closed.borrow().contains(&field) {
            return;
        }
        match value {
            Value::Object(fields) => {
                let is_cut_short = LazyCell::new(|| !self.is_exhaustive && self.is_cut_short(field, path));
                for (key, value) in fields {
                    match self.key_id(field, key) {
                        Some(below) => self.find_unread(below, Some(field), &join_field_path(path, key), value, unread),
                        None if value.is_null() && !self.is_strict => {}
                        None if *is_cut_short && !self.is_misspelled(field, key) => {}
                        None => unread.add(|| self.unknown_field_finding(field, outer, path, key)),
                    }
                }
            }
            Value::Array(items) => {
                for (at, item) in items.iter().enumerate() {
                    if let Some(below) = self.child_id(field, PathSegment::Index(at)) {
                        self.find_unread(below, outer, &format!("{path}[{at}]"), item, unread);
                    }
                }
            }
            _ => {}
        }
    }

    /// Whether an error may have stopped the parser before the end of a map, so that unread keys may be valid.
    fn is_cut_short(&self, field: FieldId, path: &str) -> bool {
        let (is_untouched, findings) = (self.known_keys(field).is_empty(), self.findings.borrow());
        findings
            .iter()
            .any(|it| it.is_error() && (is_untouched || it.path.starts_with(path)))
    }

    /// Whether a key is dotted, or very close to a known one.
    fn is_misspelled(&self, field: FieldId, key: &str) -> bool {
        let mut known = self.known_keys(field).into_iter();
        key.contains(['.', '['])
            || known.any(|(name, _)| typo_distance(&name, key).is_some_and(|edits| edits * 3 <= name.len()))
    }

    /// The keys that a parser asked for in a map.
    fn known_keys(&self, field: FieldId) -> Vec<(Box<str>, FieldId)> {
        let read_fields = self.read_fields.borrow();
        let children = read_fields.range((field, PathSegment::Key("".into()))..);
        children
            .map_while(|((parent, step), child)| match step {
                PathSegment::Key(name) if *parent == field => Some((name.clone(), *child)),
                _ => None,
            })
            .collect()
    }

    fn unknown_field_finding(&self, field: FieldId, outer: Option<FieldId>, path: &str, key: &str) -> FieldFinding {
        let dotted = key.find(['.', '[']).map(|end| key.split_at(end));
        let dotted = dotted.filter(|(first, _)| self.key_id(field, first).is_some());
        let fix = match dotted.map(|(first, rest)| (first, rest.trim_start_matches('.'))) {
            Some((first, rest)) => {
                format!("; a dot in a key does not nest: write `{first}:` and indent `{rest}:` below it")
            }
            None => self.suggest_fix(field, outer, key),
        };
        let mut finding = FieldFinding::error(&join_field_path(path, key), &one_line(&format!("{UNKNOWN_FIELD}{fix}")));
        if dotted.is_some() && !self.is_strict {
            finding.verdict = FindingSeverity::Warned;
        }
        finding
    }

    /// Suggests the intended key or its correct position, or lists the known fields.
    fn suggest_fix(&self, field: FieldId, outer: Option<FieldId>, key: &str) -> String {
        let known = self.known_keys(field);
        let near = known
            .iter()
            .filter_map(|(name, _)| Some((typo_distance(name, key)?, name)));
        if let Some((_, name)) = near.min() {
            return format!("; did you mean {name}?");
        }
        let mut fix = String::new();
        let mut owners = known.iter().filter(|(_, child)| self.key_id(*child, key).is_some());
        if let (Some((name, _)), None) = (owners.next(), owners.next()) {
            fix = format!("; indent it below `{name}:`");
        } else if outer.is_some_and(|outer| self.key_id(outer, key).is_some()) {
            fix = "; it belongs one level higher".to_owned();
        }
        let names: Vec<_> = known.iter().map(|(name, _)| &**name).collect();
        match names.is_empty() {
            true => fix,
            false => format!("; known here: {}{fix}", names.join(", ")),
        }
    }
}

impl UnknownFields {
    fn add(&mut self, finding: impl FnOnce() -> FieldFinding) {
        if self.bytes > UNKNOWN_BYTES_MAX {
            return;
        }
        let finding = finding();
        self.bytes += finding.path.len() + finding.text.len();
        self.findings.push(finding);
        if self.bytes > UNKNOWN_BYTES_MAX {
            let summary = FieldFinding::error("", "has too many unknown fields to list them all");
            self.findings.push(summary);
        }
    }
}

/// The number of edits that turn `name` into `key`, if they are few enough for a typo.
fn typo_distance(name: &str, key: &str) -> Option<usize> {
    let distance = || strsim::osa_distance(&name.to_lowercase(), &key.to_lowercase());
    (name.len().abs_diff(key.len()) <= 8)
        .then(distance)
        .filter(|distance| *distance <= 2)
}

/// Appends a key to a field path, as in `spec.hosts`.
#[must_use]
pub fn join_field_path(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}
