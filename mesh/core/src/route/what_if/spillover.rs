//! Applies capacity as the proxies do: a region serves its own clients first, the excess tries the other permitted regions
//! in order, and what fits nowhere waits at its first choice. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use proto::federation::v1::{ClientFlow, RegionCapacity};

use super::TOLERANCE;

/// Where the requests to one service end up, in requests per second by region.
#[derive(Debug, Default)]
pub(super) struct Distribution<'a> {
    /// Including the excess.
    pub(super) load: BTreeMap<&'a str, f64>,
    /// What fits nowhere.
    pub(super) excess: BTreeMap<&'a str, f64>,
    /// The clients' region and the serving region of each spillover.
    pub(super) spills: BTreeSet<(&'a str, &'a str)>,
}

struct PendingFlow<'a> {
    client: &'a str,
    flow: &'a ClientFlow,
    /// Requests per second that no region has taken yet, and how many of them may still spill over.
    left: f64,
    spill_left: f64,
}

impl<'a> PendingFlow<'a> {
    /// The region that the flow tries in a round, and the rate that it offers there.
    fn offer(&self, round: usize) -> Option<(&'a str, f64)> {
        let offer = match round.checked_sub(1) {
            None => (self.flow.region.as_str(), self.left),
            Some(at) => (self.flow.alternatives.get(at)?.as_str(), self.left.min(self.spill_left)),
        };
        Some(offer).filter(|(_, rps)| *rps > TOLERANCE)
    }
}

/// Distributes `flows`, each with its clients' region. `fixed` is load that cannot move. Unknown capacity is unlimited.
pub(super) fn distribute_load<'a>(
    flows: &[(&'a str, &'a ClientFlow)],
    capacities: &BTreeMap<&str, &RegionCapacity>,
    fixed: BTreeMap<&'a str, f64>,
) -> Distribution<'a> {
    let start = |&(client, flow): &(&'a str, &'a ClientFlow)| {
        let first = capacities.get(flow.region.as_str());
        let can_spill = flow.uses_learned_capacity || first.is_some_and(|it| it.is_declared || it.is_failing);
        PendingFlow {
            client,
            flow,
            left: flow.rps,
            spill_left: if can_spill { flow.spill_rps_max } else { 0.0 },
        }
    };
    let mut pending: Vec<_> = flows.iter().map(start).collect();
    let mut result = Distribution {
        load: fixed,
        ..Distribution::default()
    };
    let last_round = flows.iter().map(|(_, flow)| flow.alternatives.len()).max().unwrap_or(0);
    for (round, is_local) in (0..=last_round).flat_map(|round| [(round, true), (round, false)]) {
        let offer = |it: &PendingFlow<'a>| it.offer(round).filter(|(region, _)| (*region == it.client) == is_local);
        let mut accepted: BTreeMap<&str, f64> = BTreeMap::new();
        for (region, rps) in pending.iter().filter_map(offer) {
            *accepted.entry(region).or_default() += rps;
        }
        // Turn each region's offered rate into the fraction that it has room for.
        for (region, offered) in &mut accepted {
            let capacity = capacities.get(region);
            let capacity = capacity.and_then(|it| if it.is_failing { Some(0.0) } else { it.capacity_rps });
            let room = capacity.unwrap_or(f64::INFINITY) - result.load.get(region).copied().unwrap_or(0.0);
            *offered = (room / *offered).clamp(0.0, 1.0);
        }
        for flow in &mut pending {
            let Some((region, rps)) = offer(flow) else { continue };
            let taken = rps * accepted.get(region).copied().unwrap_or(0.0);
            flow.left -= taken;
            *result.load.entry(region).or_default() += taken;
            if round > 0 && taken > TOLERANCE {
                flow.spill_left -= taken;
                result.spills.insert((flow.client, region));
            }
        }
    }
    for PendingFlow { flow, left, .. } in pending.into_iter().filter(|flow| flow.left > TOLERANCE) {
        *result.load.entry(flow.region.as_str()).or_default() += left;
        *result.excess.entry(flow.region.as_str()).or_default() += left;
    }
    result.load.retain(|_, rps| *rps > TOLERANCE);
    result
}
