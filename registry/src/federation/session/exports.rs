//! The exporting side of a stream: sends updates in a form that the peer's release can decode, and digests of them.

use std::time::Duration;

use mesh::{model::Cursor, runtime::clock};
use proto::federation::v1::peer_message::Kind;
use tokio::sync::watch;

use super::{PeerHandshake, PeerSession, PeerSessionError, PeerSessionResult};
use crate::{
    federation::{
        compare::{self, PeerExportDigest},
        revocations,
    },
    store::{
        catalog::{REVOCATION_LEVEL, digest::DigestCategory},
        legacy::{AMBIGUOUS_VERSION, ClientVersion, proxy_counts},
        watch::{WatchScope, WatchSubscriber, split_into_chunks},
    },
};

/// How often the export digest is sent. Divergence is reported within a few intervals.
const DIGEST_INTERVAL: Duration = Duration::from_secs(1);

impl PeerSession {
    pub(super) async fn export_loop(
        &self,
        handshake: &PeerHandshake,
        mut acked: watch::Receiver<Cursor>,
        digests: watch::Receiver<Option<PeerExportDigest>>,
    ) -> PeerSessionResult {
        let release = self.detect_release(handshake, digests).await?;
        // Peers of earlier releases always get a snapshot, because only a full pass finds the tenants that need a
        // legacy quota lease or must be withheld.
        let theirs = handshake.peer_cursor.filter(|_| release == ClientVersion::Current);
        let mut subscriber = WatchSubscriber::new(&self.shared.hub, WatchScope::ExportedTo(self.peer.clone()), theirs);
        let (mut has_withheld_tenants, mut sent_status) = (false, None);
        let mut tick = tokio::time::interval(DIGEST_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let update = tokio::select! {
                biased;
                update = subscriber.next() => update.ok_or(PeerSessionError::Stopped)?,
                _ = tick.tick() => {
                    self.send_digest(&subscriber, handshake, has_withheld_tenants).await?;
                    continue;
                }
            };
            let (held, committed_at) = (update.held, update.committed_at);
            for mut chunk in split_into_chunks(update) {
                has_withheld_tenants |= release.rewrite_for_peer(&mut chunk, &self.peer, self.now());
                if release == ClientVersion::V0_1 && !chunk.more {
                    let state = subscriber.last_sent().map(|(_, state)| state);
                    let status = state.and_then(|state| proxy_counts::status_with_proxy_counts(state));
                    chunk.upserts.extend(status.clone().filter(|_| status != sent_status));
                    sent_status = status;
                }
                self.send(Kind::Update(chunk)).await?;
            }
            let metrics = self.slot_guard.metrics();
            metrics.record_sent(committed_at, self.now());
            let sent = clock::now();
            self.send_digest(&subscriber, handshake, has_withheld_tenants).await?;
            let ack = acked.wait_for(|acked| *acked == held);
            ack.await.map_err(|_| PeerSessionError::Closed)?;
            metrics.acknowledged.record(sent.elapsed().as_secs_f64());
        }
    }

    /// Detects the peer's release. 0.1.0 and 0.2.0 report the same version, so wait for the first digest, which tells
    /// them apart and is sent unprompted.
    async fn detect_release(
        &self,
        handshake: &PeerHandshake,
        mut digests: watch::Receiver<Option<PeerExportDigest>>,
    ) -> PeerSessionResult<ClientVersion> {
        if handshake.version != AMBIGUOUS_VERSION {
            return Ok(ClientVersion::detect(&handshake.version, false));
        }
        let digest = digests.wait_for(Option::is_some).await;
        let digest = digest.map_err(|_| PeerSessionError::Closed)?;
        let counts_proxies = digest
            .as_ref()
            .is_some_and(|it| it.has_category(DigestCategory::ProxyCounts));
        let release = ClientVersion::detect(&handshake.version, !counts_proxies);
        let version = release.display_version(&handshake.version);
        self.slot_guard.record_connected(self.now(), version);
        Ok(release)
    }

    /// Sends the digest of the exports as of the last update.
    async fn send_digest(
        &self,
        subscriber: &WatchSubscriber,
        handshake: &PeerHandshake,
        has_withheld_tenants: bool,
    ) -> PeerSessionResult {
        let (Some(takes), Some((held, given))) = (&handshake.peer_policy, subscriber.last_sent()) else {
            return Ok(());
        };
        let moment = self.shared.hub.latest_version();
        let state = if moment.cursor() == held { &moment.state } else { given };
        let mut digest = compare::digest_to_proto(held, &state.export_digest(&self.peer, takes));
        if has_withheld_tenants {
            digest.parts.retain(|part| part.tag != DigestCategory::Tenants.tag());
        }
        digest.enforces_revocations = moment.state.level() >= REVOCATION_LEVEL;
        digest.lost_revocations = revocations::list_lost(&moment.state, &self.peer);
        self.send(Kind::Digest(digest)).await
    }
}
