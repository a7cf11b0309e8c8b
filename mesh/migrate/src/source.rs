//! One input document, with its findings and a record of the fields that were read. Deterministic, no I/O.

mod field;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeSet, HashSet},
};

use mesh_core::yaml::YamlDocument;
use serde_json::Value;

pub(crate) use self::field::Field;
use crate::{
    detect::SourceMesh,
    report::{MigrationFinding, Severity, SourceReport},
};

/// A document and the name of its file.
#[derive(Clone, Debug)]
pub struct SourceDocument {
    pub file: String,
    pub document: YamlDocument,
}

/// A document that is being converted.
pub(crate) struct Source {
    /// The position in the input.
    pub(crate) index: usize,
    mesh: Cell<Option<SourceMesh>>,
    origin: SourceDocument,
    default_namespace: String,
    /// Boxed, because fields are identified by their addresses. A path is ambiguous if a key has a dot.
    value: Box<Value>,
    /// Fields that a converter looked up.
    visited: RefCell<HashSet<*const Value>>,
    /// Fields that are accounted for, with everything in them.
    consumed: RefCell<HashSet<*const Value>>,
    findings: RefCell<BTreeSet<(String, Severity, String)>>,
}

impl Source {
    pub(crate) fn new(index: usize, origin: SourceDocument, value: Value, default_namespace: &str) -> Self {
        let value = Box::new(value);
        Self {
            index,
            mesh: Cell::new(SourceMesh::detect(&value)),
            origin,
            default_namespace: default_namespace.to_owned(),
            value,
            visited: RefCell::default(),
            consumed: RefCell::default(),
            findings: RefCell::default(),
        }
    }

    pub(crate) fn mesh(&self) -> Option<SourceMesh> {
        self.mesh.get()
    }

    /// Lists a Kubernetes object, such as an annotated Service, in the report under `mesh`.
    pub(crate) fn attribute_to(&self, mesh: SourceMesh) {
        self.mesh.set(self.mesh().or(Some(mesh)));
    }

    pub(crate) fn root(&self) -> Field<'_> {
        Field::root(self)
    }

    pub(crate) fn spec(&self) -> Field<'_> {
        self.root().get("spec")
    }

    pub(crate) fn annotations(&self) -> Field<'_> {
        self.root().get("metadata").get("annotations")
    }

    fn first_text(&self, paths: &[&[&str]]) -> Option<&str> {
        let values = paths
            .iter()
            .map(|path| path.iter().fold(&*self.value, |value, key| &value[key]));
        values.filter_map(Value::as_str).find(|text| !text.is_empty())
    }

    pub(crate) fn group(&self) -> &str {
        let version = self.first_text(&[&["apiVersion"]]).unwrap_or_default();
        version.split_once('/').map_or("", |(group, _)| group)
    }

    pub(crate) fn kind(&self) -> &str {
        self.first_text(&[&["kind"], &["Kind"]]).unwrap_or_default()
    }

    pub(crate) fn name(&self) -> &str {
        self.first_text(&[&["metadata", "name"], &["Name"], &["name"]])
            .unwrap_or_default()
    }

    pub(crate) fn namespace(&self) -> &str {
        self.first_text(&[&["metadata", "namespace"]])
            .unwrap_or(&self.default_namespace)
    }

    pub(crate) fn record(&self, path: &str, severity: Severity, text: String) {
        self.findings.borrow_mut().insert((path.to_owned(), severity, text));
    }

    /// Reports what no converter read. Returns `None` for an object that has nothing to do with a mesh.
    pub(crate) fn finish(&self) -> Option<SourceReport> {
        if SourceMesh::detect(&self.value).is_some() {
            let root = self.root();
            if self.value.get("apiVersion").is_some() {
                root.ignore_keys(&["apiVersion", "kind", "metadata", "status"]);
            }
            root.reject_unread();
        }
        let locate = |(field, severity, text): (String, Severity, String)| MigrationFinding {
            file: self.origin.file.clone(),
            line: self.origin.document.line(&field),
            field,
            severity,
            text,
        };
        let mut findings: Vec<_> = self.findings.take().into_iter().map(locate).collect();
        findings.sort();
        (self.mesh().is_some() || !findings.is_empty()).then(|| SourceReport {
            object: format!("{} {}/{}", self.kind(), self.namespace(), self.name()),
            mesh: self.mesh(),
            findings,
        })
    }
}
