//! Reads objects from files, directories and standard input, and reports the errors of all files together.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mesh::{
    input::{self, FILE_SIZE, one_line},
    limits,
    rules::{IngressRole, ObjectKind, ObjectOwner},
    yaml::{YamlDocument, YamlError, YamlReader},
};
use mesh_migrate::SourceMesh;
use proto::admin::v1::ObjectName;
use serde_json::{Value, json};

use super::{NAMESPACE_DEFAULT, walk};
use crate::{
    failure::{CliError, CliExitCode, CliResult},
    render::join_items,
};

/// Reading stops after this many errors.
const ERRORS_MAX: usize = 100;

/// A configuration object and the file it was read from.
#[derive(Debug)]
pub(crate) struct ObjectFromFile {
    /// The path as given on the command line; `-` for standard input.
    file: Arc<str>,
    document: YamlDocument,
    /// Kind, namespace and name, available even if the object is invalid.
    pub(super) name: ObjectName,
    pub(super) owner: ObjectOwner,
    pub(super) ingress_role: IngressRole,
    /// Compact JSON. Empty if the object is skipped, or only its name is needed.
    pub(crate) body: String,
}

impl ObjectFromFile {
    /// Returns the file and line of the field at `path`.
    pub(crate) fn field_location(&self, path: &str) -> (String, usize) {
        (self.file.to_string(), self.document.line(path))
    }

    /// Whether the object is skipped because it belongs to another tool.
    pub(crate) fn is_skipped(&self) -> bool {
        matches!(self.owner, ObjectOwner::Other(_))
    }

    /// Parses the body as JSON.
    pub(crate) fn parse_body(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }
}

/// Reads the objects for one `apply` and checks its size limits. `namespace` is the default for objects without one; an
/// object in a different namespace is rejected.
pub(crate) fn read_source_objects(paths: &[PathBuf], namespace: Option<&str>) -> CliResult<Vec<ObjectFromFile>> {
    let (mut objects, mut bytes) = (0, 0);
    read_object_files(paths, namespace, |value| {
        let body = value.to_string();
        (objects, bytes) = (objects + 1, bytes + body.len());
        limits::check_apply_size(objects, bytes).map(|()| body)
    })
}

/// Parses generated objects, all of which belong to Isthmus, and checks the size limits of `apply`.
pub(super) fn parse_source_objects(name: &str, text: &str) -> CliResult<Vec<ObjectFromFile>> {
    let documents = YamlReader::default().parse_objects(text);
    let documents = documents.map_err(|error| CliError::usage(format_yaml_error(name, &error)))?;
    let sources = documents.into_iter().map(|document| {
        let value = document.value();
        ObjectFromFile {
            file: name.into(),
            document,
            name: extract_object_name(&value, false),
            owner: ObjectOwner::Isthmus,
            ingress_role: IngressRole::of(&value),
            body: value.to_string(),
        }
    });
    let sources: Vec<_> = sources.collect();
    let size = limits::check_apply_size(sources.len(), sources.iter().map(|source| source.body.len()).sum());
    size.map_err(|limit| CliError::usage(format!("{name}: {limit}")))?;
    Ok(sources)
}

/// Suggests `isthmus migrate` for an object that it converts.
pub(super) fn suggest_migration(source: &ObjectFromFile) -> Option<String> {
    let mesh = SourceMesh::detect(&source.document.value());
    let mesh = mesh.filter(|mesh| !matches!(mesh, SourceMesh::Istio | SourceMesh::Cilium))?;
    Some(format!("is written for {mesh}; convert it with `isthmus migrate`"))
}

/// Like `read_source_objects`, but drops the bodies, so the size limits of `apply` are not checked.
pub(super) fn read_object_names(paths: &[PathBuf], namespace: Option<&str>) -> CliResult<Vec<ObjectFromFile>> {
    read_object_files(paths, namespace, |_| Ok(String::new()))
}

fn read_object_files(
    paths: &[PathBuf],
    namespace: Option<&str>,
    mut body: impl FnMut(&Value) -> Result<String, limits::LimitError>,
) -> CliResult<Vec<ObjectFromFile>> {
    let (mut reader, mut sources, mut errors) = (YamlReader::default(), Vec::new(), Vec::new());
    let mut ingress_errors = Vec::new();
    'files: for path in walk::find_object_files(paths)? {
        let file: Arc<str> = one_line(&path.to_string_lossy()).into();
        let is_named = paths.contains(&path);
        let documents = match reader.parse_objects(&read_input_text(&path)?) {
            Ok(documents) => documents,
            Err(error) => {
                let is_fatal = error.is_limit || errors.len() >= ERRORS_MAX;
                errors.push(format_yaml_error(&file, &error));
                if is_fatal { break } else { continue }
            }
        };
        for document in documents {
            let mut value = document.value();
            let owner = detect_owning_tool(&value, &path, is_named);
            let mut source = ObjectFromFile {
                file: Arc::clone(&file),
                document,
                name: ObjectName::default(),
                owner,
                ingress_role: IngressRole::of(&value),
                body: String::new(),
            };
            let found = check_document(&source, &mut value, namespace);
            if found.is_empty() || source.ingress_role != IngressRole::IngressOnly || value["kind"] == "Gateway" {
                errors.extend(found);
            } else {
                source.owner = ObjectOwner::Other(format!("{} ({})", IngressRole::SKIPPED, found.join("; ")));
                ingress_errors.extend(found);
            }
            if !source.is_skipped() {
                match body(&value) {
                    Ok(body) => source.body = body,
                    Err(limit) => {
                        errors.push(format!("{file}:{}: {limit}", source.document.line("")));
                        break 'files;
                    }
                }
            }
            source.name = extract_object_name(&value, source.is_skipped());
            sources.push(source);
        }
    }
    if has_own_gateway(&sources) {
        errors.extend(ingress_errors);
    }
    if !errors.is_empty() {
        return Err(CliError::usage(errors.join("\n")));
    }
    if sources.iter().all(|one| one.is_skipped() && one.name.kind.is_empty()) {
        let paths = join_items(paths.iter().map(|path| path.display()), ", ");
        return Err(CliError::usage(format!("no objects in {paths}")));
    }
    Ok(sources)
}

/// Sets the default namespace of an object that is not skipped, and returns the errors that the registry cannot see.
fn check_document(source: &ObjectFromFile, value: &mut Value, namespace: Option<&str>) -> Vec<String> {
    if source.is_skipped() {
        return Vec::new();
    }
    let duplicate = source.document.check_unique_keys().err();
    let duplicate = duplicate.map(|error| format_yaml_error(&source.file, &error));
    let mismatch = namespace.and_then(|namespace| set_namespace(source, value, namespace));
    duplicate.into_iter().chain(mismatch).collect()
}

pub(super) fn has_own_gateway(sources: &[ObjectFromFile]) -> bool {
    sources
        .iter()
        .any(|source| source.ingress_role == IngressRole::OwnGateway)
}

/// Prefixes an error with its location: `rules.yaml:3: not YAML: …`.
pub(crate) fn format_yaml_error(file: &str, error: &YamlError) -> String {
    format!("{file}:{}: {error}", error.line)
}

/// Decides which tool a document belongs to. A directory may also hold Helm values, patches or tests, which are
/// skipped unless they resemble an object.
fn detect_owning_tool(value: &Value, path: &Path, is_named: bool) -> ObjectOwner {
    fn resembles_config_object(value: &Value) -> bool {
        let has_key = |key: &String| ["kind", "metadata", "spec", "items"].contains(&key.to_lowercase().as_str());
        match value {
            Value::Array(items) => items.iter().any(resembles_config_object),
            Value::Object(fields) => {
                fields.keys().any(has_key) || value["apiVersion"].as_str().is_some_and(|text| text.contains('/'))
            }
            _ => false,
        }
    }
    let stem = path.file_stem().unwrap_or_default();
    let is_kustomization = stem.eq_ignore_ascii_case("kustomization");
    let is_other_file = (value.is_object() || value.is_array()) && !is_named && !resembles_config_object(value);
    match ObjectOwner::classify(value) {
        ObjectOwner::Isthmus if is_kustomization && value["kind"].as_str().and_then(ObjectKind::find).is_none() => {
            ObjectOwner::Other("is skipped: it belongs to kustomize".to_owned())
        }
        ObjectOwner::Isthmus if is_other_file => {
            ObjectOwner::Other("is missing, so this document is skipped".to_owned())
        }
        owner => owner,
    }
}

fn extract_object_name(value: &Value, is_skipped: bool) -> ObjectName {
    let text = |path: &str| value.pointer(path).and_then(Value::as_str).unwrap_or_default();
    // Truncate to a length that exceeds any valid name, but is small enough to keep in memory for every object.
    let short = |text: &str| text.chars().take(300).collect::<String>();
    let group = text("/apiVersion").split('/').next().unwrap_or_default();
    let kind = ObjectKind::stored_name(group, text("/kind"));
    let namespace = match text("/metadata/namespace") {
        _ if kind == "Namespace" && !is_skipped => text("/metadata/name"),
        "" if has_namespace(kind) && !(is_skipped && text("/metadata/name").is_empty()) => NAMESPACE_DEFAULT,
        namespace => namespace,
    };
    ObjectName {
        namespace: short(namespace),
        name: short(text("/metadata/name")),
        kind: short(kind),
    }
}

fn has_namespace(kind: &str) -> bool {
    ObjectKind::find(kind).is_none_or(|kind| kind.has_namespace)
}

/// Sets the namespace if the object has none. Returns an error message if it has a different one.
fn set_namespace(source: &ObjectFromFile, value: &mut Value, namespace: &str) -> Option<String> {
    if !has_namespace(value["kind"].as_str().unwrap_or_default()) {
        return None;
    }
    let metadata = value.get_mut("metadata")?.as_object_mut()?;
    let own = metadata.entry("namespace").or_insert(Value::Null);
    if own.is_null() || own == "" {
        *own = json!(namespace);
    }
    let (file, line) = source.field_location("metadata.namespace");
    (own != namespace).then(|| format!("{file}:{line}: metadata.namespace: is {own}, but --namespace is {namespace}"))
}

/// Reads a file, or standard input for `-`.
pub(crate) fn read_input_text(path: &Path) -> CliResult<String> {
    let bytes = match path == Path::new("-") {
        true => input::read_stream(io::stdin().lock(), &FILE_SIZE),
        false => File::open(path).and_then(|file| input::read_stream(file, &FILE_SIZE)),
    };
    bytes.map(input::decode_text).map_err(|error| {
        let exit = match error.kind() {
            io::ErrorKind::FileTooLarge => CliExitCode::Usage,
            _ => CliExitCode::Failed,
        };
        CliError::new(exit, error).context(format!("cannot read {}", one_line(&path.to_string_lossy())))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const POLICY: &str = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: none}\n";

    #[test]
    fn files_of_other_tools_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let other =
            "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: a, namespace: other, labels: {a: b, a: c}}";
        for (file, text) in [
            ("a.yaml", POLICY),
            ("deployment.yaml", other),
            ("kustomization.yaml", "kind: Kustomization\nresources: [a.yaml]"),
            ("patch.yaml", "- {op: remove, path: /spec}"),
            ("values.yaml", "replicas: 3"),
            ("z.yaml", "metadata: {name: no-kind}"),
        ] {
            fs::write(dir.path().join(file), text).unwrap();
        }
        let sources = read_source_objects(&[dir.path().to_owned()], Some("shop")).unwrap();
        let skipped: Vec<_> = sources.iter().map(ObjectFromFile::is_skipped).collect();
        assert_eq!(skipped, [false, true, true, true, true, false]);
        let named = read_source_objects(&[dir.path().join("values.yaml")], None).unwrap();
        assert!(!named[0].is_skipped());
    }

    #[test]
    fn utf16_file_with_crlf_parses_like_utf8() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let body = |bytes: Vec<u8>| {
            fs::write(file.path(), bytes).unwrap();
            read_source_objects(&[file.path().to_owned()], None)
                .unwrap()
                .remove(0)
                .body
        };
        let windows = format!("\u{feff}{}", POLICY.replace('\n', "\r\n"));
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(body(utf16), body(POLICY.into()));
    }

    #[test]
    fn input_that_cannot_be_applied_is_rejected_with_its_cause() {
        let endless = read_source_objects(&["/dev/zero".into()], None).unwrap_err();
        assert!(endless.to_string().contains("`file-size`"), "{endless}");
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, cause) in [
            (
                "{\"kind\":\"Tenant\"}".repeat(limits::APPLY_OBJECTS_MAX + 1),
                "`objects-per-apply`",
            ),
            (
                format!("{POLICY}spec: {{action: DENY, action: ALLOW}}"),
                ":4: not YAML: duplicated key",
            ),
        ] {
            fs::write(file.path(), text).unwrap();
            let failure = read_source_objects(&[file.path().to_owned()], None).unwrap_err();
            assert!(failure.to_string().contains(cause), "{failure}");
        }
    }

    #[test]
    fn namespace_flag_is_default_and_rejects_mismatch() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("all.yaml");
        let object = |kind: &str, metadata: &str| format!("kind: {kind}\nmetadata: {metadata}\n---\n");
        fs::write(
            &file,
            object("VirtualService", "{name: pay}") + &object("Tenant", "{name: acme}"),
        )
        .unwrap();
        let sources = read_source_objects(std::slice::from_ref(&file), Some("shop")).unwrap();
        let namespaces: Vec<_> = sources.iter().map(|source| source.name.namespace.as_str()).collect();
        assert_eq!(namespaces, ["shop", ""]);
        fs::write(&file, object("VirtualService", "\n  name: pay\n  namespace: prod")).unwrap();
        let failure = read_source_objects(std::slice::from_ref(&file), Some("shop")).unwrap_err();
        assert!(
            failure
                .to_string()
                .contains("all.yaml:4: metadata.namespace: is \"prod\""),
            "{failure}"
        );
    }
}
