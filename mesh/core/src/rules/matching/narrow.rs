//! Combines the match of a delegating rule with a match of its delegate, by Istio's rules. Deterministic, no I/O.

use super::{
    matches::{MatchScope, RouteMatch},
    pattern::StringMatcher,
};

impl RouteMatch {
    /// Returns the conditions of `inner`, and those of this match that `inner` does not restate.
    ///
    /// # Errors
    /// Returns the name of a field in which `inner` is not certain to be narrower.
    pub(crate) fn narrow(&self, inner: &Self) -> Result<Self, &'static str> {
        if self.any_case != inner.any_case {
            return Err("ignoreUriCase");
        }
        Ok(Self {
            scope: self.scope.narrow(&inner.scope)?,
            path: narrow_value(self.path.as_ref(), inner.path.as_ref(), "uri")?,
            any_case: self.any_case,
            method: narrow_value(self.method.as_ref(), inner.method.as_ref(), "method")?,
            scheme: narrow_value(self.scheme.as_ref(), inner.scheme.as_ref(), "scheme")?,
            host: narrow_value(self.host.as_ref(), inner.host.as_ref(), "authority")?,
            headers: narrow_named(&self.headers, &inner.headers, "headers")?,
            without: narrow_named(&self.without, &inner.without, "withoutHeaders")?,
            query: narrow_named(&self.query, &inner.query, "queryParams")?,
            claims: self.claims.iter().chain(&inner.claims).cloned().collect(),
        })
    }
}

impl MatchScope {
    fn narrow(&self, inner: &Self) -> Result<Self, &'static str> {
        if self.port.zip(inner.port).is_some_and(|(outer, inner)| outer != inner) {
            return Err("port");
        }
        // Unlike for other fields, Istio does not let the delegate leave this one out.
        if self.namespace.is_some() && self.namespace != inner.namespace {
            return Err("sourceNamespace");
        }
        let differs = |(key, value): (&str, &str)| inner.labels.get(key).is_some_and(|other| other != value);
        if self.labels.iter().any(differs) {
            return Err("sourceLabels");
        }
        let inherited = self.labels.iter().filter(|(key, _)| inner.labels.get(key).is_none());
        let mut gateways = inner.gateways.as_ref().or(self.gateways.as_ref()).cloned();
        if let Some(gateways) = &mut gateways {
            let port = |scope: &Self| scope.gateways.as_ref().map_or(scope.port, |it| it.port);
            if port(inner).zip(port(self)).is_some_and(|(inner, outer)| inner != outer) {
                return Err("port");
            }
            gateways.port = port(inner).or(port(self));
            let outer = self.gateways.as_ref();
            gateways
                .names
                .retain(|name| outer.is_none_or(|outer| outer.names.contains(name)));
        }
        Ok(Self {
            gateways,
            port: inner.port.or(self.port),
            labels: inherited.chain(inner.labels.iter()).collect(),
            ..inner.clone()
        })
    }
}

fn narrow_value(
    outer: Option<&StringMatcher>,
    inner: Option<&StringMatcher>,
    field: &'static str,
) -> Result<Option<StringMatcher>, &'static str> {
    match outer.zip(inner) {
        Some((outer, inner)) if !covers(outer, inner) => Err(field),
        _ => Ok(inner.or(outer).cloned()),
    }
}

fn narrow_named<K: Clone + PartialEq>(
    outer: &[(K, StringMatcher)],
    inner: &[(K, StringMatcher)],
    field: &'static str,
) -> Result<Vec<(K, StringMatcher)>, &'static str> {
    let mut merged = inner.to_vec();
    for (name, test) in outer {
        match inner.iter().find(|(other, _)| other == name) {
            Some((_, narrower)) if covers(test, narrower) => {}
            Some(_) => return Err(field),
            None => merged.push((name.clone(), test.clone())),
        }
    }
    Ok(merged)
}

/// Only exact values and prefixes that are not empty are compared. Any other pair counts as a conflict.
fn covers(outer: &StringMatcher, inner: &StringMatcher) -> bool {
    let Some(text) = inner.literal_prefix().filter(|text| !text.is_empty()) else {
        return false;
    };
    match outer.rewritable_prefix() {
        Some(prefix) => text.starts_with(prefix),
        None => outer == inner,
    }
}
