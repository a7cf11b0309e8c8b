//! A symmetric stream between the leaders of two regions, carrying exports, imports and pings.
//!
//! Each side sends its next update only after the previous one is acknowledged, so a slow peer gets coalesced updates
//! and nothing is queued. An update is acknowledged once it is committed.

mod exports;
mod imports;
mod link_cut;

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt;
use mesh::{
    model::{CatalogUpdate, Cursor, ImportPolicy, RegionId, Timestamp, WireError},
    ops::format_error_chain,
    runtime::clock,
};
use proto::{
    federation::v1::{Hello, PeerMessage, Ping, peer_message::Kind},
    registry::v1 as pb,
};
use thiserror::Error;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tonic::Status;
use tracing::debug;

use super::{
    FederationContext,
    compare::{self, PeerExportDigest},
    dial::PeerMessageStream,
    export::{self, RegionDescriptor},
    slot::PeerSlotGuard,
};
use crate::store::{
    catalog::{CatalogCommand, CommandReply, PeerRecord},
    legacy::proxy_counts::{self, ProxyCounts},
    raft::propose,
};

/// Timeout for the peer's `Hello`.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A stream with no message for this long is closed and redialed. Imports are kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often tenant usage is sent to the peer while there is any.
const USAGE_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum resources per update. A region with more exports must be split.
const UPDATE_RESOURCES_MAX: usize = 1_000_000;
/// Capacity of the outgoing message queue.
pub(super) const OUT_MAX: usize = 8;

type PeerSessionResult<T = ()> = Result<T, PeerSessionError>;

#[derive(Debug, Error)]
pub(super) enum PeerSessionError {
    #[error("stream failed: {}", .0.message())]
    Stream(#[from] Status),
    #[error("peer closed the stream")]
    Closed,
    #[error("no message from the peer for {0:?}")]
    TimedOut(Duration),
    #[error("peer sent an invalid message: {0}")]
    Protocol(String),
    #[error("import not committed")]
    Commit(#[from] propose::ProposeError),
    #[error("import refused: {0}")]
    Refused(String),
    #[error("peer was removed")]
    PeerRemoved,
    #[error("import policy changed; a snapshot is needed")]
    PolicyChanged,
    #[error("a repair was requested; a snapshot is needed")]
    Repair,
    #[error("{0}")]
    LinkCut(String),
    #[error("this node is no longer the leader")]
    NotLeader,
    #[error("another stream took over, or this node is stopping")]
    Stopped,
}

/// The result of the `Hello` exchange.
struct PeerHandshake {
    /// Our position in the peer's stream of exported changes.
    import_cursor: Option<Cursor>,
    /// The peer's position in our stream of exported changes.
    peer_cursor: Option<Cursor>,
    /// The peer's import policy; `None` if it does not compare digests.
    peer_policy: Option<ImportPolicy>,
    /// Our import policy, as sent to the peer.
    import_policy: ImportPolicy,
    /// Our node addresses, as sent to the peer.
    addresses: Vec<String>,
    /// The peer's software version.
    version: String,
}

impl From<WireError> for PeerSessionError {
    fn from(error: WireError) -> Self {
        Self::Protocol(error.to_string())
    }
}

/// One federation stream to a peer.
pub(super) struct PeerSession {
    pub(super) shared: Arc<FederationContext>,
    pub(super) peer: RegionId,
    /// The queue of messages to the peer.
    pub(super) out: mpsc::Sender<PeerMessage>,
    pub(super) slot_guard: PeerSlotGuard,
}

impl PeerSession {
    /// Runs until either side ends the stream and returns the reason, even for a normal close.
    pub(super) async fn run(self, mut incoming: PeerMessageStream) -> PeerSessionError {
        let error = match self.handshake(&mut incoming).await {
            Ok(handshake) => self.run_message_loops(incoming, handshake).await,
            Err(error) => error,
        };
        self.slot_guard.record_closed(&format_error_chain(&error));
        error
    }

    fn now(&self) -> Timestamp {
        self.shared.clock.wall()
    }

    async fn send(&self, kind: Kind) -> PeerSessionResult {
        let message = PeerMessage { kind: Some(kind) };
        self.out.send(message).await.map_err(|_| PeerSessionError::Closed)
    }

    /// Exchanges `Hello` messages.
    async fn handshake(&self, incoming: &mut PeerMessageStream) -> PeerSessionResult<PeerHandshake> {
        // Catch up first, so that a new leader does not resume from an older cursor than its predecessor committed.
        self.shared.home.catch_up().await?;
        let state = self.shared.hub.state();
        let peer = state.peer(&self.peer).ok_or(PeerSessionError::PeerRemoved)?;
        let card =
            export::local_descriptor(&state, self.shared.home.addresses()).ok_or(PeerSessionError::PeerRemoved)?;
        let (import_cursor, own, addresses) = (peer.held, card.incarnation, card.addresses.clone());
        let hello = Hello {
            card: Some(card.into()),
            held: import_cursor.map(Into::into),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            takes: Some(compare::import_policy_to_proto(&peer.record.import)),
        };
        self.send(Kind::Hello(hello)).await?;
        let first = self
            .slot_guard
            .stop
            .run_until_triggered(receive_message(incoming, HELLO_TIMEOUT));
        let Some(Kind::Hello(hello)) = first.await.ok_or(PeerSessionError::Stopped)??.kind else {
            return Err(PeerSessionError::Protocol("its first message is not a hello".into()));
        };
        let no_card = || PeerSessionError::Protocol("its hello has no card".into());
        let card = hello.card.ok_or_else(no_card)?;
        self.update_peer_record(&peer.record, card.try_into()?).await?;
        self.slot_guard.record_connected(self.now(), &hello.version);
        self.slot_guard.publish_sender(&self.out);
        let peer_cursor: Option<Cursor> = hello.held.map(Into::into);
        if let Some(peer_cursor) = peer_cursor.filter(|peer_cursor| peer_cursor.incarnation == own) {
            self.slot_guard.record_ack(peer_cursor.revision);
        }
        let peer_policy = hello.takes.as_ref().map(compare::import_policy_from_proto);
        Ok(PeerHandshake {
            import_cursor,
            peer_cursor,
            peer_policy: peer_policy.transpose()?,
            import_policy: peer.record.import.clone(),
            addresses,
            version: hello.version,
        })
    }

    /// Commits changes to the peer's addresses and incarnation. Its trust anchors change only through imports.
    async fn update_peer_record(&self, known: &PeerRecord, card: RegionDescriptor) -> PeerSessionResult {
        let (peer, domain) = (&self.peer, known.bundle.trust_domain());
        let (its_region, its_domain) = (&card.region, card.bundle.trust_domain());
        if its_region != peer || its_domain != domain {
            let text = format!("it identifies as {its_region} of {its_domain}, expected {peer} of {domain}");
            return Err(PeerSessionError::Protocol(text));
        }
        let mut record = known.clone();
        record.incarnation = card.incarnation;
        if !card.addresses.is_empty() {
            record.addresses = card.addresses;
        }
        if record != *known {
            self.commit(CatalogCommand::PutPeer(record)).await?;
        }
        Ok(())
    }

    async fn run_message_loops(&self, incoming: PeerMessageStream, handshake: PeerHandshake) -> PeerSessionError {
        // A capacity of one suffices: the peer waits for an acknowledgment before it sends the next update.
        let (updates, imports) = mpsc::channel(1);
        let (acks, acked) = watch::channel(Cursor::default());
        let began = clock::now();
        let (digests, shown) = watch::channel(None);
        let (cards, moved) = watch::channel(None);
        let channels = PeerMessageChannels {
            updates,
            acks,
            digests,
            cards,
            began,
        };
        let ended: PeerSessionResult = tokio::select! {
            () = self.slot_guard.stop.triggered() => Err(PeerSessionError::Stopped),
            ended = self.receive_loop(incoming, channels) => ended,
            ended = self.watch_for_link_cut(acked.clone()) => ended,
            ended = self.export_loop(&handshake, acked, shown.clone()) => ended,
            ended = self.import_loop(&handshake, imports, shown.clone()) => ended,
            ended = self.track_peer_addresses(moved) => ended,
            ended = self.ping_loop(began, handshake.addresses.clone()) => ended,
            ended = self.watch_for_invalidation(&handshake.import_policy) => ended,
            ended = self.report_usage_loop() => ended,
        };
        ended.err().unwrap_or(PeerSessionError::Closed)
    }

    async fn receive_loop(&self, mut incoming: PeerMessageStream, channels: PeerMessageChannels) -> PeerSessionResult {
        let (mut open, mut counts) = (None, None);
        loop {
            let message = receive_message(&mut incoming, IDLE_TIMEOUT).await?;
            self.slot_guard.record_message(self.now());
            match message.kind {
                Some(Kind::Update(chunk)) => {
                    counts = proxy_counts::extract_proxy_counts(&chunk).or(counts);
                    if let Some(update) = assemble_chunks(&mut open, chunk)? {
                        channels.updates.try_send((update, counts.take())).map_err(|_| {
                            PeerSessionError::Protocol("an update sent before the previous one was acknowledged".into())
                        })?;
                    }
                }
                Some(Kind::Ack(held)) => {
                    let held = Cursor::from(held);
                    self.slot_guard.record_ack(held.revision);
                    channels.acks.send_replace(held);
                }
                Some(Kind::Ping(mut ping)) => {
                    ping.answered_at_ms = self.now().0;
                    self.send(Kind::Pong(ping)).await?;
                }
                Some(Kind::Pong(pong)) => {
                    if let Ok(micros) = u64::try_from(micros_since(channels.began).saturating_sub(pong.sent_at_us)) {
                        let trip = Duration::from_micros(micros);
                        self.slot_guard.record_round_trip(trip);
                        if pong.answered_at_ms != 0 {
                            // Assume that the peer replied halfway through the round trip.
                            let then = self.now().0 - i64::try_from(trip.as_millis() / 2).unwrap_or(0);
                            self.slot_guard
                                .record_clock_skew(pong.answered_at_ms.saturating_sub(then));
                        }
                    }
                }
                Some(Kind::Digest(digest)) => {
                    self.slot_guard.record_revocation_status(&digest);
                    channels.digests.send_replace(Some(digest.try_into()?));
                }
                Some(Kind::Card(card)) => _ = channels.cards.send_replace(Some(card.try_into()?)),
                Some(Kind::Spending(usage)) => {
                    let state = self.shared.hub.state();
                    self.shared.home.desk().apply_peer_usage(&state, &self.peer, &usage);
                }
                Some(payload @ (Kind::Visits(_) | Kind::Question(_) | Kind::Answer(_))) => {
                    // The receiver is gone only during shutdown.
                    let _ = self.shared.words.send((self.peer.clone(), payload)).await;
                }
                Some(Kind::Hello(_)) => return Err(PeerSessionError::Protocol("a second hello".into())),
                // Ignore unknown messages from newer versions.
                None => {}
            }
        }
    }

    async fn commit(&self, command: CatalogCommand) -> PeerSessionResult {
        match self.shared.home.propose(command).await? {
            CommandReply::Refused(refusal) => Err(PeerSessionError::Refused(refusal.to_string())),
            _ => Ok(()),
        }
    }

    /// Commits the peer's address changes while the stream is open; they cannot be learned after it breaks.
    async fn track_peer_addresses(&self, mut moved: watch::Receiver<Option<RegionDescriptor>>) -> PeerSessionResult {
        loop {
            moved.changed().await.map_err(|_| PeerSessionError::Closed)?;
            let card = moved.borrow_and_update().clone();
            let known = self.shared.hub.state().peer(&self.peer).map(|peer| peer.record.clone());
            let (Some(card), Some(known)) = (card, known) else {
                continue;
            };
            match self.update_peer_record(&known, card).await {
                // Not worth closing the stream: the next `Hello` carries the addresses again.
                Err(PeerSessionError::Commit(error)) => {
                    debug!(peer = %self.peer, %error, "addresses were not committed")
                }
                noted => noted?,
            }
        }
    }

    /// Sends pings, and this region's addresses whenever they change.
    async fn ping_loop(&self, began: Instant, mut announced: Vec<String>) -> PeerSessionResult {
        let mut tick = tokio::time::interval(PING_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let ping = Ping {
                sent_at_us: micros_since(began),
                answered_at_ms: 0,
            };
            self.send(Kind::Ping(ping)).await?;
            let addresses = self.shared.home.addresses();
            if addresses != announced
                && let Some(card) = export::local_descriptor(&self.shared.hub.state(), addresses.clone())
            {
                self.send(Kind::Card(card.into())).await?;
                announced = addresses;
            }
        }
    }

    async fn report_usage_loop(&self) -> PeerSessionResult {
        let mut tick = tokio::time::interval(USAGE_REPORT_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let state = self.shared.hub.state();
            let usage = self.shared.home.desk().usage_for_peer(&state, &self.peer);
            if !usage.tenants.is_empty() {
                self.send(Kind::Spending(usage)).await?;
            }
        }
    }

    /// Ends the stream if the peer is removed, its import policy changes, a repair is requested, or this node loses
    /// leadership.
    async fn watch_for_invalidation(&self, taken: &ImportPolicy) -> PeerSessionResult {
        let mut moments = self.shared.hub.watch_versions();
        let mut leader = self.shared.home.leader_changed();
        let mut was_held = false;
        loop {
            if !self.shared.home.is_leader() {
                return Err(PeerSessionError::NotLeader);
            }
            let state = Arc::clone(&moments.borrow_and_update().state);
            let peer = state.peer(&self.peer).ok_or(PeerSessionError::PeerRemoved)?;
            if peer.record.import != *taken {
                return Err(PeerSessionError::PolicyChanged);
            }
            let is_held = peer.held.is_some();
            if was_held && !is_held {
                return Err(PeerSessionError::Repair);
            }
            was_held = is_held;
            tokio::select! {
                changed = moments.changed() => changed.map_err(|_| PeerSessionError::Stopped)?,
                changed = leader.changed() => changed.map_err(|_| PeerSessionError::Stopped)?,
            }
        }
    }
}

/// Channels that dispatch the peer's messages to the session's other loops.
struct PeerMessageChannels {
    updates: mpsc::Sender<(CatalogUpdate, Option<ProxyCounts>)>,
    acks: watch::Sender<Cursor>,
    digests: watch::Sender<Option<PeerExportDigest>>,
    cards: watch::Sender<Option<RegionDescriptor>>,
    /// Time origin for ping timestamps.
    began: Instant,
}

/// Accumulates chunks in `open` and returns the complete update after the last one.
fn assemble_chunks(open: &mut Option<CatalogUpdate>, chunk: pb::Update) -> PeerSessionResult<Option<CatalogUpdate>> {
    let more = chunk.more;
    let chunk = CatalogUpdate::try_from(chunk)?;
    let whole = match open.take() {
        None => chunk,
        Some(mut whole) => {
            if whole.held != chunk.held || whole.full != chunk.full || whole.region != chunk.region {
                return Err(PeerSessionError::Protocol("a chunk of another update".into()));
            }
            whole.upserts.extend(chunk.upserts);
            whole.removed.extend(chunk.removed);
            whole
        }
    };
    if whole.upserts.len() + whole.removed.len() > UPDATE_RESOURCES_MAX {
        let text = format!("an update of more than {UPDATE_RESOURCES_MAX} resources");
        return Err(PeerSessionError::Protocol(text));
    }
    *open = Some(whole);
    Ok(open.take_if(|_| !more))
}

fn micros_since(began: Instant) -> i64 {
    i64::try_from(began.elapsed().as_micros()).unwrap_or(i64::MAX)
}

async fn receive_message(incoming: &mut PeerMessageStream, timeout: Duration) -> PeerSessionResult<PeerMessage> {
    let message = tokio::time::timeout(timeout, incoming.next()).await;
    let message = message.map_err(|_| PeerSessionError::TimedOut(timeout))?;
    Ok(message.ok_or(PeerSessionError::Closed)??)
}
