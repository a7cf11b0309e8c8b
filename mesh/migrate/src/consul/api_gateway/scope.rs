//! Describes the requests of a route's rule as conditions of a policy, since policies apply before a route is chosen.
//! In doubt, a rule's check covers more requests. Deterministic, no I/O.

use serde_json::Value;

use crate::{
    consul::permissions::{Action, Condition, Permission},
    input::peek_items,
    source::Field,
};

/// One match of a rule on one listener.
pub(super) struct RequestScope<'a> {
    /// The rule, or the listener for the requests that match no rule.
    pub(super) origin: Field<'a>,
    pub(super) listener: &'a Value,
    /// Empty for all.
    hosts: Vec<&'a str>,
    /// `None` if a policy cannot match it.
    path: Option<&'a str>,
    is_prefix: bool,
    method: Option<&'a str>,
    /// Whether the rule takes every request with these hosts, path and method that no more specific rule takes.
    is_certain: bool,
    pub(super) is_fallback: bool,
}

impl<'a> RequestScope<'a> {
    pub(super) fn for_listener(listener: &Field<'a>) -> Self {
        Self {
            origin: listener.clone(),
            listener: listener.peek(),
            hosts: Vec::from_iter(listener.peek()["hostname"].as_str()),
            path: Some("/"),
            is_prefix: true,
            method: None,
            is_certain: true,
            is_fallback: true,
        }
    }

    /// `is_served` says that the listener surely accepts the rule's route.
    pub(super) fn for_rule(listener: &Field<'a>, rule: &Field<'a>, is_served: bool) -> Vec<Self> {
        let names = peek_items(&rule.source.spec().peek()["hostnames"]).iter();
        let mut hosts: Vec<_> = names.filter_map(Value::as_str).collect();
        if hosts.is_empty() {
            hosts.extend(listener.peek()["hostname"].as_str());
        }
        hosts.sort_unstable();
        let matches = match peek_items(&rule.peek()["matches"]) {
            [] => &[Value::Null],
            matches => matches,
        };
        let read = |conditions: &'a Value| {
            let kind = conditions["path"]["type"].as_str().unwrap_or("PathPrefix");
            let text = conditions["path"]["value"].as_str().unwrap_or("/");
            let is_literal = kind != "RegularExpression" && !text.contains(['*', '{', '%', ';']);
            let has_more = ["headers", "queryParams"]
                .iter()
                .any(|key| !peek_items(&conditions[key]).is_empty());
            Self {
                origin: rule.clone(),
                listener: listener.peek(),
                hosts: hosts.clone(),
                path: is_literal.then_some(text),
                is_prefix: kind != "Exact",
                method: conditions["method"].as_str(),
                is_certain: is_served && is_literal && !has_more,
                is_fallback: false,
            }
        };
        matches.iter().map(read).collect()
    }

    /// The path without the slash that a prefix may end in.
    fn stem(&self) -> Option<&str> {
        self.path.map(|path| {
            if self.is_prefix {
                path.trim_end_matches('/')
            } else {
                path
            }
        })
    }

    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        let covers_host =
            |one: &str, other: &str| one == other || one.strip_prefix('*').is_some_and(|end| other.ends_with(end));
        let covers_hosts = |one: &Self, other: &Self| {
            one.hosts.is_empty()
                || one
                    .hosts
                    .iter()
                    .any(|one| other.hosts.iter().any(|other| covers_host(one, other)))
        };
        let covers_path = |one: &Self, other: &Self| {
            let paths = one.path.zip(other.path);
            one.stem() == other.stem() || paths.is_none_or(|(start, path)| one.is_prefix && path.starts_with(start))
        };
        self.listener["port"] == other.listener["port"]
            && self.method.zip(other.method).is_none_or(|(one, other)| one == other)
            && (covers_hosts(self, other) || covers_hosts(other, self))
            && (covers_path(self, other) || covers_path(other, self))
    }

    /// Whether this rule surely takes the requests that both match.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        let rank = |it: &Self| Some((!it.is_prefix, it.stem()?.len(), it.method.is_some()));
        // Consul counts a final slash, and an ingress does not.
        let is_ambiguous = self.is_prefix && self.stem() == other.stem() && self.path != other.path;
        let is_narrower = !is_ambiguous && rank(self).zip(rank(other)).is_some_and(|(own, other)| own > other);
        self.listener == other.listener
            && !self.is_fallback
            && (other.is_fallback || (self.is_certain && self.hosts == other.hosts && is_narrower))
    }

    /// The requests that the rule may get from Consul, where a prefix can end inside a segment, or from an ingress.
    pub(super) fn check(&self) -> Permission {
        self.build_permission(Action::Deny, |path| match path.strip_suffix('/') {
            Some(stem) => vec![stem.to_owned(), format!("{path}*")],
            None => vec![format!("{path}*")],
        })
    }

    /// The requests that the rule matches in both.
    pub(super) fn exemption(&self) -> Permission {
        self.build_permission(Action::Allow, |path| match path.ends_with('/') {
            true => vec![format!("{path}*")],
            false => vec![path.to_owned(), format!("{path}/*")],
        })
    }

    fn build_permission(&self, action: Action, match_prefix: fn(&str) -> Vec<String>) -> Permission {
        let paths = match self.path {
            Some(path) if !self.is_prefix => vec![path.to_owned()],
            Some("/") | None => Vec::new(),
            Some(path) => match_prefix(path),
        };
        let (port, paths) = (
            self.listener["port"].to_string(),
            Vec::from_iter(paths.iter().map(String::as_str)),
        );
        let tests = [
            ("ports", &[port.as_str()][..]),
            ("hosts", &self.hosts),
            ("paths", &paths),
            ("methods", self.method.as_slice()),
        ];
        let tests = tests.into_iter().filter(|(_, values)| !values.is_empty());
        Permission {
            action,
            conditions: tests.map(|(key, values)| Condition::new(key, values)).collect(),
        }
    }
}
