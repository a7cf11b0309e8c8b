//! Validates the endpoints without a proxy that a source declares, and computes the command that stores them.
//! Deterministic, no I/O.

mod entries;
mod fronted;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::IpAddr};

use mesh::{
    limits::{DIRECT_ENDPOINTS, REGION_DIRECT_ENDPOINTS},
    model::{DirectTarget, Endpoint, EndpointId, Port, Revision, Timestamp, WireError, check_direct_address},
};
use proto::{admin::v1::DeclaredEndpoint, registry::v1 as pb};
use sha2::{Digest, Sha256};

pub(crate) use self::{
    entries::{declare_workload_entries, describe_excess_entries},
    fronted::FrontedAddress,
};
use crate::store::catalog::{
    CatalogCommand, CatalogState, CommandBatch, DirectEndpointChange, DirectEndpointRecord, DirectSetKey,
    merge::find_overlapping_port,
};

/// The zone of an endpoint whose source names none. Proxies have the same default, so both share a tier.
const DEFAULT_ZONE: &str = "a";

/// The complete desired state of one set.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DeclaredService {
    /// Empty if the service leaves the mesh.
    pub(crate) ports: Vec<Port>,
    pub(crate) headless: bool,
    pub(crate) endpoints: Vec<DeclaredEndpoint>,
}

/// Returns the command that brings a set to its declared state, or `None` if it is there already.
pub(crate) fn plan_direct_change(
    state: &CatalogState,
    set: &DirectSetKey,
    declared: &DeclaredService,
) -> Result<Option<CatalogCommand>, WireError> {
    let too_many = |field, error| WireError::new(field, error);
    let (ports, endpoints) = (&declared.ports, &declared.endpoints);
    state
        .service_port_limit()
        .check(ports.len())
        .map_err(|it| too_many("ports", it))?;
    let checked = DIRECT_ENDPOINTS.check(endpoints.len());
    checked.map_err(|it| too_many("endpoints", it))?;
    if (0..ports.len()).any(|at| find_overlapping_port(&ports[..at], &ports[at]).is_some()) {
        return Err(WireError::new("ports", "has a name or number twice"));
    }
    let mut wanted = BTreeMap::new();
    for endpoint in endpoints {
        let record = build_record(state, set, ports, endpoint)?;
        wanted.insert(record.endpoint.id.clone(), record);
    }
    let (count, mut count_before, mut remove) = (wanted.len(), 0, Vec::new());
    for stored in state.direct_set(set) {
        count_before += 1;
        match wanted.get(&stored.id) {
            None => remove.push(stored.id.clone()),
            Some(record) if record.clone().into_endpoint() == **stored => drop(wanted.remove(&stored.id)),
            Some(_) => {}
        }
    }
    if count > count_before {
        let total = state.endpoint_counts().total(|it| it.direct) + count - count_before;
        let checked = REGION_DIRECT_ENDPOINTS.check(total);
        checked.map_err(|it| too_many("endpoints", it))?;
    }
    let has_changes = !wanted.is_empty() || !remove.is_empty();
    let command = CatalogCommand::ChangeDirectEndpoints(Box::new(DirectEndpointChange {
        set: set.clone(),
        ports: ports.clone(),
        headless: declared.headless,
        put: wanted.into_values().collect(),
        remove,
    }));
    let changes_definition = || {
        let batch = CommandBatch::new(Timestamp(0), vec![command.clone()]);
        !state.clone().apply(Revision(0), &batch).dirty.is_empty()
    };
    Ok((has_changes || changes_definition()).then_some(command))
}

fn build_record(
    state: &CatalogState,
    set: &DirectSetKey,
    ports: &[Port],
    declared: &DeclaredEndpoint,
) -> Result<DirectEndpointRecord, WireError> {
    let uninitialized = || WireError::new("region", "is not initialized");
    let (region, domain) = state.region().zip(state.trust_domain()).ok_or_else(uninitialized)?;
    let address = declared.address.parse::<IpAddr>();
    let address = address.map_err(|error| WireError::new("endpoints.address", error))?;
    check_direct_address(address).map_err(|problem| WireError::new("endpoints.address", problem))?;
    let target = DirectTarget {
        source: set.source,
        ..DirectTarget::try_from(declared.target.clone().unwrap_or_default())?
    };
    let is_declared = |number: &u16| ports.iter().any(|port| port.number == *number);
    let first_port = target.ports.values().next();
    let first_port = first_port.filter(|_| target.ports.keys().all(is_declared));
    let no_port = || WireError::new("endpoints.target.ports", "must name one or more of the service's ports");
    let zone = Some(declared.zone.as_str()).filter(|zone| !zone.is_empty());
    // Converting from the wire format applies every limit that proxies check when they decode the endpoint.
    let endpoint = Endpoint::try_from(pb::Endpoint {
        id: derive_endpoint_id(region.as_str(), set, address, &target).to_string(),
        service: set.service.name().to_owned(),
        namespace: set.service.namespace().to_string(),
        region: region.to_string(),
        cluster: set.cluster.to_string(),
        zone: zone.unwrap_or(DEFAULT_ZONE).to_owned(),
        address: address.to_string(),
        inbound_port: (*first_port.ok_or_else(no_port)?).into(),
        state: declared.state,
        weight: if declared.weight == 0 { 100 } else { declared.weight },
        labels: declared.labels.clone(),
        // No certificate is ever issued for this path.
        spiffe_id: format!("spiffe://{domain}/no-proxy"),
        ports: target.ports.keys().copied().map(u32::from).collect(),
        hostname: declared.hostname.clone(),
        ..pb::Endpoint::default()
    })?;
    Ok(DirectEndpointRecord { endpoint, target })
}

/// An endpoint gets a new ID when the way to reach it changes, so that clients do not reuse their connections.
fn derive_endpoint_id(region: &str, set: &DirectSetKey, address: IpAddr, target: &DirectTarget) -> EndpointId {
    let (service, cluster) = (&set.service, &set.cluster);
    let mut hasher = Sha256::new_with_prefix(format!("{region}/{cluster}/{service}/{address}/"));
    hasher.update(prost::Message::encode_to_vec(&pb::DirectTarget::from(target)));
    let digest = hasher.finalize();
    let hash: String = digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    EndpointId::parse(&format!("direct-{hash}")).expect("a prefix and hex digits form a valid label")
}
