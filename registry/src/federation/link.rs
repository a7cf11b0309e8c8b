//! Maintains peer streams. The leader runs one task per peer, which dials until a stream is open and commits its
//! status.
//!
//! The region with the smaller name dials immediately; the other waits a while to be dialed first. DNS names are
//! resolved on each dial, and followers redirect to their leader.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesh::{
    identity::TrustDomain,
    model::RegionId,
    ops::format_error_chain,
    runtime::{ExitPolicy, ExponentialBackoff, Shutdown, clock},
};
use tokio::sync::mpsc;
use tracing::{debug, info, warn};

use super::{
    FederationContext,
    dial::PeerDialError,
    freshness,
    session::{OUT_MAX, PeerSession, PeerSessionError},
    slot::PeerStreamSlot,
};
use crate::store::catalog::CatalogCommand;

/// Of two peer regions, the one whose name sorts later waits this long before dialing, so that they rarely dial at
/// once.
const DIAL_DELAY: Duration = Duration::from_secs(3);
/// Initial and maximum backoff between attempts.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
/// Maximum addresses tried per attempt, including redirects.
const ADDRESSES_PER_ATTEMPT: usize = 8;
/// How often the observed stream status is compared with the committed one.
const STATUS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The same while public DNS waits for it.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs one [`PeerLink`] per peer while this node is the leader, until shutdown.
pub(super) async fn supervise_links(shared: Arc<FederationContext>) {
    let stop = shared.tasks.shutdown().clone();
    let mut moments = shared.hub.watch_versions();
    let mut leader = shared.home.leader_changed();
    let mut links: BTreeMap<RegionId, Shutdown> = BTreeMap::new();
    loop {
        let state = Arc::clone(&moments.borrow_and_update().state);
        let own = state.region().filter(|_| shared.home.is_leader()).cloned();
        links.retain(|peer, link| {
            let is_wanted = own.is_some() && state.peer(peer).is_some();
            if !is_wanted {
                link.trigger();
            }
            is_wanted
        });
        shared.slots.retain(|peer| state.peer(peer).is_some());
        for peer in state.peers().map(|peer| &peer.record.region) {
            let Some(own) = own.as_ref().filter(|_| !links.contains_key(peer)) else {
                continue;
            };
            let link = PeerLink {
                shared: Arc::clone(&shared),
                slot: shared.slots.for_peer(peer),
                own: own.clone(),
                peer: peer.clone(),
                stop: stop.child(),
            };
            links.insert(peer.clone(), link.stop.clone());
            shared.tasks.spawn("federation-link", ExitPolicy::Ignore, link.run());
        }
        tokio::select! {
            () = stop.triggered() => return,
            changed = moments.changed() => if changed.is_err() { return stop.triggered().await },
            changed = leader.changed() => if changed.is_err() { return stop.triggered().await },
        }
    }
}

/// The task that keeps one peer connected and commits its status.
struct PeerLink {
    shared: Arc<FederationContext>,
    slot: Arc<PeerStreamSlot>,
    own: RegionId,
    peer: RegionId,
    stop: Shutdown,
}

impl PeerLink {
    async fn run(self) {
        tokio::select! {
            () = self.stop.triggered() => {}
            () = self.dial_loop() => {}
            () = self.commit_status_loop() => {}
        }
    }

    async fn dial_loop(&self) {
        let mut backoff = ExponentialBackoff::new(RETRY.0, RETRY.1);
        let mut taken = self.slot.watch_occupied();
        loop {
            // Cannot fail: this task keeps the channel's sender alive through the peer's stream slot.
            let _ = taken.wait_for(|taken| !taken).await;
            if self.own > self.peer {
                let is_dialled = tokio::time::timeout(DIAL_DELAY, taken.wait_for(|taken| *taken)).await;
                if is_dialled.is_ok() {
                    continue;
                }
            }
            let began = clock::now();
            if let Err(error) = self.dial().await {
                debug!(peer = %self.peer, error, "no stream");
                self.slot.record_dial_error(&error);
            }
            if began.elapsed() > RETRY.1 * 5 {
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    /// Tries the peer's nodes until one accepts, then runs the stream until it ends.
    async fn dial(&self) -> Result<(), String> {
        if let Some(reason) = self.shared.find_own_link_cut(&self.peer) {
            return Err(reason);
        }
        let state = self.shared.hub.state();
        let record = state.peer(&self.peer).ok_or("peer was removed")?.record.clone();
        let domain = record.bundle.trust_domain().clone();
        let mut addresses = record.addresses;
        fastrand::shuffle(&mut addresses);
        let mut last = "no address known for the peer".to_owned();
        for _ in 0..ADDRESSES_PER_ATTEMPT {
            let Some(address) = addresses.pop() else { break };
            match self.try_address(&address, &domain).await {
                Ok(()) => return Ok(()),
                // Retry even the same address: a load balancer may pick another node.
                Err(PeerDialError::Other(leader)) => addresses.push(leader),
                Err(PeerDialError::Failed(error)) => last = error,
            }
        }
        Err(last)
    }

    /// Opens a stream to one node and runs it until it ends.
    async fn try_address(&self, address: &str, domain: &TrustDomain) -> Result<(), PeerDialError> {
        let (out, messages) = mpsc::channel(OUT_MAX);
        let opened = self.shared.dial.open(address.to_owned(), domain.clone(), messages);
        let incoming = opened.await?;
        let now = self.shared.clock.wall();
        let Some(slot_guard) = self.slot.claim(&self.own, &self.peer, &self.stop, now) else {
            // A stream dialed by the peer is open and takes precedence.
            return Ok(());
        };
        info!(peer = %self.peer, address, "stream opened");
        let session = PeerSession {
            shared: Arc::clone(&self.shared),
            peer: self.peer.clone(),
            out,
            slot_guard,
        };
        let error = session.run(incoming).await;
        if matches!(&error, PeerSessionError::Stream(status) if mesh::net::grpc::is_max_age_status(status)) {
            info!(peer = %self.peer, address, "replacing the stream's connection, which reached its maximum age");
        } else {
            warn!(peer = %self.peer, address, error = format_error_chain(&error), "stream closed");
        }
        Ok(())
    }

    /// Periodically commits the stream's status if it has changed significantly.
    async fn commit_status_loop(&self) {
        let mut tick = tokio::time::interval(STATUS_CHECK_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let (state, now) = (self.shared.hub.state(), self.shared.clock.wall());
            let mut seen = self.slot.observed_status();
            if self.shared.reports_silence.load(Ordering::Relaxed) {
                seen = seen.without_silent_stream(now);
                tick.reset_after(SILENCE_CHECK_INTERVAL);
            }
            let recorded = state.region_statuses().find(|status| status.region == self.peer);
            let Some(recorded) = recorded.filter(|recorded| freshness::should_commit(recorded, &seen, now)) else {
                continue;
            };
            let command = CatalogCommand::PutPeerStatus {
                peer: self.peer.clone(),
                connected: seen.connected,
                round_trip: freshness::round_trip_to_commit(recorded.round_trip, &seen),
                heard_at: seen.heard_at.unwrap_or(recorded.heard_at),
            };
            if let Err(error) = self.shared.home.propose(command).await {
                // Retried on the next tick if still needed.
                debug!(peer = %self.peer, %error, "cannot save the state of the stream");
            }
        }
    }
}
