//! App Mesh's resources, whichever of the three formats they are in, and the references between them.
//! Deterministic, no I/O.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{
    cloud_formation::{TYPE_PREFIX, UNRESOLVED_KEY},
    detect::{APP_MESH_KINDS, SourceMesh},
    input::Input,
    output::Output,
    source::{Field, Source},
};

pub(super) struct MeshResource<'a> {
    /// The position in [`MeshResources::all`].
    pub(super) index: usize,
    /// As the API spells it, such as `virtualNode`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    /// The name in the API, which a CRD can set apart from its own.
    pub(super) aws_name: String,
    pub(super) namespace: &'a str,
    /// The map with the `spec` and, except in a CRD, the names.
    pub(super) body: Field<'a>,
    pub(super) spec: Field<'a>,
}

impl MeshResource<'_> {
    pub(super) fn mesh_name(&self) -> Option<&str> {
        let fields = [
            self.body.get("meshName"),
            self.spec.get("meshName"),
            self.spec.get("meshRef").get("name"),
        ];
        fields.iter().find_map(|it| it.peek().as_str())
    }

    pub(super) fn is_crd(&self) -> bool {
        !self.body.source.group().is_empty()
    }
}

pub(super) struct MeshResources<'a> {
    pub(super) all: Vec<MeshResource<'a>>,
    /// The Namespace objects, by name.
    pub(super) namespaces: BTreeMap<&'a str, &'a Value>,
}

fn find_kind(name: &str) -> Option<&'static str> {
    APP_MESH_KINDS.into_iter().find(|kind| kind.eq_ignore_ascii_case(name))
}

impl<'a> MeshResources<'a> {
    pub(super) fn read(input: &Input<'a>, output: &mut Output) -> Self {
        let (mut all, mut seen) = (Vec::new(), BTreeMap::new());
        let mut sources = input.of_mesh(SourceMesh::AppMesh);
        for function in sources
            .iter()
            .flat_map(|it| find_unresolved(it.root().get("Resources")))
            .collect::<Vec<_>>()
        {
            output.withhold(&function, function.peek()[UNRESOLVED_KEY].as_str().unwrap_or_default());
            // Other errors would only follow from this one.
            sources.drain(..).for_each(|source| source.root().ignore());
        }
        for (kind, name, body) in sources.into_iter().flat_map(list_resources) {
            let (spec, namespace) = (body.get("spec"), body.source.namespace());
            body.ignore_keys(&["meshName", "meshOwner", "tags", "clientToken", "metadata", "status"]);
            spec.ignore_keys(&["meshName", "meshRef", "meshOwner"]);
            let parents = ["virtualRouterName", "virtualGatewayName"].map(|key| body.get(key).text());
            if let Some(earlier) = seen.insert((kind, namespace, name.clone(), parents), spec.peek()) {
                if earlier != spec.raw() {
                    output.withhold(
                        &spec,
                        format!("{name} is defined twice with different specs; remove one"),
                    );
                }
                continue;
            }
            let aws_name = spec.get("awsName").text().unwrap_or(&name).to_owned();
            let index = all.len();
            all.push(MeshResource {
                index,
                kind,
                name,
                aws_name,
                namespace,
                body,
                spec,
            });
        }
        let namespaces = input.of_kind("", "Namespace").into_iter();
        let namespaces = namespaces.map(|it| (it.name(), it.root().peek())).collect();
        Self { all, namespaces }
    }

    pub(super) fn of_kind(&self, kind: &str) -> Vec<&MeshResource<'a>> {
        self.all.iter().filter(|it| it.kind == kind).collect()
    }

    /// Follows the reference in `parent`: `virtualNodeRef`, `virtualNodeName`, `virtualNodeARN` or `virtualNode`, and
    /// likewise for other kinds.
    pub(super) fn follow(&self, parent: &Field<'_>, kind: &str) -> Option<&MeshResource<'a>> {
        let mut fields = ["Ref", "Name", "ARN", ""].into_iter();
        match fields.find_map(|suffix| parent.get(&format!("{kind}{suffix}")).present()) {
            Some(reference) => self.find(&reference, kind),
            None => parent.fail(format!("names no {kind}")),
        }
    }

    pub(super) fn find(&self, reference: &Field<'_>, kind: &str) -> Option<&MeshResource<'a>> {
        let (own, candidates) = (reference.source.namespace(), self.of_kind(kind));
        let find = |name: &str, namespace: &str| {
            candidates
                .iter()
                .copied()
                .find(|it| it.name == name && it.namespace == namespace)
        };
        let (name, found) = if reference.peek().is_object() {
            let name = reference.get("name").required().text()?;
            (name, find(name, reference.namespace()))
        } else {
            let name = reference.text()?.rsplit('/').next()?;
            let found = find(name, own).or_else(|| candidates.iter().copied().find(|it| it.aws_name == name));
            // The controller's versions join a name and its namespace in different ways.
            let mut joints = name.match_indices(['.', '_', '-']);
            (
                name,
                found.or_else(|| joints.find_map(|(at, _)| find(&name[..at], &name[at + 1..]))),
            )
        };
        found.or_else(|| reference.fail(format!("the {kind} {name} is not in the input; add it")))
    }
}

/// The functions of a template that have no value.
fn find_unresolved(field: Field<'_>) -> Vec<Field<'_>> {
    match field.peek() {
        Value::Object(fields) if fields.contains_key(UNRESOLVED_KEY) => vec![field],
        Value::Object(_) => field
            .entries()
            .into_iter()
            .flat_map(|(_, it)| find_unresolved(it))
            .collect(),
        Value::Array(_) => field.items().into_iter().flat_map(find_unresolved).collect(),
        _ => Vec::new(),
    }
}

/// The kind, name and body of each resource in a document.
fn list_resources(source: &Source) -> Vec<(&'static str, String, Field<'_>)> {
    let root = source.root();
    if !source.group().is_empty() {
        let kind = find_kind(source.kind()).or_else(|| root.fail("is not a known kind"));
        return Vec::from_iter(kind.map(|kind| (kind, source.name().to_owned(), root)));
    }
    if root.get("Resources").is_some() {
        return list_template_resources(&root);
    }
    // `describe-*` wraps the resource in its kind.
    let body = APP_MESH_KINDS
        .into_iter()
        .find_map(|kind| root.get(kind).present())
        .unwrap_or(root);
    let named = APP_MESH_KINDS
        .into_iter()
        .find_map(|kind| Some((kind, body.get(&format!("{kind}Name")).text()?)));
    let named = named.or_else(|| {
        body.fail("has no name, such as virtualNodeName or routeName; add the names that `aws appmesh` was given")
    });
    Vec::from_iter(named.map(|(kind, name)| (kind, name.to_owned(), body)))
}

fn list_template_resources<'a>(root: &Field<'a>) -> Vec<(&'static str, String, Field<'a>)> {
    for (key, section) in root.entries() {
        if key != "Resources" {
            section.ignore();
        }
    }
    root.get("Parameters")
        .note_if_nonzero("have their defaults, unless --parameter gives what the stack was deployed with");
    let mut resources = Vec::new();
    for (id, resource) in root.get("Resources").entries() {
        let kind = resource.peek()["Type"]
            .as_str()
            .and_then(|name| find_kind(name.strip_prefix(TYPE_PREFIX)?));
        let Some(kind) = kind else {
            resource.ignore();
            continue;
        };
        resource.ignore_keys(&[
            "Type",
            "Condition",
            "DependsOn",
            "Metadata",
            "DeletionPolicy",
            "UpdateReplacePolicy",
        ]);
        let body = resource.get("Properties");
        // References to a generated name were left in this form.
        let generated = || format!("${{{id}.{}{}Name}}", kind[..1].to_uppercase(), &kind[1..]);
        let name = body
            .get(&format!("{kind}Name"))
            .text()
            .map_or_else(generated, str::to_owned);
        resources.push((kind, name, body));
    }
    resources
}

/// Reads `{unit, value}`.
pub(super) fn read_duration(field: &Field<'_>) -> Option<String> {
    let value = field.present()?.get("value").required().integer()?;
    match field.get("unit").required().text()? {
        unit @ ("s" | "ms") => Some(format!("{value}{unit}")),
        _ => field.fail("has a unit other than s and ms"),
    }
}

/// Reads the `perRequest` of a `timeout`.
pub(super) fn read_timeout(field: &Field<'_>) -> String {
    field
        .get("idle")
        .note_if_present("is left out: a route has no idle timeout");
    read_duration(&field.get("perRequest")).unwrap_or_else(|| "15s".to_owned())
}

/// Makes a DNS label of a resource's name.
pub(super) fn to_label(name: &str) -> String {
    let words = name
        .split(|it: char| !it.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-").to_lowercase()
}
