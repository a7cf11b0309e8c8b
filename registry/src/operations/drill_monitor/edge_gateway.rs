//! Whether traffic leaves a drilled ingress or egress gateway for its other replicas. Times are milliseconds since the
//! start of the drill. Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::traffic::verdict::EffectEvidence;
use proto::admin::v1 as pb;

use crate::{measurements::counts::RequestTables, store::catalog::CatalogState};

/// Traffic has left once the gateway has reported none for this long.
const UNUSED_MS: u64 = 3_000;

/// Not in checkpoints: a new leader counts anew.
#[derive(Default)]
pub(super) struct EdgeGatewayTally {
    id: String,
    others: BTreeSet<String>,
    /// The service of an egress gateway.
    pub(super) scope: Option<pb::EndpointScope>,
    heard_at_ms: Option<u64>,
    used_at_ms: Option<u64>,
    /// What the other replicas have taken since then.
    taken: u64,
}

impl EdgeGatewayTally {
    /// `None` for other drills.
    pub(super) fn new(state: &CatalogState, run: &pb::DrillRun) -> Option<Self> {
        let gateway = state.edge_gateway(&run.spec.as_ref()?.gateway.as_ref()?.id)?;
        Some(Self {
            id: gateway.id.to_string(),
            scope: gateway.egress_service().map(|service| pb::EndpointScope {
                region: run.origin.clone(),
                service: service.name.to_string(),
                ..pb::EndpointScope::default()
            }),
            ..Self::default()
        })
    }

    /// Replicas can be replaced during the drill.
    pub(super) fn add_replicas(&mut self, state: &CatalogState) {
        let others = state
            .edge_gateway(&self.id)
            .into_iter()
            .flat_map(|it| state.other_replicas(it));
        self.others.extend(others.map(|it| it.id.to_string()));
    }

    pub(super) fn add(&mut self, new: &RequestTables, now_ms: u64) {
        let rows = || new.inbound.iter().map(|((name, ..), (requests, _))| (name, *requests));
        let of_others = rows().filter(|(name, _)| self.others.contains(*name));
        self.taken = of_others
            .map(|(_, requests)| requests)
            .fold(self.taken, u64::saturating_add);

        if let Some((_, requests)) = rows().find(|(name, _)| **name == self.id) {
            self.heard_at_ms = Some(now_ms);
            if requests > 0 {
                (self.used_at_ms, self.taken) = (Some(now_ms), 0);
            }
        }
    }

    pub(super) fn evidence(&self, end_ms: u64) -> EffectEvidence {
        let is_recent = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms + UNUSED_MS > end_ms);
        EffectEvidence::EdgeGatewayOutage {
            gateway: self.id.clone(),
            is_in_use: is_recent(self.heard_at_ms).then(|| is_recent(self.used_at_ms)),
            taken: self.taken,
        }
    }
}
