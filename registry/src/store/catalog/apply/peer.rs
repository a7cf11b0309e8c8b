//! Commands for peer records, import policies and peer connection status. Deterministic, no I/O.

use std::time::Duration;

use mesh::model::{ImportPolicy, RegionId, RegionStatus, Timestamp};

use super::{BatchTransaction, CommandResult, collect_matching_keys, conflict_error, not_found_error};
use crate::store::catalog::{
    CommandReply, DivergenceSubject, PeerImportState, PeerRecord, REMOVALS_LEVEL, TokenGrant, cutoff::CredentialCutoff,
    digest::RejectedImports, record_key::RecordKey,
};

impl BatchTransaction<'_> {
    pub(super) fn put_peer(&mut self, record: &PeerRecord) -> CommandResult {
        let own = self.own_region()?;
        let (region, domain) = (&record.region, record.bundle.trust_domain());
        if *region == own {
            return Err(conflict_error(format!("region {region} cannot be its own peer")));
        }
        if record.bundle.region() != region {
            let text = format!("region {region} sent the bundle of region {}", record.bundle.region());
            return Err(conflict_error(text));
        }
        if self.state.history_of(region).has_replaced(record.incarnation) {
            return Err(conflict_error(format!(
                "this node of {region} is from before its region was restored; stop it"
            )));
        }
        if self.state.foreign_domain(domain).is_some() {
            let text = format!("{domain} is a foreign trust domain here; run `isthmus trust-domains remove {domain}`");
            return Err(conflict_error(text));
        }
        let user = self.state.bundles.get(domain).map(|bundle| bundle.region());
        if let Some(other) = user.filter(|other| *other != region) {
            let text = format!(
                "trust domain {domain} of region {region} is already used by region {other}; \
                 every region needs its own trust domain"
            );
            return Err(conflict_error(text));
        }
        let before = self.state.peers.get(region).cloned();
        let mut record = record.clone();
        let mut is_same = false;
        if let Some(before) = before.as_deref().map(|before| &before.record) {
            if before.bundle.trust_domain() == domain {
                is_same = before.incarnation == record.incarnation;
                // The proposer may have read stale state. Keep the import policy, which has its own command, and never
                // roll back the bundle within an incarnation.
                record.import = before.import.clone();
                if is_same && before.bundle.sequence() > record.bundle.sequence() {
                    record.bundle = before.bundle.clone();
                }
            } else {
                // A different trust domain means a different region with the same name, so drop everything from the old
                // one.
                self.remove_imports(region);
                self.remove_bundle(before.bundle.trust_domain());
            }
        }
        let peer = PeerImportState {
            record,
            held: before.as_ref().filter(|_| is_same).and_then(|before| before.held),
            dropped: before.map_or(0, |before| before.dropped),
        };
        self.put_bundle(peer.record.bundle.clone());
        self.remove_filtered_imports(&peer);
        if !self.state.regions.contains_key(region) {
            let status = RegionStatus {
                region: region.clone(),
                trust_domain: domain.clone(),
                round_trip: None,
                heard_at: self.at,
                connected: false,
            };
            self.set_region_status(region, Some(status));
        }
        self.set_peer(region, Some(peer));
        Ok(CommandReply::Done)
    }

    pub(super) fn remove_peer(&mut self, region: &RegionId) -> CommandResult {
        let peer = self.known_peer(region)?.clone();
        self.remove_imports(region);
        self.remove_bundle(peer.record.bundle.trust_domain());
        self.set_region_status(region, None);
        self.set_rejected_imports(region, RejectedImports::default());
        self.set_divergence(&DivergenceSubject::Peer(region.clone()), None);
        self.set_peer(region, None);
        if self.state.histories.remove(region).is_some() {
            self.mark_written(RecordKey::History(region.clone()));
        }

        if self.state.level() >= REMOVALS_LEVEL {
            self.set_cutoff(CredentialCutoff::PeerRemoved(region), Some(self.at));
            // With a spare token, the region could make itself a peer again.
            let for_region = Some(region.clone());
            let grant = TokenGrant::Peer { for_region };
            for digest in collect_matching_keys(&self.state.tokens, |it| it.grant == grant) {
                self.set_token(&digest, None);
            }
        }
        Ok(CommandReply::Done)
    }

    pub(super) fn put_import_policy(&mut self, region: &RegionId, policy: &ImportPolicy) -> CommandResult {
        let mut peer = self.known_peer(region)?.clone();
        if peer.record.import != *policy {
            peer.record.import = policy.clone();
            // Records that the old policy filtered out were not stored, so force a snapshot.
            peer.held = None;
            self.remove_filtered_imports(&peer);
            self.set_peer(region, Some(peer));
        }
        Ok(CommandReply::Done)
    }

    pub(super) fn put_peer_status(
        &mut self,
        region: &RegionId,
        connected: bool,
        round_trip: Option<Duration>,
        heard_at: Timestamp,
    ) -> CommandResult {
        let status = self.state.regions.get(region);
        let mut status = RegionStatus::clone(status.ok_or_else(|| not_found_error("peer", region))?);
        (status.connected, status.round_trip, status.heard_at) = (connected, round_trip, heard_at);
        self.set_region_status(region, Some(status));
        Ok(CommandReply::Done)
    }
}
