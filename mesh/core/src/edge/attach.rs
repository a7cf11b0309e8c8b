//! Decides which listeners a route attaches to, and for which hosts. Deterministic, no I/O.

use std::sync::Arc;

use super::{
    condition::Problem,
    frontend::{AttachPoint, Frontend, GatewaySelector},
    hostname::intersect,
    references::allows_namespace,
};
use crate::{
    model::ObjectId,
    rules::{RouteSet, gateway::GatewayParent},
    view::View,
};

pub(super) struct Attachment<'a> {
    pub(super) point: &'a AttachPoint,
    /// The intersections of the route's host names with the listener's. Never empty.
    pub(super) hosts: Vec<&'a Arc<str>>,
}

/// The listeners of one parent that accept a route, or why none does.
pub(super) type ParentResult<'a> = Result<Vec<Attachment<'a>>, Problem>;

/// Returns the result for each parent of the route that this ingress serves.
pub(super) fn attach_route<'a>(
    view: &View,
    selector: &GatewaySelector,
    frontend: &'a Frontend,
    id: &ObjectId,
    routes: &'a RouteSet,
) -> Vec<(&'a GatewayParent, ParentResult<'a>)> {
    let is_exported = routes
        .clients
        .as_ref()
        .is_none_or(|all| all.contains(selector.namespace()));
    let Some(binding) = routes.gateways.as_deref().filter(|_| is_exported) else {
        return Vec::new();
    };
    let attach = |parent: &'a GatewayParent| {
        let points = frontend.parents.get(&(parent.kind, parent.target.clone()))?;
        Some((parent, attach_to_parent(view, id, &binding.hostnames, parent, points)))
    };
    binding.parents.iter().filter_map(attach).collect()
}

fn attach_to_parent<'a>(
    view: &View,
    id: &ObjectId,
    hostnames: &'a [Arc<str>],
    parent: &GatewayParent,
    points: &'a [AttachPoint],
) -> ParentResult<'a> {
    let is_named = |point: &&AttachPoint| {
        parent.section.as_ref().is_none_or(|section| *section == point.section)
            && parent.port.is_none_or(|port| port == point.port)
    };
    let mut named: Vec<_> = points.iter().filter(is_named).collect();
    if named.is_empty() {
        return Err(Problem::new(
            "NoMatchingParent",
            "no listener has this sectionName and port",
        ));
    }
    named.retain(|point| {
        point.kinds.iter().any(|kind| *kind == id.kind()) && allows_namespace(view, &point.namespaces, id.namespace())
    });
    if named.is_empty() {
        let message = format!(
            "no listener's allowedRoutes admit a {} of {}",
            id.kind(),
            id.namespace()
        );
        return Err(Problem::new("NotAllowedByListeners", message));
    }
    let attach = |point: &'a AttachPoint| {
        let hosts: Vec<_> = match hostnames {
            [] => vec![&point.hostname],
            _ => hostnames
                .iter()
                .filter_map(|it| intersect(&point.hostname, it))
                .collect(),
        };
        (!hosts.is_empty()).then_some(Attachment { point, hosts })
    };
    let attachments: Vec<_> = named.into_iter().filter_map(attach).collect();
    if attachments.is_empty() {
        let message = "no listener's hostname matches one of the route's hostnames";
        return Err(Problem::new("NoMatchingListenerHostname", message));
    }
    Ok(attachments)
}
