//! `isthmus.federation.v1.Histories`: responds to the probes of this region's nodes and of peers.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::SystemRole,
    model::{Incarnation, RegionId, Timestamp},
    net::{grpc::GrpcCaller, nodes::history::REPLACED_MAX},
};
use proto::federation::v1::{
    HistoryCard,
    histories_server::{Histories, HistoriesServer},
};
use tonic::{Request, Response, Status};

use crate::{
    federation::{PeerStatus, authenticate_peer},
    node::{
        context::{ApiResult, NodeContext},
        history::HEARD_WITHIN,
    },
    store::catalog::{CatalogCommand, HistoryChange},
};

/// Fits the longest address and list of incarnations.
const CARD_BYTES_MAX: usize = 2048;

pub(crate) struct HistoryApi(Arc<NodeContext>);

pub(crate) fn serve_histories(context: &Arc<NodeContext>) -> HistoriesServer<HistoryApi> {
    HistoriesServer::new(HistoryApi(Arc::clone(context))).max_decoding_message_size(CARD_BYTES_MAX)
}

#[tonic::async_trait]
impl Histories for HistoryApi {
    async fn compare(&self, request: Request<HistoryCard>) -> Result<Response<HistoryCard>, Status> {
        let (context, caller, card) = (&self.0, GrpcCaller::from_request(&request), request.get_ref());
        // A copy often advertises the original's address.
        let source = caller.map(|it| it.address.ip().to_string()).unwrap_or_default();
        let from = format!("{source} (advertising {})", card.api_address.escape_default());
        if caller.and_then(|it| it.role(&context.trust_domain)) == Some(SystemRole::Registry) {
            return Ok(Response::new(context.history.respond(card, &from)));
        }

        let peer = authenticate_peer(caller, &context.replica.state())?;
        Ok(Response::new(respond_to_peer(context, peer, card, &from).await?))
    }
}

async fn respond_to_peer(
    context: &NodeContext,
    region: RegionId,
    card: &HistoryCard,
    from: &str,
) -> ApiResult<HistoryCard> {
    let (state, link) = (context.replica.state(), context.federation.status(&region));
    let Some(peer) = state.peer(&region).filter(|_| context.replica.position().is_leader) else {
        return Ok(HistoryCard::default());
    };
    let (followed, history) = (peer.record.incarnation.0, state.history_of(&region));

    let is_replaced = history.has_replaced(Incarnation(card.incarnation));
    let incarnations: Vec<_> = card
        .replaced
        .iter()
        .take(REPLACED_MAX)
        .copied()
        .map(Incarnation)
        .collect();
    if !is_replaced && incarnations.iter().any(|it| !history.has_replaced(*it)) {
        let change = HistoryChange::AddPredecessors { region, incarnations };
        context.propose(CatalogCommand::ChangeHistory(change)).await?;
    } else if is_replaced || (link.connected && card.incarnation != followed) {
        context
            .history
            .record_copy(format!("another registry of region {region} was started at {from}"));
    }

    let recorded = state.region_statuses().find(|it| it.region == peer.record.region);
    let disconnected_at = recorded.filter(|it| !it.connected).map(|it| it.heard_at);
    let silence = measure_silence(&link, disconnected_at, context.now());
    Ok(HistoryCard {
        incarnation: followed,
        silent_ms: silence.and_then(|it| it.as_millis().try_into().ok()),
        ..HistoryCard::default()
    })
}

/// `None` on a new leader, which may be about to get the peer's stream.
fn measure_silence(link: &PeerStatus, disconnected_at: Option<Timestamp>, now: Timestamp) -> Option<Duration> {
    let silence = now.since(link.heard_at.or(disconnected_at)?);
    Some(if link.connected {
        silence
    } else {
        silence.max(HEARD_WITHIN)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_leader_reports_a_peer_as_silent_only_if_the_last_leader_did() {
        let measure = |disconnected_at| measure_silence(&PeerStatus::default(), disconnected_at, Timestamp(90_000));
        assert_eq!(measure(None), None);
        assert_eq!(measure(Some(Timestamp(30_000))), Some(Duration::from_secs(60)));
    }
}
