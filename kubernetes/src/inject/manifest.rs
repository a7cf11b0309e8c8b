//! Sidecar injection into manifest files. Documents without a workload are preserved byte for byte; the others keep
//! their meaning as `kubectl` reads them.

use std::fmt;

use mesh::{
    input::{BOM, one_line},
    yaml::{YamlDocument, YamlPart, YamlReader, write_document},
};
use serde_json::Value;
use thiserror::Error;

use super::{InjectionConfig, InjectionOutcome, SkipReason, inject_sidecar};

/// JSON pointer to the pod or pod template for each workload kind.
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

/// All errors in a manifest file, one per line.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{}", .0.join("\n"))]
pub struct ManifestError(pub Vec<String>);

#[derive(Clone, Debug)]
pub struct InjectedManifests {
    /// The resulting YAML.
    pub text: String,
    /// The result for each workload, in file order.
    pub said: Vec<WorkloadInjectionResult>,
}

/// Whether one workload was injected or skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadInjectionResult {
    /// Kind and name, such as `Deployment/web`.
    pub object: String,
    /// Why it was skipped; `None` if it was injected.
    pub skipped: Option<SkipReason>,
}

impl fmt::Display for WorkloadInjectionResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.skipped {
            None => write!(f, "{} injected", self.object),
            Some(reason) => write!(f, "{} skipped: {reason}", self.object),
        }
    }
}

impl InjectedManifests {
    /// Adds the sidecar to each workload in YAML or JSON text. Fails on invalid YAML or an invalid annotation.
    pub fn inject(text: &str, mesh: &InjectionConfig) -> Result<Self, ManifestError> {
        let mut pass = ManifestInjector {
            mesh,
            results: Vec::new(),
            errors: Vec::new(),
        };
        // Everything is parsed before anything is expanded, so that input over a limit is rejected early.
        let (mut parts, mut unreadable) = (Vec::new(), None);
        for part in YamlReader::default().parse_parts(text) {
            match part {
                Ok(part) => parts.push(part),
                Err(error) => {
                    if error.is_limit {
                        parts.clear();
                    }
                    unreadable = Some(format!("line {}: {error}", error.line));
                    break;
                }
            }
        }
        let mut written = String::new();
        for part in &parts {
            match pass.inject_yaml_document(part) {
                Ok(changed) => written.push_str(changed.as_deref().unwrap_or(part.text)),
                Err(error) => pass.errors.push(format!("a document cannot be written: {error}")),
            }
        }
        pass.errors.extend(unreadable);
        match pass.errors.as_slice() {
            [] => Ok(Self {
                text: written,
                said: pass.results,
            }),
            _ => Err(ManifestError(pass.errors)),
        }
    }
}

struct ManifestInjector<'a> {
    mesh: &'a InjectionConfig,
    results: Vec<WorkloadInjectionResult>,
    errors: Vec<String>,
}

impl ManifestInjector<'_> {
    /// Returns the rewritten text, or `None` if the original can be kept.
    fn inject_yaml_document(&mut self, part: &YamlPart<'_>) -> Result<Option<String>, serde_saphyr::ser::Error> {
        let mut objects: Vec<_> = part.documents.iter().map(YamlDocument::value).collect();
        let is_changed = self.inject_all(&mut objects);
        // Re-serialize text that kubectl cannot read in a YAML stream: consecutive JSON objects, or a `---` separator
        // after a byte order mark or a bare CR.
        let is_portable =
            objects.len() <= 1 && !part.text.contains(BOM) && !part.text.replace("\r\n", "").contains('\r');
        (is_changed || !is_portable)
            .then(|| render_documents(part.text, &objects))
            .transpose()
    }

    /// Injects sidecars into the objects. Returns whether any of them changed.
    fn inject_all(&mut self, objects: &mut [Value]) -> bool {
        objects
            .iter_mut()
            .fold(false, |changed, object| self.inject_object(object) | changed)
    }

    /// Injects the sidecar into one object. Returns whether it changed.
    fn inject_object(&mut self, object: &mut Value) -> bool {
        let text = |path: &str| object.pointer(path).and_then(Value::as_str).unwrap_or("").to_owned();
        let (kind, namespace) = (text("/kind"), text("/metadata/namespace"));
        let name = match text("/metadata/name") {
            name if name.is_empty() => text("/metadata/generateName"),
            name => name,
        };
        if let Some(Value::Array(items)) = object.get_mut("items").filter(|_| kind.ends_with("List")) {
            return self.inject_all(items);
        }
        let template = TEMPLATES.iter().find(|(known, _)| *known == kind);
        // Require a pod spec too, since other API groups have kinds with the same names.
        let pod = template.and_then(|(_, path)| object.pointer_mut(path));
        let Some(pod) = pod.filter(|pod| pod.pointer("/spec/containers").is_some()) else {
            return false;
        };
        let object = format!("{kind}/{name}");
        let skipped = match inject_sidecar(pod, &namespace, self.mesh) {
            InjectionOutcome::Injected(patch) => {
                patch.apply(pod);
                None
            }
            InjectionOutcome::Skipped(reason) => Some(reason),
            InjectionOutcome::Refused(error) => {
                self.errors.push(one_line(&format!("{object}: {error}")));
                return false;
            }
        };
        self.results.push(WorkloadInjectionResult { object, skipped });
        skipped.is_none()
    }
}

/// Serializes objects, keeping the leading comments in which `helm template` names the source file.
fn render_documents(written: &str, objects: &[Value]) -> Result<String, serde_saphyr::ser::Error> {
    let written = written.trim_start_matches(BOM);
    let has_mark = written.starts_with("---");
    let mut text = String::from(if has_mark { "---\n" } else { "" });
    let above = written.split(['\n', '\r']).filter(|line| !line.is_empty());
    let above = above.skip(usize::from(has_mark));
    for comment in above.take_while(|line| line.starts_with('#')) {
        text.push_str(&one_line(comment));
        text.push('\n');
    }
    for (at, object) in objects.iter().enumerate() {
        text.push_str(if at > 0 { "---\n" } else { "" });
        text += &write_document(object, true)?;
    }
    Ok(text)
}
