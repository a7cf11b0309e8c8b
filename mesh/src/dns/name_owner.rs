//! Decides who answers for a name that both the mesh and an upstream server may know. Deterministic, no I/O.

use hickory_proto::rr::Name;

use super::{name::DnsNameKind, zone::QueryContext};
use crate::{
    model::{Endpoint, EndpointState, Namespace, Service, ServiceEntry, View},
    rules::ServiceSelectorSpec,
};

/// Who answers a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DnsNameOwner {
    /// The mesh, which forwards what it does not know.
    Mesh,
    /// The upstream server, and the mesh only if that lacks the name.
    UpstreamFirst,
    /// The upstream server alone.
    Upstream,
}

/// Decides who answers for `name`. `own` is the client's namespace, if known.
pub(super) fn find_name_owner(
    view: &View,
    context: QueryContext<'_>,
    own: Option<&Namespace>,
    name: &Name,
) -> DnsNameOwner {
    let lowercase = |label| String::from_utf8_lossy(label).to_ascii_lowercase();
    let labels: Vec<String> = name.iter().map(lowercase).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    let (name, is_subdomain) = match context.classify(&labels) {
        DnsNameKind::Alias(name) => (name, false),
        DnsNameKind::AliasEndpoint(name, _) | DnsNameKind::AliasPort(name, _) => (name, true),
        _ => return DnsNameOwner::Mesh,
    };
    let Some((service, entry)) = view.service(&name) else {
        return DnsNameOwner::Mesh;
    };
    let cluster = context.pods.and_then(|pods| pods.kubernetes_cluster());
    let local = cluster.and_then(|cluster| view.kubernetes_service(&name, cluster));
    let is_imported = service.is_only_imported(view.region());
    let has_backends = local.is_some_and(ServiceSelectorSpec::has_backends);
    if is_imported && has_backends {
        // The cluster's Service is outside the mesh, and a peer's service of the same name must not replace it.
        return DnsNameOwner::Upstream;
    }
    let is_upstream_first = if labels.len() == 1 {
        // A bare name may be a host of the local network.
        true
    } else if !labels.ends_with(&["svc", "cluster", "local"]) {
        // `www.example.com` looks like an endpoint of the service `example` in the namespace `com`.
        is_subdomain && !labels.ends_with(&["svc"]) && own != Some(name.namespace())
    } else if let Some(local) = local {
        if service.headless && !is_imported {
            // Loading the endpoints first also lets the proxy recognize the pods' addresses.
            view.holds_endpoints_of(&name) && (is_subdomain || !spans_clusters(entry, context))
        } else {
            // A cluster IP leads to peers only while this region defines the service, which ends without pods.
            local.headless || has_backends || !has_peer_origin(service, context)
        }
    } else {
        // The mesh does not know all Services: those of type ExternalName, for example.
        cluster.is_some() && is_imported
    };
    match is_upstream_first {
        true => DnsNameOwner::UpstreamFirst,
        false => DnsNameOwner::Mesh,
    }
}

fn has_peer_origin(service: &Service, context: QueryContext<'_>) -> bool {
    service.origins.iter().any(|origin| *origin != context.from.region)
}

/// Whether another cluster of the client's region has ready endpoints, which the cluster's DNS would omit.
fn spans_clusters(entry: &ServiceEntry, context: QueryContext<'_>) -> bool {
    let is_local = |endpoint: &Endpoint| context.pods.is_some_and(|pods| pods.is_local(endpoint));
    entry.endpoints.values().any(|endpoint| {
        let is_usable = endpoint.state == EndpointState::Ready && !endpoint.is_direct();
        is_usable && endpoint.locality.region == context.from.region && !is_local(endpoint)
    })
}
