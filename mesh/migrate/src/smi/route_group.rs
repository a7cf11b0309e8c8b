//! Reads HTTPRouteGroups and TCPRoutes. Deterministic, no I/O.

use serde_json::{Map, Value, json};

use super::{SPECS_GROUP, find_spec};
use crate::{
    input::Input,
    output::non_empty,
    pattern::{PolicyPattern, is_policy_literal},
    source::{Field, Source},
};

/// One item of an HTTPRouteGroup.
pub(super) struct GroupMatch<'a> {
    pub(super) name: &'a str,
    path: Field<'a>,
    /// `None` for all methods.
    methods: Option<Vec<&'a str>>,
    headers: Vec<(&'a str, Field<'a>)>,
}

pub(super) fn find_route<'a>(input: &Input<'a>, reference: &Field<'_>, kind: &str) -> Option<&'a Source> {
    let name = reference.get("name").required().text()?;
    let route = input.find(SPECS_GROUP, kind, reference.source.namespace(), name);
    route.or_else(|| reference.fail(format!("{kind} {name} is not in the input; add it")))
}

/// Returns the matches that have no error.
pub(super) fn read_matches(group: &Source) -> Vec<GroupMatch<'_>> {
    find_spec(group).get("matches").read_items(GroupMatch::read)
}

/// Returns `None` for all ports, and no port after an error.
pub(super) fn read_ports(route: &Source) -> Option<Vec<u16>> {
    let spec = find_spec(route);
    spec.get("matches").get("name").ignore();
    let ports = spec
        .get("matches")
        .get("ports")
        .read_items(|port| port.required().port());
    if spec.is_clean() {
        non_empty(ports)
    } else {
        Some(Vec::new())
    }
}

impl<'a> GroupMatch<'a> {
    fn read(item: &Field<'a>) -> Option<Self> {
        let (path, headers) = (item.get("pathRegex"), item.get("headers"));
        let maps = if headers.peek().is_array() {
            headers.items()
        } else {
            vec![headers]
        };
        let headers: Vec<_> = maps.iter().flat_map(Field::entries).collect();
        for (_, value) in &headers {
            value.required().text();
        }
        if path
            .text()
            .is_some_and(|regex| !regex.ends_with(".*") && !regex.ends_with('$'))
        {
            path.note("must match the whole path, as in OSM; append .* if it is a prefix, as in the SMI standard");
        }
        let methods = non_empty(item.get("methods").texts()).filter(|methods| !methods.contains(&"*"));
        if methods.iter().flatten().any(|method| !is_policy_literal(method)) {
            item.get("methods").error("is not a list of HTTP methods");
        }
        let name = item.get("name").text().unwrap_or_default();
        item.is_clean().then_some(Self {
            name,
            path,
            methods,
            headers,
        })
    }

    /// The `match` of a VirtualService rule.
    pub(super) fn to_route_match(&self) -> Value {
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| (name.to_lowercase(), json!({"regex": value.text()})));
        let headers = non_empty(headers.collect()).map(Map::<String, Value>::from_iter);
        let method = self.methods.as_ref().map(|methods| json!({"regex": methods.join("|")}));
        json!({"uri": {"regex": self.path.nonempty_text().unwrap_or(".*")}, "method": method, "headers": headers})
    }

    /// A policy rule without `from`. It always has paths, so that it matches no opaque connection.
    pub(super) fn to_policy_rule(&self, input: &Input<'_>) -> Option<Value> {
        let paths = match self.path.nonempty_text() {
            Some(_) => PolicyPattern::read(input, &self.path, PolicyPattern::from_path_regex)?,
            None => vec!["*".to_owned()],
        };
        let mut when = Vec::new();
        for (name, value) in &self.headers {
            let values = PolicyPattern::read(input, value, PolicyPattern::from_regex)?;
            when.push(json!({"key": format!("request.headers[{name}]"), "values": values}));
        }
        Some(json!({"to": [{"operation": {"paths": paths, "methods": self.methods}}], "when": when}))
    }
}
