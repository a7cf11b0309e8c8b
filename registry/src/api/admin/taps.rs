//! Admin calls that tap individual requests on this node's proxies or, on request, the whole region's.

use mesh::model::WireError;
use proto::{
    admin::v1::{self as pb, admin_client::AdminClient},
    registry::v1::Tap,
};

use super::{AdminHandler, ingresses::list_ingresses, lookup};
use crate::{
    api::fields::to_strings,
    error::check_parsed_field,
    node::{
        cluster_rpc::{NodeClients, query_leader},
        context::ApiResult,
    },
    operations::monitor::peer_traffic,
};

impl AdminHandler {
    pub(crate) async fn tap_requests(&self, mut request: pb::TapRequest) -> ApiResult<pb::TapReply> {
        let tap = extract_tap_filter(&request)?;
        let reading = self.read_local().await?;
        // Skip the existence check for peers, so that they cannot probe for services.
        if !tap.service.is_empty() && request.peer.is_empty() {
            let service = check_parsed_field("service", tap.service.parse())?;
            if let Err(unknown) = lookup::require_service(&reading.state, &service) {
                let mut ingresses = list_ingresses(&reading.state).into_iter();
                ingresses
                    .find(|it| it.selector.local_reply_service() == service)
                    .ok_or(unknown)?;
            }
        }
        let mut reply = self.context.traffic.taps.poll_tap(tap, &request.peer)?;
        reply.position = Some(reading.position);
        for seen in &mut reply.sightings {
            self.context.config.region.as_str().clone_into(&mut seen.proxy_region);
        }
        if request.whole_region {
            request.whole_region = false;
            let ask = |mut admin: AdminClient<_>| {
                let request = request.clone();
                async move { admin.tap_requests(request).await }
            };
            let mut others = NodeClients::default();
            for other in others.query_all(&self.context, ask).await {
                reply.sightings.extend(other.sightings);
                reply.left_out += other.left_out;
                reply.proxies += other.proxies;
                reply.heard += other.heard;
            }
            reply.unanswered = others.unresponsive.into_iter().collect();
        }
        Ok(reply)
    }

    /// Taps requests in peer regions. Only the leader has streams to peers.
    pub(crate) async fn tap_peers(&self, request: pb::TapRequest) -> ApiResult<pb::TapReply> {
        let tap = extract_tap_filter(&request)?;
        if self.context.replica.position().is_leader {
            return Ok(peer_traffic::tap_all_peers(&self.context, &tap).await);
        }
        // Forward at most once: a forwarded request has `whole_region` unset.
        let forwarded = pb::TapRequest {
            tap: Some(tap),
            ..pb::TapRequest::default()
        };
        let call = |mut admin: AdminClient<_>| async move { admin.tap_peers(forwarded).await };
        if request.whole_region
            && let Some(reply) = query_leader(&self.context, call).await
        {
            return Ok(reply);
        }
        let state = self.context.replica.state();
        Ok(pb::TapReply {
            silent: to_strings(state.peers().map(|peer| &peer.record.region)),
            ..pb::TapReply::default()
        })
    }
}

fn extract_tap_filter(request: &pb::TapRequest) -> Result<Tap, WireError> {
    let tap = request.tap.clone().filter(|tap| tap.id > 0);
    tap.ok_or_else(|| WireError::new("tap.id", "is missing: choose a random number"))
}
