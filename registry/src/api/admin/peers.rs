//! Admin calls that join, list, repair and remove peer regions.

use mesh::{
    identity::{JoinToken, TokenKind, TrustDomain},
    model::RegionId,
    rules::access::same_mesh_domains,
    runtime::clock,
};
use proto::admin::v1 as pb;

use super::{AdminHandler, exports::import_policy_to_proto, saturate_to_u64};
use crate::{
    error::{RegistryApiError, check_parsed_field},
    federation::part_names,
    node::context::ApiResult,
    store::catalog::{
        CatalogCommand, CatalogState, CommandRejection, DivergenceSubject, PeerImportState, REMOVALS_LEVEL,
    },
};

impl AdminHandler {
    pub(crate) async fn join_peer(&self, request: pb::JoinPeerRequest) -> ApiResult<pb::Peer> {
        let token = JoinToken::decode(&request.token, TokenKind::Peer)
            .map_err(|fault| RegistryApiError::Token(fault.to_string()))?;
        let joined = Box::pin(self.context.federation.join(&token)).await;
        let region = joined.map_err(|error| RegistryApiError::Peering(Box::new(error)))?;
        self.log_audit(&format!("peer {region}"), "none", "joined");
        let state = self.latest_state().await?;
        let peer = state.peer(&region).ok_or(RegistryApiError::Unexpected)?;
        Ok(self.peer_status(&state, peer, &same_mesh_domains(&self.context.views.load())))
    }

    pub(crate) async fn list_peers(&self, options: pb::ReadOptions) -> ApiResult<pb::PeerList> {
        let reading = self.read_catalog(Some(options)).await?;
        Ok(pb::PeerList {
            peers: self.peer_statuses(&reading.state),
            position: Some(reading.position),
        })
    }

    pub(crate) async fn remove_peer(&self, request: pb::RemovePeerRequest) -> ApiResult<pb::Committed> {
        let region: RegionId = check_parsed_field("region", request.region.parse())?;

        // At an earlier level, its tenants and their quotas would be removed with it.
        let state = self.latest_state().await?;
        if state.level() < REMOVALS_LEVEL
            && state.peer(&region).is_some()
            && let Some(tenant) = state.tenants().find(|it| it.region == region)
        {
            let fix = "finish the upgrade of this region's registry nodes first";
            let text = format!(
                "tenant {} would lose its quota with its home {region}; {fix}",
                tenant.id
            );
            return Err(CommandRejection::Conflict(text).into());
        }

        self.commit(CatalogCommand::RemovePeer(region)).await
    }

    pub(crate) async fn repair_peer(&self, request: pb::RepairPeerRequest) -> ApiResult<pb::Committed> {
        let region: RegionId = check_parsed_field("region", request.region.parse())?;
        self.commit(CatalogCommand::RepairPeer(region)).await
    }

    pub(super) fn peer_statuses(&self, state: &CatalogState) -> Vec<pb::Peer> {
        let same_mesh = same_mesh_domains(&self.context.views.load());
        state
            .peers()
            .map(|peer| self.peer_status(state, peer, &same_mesh))
            .collect()
    }

    fn peer_status(&self, state: &CatalogState, peer: &PeerImportState, same_mesh: &[TrustDomain]) -> pb::Peer {
        let record = &peer.record;
        let link = self.context.federation.status(&record.region);
        let heard_at = link.heard_at.filter(|at| at.0 > 0);
        let finding = state.finding(&DivergenceSubject::Peer(record.region.clone()));
        pb::Peer {
            region: record.region.to_string(),
            trust_domain: record.bundle.trust_domain().to_string(),
            addresses: record.addresses.clone(),
            connected: link.connected,
            round_trip_us: link.round_trip.map_or(0, |trip| saturate_to_u64(trip.as_micros())),
            age_ms: heard_at.map(|at| saturate_to_u64(clock::wall().since(at).as_millis())),
            held_revision: peer.held.map_or(0, |held| held.revision.0),
            imported_endpoints: state.imported_endpoint_count(&record.region) as u64,
            acknowledged_revision: link.acknowledged.0,
            last_error: link.last_error,
            version: link.version,
            clock_ahead_ms: link.clock_ahead_ms,
            same_mesh: same_mesh.contains(record.bundle.trust_domain()),
            import: Some(import_policy_to_proto(&record.region, &record.import)),
            divergence: finding.map_or_else(String::new, |found| {
                format!("{} since r{}", part_names(&found.parts), found.revision)
            }),
        }
    }
}
