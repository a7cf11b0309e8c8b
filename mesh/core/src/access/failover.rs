//! Access for the clients that a failover sends from other regions: which policies deny or admit them only because
//! their region is not the same mesh. Deterministic, no I/O.

use std::{collections::BTreeSet, fmt};

use super::{AccessDecision, AccessPrediction, Authorizer, PolicyWorkload, group_by_workload};
use crate::{
    model::{RegionId, RegionStatus, Service, ServiceName},
    rules::{ParsedObject, Spec, access::is_root_namespace},
    spiffe::{SpiffeId, TrustDomain},
    view::View,
};

/// A policy that admits a client of this region, but denies the same workload of a peer that the service is exported to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailoverDenial {
    service: ServiceName,
    peers: Vec<RegionId>,
}

impl fmt::Display for FailoverDenial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers: Vec<_> = self.peers.iter().map(RegionId::as_str).collect();
        write!(
            f,
            "denies the clients of {} that fail over to {}, because cluster.local does not include them; \
             run `isthmus peer same-mesh {}`, or write trust domains in place of cluster.local",
            peers.join(", "),
            self.service,
            peers.join(" "),
        )
    }
}

impl FailoverDenial {
    /// Returns the denial for the first of `services` that has one, if `parsed` is an AuthorizationPolicy of this region.
    /// `view` must hold the endpoints.
    #[must_use]
    pub fn find<'a>(
        view: &View,
        parsed: &ParsedObject,
        services: impl IntoIterator<Item = &'a Service>,
    ) -> Option<Self> {
        let (service, peers) = find_affected_peers(view, parsed, services, PeerAccess::Less)?;
        Some(Self { service, peers })
    }
}

/// A policy that denies a client of this region, but not the same workload of a peer that the service is exported to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DenyBypass {
    service: ServiceName,
    peers: Vec<RegionId>,
}

impl fmt::Display for DenyBypass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers: Vec<_> = self.peers.iter().map(RegionId::as_str).collect();
        write!(
            f,
            "does not stop the clients of {} that call {}, because cluster.local does not include them; \
             name them with serviceAccounts or trust domains, or run `isthmus peer same-mesh {}`",
            peers.join(", "),
            self.service,
            peers.join(" "),
        )
    }
}

impl DenyBypass {
    /// Returns the bypass for the first of `services` that has one, if `parsed` is an AuthorizationPolicy of this region.
    /// `view` must hold the endpoints.
    #[must_use]
    pub fn find<'a>(
        view: &View,
        parsed: &ParsedObject,
        services: impl IntoIterator<Item = &'a Service>,
    ) -> Option<Self> {
        let (service, peers) = find_affected_peers(view, parsed, services, PeerAccess::More)?;
        Some(Self { service, peers })
    }
}

/// The access that a peer's clients have, compared with what they would have if the peer were the same mesh.
#[derive(Clone, Copy)]
enum PeerAccess {
    Less,
    More,
}

/// Returns the first of `services` to which `cluster.local` in a policy gives some peers such `access`, and those peers.
fn find_affected_peers<'a>(
    view: &View,
    parsed: &ParsedObject,
    services: impl IntoIterator<Item = &'a Service>,
    access: PeerAccess,
) -> Option<(ServiceName, Vec<RegionId>)> {
    let (id, Spec::Policy(policy)) = (&parsed.object.id, &parsed.rule) else {
        return None;
    };
    let clients = match access {
        PeerAccess::Less => policy.admitted_local_clients(id.namespace()),
        PeerAccess::More => policy.denied_local_clients(id.namespace()),
    };
    if clients.is_empty() || !policy.targets.is_empty() || Some(id.region()) != view.region() {
        return None;
    }
    let is_in_scope =
        |service: &&Service| service.name.namespace() == id.namespace() || is_root_namespace(id.namespace());
    services.into_iter().filter(is_in_scope).find_map(|service| {
        let is_client = |peer: &RegionStatus| peer.region != *id.region() && service.exported_to.includes(&peer.region);
        let mut peers: Vec<_> = view.regions().filter(|peer| is_client(peer)).collect();
        let entry = view.entry_of(&service.name).filter(|_| !peers.is_empty())?;
        let selected = entry
            .endpoints
            .values()
            .filter(|endpoint| endpoint.locality.region == *id.region() && endpoint.labels.has_all(&policy.selector));
        let workloads = group_by_workload(selected, |endpoint| PolicyWorkload::from_endpoint(endpoint));
        let authorizers = workloads
            .iter()
            .map(|(workload, _)| Authorizer::compile(view, workload));
        let authorizers: Vec<_> = authorizers.collect();
        peers.retain(|peer| {
            authorizers.iter().any(|current| {
                let (domain, same_mesh) = (&peer.trust_domain, current.with_same_mesh(&peer.trust_domain));
                match access {
                    PeerAccess::Less => is_stricter(current, &same_mesh, service, domain, &clients),
                    PeerAccess::More => is_stricter(&same_mesh, current, service, domain, &clients),
                }
            })
        });
        let peers: Vec<_> = peers.iter().map(|peer| peer.region.clone()).collect();
        (!peers.is_empty()).then(|| (service.name.clone(), peers))
    })
}

/// Whether `authorizer` gives one of the peer's `clients` less access to the service than `other` does.
fn is_stricter(
    authorizer: &Authorizer,
    other: &Authorizer,
    service: &Service,
    peer: &TrustDomain,
    clients: &BTreeSet<String>,
) -> bool {
    let is_denied = |client: &SpiffeId, is_http: bool| {
        let predict = |authorizer: &Authorizer| authorizer.predict_for(client, None, is_http);
        match (predict(authorizer), predict(other)) {
            (_, AccessPrediction::Sure(AccessDecision::Refused(_))) => false,
            (AccessPrediction::Sure(AccessDecision::Refused(_)), _) => true,
            (before @ AccessPrediction::Open(_), after) => before != after,
            (AccessPrediction::Sure(_) | AccessPrediction::Asked(_), _) => false,
        }
    };
    let protocols: BTreeSet<bool> = service.ports.iter().map(|port| port.protocol.is_http()).collect();
    let mut clients = clients
        .iter()
        .filter_map(|path| SpiffeId::parse(&format!("spiffe://{peer}{path}")).ok());
    clients.any(|client| protocols.iter().any(|is_http| is_denied(&client, *is_http)))
}

#[cfg(test)]
mod tests;
