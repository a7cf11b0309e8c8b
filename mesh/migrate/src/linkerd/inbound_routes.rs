//! Routes on a Server. Linkerd authorizes a request by the one route that matches best, whereas any rule of a policy
//! can allow it. So a rule excludes whatever another route could take. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::clients::read_kind;
use crate::{
    detect::SourceMesh,
    input::Input,
    pattern::{PolicyPattern, is_policy_literal},
    source::{Field, Source},
};

pub(super) struct InboundRoute<'a> {
    pub(super) source: &'a Source,
    pub(super) servers: Vec<&'a str>,
    pub(super) matches: Vec<InboundMatch<'a>>,
}

#[derive(Clone, Copy, PartialEq)]
enum PathKind {
    Exact,
    Prefix,
    Regex,
}

pub(super) struct InboundMatch<'a> {
    field: Field<'a>,
    kind: PathKind,
    /// What all matching paths begin with.
    stem: String,
    /// Policy paths that match nothing but matching paths. Empty if the match has no equivalent.
    paths: Vec<String>,
    method: Option<&'a str>,
    headers: Vec<Value>,
}

impl<'a> InboundRoute<'a> {
    pub(super) fn read(input: &Input<'_>, source: &'a Source) -> Self {
        source.attribute_to(SourceMesh::Linkerd);
        let (spec, mut servers, mut matches) = (source.spec(), Vec::new(), Vec::new());
        for parent in spec.get("parentRefs").items() {
            let is_local = parent.namespace() == source.namespace();
            if read_kind(&parent) != "Server" || !is_local {
                parent.error("is not a Server of this namespace; move it to a route of its own");
            }
            servers.push(parent.get("name").required().text().unwrap_or_default());
        }
        for rule in items_or_default(&spec.get("rules")) {
            rule.get("name").ignore();
            for item in items_or_default(&rule.get("matches")) {
                let problem = "is not converted: a policy can test a method, and a path or header for a literal, a prefix or a suffix";
                matches.extend(InboundMatch::read(input, &item).or_else(|| item.fail(problem)));
            }
        }
        if !spec.is_clean() {
            spec.note(
                "could take any request, so it allows nothing, and other routes allow only clients that it also names",
            );
            matches = vec![InboundMatch {
                paths: Vec::new(),
                ..InboundMatch::new(&spec, PathKind::Regex, "")
            }];
        }
        Self {
            source,
            servers,
            matches,
        }
    }
}

/// A missing list stands for one item with defaults.
pub(super) fn items_or_default<'a>(list: &Field<'a>) -> Vec<Field<'a>> {
    if !list.is_some() {
        return vec![list.clone()];
    }
    let items = list.items();
    if items.is_empty() {
        list.error("is empty; leave it out to match everything");
    }
    items
}

impl<'a> InboundMatch<'a> {
    fn new(field: &Field<'a>, kind: PathKind, stem: &str) -> Self {
        let mut this = Self {
            field: field.clone(),
            kind,
            stem: stem.to_owned(),
            paths: Vec::new(),
            method: None,
            headers: Vec::new(),
        };
        this.paths = this.covering_paths();
        this
    }

    fn read(input: &Input<'_>, field: &Field<'a>) -> Option<Self> {
        let mut this = match field.source.kind() {
            "GRPCRoute" => Self::read_grpc(field)?,
            _ => Self::read_http(input, field)?,
        };
        for header in field.get("headers").items() {
            let (name, value) = (header.get("name").text()?, header.get("value"));
            let values = match header.get("type").text().unwrap_or("Exact") {
                "Exact" => vec![value.text().filter(|text| is_policy_literal(text))?.to_owned()],
                "RegularExpression" => PolicyPattern::read(input, &value, PolicyPattern::from_regex)?,
                _ => return None,
            };
            this.headers
                .push(json!({"key": format!("request.headers[{name}]"), "values": values}));
        }
        (!this.stem.contains('*') && this.method.is_none_or(is_policy_literal)).then_some(this)
    }

    fn read_http(input: &Input<'_>, field: &Field<'a>) -> Option<Self> {
        let value = field.get("path").get("value");
        let text = value.text().unwrap_or("/");
        let path = match field.get("path").get("type").text().unwrap_or("PathPrefix") {
            "Exact" => Self::new(field, PathKind::Exact, text),
            "PathPrefix" => Self::new(field, PathKind::Prefix, text.trim_end_matches('/')),
            "RegularExpression" => {
                let paths = PolicyPattern::read(input, &value, PolicyPattern::from_path_regex)?;
                // Values from --regex do not tell what else the expression matches.
                let pattern = PolicyPattern::from_path_regex(text)
                    .map(|pattern| pattern.text)
                    .unwrap_or_default();
                let stem = pattern.split(['.', '*', '{']).next()?;
                Self {
                    paths,
                    ..Self::new(field, PathKind::Regex, stem)
                }
            }
            _ => return None,
        };
        Some(Self {
            method: field.get("method").text(),
            ..path
        })
    }

    fn read_grpc(field: &Field<'a>) -> Option<Self> {
        let [kind, service, method] = ["type", "service", "method"].map(|key| field.get("method").get(key).text());
        let path = match (kind.unwrap_or("Exact"), service, method) {
            // Linkerd ignores further segments.
            ("Exact", Some(service), Some(method)) => {
                Self::new(field, PathKind::Prefix, &format!("/{service}/{method}"))
            }
            ("Exact", Some(service), None) => Self::new(field, PathKind::Prefix, &format!("/{service}")),
            ("Exact", None, None) => Self::new(field, PathKind::Prefix, ""),
            _ => return None,
        };
        Some(Self {
            method: Some("POST"),
            ..path
        })
    }

    /// Policy paths that match at least all matching paths.
    fn covering_paths(&self) -> Vec<String> {
        let stem = &self.stem;
        match self.kind {
            PathKind::Exact => vec![stem.clone()],
            PathKind::Prefix if !stem.is_empty() => vec![stem.clone(), format!("{stem}/*")],
            PathKind::Prefix | PathKind::Regex => vec![format!("{stem}*")],
        }
    }

    fn may_overlap(&self, other: &Self) -> bool {
        let covers = |one: &Self, other: &Self| one.kind != PathKind::Exact && other.stem.starts_with(&one.stem);
        (self.stem == other.stem || covers(self, other) || covers(other, self))
            && self.method.zip(other.method).is_none_or(|(one, other)| one == other)
    }

    /// Whether this match wins a request that both match in every version of Linkerd. Some prefer an exact path, and
    /// others compare only the matched lengths.
    fn outranks(&self, other: &Self) -> bool {
        let is_plain = |one: &Self| one.method.is_none() && one.headers.is_empty();
        let is_as_long = self.kind == PathKind::Exact
            || (self.kind == PathKind::Prefix && other.kind == PathKind::Prefix && self.stem == other.stem);
        // The empty stem stands for `/`.
        let is_longer = other.kind == PathKind::Prefix && self.stem.len() > other.stem.len().max(1);
        is_longer || (is_as_long && is_plain(other) && !is_plain(self))
    }

    /// The policy rule for `client`, without the requests that one of `others` could take.
    pub(super) fn to_rule(&self, client: &Value, port: u16, mut others: Vec<&Self>) -> Value {
        others.retain(|other| self.may_overlap(other) && !self.outranks(other));
        for other in &others {
            if !other.outranks(self) || other.kind == PathKind::Regex || !other.headers.is_empty() {
                let (name, paths) = (other.field.source.name(), other.covering_paths().join(", "));
                self.field.note(format!(
                    "does not allow {paths}, where the route {name} may apply instead"
                ));
            }
        }
        let operation = |method: Option<&str>| {
            let rivals = others
                .iter()
                .filter(|other| other.method.is_none() || other.method == method);
            let excluded: BTreeSet<String> = rivals.flat_map(|other| other.covering_paths()).collect();
            let (ports, methods) = ([port.to_string()], method.map(|method| [method]));
            json!({"operation": {"ports": ports, "methods": methods, "paths": self.paths, "notPaths": excluded}})
        };
        let mut to = vec![operation(self.method)];
        if self.method.is_none() {
            let methods: BTreeSet<&str> = others.iter().filter_map(|other| other.method).collect();
            to[0]["operation"]["notMethods"] = json!(methods);
            to.extend(methods.into_iter().map(Some).map(operation));
        }
        json!({"from": [{"source": client}], "to": to, "when": self.headers})
    }
}
