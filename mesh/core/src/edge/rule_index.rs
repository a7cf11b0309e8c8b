//! The rules of one host, indexed by the leading segments of their paths. A request is compared only with the rules
//! that can match it, however many the host has. Deterministic, no I/O.

use std::{iter, sync::Arc};

use super::rule::EdgeRule;
use crate::{
    model::ObjectId,
    route::rendezvous::stable_hash,
    rules::{PathPrefixFilter, RequestAttributes, RouteMatch, access::JwtClaims},
};

/// Limits the lookups for one request.
const INDEXED_SEGMENTS_MAX: usize = 6;

#[derive(Clone, Debug)]
struct IndexedRule {
    /// The hash of the segments that every matching path starts with. A collision only costs a comparison.
    key: u64,
    /// Orders the rules of one route that have the same precedence.
    sequence: u64,
    rule: Arc<EdgeRule>,
}

impl IndexedRule {
    fn order(&self) -> impl Ord {
        (self.rule.precedence(), self.sequence)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct RuleIndex {
    /// Sorted by key, then by precedence.
    rules: Vec<IndexedRule>,
    inserted: u64,
}

impl RuleIndex {
    /// Insert the rules of a route in the order in which they are written.
    pub(super) fn insert(&mut self, rule: Arc<EdgeRule>) {
        let (key, sequence) = (stable_hash(find_common_segments(&rule).as_bytes()), self.inserted);
        let new = IndexedRule { key, sequence, rule };
        let at = self
            .rules
            .partition_point(|it| (it.key, it.order()) < (key, new.order()));
        self.rules.insert(at, new);
        self.inserted += 1;
    }

    pub(super) fn remove_route(&mut self, id: &ObjectId) {
        self.rules.retain(|it| it.rule.route() != id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    fn rules_under(&self, key: u64) -> impl Iterator<Item = &IndexedRule> {
        let rest = &self.rules[self.rules.partition_point(|it| it.key < key)..];
        rest.iter().take_while(move |it| it.key == key)
    }

    /// Whether a match accepts the path, whatever its other conditions.
    pub(super) fn covers_path(&self, path: &str) -> bool {
        let mut rules = list_segment_prefixes(path).flat_map(|it| self.rules_under(stable_hash(it.as_bytes())));
        rules.any(|it| it.rule.entry.matches().any(|test| test.matches_path(path)))
    }

    /// Returns the matching rule that takes precedence, and the match that selected it.
    pub(super) fn find(
        &self,
        request: &RequestAttributes<'_>,
        token: Option<&JwtClaims>,
    ) -> Option<(&Arc<EdgeRule>, Option<&RouteMatch>)> {
        let path = PathPrefixFilter::new(request.path);
        let candidates = list_segment_prefixes(request.path).filter_map(|prefix| {
            let mut rules = self.rules_under(stable_hash(prefix.as_bytes()));
            rules.find_map(|it| Some((it, it.rule.entry.select(path, request, token)?)))
        });
        let (best, test) = candidates.min_by(|one, other| one.0.order().cmp(&other.0.order()))?;
        Some((&best.rule, test))
    }
}

/// For `/a/b`, iterates over the empty string, `/a` and `/a/b`.
fn list_segment_prefixes(path: &str) -> impl Iterator<Item = &str> {
    let inner_ends = path.match_indices('/').map(|(at, _)| at);
    let ends = inner_ends.chain([path.len()]).filter(|end| *end > 0);
    iter::once("").chain(ends.take(INDEXED_SEGMENTS_MAX).map(|end| &path[..end]))
}

/// Returns the longest segment prefix of every path that the rule matches. It ends before a segment that can be
/// escaped in more than one way.
fn find_common_segments(rule: &EdgeRule) -> &str {
    let paths = || rule.entry.matches().map(RouteMatch::whole_path_segments);
    let is_common = |prefix: &&str| {
        prefix
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte))
            && paths().all(|path| list_segment_prefixes(path).any(|other| other == *prefix))
    };
    let prefixes = list_segment_prefixes(paths().next().unwrap_or_default());
    prefixes.take_while(is_common).last().unwrap_or_default()
}
