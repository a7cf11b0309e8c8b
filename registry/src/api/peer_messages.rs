//! Handles the traffic reports and queries of peer regions. A peer only sees requests that concern it.

use std::sync::Arc;

use futures_util::{StreamExt, stream::FuturesUnordered};
use mesh::{
    identity::SpiffeId,
    model::{RegionId, ServiceName},
    traffic::sight::sanitize_to_string,
};
use proto::{
    admin::v1::TapRequest,
    federation::v1::{Answer, Question, peer_message::Kind},
    registry::v1::{Sighting, Tap},
};
use tokio::sync::mpsc;
use tracing::debug;

use super::AdminHandler;
use crate::{
    federation::PeerSideMessage,
    measurements::traffic::remote_serving_region,
    node::context::NodeContext,
    operations::{drill_monitor, monitor::peer_traffic::SIGHTINGS_MAX, what_if},
    store::catalog::CatalogState,
};

/// Capacity of the queue of incoming peer messages. When it is full, peer streams wait.
pub(crate) const PEER_MESSAGES_MAX: usize = 16;
/// Maximum concurrent queries from one peer.
const QUERIES_PER_PEER: usize = 8;

pub(crate) async fn handle_peer_messages(context: Arc<NodeContext>, mut messages: mpsc::Receiver<PeerSideMessage>) {
    let (mut answers, mut asking) = (FuturesUnordered::new(), Vec::new());
    loop {
        let (peer, message) = tokio::select! {
            Some(peer) = answers.next() => {
                let done = asking.iter().position(|asking| *asking == peer);
                done.map(|done| asking.swap_remove(done));
                continue;
            }
            message = messages.recv() => match message {
                Some(message) => message,
                None => return, // The node is shutting down.
            }
        };
        match message {
            Kind::Visits(visits) => context
                .traffic
                .record_peer_report(&peer, &context.replica.state(), &visits),
            Kind::Answer(answer) => context.traffic.pending_queries.complete(peer, answer),
            Kind::Question(question) => {
                let open = asking.iter().filter(|asking| **asking == peer).count();
                // Excess queries are dropped; the peer reports a timeout.
                if open < QUERIES_PER_PEER {
                    asking.push(peer.clone());
                    answers.push(serve_query(&context, peer, question));
                }
            }
            _ => {}
        }
    }
}

/// Responds to a peer's query, and returns the peer.
async fn serve_query(context: &Arc<NodeContext>, peer: RegionId, query: Question) -> RegionId {
    let mut answer = Answer {
        number: query.number,
        ..Answer::default()
    };
    if let Some(tap) = query.tap {
        serve_tap_query(context, &peer, tap, &mut answer).await;
    } else if let Some(query) = query.drill_traffic {
        answer.drill_traffic = Some(drill_monitor::serve_peer_query(context, &peer, query).await);
    } else if let Some(query) = query.what_if {
        answer.what_if = Some(what_if::serve_peer_query(context, &peer, query).await);
    }
    context.federation.send_to_peer(&peer, Kind::Answer(answer)).await;
    peer
}

/// Serves a peer's tap query, limited to requests that concern that peer.
async fn serve_tap_query(context: &Arc<NodeContext>, peer: &RegionId, tap: Tap, answer: &mut Answer) {
    // Peers may tap only a specific request ID or failed requests, never all traffic.
    let request_id = sanitize_to_string(&tap.request);
    if !request_id.is_empty() || tap.failed {
        let tap = Tap {
            id: tap.id,
            service: sanitize_to_string(&tap.service),
            request: request_id.clone(),
            failed: tap.failed,
            kept_ms: tap.kept_ms,
            ..Tap::default()
        };
        let request = TapRequest {
            tap: Some(tap),
            whole_region: true,
            peer: peer.to_string(),
        };
        match AdminHandler::new(Arc::clone(context)).tap_requests(request).await {
            Ok(reply) => {
                let state = context.replica.state();
                answer.partial = reply.heard < reply.proxies || !reply.unanswered.is_empty();
                answer.sightings = reply.sightings;
                answer.sightings.retain(|seen| is_visible_to_peer(&state, peer, seen));
                // A trace may pass through a third region, and the peer already knows its ID.
                answer
                    .sightings
                    .retain(|seen| has_id(seen, &request_id) || !is_from_third_party(&state, peer, seen));
                answer.sightings.truncate(SIGHTINGS_MAX);
            }
            Err(error) => {
                debug!(%peer, %error, "cannot serve a peer's tap query");
                answer.partial = true;
            }
        }
    }
}

/// Whether a peer may see a request: the service is exported to it, or it served the request or should have.
fn is_visible_to_peer(state: &CatalogState, peer: &RegionId, seen: &Sighting) -> bool {
    let Ok(service) = ServiceName::parse(&seen.service) else {
        return false;
    };
    state.export_audience(&service).includes(peer)
        || remote_serving_region(state, &service, &seen.region).as_ref() == Some(peer)
}

/// An open tap keeps its first filter, so its results need not match the latest query.
fn has_id(seen: &Sighting, id: &str) -> bool {
    !id.is_empty() && (seen.request_id == id || seen.trace_id == id)
}

/// Whether the caller is in neither this region's trust domain nor the peer's. An unreadable SPIFFE ID counts as such.
fn is_from_third_party(state: &CatalogState, peer: &RegionId, seen: &Sighting) -> bool {
    let Ok(caller) = SpiffeId::parse(&seen.caller) else {
        return seen.caller.starts_with("spiffe://");
    };
    let domain = caller.trust_domain();
    let peer_domain = state.peer(peer).map(|known| known.record.bundle.trust_domain());
    state.trust_domain() != Some(&domain) && peer_domain != Some(&domain)
}

#[cfg(test)]
mod tests {
    use mesh::model::ExportAudience;

    use super::*;
    use crate::store::catalog::{
        CatalogCommand, ImportSet,
        testing::{
            TestCatalog, build_export_audience, build_import_set, build_peer_record, build_service,
            build_workload_lease, export_command, import_command, parse_region,
        },
    };

    fn sample_tapped_request(service: &str, region: &str) -> Sighting {
        Sighting {
            service: service.into(),
            region: region.into(),
            request_id: "r1".into(),
            ..Sighting::default()
        }
    }

    #[test]
    fn callers_of_other_trust_domains_are_third_parties() {
        let mut eu = TestCatalog::new("eu");
        eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        let us = parse_region("us");
        for (caller, expected) in [
            ("", false),
            ("shop/web", false),
            ("spiffe://eu.test/ns/shop/sa/web", false),
            ("spiffe://us.test/ns/shop/sa/web", false),
            ("spiffe://ap.test/ns/shop/sa/web", true),
            ("spiffe://us.test.example/ns/shop/sa/web", true),
            ("spiffe://ap.test/ns/", true),
        ] {
            let mut seen = sample_tapped_request("pay.shop", "eu");
            seen.caller = caller.into();
            assert_eq!(is_from_third_party(&eu.state, &us, &seen), expected, "{caller}");
        }
    }

    #[test]
    fn peer_sees_only_requests_that_concern_it() {
        let mut eu = TestCatalog::new("eu");
        eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        eu.apply_command(CatalogCommand::PutPeer(build_peer_record("ap")));
        eu.apply_command(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
            "w1",
            &["open.shop", "ap.shop", "own.shop"],
        ))));
        eu.apply_command(export_command("open.shop", ExportAudience::Everybody));
        eu.apply_command(export_command("ap.shop", build_export_audience(&["ap"])));
        let shown = ImportSet {
            services: vec![build_service("far.shop", "us")],
            ..build_import_set(1, true)
        };
        eu.apply_command(import_command("us", shown));
        let us = parse_region("us");
        for (service, region, is_told) in [
            ("open.shop", "eu", true),
            ("ap.shop", "eu", false),
            ("own.shop", "eu", false),
            ("own.shop", "", false),
            ("own.shop", "us", false),
            ("far.shop", "us", true),
            ("far.shop", "", true),
            ("far.shop", "ap", false),
            ("nobody.shop", "", false),
            ("no service", "us", false),
        ] {
            let seen = sample_tapped_request(service, region);
            assert_eq!(
                is_visible_to_peer(&eu.state, &us, &seen),
                is_told,
                "{service} in {region:?}"
            );
        }
    }

    #[test]
    fn query_names_only_the_request_with_its_id() {
        let seen = sample_tapped_request("pay.shop", "eu");
        assert_eq!(["r1", "x", ""].map(|id| has_id(&seen, id)), [true, false, false]);
    }
}
