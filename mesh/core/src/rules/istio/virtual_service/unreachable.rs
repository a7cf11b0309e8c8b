//! Detects rules that are unreachable because an earlier rule matches all of their requests. Deterministic, no I/O.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use crate::rules::{MatchScope, RouteAction, RouteMatch, RouteRule, SpecField};

/// Warns about each unreachable rule or match.
pub(super) fn warn_unreachable(http: &SpecField<'_>, rules: &[Arc<RouteRule>]) {
    let fields = http.items();
    // If a rule failed to parse, the indexes no longer line up.
    if fields.len() != rules.len() {
        return;
    }
    let mut earlier = RouteMatchIndex::default();
    for (at, (field, rule)) in fields.iter().zip(rules).enumerate() {
        let covering_rule = |test: &RouteMatch| earlier.first_covering(test).map(|first| &rules[first]);
        let anything = RouteMatch::default();
        let tests = if rule.matches.is_empty() {
            std::slice::from_ref(&anything)
        } else {
            &rule.matches
        };
        let covering_rules: Vec<_> = tests.iter().map(covering_rule).collect();
        earlier.insert(at, rule);
        let Some(Some(first)) = covering_rules.iter().find(|covering_rule| covering_rule.is_some()) else {
            continue;
        };
        let describe = |rule: &RouteRule| format!("is unreachable: {} matches all of its {}", rule.name, rule.traffic);
        if covering_rules.iter().all(Option::is_some) {
            field.warn_keep_checking(format!("{}; move that rule after this one", describe(first)));
            continue;
        }
        for (test, covering_rule) in field.get("match").items().iter().zip(covering_rules) {
            if let Some(covering_rule) = covering_rule {
                test.warn_keep_checking(describe(covering_rule));
            }
        }
    }
}

/// An index of route matches. Each value is the position of the first rule with that match, so a lookup does not visit
/// every rule.
#[derive(Default)]
struct RouteMatchIndex<'a> {
    /// The position of the first rule that has no matches and so accepts every request.
    catch_all: Option<usize>,
    identical: HashMap<&'a RouteMatch, usize>,
    /// Matches that test nothing but a path prefix.
    prefixes: HashMap<&'a MatchScope, HashMap<&'a str, usize>>,
    prefix_lengths: BTreeSet<usize>,
}

impl<'a> RouteMatchIndex<'a> {
    fn insert(&mut self, at: usize, rule: &'a RouteRule) {
        // A request that no rule of the delegate matches goes on to the next rule.
        if matches!(rule.action, RouteAction::Delegate(_)) {
            return;
        }
        if rule.matches.is_empty() {
            self.catch_all.get_or_insert(at);
        }
        for test in &rule.matches {
            self.identical.entry(test).or_insert(at);
            if let Some(prefix) = as_prefix_match(test) {
                let prefixes = self.prefixes.entry(&test.scope).or_default();
                prefixes.entry(prefix).or_insert(at);
                self.prefix_lengths.insert(prefix.len());
            }
        }
    }

    /// The position of the first rule that is certain to match every request that `test` matches.
    fn first_covering(&self, test: &RouteMatch) -> Option<usize> {
        let mut found = Vec::from_iter(self.catch_all);
        found.extend(self.identical.get(test));
        if let Some(path) = test.literal_path_prefix() {
            let scopes = [&MatchScope::default(), &test.scope];
            for prefixes in scopes.into_iter().filter_map(|scope| self.prefixes.get(scope)) {
                let lengths = self.prefix_lengths.range(..=path.len());
                found.extend(lengths.filter_map(|length| prefixes.get(path.get(..*length)?)));
            }
        }
        found.into_iter().min()
    }
}

/// The path prefix of a match that tests nothing else.
fn as_prefix_match(test: &RouteMatch) -> Option<&str> {
    let prefix = test.path.as_ref()?.rewritable_prefix()?;
    let rest = RouteMatch {
        path: None,
        ..test.clone()
    };
    rest.matches_everything().then_some(prefix)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::rules::{matching::pattern::COMPARISONS, testing};

    fn collect_warnings(matches: impl IntoIterator<Item = Value>) -> Vec<String> {
        let rule = |test| json!({"match": [test], "route": [{"destination": {"host": "pay"}}]});
        let spec = json!({"hosts": ["pay"], "http": matches.into_iter().map(rule).collect::<Vec<_>>()});
        testing::collect_findings(&testing::build_test_object(
            "networking.istio.io/v1",
            "VirtualService",
            &spec,
        ))
    }

    #[test]
    fn comparisons_grow_linearly_with_the_rules() {
        const RULES: usize = 200;
        let before = COMPARISONS.get();
        let regexes = (0..RULES).map(|at| json!({"uri": {"regex": format!("/v{}/[a-z]+", at % (RULES - 1))}}));
        let found = collect_warnings(regexes);
        assert_eq!(found.len(), 1, "only the last rule repeats another: {found:?}");
        assert!(COMPARISONS.get() - before < 2 * RULES);
    }

    #[test]
    fn prefix_covers_only_its_own_scope_and_the_first_rule_is_named() {
        let prefix = |path: &str| json!({"uri": {"prefix": path}});
        let on_port = |path: &str, port: u16| json!({"uri": {"prefix": path}, "port": port});
        assert_eq!(
            collect_warnings([on_port("/a", 80), prefix("/a/b"), on_port("/a/c", 81)]),
            [""; 0]
        );
        assert_eq!(collect_warnings([prefix("/ab"), prefix("/a\u{e9}")]), [""; 0]);
        let found = collect_warnings([
            prefix("/a/b"),
            on_port("/a", 80),
            on_port("/a/b/c", 80),
            on_port("/a/c", 80),
        ]);
        assert!(found[0].contains("http[2]") && found[0].contains("rule 1"), "{found:?}");
        assert!(found[1].contains("http[3]") && found[1].contains("rule 2"), "{found:?}");
    }
}
