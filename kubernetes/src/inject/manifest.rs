//! Injection into files of manifests. Documents without a workload keep every byte; in others the sidecar is added and the rest has the
//! same meaning as before, read as `kubectl` reads it.

use std::fmt;

use serde_json::Value;
use serde_saphyr::{budget, options, ser_options};
use thiserror::Error;

use super::{Mesh, Outcome, Skip, inject};

/// Where objects of these kinds have their pod, or the template of one.
const TEMPLATES: [(&str, &str); 9] = [
    ("Pod", ""),
    ("PodTemplate", "/template"),
    ("Deployment", "/spec/template"),
    ("ReplicaSet", "/spec/template"),
    ("ReplicationController", "/spec/template"),
    ("StatefulSet", "/spec/template"),
    ("DaemonSet", "/spec/template"),
    ("Job", "/spec/template"),
    ("CronJob", "/spec/jobTemplate/spec/template"),
];

/// Everything that is wrong with a file, one line each.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{}", .0.join("\n"))]
pub struct ManifestError(pub Vec<String>);

/// Manifests with sidecars.
#[derive(Clone, Debug)]
pub struct Manifests {
    /// YAML.
    pub text: String,
    /// What became of each workload, in the order of the file.
    pub said: Vec<Said>,
}

/// What became of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    /// `Deployment/web`
    pub object: String,
    /// Why it has no sidecar; none where it got one.
    pub skipped: Option<Skip>,
}

impl fmt::Display for Said {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.skipped {
            None => write!(f, "{} injected", self.object),
            Some(reason) => write!(f, "{} skipped: {reason}", self.object),
        }
    }
}

impl Manifests {
    /// Adds the sidecar to each workload of a text in YAML or JSON.
    ///
    /// # Errors
    /// When a document is not YAML, or a pod has an annotation that is wrong.
    pub fn inject(text: &str, mesh: &Mesh) -> Result<Self, ManifestError> {
        let mut pass = Pass {
            mesh,
            said: Vec::new(),
            faults: Vec::new(),
        };
        let mut written = String::with_capacity(text.len() * 2);
        for (line, document) in documents(text) {
            match pass.document(document, line) {
                Ok(changed) => written.push_str(changed.as_deref().unwrap_or(document)),
                Err(fault) => pass.faults.push(fault),
            }
        }
        match pass.faults.as_slice() {
            [] => Ok(Self {
                text: written,
                said: pass.said,
            }),
            _ => Err(ManifestError(pass.faults)),
        }
    }
}

struct Pass<'a> {
    mesh: &'a Mesh,
    said: Vec<Said>,
    faults: Vec<String>,
}

impl Pass<'_> {
    /// Gives the new text where something was added.
    fn document(&mut self, text: &str, line: u64) -> Result<Option<String>, String> {
        let mut object = read(text).map_err(|error| {
            let within = error.location().map_or(0, |location| location.line().saturating_sub(1));
            let error = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
            format!("line {}: not YAML: {error}", line + within)
        })?;
        if !self.visit(&mut object) {
            return Ok(None);
        }
        let written = write(text, &object).map_err(|error| format!("line {line}: cannot be written: {error}"))?;
        Ok(Some(written))
    }

    /// Returns whether anything was added.
    fn visit(&mut self, object: &mut Value) -> bool {
        let text = |path: &str| {
            object
                .pointer(path)
                .and_then(Value::as_str)
                .unwrap_or_default()
                .to_owned()
        };
        let (kind, namespace) = (text("/kind"), text("/metadata/namespace"));
        let name = match text("/metadata/name") {
            name if name.is_empty() => text("/metadata/generateName"),
            name => name,
        };
        if let Some(Value::Array(items)) = object.get_mut("items").filter(|_| kind.ends_with("List")) {
            return items.iter_mut().fold(false, |changed, item| self.visit(item) | changed);
        }
        let template = TEMPLATES.iter().find(|(known, _)| *known == kind);
        // Other groups have kinds of these names, too.
        let pod = template.and_then(|(_, path)| object.pointer_mut(path));
        let Some(pod) = pod.filter(|pod| pod.pointer("/spec/containers").is_some()) else {
            return false;
        };
        let object = format!("{kind}/{name}");
        let skipped = match inject(pod, &namespace, self.mesh) {
            Outcome::Injected(patch) => {
                patch.apply(pod);
                None
            }
            Outcome::Skipped(reason) => Some(reason),
            Outcome::Refused(fault) => {
                self.faults.push(format!("{object}: {fault}"));
                return false;
            }
        };
        self.said.push(Said { object, skipped });
        skipped.is_none()
    }
}

/// Each document with its first line's number. The mark before it belongs to it.
pub(super) fn documents(text: &str) -> Vec<(u64, &str)> {
    let is_mark = |line: &str| {
        let rest = line.strip_prefix("---");
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(char::is_whitespace))
    };
    let (mut documents, mut begin, mut begin_line, mut at) = (Vec::new(), 0, 1, 0);
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        if is_mark(line) && at > begin {
            documents.push((begin_line, &text[begin..at]));
            (begin, begin_line) = (at, number);
        }
        at += line.len();
    }
    documents.push((begin_line, &text[begin..]));
    documents
}

pub(super) fn read(document: &str) -> Result<Value, serde_saphyr::Error> {
    let options = options! {
        // `defaultMode: 0644`
        legacy_octal_numbers: true,
        with_snippet: false,
        // The list of all Deployments of a cluster is long.
        budget: budget! { max_nodes: 20_000_000, max_events: 50_000_000, max_depth: 200 },
    };
    serde_saphyr::from_str_with_options(document, options)
}

/// `helm template` says in a comment above a document where it is from.
fn write(document: &str, object: &Value) -> Result<String, serde_saphyr::ser::Error> {
    let has_mark = document.starts_with("---");
    let mut text = String::from(if has_mark { "---\n" } else { "" });
    let above = document.lines().skip(usize::from(has_mark));
    for comment in above.take_while(|line| line.starts_with('#')) {
        text.push_str(comment);
        text.push('\n');
    }
    let options = ser_options! { folded_wrap_chars: usize::MAX };
    text.push_str(&serde_saphyr::to_string_with_options(object, options)?);
    Ok(text)
}
