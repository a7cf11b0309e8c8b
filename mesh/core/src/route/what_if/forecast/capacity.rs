//! The capacity that would remain in each region. Deterministic, no I/O.

use std::collections::BTreeMap;

use proto::federation::v1::RegionCapacity;

use super::ForecastInputs;
use crate::{
    model::{Endpoint, EndpointState, RegionId},
    route::what_if::faults::is_connection_fault,
    view::ServiceEntry,
};

/// Returns one entry for each region with endpoints. Of other regions, only the declared capacity is known.
pub(super) fn list_capacities(inputs: &ForecastInputs, entry: &ServiceEntry) -> Vec<RegionCapacity> {
    let mut by_region: BTreeMap<&RegionId, Vec<&Endpoint>> = BTreeMap::new();
    for endpoint in entry.endpoints.values() {
        by_region.entry(&endpoint.locality.region).or_default().push(endpoint);
    }
    let sum = |(region, endpoints): (&RegionId, Vec<&Endpoint>)| sum_capacity(inputs, region, &endpoints);
    by_region.into_iter().map(sum).collect()
}

fn sum_capacity(inputs: &ForecastInputs, region: &RegionId, endpoints: &[&Endpoint]) -> RegionCapacity {
    let fault = |endpoint: &Endpoint| inputs.faults.of_endpoint(&endpoint.id);
    let load = |endpoint: &&Endpoint| inputs.loads.get(&endpoint.id);
    let mut remaining = endpoints.to_vec();
    remaining.retain(|it| it.state == EndpointState::Ready && !inputs.scenario.removes(it));
    remaining.retain(|it| !fault(it).is_some_and(is_connection_fault));
    let has_endpoints = !remaining.is_empty();
    remaining.retain(|it| fault(it).is_none());

    let declared: Vec<_> = remaining
        .iter()
        .map(|it| it.capacity_rps)
        .filter(|rps| *rps > 0)
        .collect();
    let undeclared: Vec<_> = remaining.iter().copied().filter(|it| it.capacity_rps == 0).collect();
    let learned = undeclared.iter().filter_map(load).map(|load| load.capacity_rps);
    let learned: Vec<_> = learned.filter(|rps| *rps > 0.0).collect();
    // Replicas that have never been saturated are assumed to be like those that have.
    let undeclared_rps = match (undeclared.len(), learned.len()) {
        (0, _) => Some(0.0),
        (_, 0) => None,
        (all, known) => Some(learned.iter().sum::<f64>() * all as f64 / known as f64),
    };
    let declared_rps: f64 = declared.into_iter().map(f64::from).sum();
    let inbound = |endpoints: &[&Endpoint]| -> f64 {
        let loads = endpoints.iter().filter_map(load);
        loads.map(|load| load.requests_per_second).sum()
    };
    RegionCapacity {
        region: region.to_string(),
        capacity_rps: undeclared_rps
            .filter(|_| !remaining.is_empty())
            .map(|rps| rps + declared_rps),
        is_declared: undeclared.is_empty(),
        peak_rps: remaining.iter().filter_map(load).map(|load| load.peak_rps).sum(),
        inbound_rps: inbound(endpoints),
        remaining_inbound_rps: inbound(&remaining),
        is_failing: has_endpoints && remaining.is_empty(),
        has_endpoints,
    }
}
