//! The result of a migration. Deterministic, no I/O.

use std::fmt;

use mesh_core::input::one_line;
use serde::Serialize;
use serde_json::Value;

use crate::detect::SourceMesh;

/// The converted objects, and what became of each source object.
#[derive(Debug, Serialize)]
pub struct Migration {
    pub objects: Vec<Value>,
    /// The input's objects that configure a mesh.
    pub sources: Vec<SourceReport>,
}

impl Migration {
    pub fn findings(&self) -> impl Iterator<Item = &MigrationFinding> {
        self.sources.iter().flat_map(|source| &source.findings)
    }

    #[must_use]
    pub fn count(&self, severity: Severity) -> usize {
        self.findings().filter(|finding| finding.severity == severity).count()
    }
}

/// The findings about one source object. Without any, it was converted exactly.
#[derive(Debug, Serialize)]
pub struct SourceReport {
    /// Such as `Server shop/pay`.
    pub object: String,
    pub mesh: Option<SourceMesh>,
    pub findings: Vec<MigrationFinding>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The field is converted, but something differs.
    Note,
    /// The field is not converted.
    Error,
}

/// A note or error about one field.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct MigrationFinding {
    pub file: String,
    pub line: usize,
    pub field: String,
    pub severity: Severity,
    pub text: String,
}

impl fmt::Display for MigrationFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            file,
            line,
            field,
            text,
            ..
        } = self;
        let severity = match self.severity {
            Severity::Note => "note",
            Severity::Error => "error",
        };
        let separator = if field.is_empty() { "" } else { ": " };
        f.write_str(&one_line(&format!(
            "{file}:{line}: {severity}: {field}{separator}{text}"
        )))
    }
}
