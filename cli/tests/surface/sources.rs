//! Reads a release's source tree for its published schemas, and for the paths and kinds to probe on its binary.

use std::{fs, path::Path};

use serde_json::Value;

use crate::PublicInterfaceItems;

/// The text of all files with this extension below `directory`.
fn read_files(directory: &Path, extension: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(read_files(&path, extension));
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(fs::read_to_string(path).unwrap());
        }
    }
    found
}

/// Lists gRPC methods, such as `/isthmus.admin.v1.Admin/GetStatus`.
pub(crate) fn list_grpc_methods(source: &Path) -> PublicInterfaceItems {
    let mut methods = PublicInterfaceItems::new();
    for text in read_files(&source.join("proto/isthmus"), "proto") {
        let (mut package, mut service) = ("", "");
        for line in text.lines() {
            let mut words = line.trim().split([' ', '(', ';']);
            match (words.next(), words.next()) {
                (Some("package"), Some(name)) => package = name,
                (Some("service"), Some(name)) => service = name,
                (Some("rpc"), Some(name)) => {
                    methods.insert(format!("/{package}.{service}/{name}"));
                }
                _ => {}
            }
        }
    }
    methods
}

/// Lists admin API fields, such as `Drill.percent`. They are also JSON fields, even if the scenario leaves them empty.
pub(crate) fn list_admin_fields(source: &Path) -> PublicInterfaceItems {
    let mut fields = PublicInterfaceItems::new();
    for text in read_files(&source.join("proto/isthmus/admin"), "proto") {
        let mut message = "";
        for line in text.lines().filter_map(|line| line.split("//").next()) {
            if let Some(rest) = line.strip_prefix("message ") {
                message = rest.split(' ').next().unwrap();
            } else if let Some((declaration, _)) = line.split_once(" = ").filter(|_| !message.is_empty()) {
                fields.insert(format!("{message}.{}", declaration.rsplit(' ').next().unwrap()));
            }
        }
    }
    fields
}

/// Lists each top-level message and enum on one line, with its package and without comments.
pub(crate) fn list_protobuf_shapes(source: &Path) -> PublicInterfaceItems {
    let mut shapes = PublicInterfaceItems::new();
    for text in read_files(&source.join("proto/isthmus"), "proto") {
        let package = text.lines().find_map(|line| line.strip_prefix("package ")).unwrap();
        let mut words = Vec::new();
        for line in text.lines().filter_map(|line| line.split("//").next()) {
            if words.is_empty() && !line.starts_with("message ") && !line.starts_with("enum ") {
                continue;
            }
            words.extend(line.split_whitespace());
            if !line.starts_with(' ') && line.trim_end().ends_with('}') {
                let shape = std::mem::take(&mut words).join(" ").replace(" [deprecated = true]", "");
                shapes.insert(format!("{package} {shape}"));
            }
        }
    }
    shapes
}

/// Lists Helm values, such as `image.tag`; none for a release without a chart.
pub(crate) fn list_helm_values(source: &Path) -> PublicInterfaceItems {
    fn collect_schema_keys(prefix: &str, schema: &Value, values: &mut PublicInterfaceItems) {
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            values.insert(format!("{prefix}{name}"));
            collect_schema_keys(&format!("{prefix}{name}."), inner, values);
        }
    }
    let mut values = PublicInterfaceItems::new();
    if let Ok(text) = fs::read_to_string(source.join("deploy/helm/isthmus/values.schema.json")) {
        collect_schema_keys("", &serde_json::from_str(&text).unwrap(), &mut values);
    }
    values
}

/// Strings that may be paths of HTTP routes.
pub(crate) fn list_route_paths(source: &Path) -> PublicInterfaceItems {
    let mut paths = PublicInterfaceItems::new();
    for package in ["mesh", "registry", "eastwest-gateway", "proxy"] {
        for text in read_files(&source.join(package).join("src"), "rs") {
            let arguments = text.split(".route(").skip(1).map(str::trim_start);
            let literals = arguments.filter_map(|rest| rest.strip_prefix("\"/")?.split('"').next());
            paths.extend(literals.map(|path| format!("/{path}")));
        }
    }
    paths
}

/// Words that may name kinds of objects; none for a release without objects.
pub(crate) fn list_object_kinds(source: &Path) -> PublicInterfaceItems {
    // Earlier releases keep the list of kinds at the second path.
    let paths = ["mesh/core/src/rules/parse/kinds.rs", "mesh/src/rules/kinds.rs"];
    let text = paths.iter().find_map(|path| fs::read_to_string(source.join(path)).ok());
    let text = text.unwrap_or_default();
    // The first two string literals of each call are the kind and its short name.
    let calls = text.split("kind(\"").skip(1);
    calls
        .flat_map(|rest| rest.split('"').step_by(2).take(2))
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}
