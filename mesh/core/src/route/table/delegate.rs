//! VirtualService `delegate`: replaces a rule with the rules of another VirtualService of the same region, merged as
//! Istio merges them. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    model::{Namespace, ObjectId, ServiceName},
    rules::{
        ParsedObject, RequestMirror, RouteAction, RouteDelegate, RouteMatch, RouteRule, RouteSet, Spec,
        access::ROOT_NAMESPACES,
    },
    view::View,
};

/// The most pairs of matches that are merged for one object. Their number is a product, so small objects could
/// otherwise make a huge route table.
const MERGED_MATCHES_MAX: usize = 10_000;

/// The rules of one object, with its delegates merged in.
#[derive(Debug, Default)]
pub(crate) struct MergedRules {
    pub(crate) rules: Vec<Arc<RouteRule>>,
    pub(crate) skipped: Vec<SkippedDelegation>,
}

/// A delegating rule that is skipped, entirely or for some rules of its delegate.
#[derive(Debug)]
pub(crate) struct SkippedDelegation {
    /// The index of the delegating rule.
    pub(crate) at: usize,
    /// The cause and the fix.
    pub(crate) reason: String,
}

/// Merges the delegates of the object `root` into its rules.
pub(crate) fn merge_delegates(view: &View, root: &ObjectId, routes: &RouteSet) -> MergedRules {
    let (mut merged, mut pairs) = (MergedRules::default(), 0_usize);
    for (at, outer) in routes.rules.iter().enumerate() {
        let RouteAction::Delegate(target) = &outer.action else {
            merged.rules.push(Arc::clone(outer));
            continue;
        };
        let mut skip = |reason| merged.skipped.push(SkippedDelegation { at, reason });
        let delegate = match find_delegate(view, root, target) {
            Ok((_, delegate)) => delegate,
            Err(reason) => {
                skip(reason);
                continue;
            }
        };
        let count = |rule: &Arc<RouteRule>| rule.matches.len().max(1);
        pairs = pairs.saturating_add(count(outer) * delegate.rules.iter().map(count).sum::<usize>());
        if pairs > MERGED_MATCHES_MAX {
            skip(format!(
                "{target} is skipped, because the delegates have more than {MERGED_MATCHES_MAX} matches when merged; \
                 use fewer matches"
            ));
            continue;
        }
        let mut conflict = None;
        for inner in &delegate.rules {
            match merge_matches(&outer.matches, &inner.matches) {
                Ok(matches) => merged.rules.push(Arc::new(merge_rule(outer, target, inner, matches))),
                Err(field) => conflict = conflict.or(Some((&inner.name, field))),
            }
        }
        if let Some((name, field)) = conflict {
            skip(format!(
                "{target}, {name} is skipped, because its {field} conflicts with the delegating rule's; repeat that \
                 value or narrow that prefix, without a regex"
            ));
        }
    }
    merged
}

/// Returns the rules of the object `root`, with those of its delegates in place.
#[must_use]
pub fn merge_delegated_rules(view: &View, root: &ObjectId, routes: &RouteSet) -> Vec<Arc<RouteRule>> {
    merge_delegates(view, root, routes).rules
}

/// Returns the object with its delegates merged into its rules.
pub(crate) fn inline_delegates(view: &View, parsed: &Arc<ParsedObject>) -> Arc<ParsedObject> {
    let mut inlined = Arc::clone(parsed);
    if let Some(routes) = parsed
        .rule
        .routes()
        .filter(|routes| routes.delegates().next().is_some())
    {
        let rules = merge_delegates(view, &parsed.object.id, routes).rules;
        Arc::make_mut(&mut inlined).rule = Spec::Routes(RouteSet {
            rules,
            ..routes.clone()
        });
    }
    inlined
}

/// Looks up the delegate that the object `root` names. The error is the cause and the fix.
fn find_delegate<'a>(
    view: &'a View,
    root: &ObjectId,
    target: &RouteDelegate,
) -> Result<(&'a ParsedObject, &'a RouteSet), String> {
    let id = ObjectId::new(
        root.kind(),
        target.namespace.clone(),
        &target.name,
        root.region().clone(),
    );
    let parsed = id.ok().and_then(|id| view.object(&id));
    let Some((parsed, routes)) = parsed.and_then(|parsed| Some((parsed, parsed.rule.routes()?))) else {
        return Err(format!("{target} is not found, so the rule is skipped; apply it"));
    };
    if !routes.is_delegate {
        return Err(format!(
            "{target} has hosts, so the rule is skipped; remove hosts and gateways from a delegate"
        ));
    }
    let own = root.namespace();
    match routes.clients.as_ref().is_none_or(|all| all.contains(own)) {
        true => Ok((parsed, routes)),
        false => Err(format!(
            "{target} is not exported to {own}, so the rule is skipped; add {own} to its exportTo"
        )),
    }
}

/// Every match of the delegate must narrow at least one match of the delegating rule.
fn merge_matches(outer: &[RouteMatch], inner: &[RouteMatch]) -> Result<Vec<RouteMatch>, &'static str> {
    if outer.is_empty() || inner.is_empty() {
        return Ok([outer, inner].concat());
    }
    let mut merged = Vec::new();
    for test in inner {
        let (before, mut conflict) = (merged.len(), "");
        for wider in outer {
            match wider.narrow(test) {
                Ok(both) => merged.push(both),
                Err(field) => conflict = field,
            }
        }
        if merged.len() == before {
            return Err(conflict);
        }
    }
    Ok(merged)
}

/// The delegate's rule inherits each policy that it does not set.
fn merge_rule(outer: &RouteRule, target: &RouteDelegate, inner: &RouteRule, matches: Vec<RouteMatch>) -> RouteRule {
    let with_headers = if inner.written.headers { inner } else { outer };
    RouteRule {
        traffic: inner.traffic,
        name: format!("{} via {target}, {}", outer.name, inner.name),
        matches,
        action: inner.action.clone(),
        headers: with_headers.headers.clone(),
        host_header: with_headers.host_header.clone(),
        rewrite: inner.rewrite.as_ref().or(outer.rewrite.as_ref()).cloned(),
        timeout: inner.timeout.or(outer.timeout),
        retry: inner.retry.as_ref().or(outer.retry.as_ref()).cloned(),
        fault: inner.fault.as_ref().or(outer.fault.as_ref()).cloned(),
        mirrors: merge_mirrors(outer, inner),
        cors: inner.cors.as_ref().or(outer.cors.as_ref()).cloned(),
        written: inner.written,
        has_personal_data: inner.has_personal_data || outer.has_personal_data,
        external_auth: None,
    }
}

/// `mirror`, `mirrorPercentage` and `mirrors` are inherited separately.
fn merge_mirrors(outer: &RouteRule, inner: &RouteRule) -> Vec<RequestMirror> {
    let single = |rule: &RouteRule| rule.mirrors.first().filter(|_| rule.written.mirror).cloned();
    let merged = match (single(inner), single(outer)) {
        (Some(own), Some(RequestMirror { percent, .. })) if !inner.written.mirror_percent => {
            Some(RequestMirror { percent, ..own })
        }
        (own, inherited) => own.or(inherited),
    };
    let has_list = |rule: &&RouteRule| !rule.written.mirror && !rule.mirrors.is_empty();
    let listed = [inner, outer].into_iter().find(has_list);
    let listed = listed.into_iter().flat_map(|rule| rule.mirrors.iter().cloned());
    merged.into_iter().chain(listed).collect()
}

/// Iterates over the delegates that an object uses.
fn list_delegates<'a>(view: &'a View, root: &'a ParsedObject) -> impl Iterator<Item = &'a ParsedObject> {
    let targets = root.rule.routes().into_iter().flat_map(RouteSet::delegates);
    targets.filter_map(|target| Some(find_delegate(view, &root.object.id, target).ok()?.0))
}

/// Returns the reference with which `root` names `delegate`, whether or not it may use it.
fn find_reference<'a>(root: &'a ParsedObject, delegate: &ObjectId) -> Option<&'a RouteDelegate> {
    let is_named =
        |target: &&RouteDelegate| *target.name == *delegate.name() && target.namespace == *delegate.namespace();
    let mut targets = root.rule.routes().into_iter().flat_map(RouteSet::delegates);
    targets
        .find(is_named)
        .filter(|_| root.object.id.region() == delegate.region())
}

/// Whether `root` uses `delegate`.
fn delegates_to(view: &View, root: &ParsedObject, delegate: &ObjectId) -> bool {
    find_reference(root, delegate).is_some_and(|target| find_delegate(view, &root.object.id, target).is_ok())
}

/// Returns the objects that delegate to `delegate`, oldest first.
pub(crate) fn find_roots<'a>(view: &'a View, delegate: &ParsedObject) -> Vec<&'a ParsedObject> {
    if !delegate.rule.routes().is_some_and(|routes| routes.is_delegate) {
        return Vec::new();
    }
    let roots = view.indirect_routes.iter();
    let mut roots: Vec<_> = roots
        .filter(|root| delegates_to(view, root, &delegate.object.id))
        .collect();
    roots.sort_by_key(|root| root.creation_order());
    roots
}

/// Whether a VirtualService without hosts is named as a delegate, and so does not apply to its only destination by
/// itself, even if its `exportTo` keeps it from being used. Only its own namespace, a root namespace or one named in its
/// `exportTo` can make it so: otherwise any namespace could switch off the rules of another.
pub(crate) fn is_only_delegate(view: &View, id: &ObjectId, routes: &RouteSet) -> bool {
    if !routes.is_delegate {
        return false;
    }
    let roots = ROOT_NAMESPACES.map(Namespace::parse);
    let trusted = routes
        .clients
        .iter()
        .flatten()
        .chain(roots.iter().flatten())
        .chain([id.namespace()]);
    let mut candidates = trusted.flat_map(|namespace| view.indirect_routes.get(namespace));
    candidates.any(|root| find_reference(root, id).is_some())
}

/// Returns the services that must all be exported to a peer before it receives an object. An object is sent only with
/// all of its delegates, and a delegate is sent whenever an object that uses it is.
#[must_use]
pub fn find_required_exports(view: &View, parsed: &ParsedObject) -> Vec<ServiceName> {
    let with_delegates = |root: &ParsedObject| -> BTreeSet<ServiceName> {
        if root.rule.routes().is_some_and(RouteSet::is_only_for_gateways) {
            return BTreeSet::new();
        }
        let objects = list_delegates(view, root).chain([root]);
        objects.filter_map(|it| it.rule.required_exports()).flatten().collect()
    };
    let is_attached =
        |routes: &RouteSet| !routes.parents.is_empty() && !is_only_delegate(view, &parsed.object.id, routes);
    let stands_alone = parsed.rule.routes().is_some_and(is_attached);
    let roots = if stands_alone {
        Vec::new()
    } else {
        find_roots(view, parsed)
    };
    let mut of_roots: Vec<_> = roots.into_iter().map(with_delegates).collect();
    // An object that is never sent does not keep the others from taking the delegate along.
    if of_roots.iter().any(|services| !services.is_empty()) {
        of_roots.retain(|services| !services.is_empty());
    }
    let Some(oldest) = of_roots.first() else {
        return with_delegates(parsed).into_iter().collect();
    };
    let is_shared = |service: &&ServiceName| of_roots.iter().all(|services| services.contains(*service));
    let shared: Vec<_> = oldest.iter().filter(is_shared).cloned().collect();
    // An object that requires no service is never sent.
    if shared.is_empty() {
        oldest.iter().cloned().collect()
    } else {
        shared
    }
}

/// Returns the objects whose [`find_required_exports`] can depend on this one: those that delegate to it, and their
/// delegates and its own.
#[must_use]
pub fn find_delegation_partners<'a>(view: &'a View, parsed: &'a ParsedObject) -> BTreeSet<&'a ObjectId> {
    let roots = find_roots(view, parsed);
    let delegates = roots.iter().copied().chain([parsed]);
    let delegates = delegates.flat_map(|root| list_delegates(view, root));
    let partners = delegates.chain(roots.iter().copied());
    partners.map(|partner| &partner.object.id).collect()
}
