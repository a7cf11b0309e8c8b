//! Connects through the gateways of another cluster.
//!
//! Behind a TCP load balancer, a dead gateway accepts the connection and then closes it or stays silent, and the next
//! connection to the same address may work. Further attempts therefore race the first, as in Happy Eyeballs (RFC 8305).
//! Only one completes its handshake, so the application sees one connection.

use std::collections::BTreeSet;

use futures_util::{StreamExt, stream::FuturesUnordered};
use mesh::{
    identity::{Alpn, sni::MeshSni},
    net::{hedged_dial::dial_peer_hedged, resolver::dial_peer},
    ops::format_error_chain,
    route::{eject::FailureKind, pick},
    runtime::clock,
};

use super::{HandshakeError, TrackedGateway, UpstreamDialer, UpstreamEndpoint, UpstreamTlsConnection};

/// The attempts that start together. A round-robin load balancer sends a pair to two different gateways.
const ROUNDS: [usize; 5] = [1, 2, 2, 2, 2];
/// Gateways that shed load close connections too, so where all rounds have failed, later connections get fewer.
const ROUNDS_AFTER_FAILURE: usize = 2;
/// After this many unreachable gateways, another endpoint is more promising than another gateway.
const UNREACHABLE_MAX: usize = 2;

impl UpstreamDialer {
    /// Starts a round of attempts when all earlier ones have failed, or after half of the connect timeout. Gives up at the
    /// first timeout if the service has other endpoints, so that a failover takes no longer for it.
    pub(super) async fn handshake_through_gateways(
        &self,
        upstream: &UpstreamEndpoint,
        sni: &MeshSni,
        alpn: Alpn,
    ) -> Result<UpstreamTlsConnection, HandshakeError> {
        let gateways = &upstream.gateways[..];
        let count = if upstream.is_ejected() {
            ROUNDS_AFTER_FAILURE
        } else {
            ROUNDS.len()
        };
        let mut rounds = ROUNDS.into_iter().take(count);
        let mut attempts = FuturesUnordered::new();
        let (mut tried, mut unreachable) = (Vec::new(), BTreeSet::new());
        // A refusal may come from one dead gateway behind all addresses, so quick ones do not end the dial.
        let patient_until = clock::now() + self.timeout / 4;

        let result = 'rounds: loop {
            for _ in 0..rounds.next().unwrap_or(0) {
                let at = choose_gateway(gateways, &tried);
                tried.push(at);
                attempts.push(async move { (at, self.handshake_through(&gateways[at], upstream, sni, alpn).await) });
            }

            while let Ok(Some((at, result))) = tokio::time::timeout(self.timeout(upstream) / 2, attempts.next()).await {
                let is_final = match &result {
                    Err(HandshakeError::GatewayUnreachable(_)) => {
                        unreachable.insert(at);
                        let has_waited = clock::now() >= patient_until;
                        upstream.has_others && has_waited && unreachable.len() >= UNREACHABLE_MAX.min(gateways.len())
                    }
                    Err(HandshakeError::TimedOut(..)) => upstream.has_others,
                    Err(HandshakeError::Closed(_)) => false,
                    Ok(_) | Err(HandshakeError::UnrecognizedName | HandshakeError::Other(_)) => true,
                };
                if is_final || attempts.is_empty() && rounds.len() == 0 {
                    break 'rounds result;
                }
            }
        };

        if self.records_failures {
            let winner = result.as_ref().ok().and_then(|opened| opened.gateway.as_ref());
            // Gateways that share an address cannot be told apart.
            let has_lost =
                |gateway: &&TrackedGateway| winner.is_none_or(|it| it.gateway.address != gateway.gateway.address);
            for gateway in unreachable.into_iter().map(|at| &gateways[at]).filter(has_lost) {
                self.health.record_failure(&gateway.stats, FailureKind::Connect, true);
            }
            let first = &gateways[tried[0]];
            if winner.is_some() && has_lost(&first) && !first.stats.is_ejected() {
                self.health.request_probe(&first.stats);
            }
        }
        result
    }

    async fn handshake_through(
        &self,
        gateway: &TrackedGateway,
        upstream: &UpstreamEndpoint,
        sni: &MeshSni,
        alpn: Alpn,
    ) -> Result<UpstreamTlsConnection, HandshakeError> {
        // In a long outage, hedges would fill the connection tracking tables on the way.
        let tcp = match gateway.stats.is_ejected() {
            true => dial_peer(&gateway.gateway.address, self.timeout).await,
            false => dial_peer_hedged(&gateway.gateway.address, self.timeout).await,
        };
        let tcp = tcp.map_err(|error| {
            HandshakeError::GatewayUnreachable(format!("{}: {}", gateway.gateway.id, format_error_chain(&error)))
        })?;
        self.tls_handshake(upstream, sni, alpn, tcp, Some(gateway)).await
    }
}

/// Picks a gateway by power of two choices on open connections, among those that were tried least often. Of these, one
/// that is ejected or suspected of being down is the last resort.
fn choose_gateway(gateways: &[TrackedGateway], tried: &[usize]) -> usize {
    let rank = |at: usize| {
        let attempts = tried.iter().filter(|other| **other == at).count();
        (attempts, gateways[at].is_ejected_or_suspect())
    };
    let best = (0..gateways.len()).map(rank).min();
    let weights = (0..gateways.len()).map(|at| f64::from(u8::from(Some(rank(at)) == best)));
    #[expect(clippy::cast_precision_loss, reason = "a count of connections")]
    let load = |at: usize| gateways[at].connections() as f64;
    pick::power_of_two_choices(weights, [fastrand::f64(), fastrand::f64()], load).unwrap_or(0)
}
