//! Applies rollouts to route rules: the requests that a rule sends to a service without a subset are split between the
//! versions of that service's rollout. Deterministic, no I/O.

use std::sync::Arc;

use crate::{
    model::{ObjectId, RegionId, ServiceName},
    route::policy::precedence::find_effective_objects,
    rules::{
        ParsedObject, RouteAction, RouteBackend, RouteMatch, RouteRule, Spec, TrafficKind,
        rollout::{RolloutSplit, rollout_subset},
    },
    view::ServiceEntry,
};

/// A rollout that has started, and the ID of its state.
pub(crate) type ActiveRollout<'a> = (&'a ObjectId, &'a RolloutSplit);

/// Returns the rollout that the clients in the region `own` follow.
pub(crate) fn find_active_rollout<'a>(entry: &'a ServiceEntry, own: Option<&RegionId>) -> Option<ActiveRollout<'a>> {
    let pick = |rule: &'a Spec| match rule {
        Spec::Split(split) => Some(&**split),
        _ => None,
    };
    let has_started = |_: &ParsedObject, split: &RolloutSplit| !split.routes.parents.is_empty();
    let found = find_effective_objects(entry, own, pick, has_started);
    found.first().map(|(parsed, split)| (&parsed.object.id, *split))
}

/// Returns the service to which a backend sends requests of any version.
pub(crate) fn unpinned_service(backend: &RouteBackend) -> Option<&ServiceName> {
    let is_unpinned = backend.weight > 0 && backend.to.subset.is_none();
    backend.to.host.service().filter(|_| is_unpinned)
}

/// Returns the rules that rollouts make of `rule`: one for the testers of each rollout that has some, and then one that
/// splits by weight. Each rule comes with the indexes of its matches that apply to the client.
pub(crate) fn split_rule<'a>(
    rule: &Arc<RouteRule>,
    matches: Box<[usize]>,
    find_rollout: impl Fn(&ServiceName) -> Option<ActiveRollout<'a>>,
) -> Vec<(Arc<RouteRule>, Box<[usize]>)> {
    let backends = rule.action.backends();
    let rollouts = backends.iter().map(|backend| find_rollout(unpinned_service(backend)?));
    let rollouts: Vec<_> = rollouts.collect();
    let (Some((id, first)), TrafficKind::Http) = (rollouts.iter().flatten().next(), rule.traffic) else {
        return vec![(Arc::clone(rule), matches)];
    };
    let matches: Vec<_> = matches.iter().map(|at| rule.matches[*at].clone()).collect();
    let variant = |id: &ObjectId, stage: &str, matches: Vec<RouteMatch>, testers: Option<&RouteMatch>| {
        let split = backends.iter().zip(&rollouts);
        let split = split.flat_map(|(backend, rollout)| split_backend(backend, rollout.map(|(_, it)| it), testers));
        let all = (0..matches.len()).collect();
        let rule = RouteRule {
            name: format!("{} with Rollout {}/{}, {stage}", rule.name, id.namespace(), id.name()),
            matches,
            action: RouteAction::Send(split.collect()),
            ..RouteRule::clone(rule)
        };
        (Arc::new(rule), all)
    };
    let (mut rules, mut seen) = (Vec::new(), Vec::new());
    for (id, split) in rollouts.iter().flatten() {
        if let Some(testers) = split.testers().filter(|testers| !seen.contains(testers)) {
            seen.push(testers);
            rules.push(variant(
                id,
                "testers",
                require_headers(&matches, testers),
                Some(testers),
            ));
        }
    }
    rules.push(variant(id, &first.progress.describe_stage(), matches, None));
    rules
}

/// Weights are multiplied by 100, so that the percentages of a rollout need no rounding.
fn split_backend(
    backend: &RouteBackend,
    split: Option<&RolloutSplit>,
    testers: Option<&RouteMatch>,
) -> Vec<RouteBackend> {
    let part = |version: Option<&str>, percent: u32| {
        let mut part = backend.clone();
        part.weight *= percent;
        part.to.subset = version.map(rollout_subset).or(part.to.subset);
        part
    };
    let Some(split) = split else {
        return vec![part(None, 100)];
    };
    if testers.is_some() && split.testers() == testers {
        return vec![part(Some(&split.progress.to), 100)];
    }
    let shares = split.progress.shares();
    shares.map(|(version, percent)| part(Some(version), percent)).collect()
}

fn require_headers(matches: &[RouteMatch], testers: &RouteMatch) -> Vec<RouteMatch> {
    if matches.is_empty() {
        return vec![testers.clone()];
    }
    let mut matches = matches.to_vec();
    for test in &mut matches {
        test.headers.extend_from_slice(&testers.headers);
    }
    matches
}
