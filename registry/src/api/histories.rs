//! `isthmus.federation.v1.Histories`: responds to the probes of this region's nodes and of peers.

use std::sync::Arc;

use mesh::{
    identity::SystemRole,
    model::{Incarnation, RegionId},
    net::{grpc::GrpcCaller, nodes::history::REPLACED_MAX},
};
use proto::federation::v1::{
    HistoryCard,
    histories_server::{Histories, HistoriesServer},
};
use tonic::{Request, Response, Status};

use crate::{
    federation::authenticate_peer,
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

    // A new leader has heard nothing yet, and may be about to.
    let recorded = state.region_statuses().find(|it| it.region == peer.record.region);
    let recorded = recorded.filter(|it| !it.connected).map(|it| it.heard_at);
    let Some(heard_at) = link.heard_at.or(recorded) else {
        return Ok(HistoryCard::default());
    };
    let silence = context.now().since(heard_at);
    let silence = if link.connected {
        silence
    } else {
        silence.max(HEARD_WITHIN)
    };
    Ok(HistoryCard {
        incarnation: followed,
        silent_ms: silence.as_millis().try_into().ok(),
        ..HistoryCard::default()
    })
}
