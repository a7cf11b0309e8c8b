//! Turns permissions, of which the first match decides, into policy rules, which have no order. What a policy cannot
//! express makes an allow match less and a deny match more. Deterministic, no I/O.

use serde_json::{Value, json};

use crate::{
    input::peek_items,
    pattern::{PolicyPattern, is_policy_literal},
    source::Field,
};

/// Rules for one source. Each earlier permission multiplies them by its number of conditions.
pub(super) const RULES_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Allow,
    Deny,
}

impl Action {
    pub(super) fn read(field: &Field<'_>) -> Self {
        match field.required().text() {
            Some("allow") => Self::Allow,
            Some("deny") | None => Self::Deny,
            Some(_) => {
                field.error("is not allow or deny, so it denies");
                Self::Deny
            }
        }
    }
}

/// A test of `ports`, `hosts`, `paths`, `methods`, or a key of a policy's `when`.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Condition {
    key: String,
    values: Vec<String>,
    is_negated: bool,
}

impl Condition {
    pub(super) fn new(key: &str, values: &[&str]) -> Self {
        Self {
            key: key.to_owned(),
            values: values.iter().copied().map(str::to_owned).collect(),
            is_negated: false,
        }
    }

    fn negated(&self) -> Self {
        Self {
            is_negated: !self.is_negated,
            ..self.clone()
        }
    }
}

#[derive(Clone)]
pub(super) struct Permission {
    pub(super) action: Action,
    /// All must hold.
    pub(super) conditions: Vec<Condition>,
}

impl Permission {
    pub(super) fn for_all(action: Action) -> Self {
        Self {
            action,
            conditions: Vec::new(),
        }
    }

    /// Leaves out, with an error, the conditions that cannot be expressed. The caller must then not allow.
    pub(super) fn read(field: &Field<'_>) -> Self {
        let (action, http) = (Action::read(&field.get("action")), field.get("http"));
        let path = read_pattern(&http, &["pathExact", "pathPrefix", "pathRegex"], action);
        let mut conditions = Vec::from_iter(path.map(|path| Condition::new("paths", &[path.as_str()])));
        let methods = http.get("methods").texts();
        if !methods
            .iter()
            .all(|it| !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_uppercase()))
        {
            http.get("methods")
                .error("has a value that is not a method in upper case");
        } else if !methods.is_empty() {
            conditions.push(Condition::new("methods", &methods));
        }
        for header in http.get("header").items() {
            conditions.extend(read_header(&header, action).unwrap_or_default());
        }
        Self { action, conditions }
    }
}

/// Reads the first of `keys` that is set. Only for `Allow` may the result match less than the field.
fn read_pattern(parent: &Field<'_>, keys: &[&str], action: Action) -> Option<String> {
    let (key, field) = keys.iter().find_map(|key| Some((*key, parent.get(key).nonzero()?)))?;
    let text = field.text()?;
    let literal = |pattern: String| {
        is_policy_literal(text).then_some(PolicyPattern {
            text: pattern,
            is_exact: true,
        })
    };
    let pattern = match key {
        "pathExact" | "exact" => literal(text.to_owned()),
        "pathPrefix" | "prefix" => literal(format!("{text}*")),
        "suffix" => literal(format!("*{text}")),
        "pathRegex" => PolicyPattern::from_path_regex(text),
        "regex" => PolicyPattern::from_regex(text),
        _ => None,
    };
    match pattern {
        Some(pattern) if pattern.is_exact => Some(pattern.text),
        Some(pattern) if action == Action::Allow => {
            field.note(format!("becomes {}, which matches less", pattern.text));
            Some(pattern.text)
        }
        _ => field.fail("cannot be expressed in a policy, so more is denied; use an exact value or a prefix"),
    }
}

fn read_header(header: &Field<'_>, action: Action) -> Option<Vec<Condition>> {
    let key = format!(
        "request.headers[{}]",
        header.get("name").required().text()?.to_lowercase()
    );
    let [is_inverted, ignores_case, tests_presence] =
        ["invert", "ignoreCase", "present"].map(|key| header.get(key).is_true());
    let present = Condition::new(&key, &["*"]);
    if tests_presence {
        return Some(vec![if is_inverted { present.negated() } else { present }]);
    }
    // An inverted pattern must be exact, like one that denies.
    let strictness = if is_inverted { Action::Deny } else { action };
    if ignores_case && strictness == Action::Deny {
        return header.fail("ignores case, which a policy cannot, so more is denied");
    } else if ignores_case {
        header
            .get("ignoreCase")
            .note("is left out: only this spelling is allowed");
    }
    let Some(pattern) = read_pattern(header, &["exact", "prefix", "suffix", "regex", "contains"], strictness) else {
        return if header.is_clean() {
            header.fail("has no test; set present or a value")
        } else {
            None
        };
    };
    let condition = Condition::new(&key, &[pattern.as_str()]);
    if !is_inverted {
        return Some(vec![condition]);
    }
    header
        .get("invert")
        .note("matches a request without this header only if the permission denies");
    Some(match action {
        Action::Allow => vec![present, condition.negated()],
        Action::Deny => vec![condition.negated()],
    })
}

/// The rules, without `from`, for the requests whose first matching permission has `action`. `None` if there are too
/// many.
pub(super) fn build_rules(permissions: &[Permission], action: Action) -> Option<Vec<Value>> {
    let mut rules = Vec::new();
    for (at, permission) in permissions.iter().enumerate().filter(|(_, it)| it.action == action) {
        let mut cases = vec![permission.conditions.clone()];
        for earlier in permissions[..at].iter().filter(|it| it.action != action) {
            cases = cases
                .iter()
                .flat_map(|case| subtract(case, &earlier.conditions))
                .collect();
            if rules.len() + cases.len() > RULES_MAX {
                return None;
            }
        }
        rules.extend(cases.iter().map(|case| build_rule(case)));
    }
    Some(rules)
}

/// The ways in which a request can meet all of `case` and fail one of `other`.
fn subtract(case: &[Condition], other: &[Condition]) -> Vec<Vec<Condition>> {
    if other.iter().any(|it| case.contains(&it.negated())) {
        return vec![case.to_vec()];
    }
    let failing = other.iter().filter(|it| !case.contains(it));
    failing
        .map(|it| case.iter().cloned().chain([it.negated()]).collect())
        .collect()
}

/// Only negated hosts, paths and methods can occur more than once, so joining their values is exact.
fn build_rule(conditions: &[Condition]) -> Value {
    let (mut operation, mut when) = (json!({}), Vec::new());
    for Condition {
        key,
        values,
        is_negated,
    } in conditions
    {
        let list = match (key.as_str(), *is_negated) {
            ("ports" | "hosts" | "paths" | "methods", false) => key.as_str(),
            ("hosts", true) => "notHosts",
            ("paths", true) => "notPaths",
            ("methods", true) => "notMethods",
            _ => {
                let list = if *is_negated { "notValues" } else { "values" };
                when.push(json!({"key": key, list: values}));
                continue;
            }
        };
        let mut joined = peek_items(&operation[list]).to_vec();
        joined.extend(values.iter().map(|value| json!(value)));
        operation[list] = Value::Array(joined);
    }
    json!({"to": [{"operation": operation}], "when": when})
}
