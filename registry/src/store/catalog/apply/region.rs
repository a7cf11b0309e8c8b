//! Commands for the region itself: initialization, trust bundle, CA, feature level and node IDs. Deterministic, no I/O.

use mesh::{
    identity::{TrustBundle, TrustDomain},
    model::{Incarnation, NodeId, RegionId, TenantId},
};

use super::{BatchTransaction, CommandResult, conflict_error, not_owner_error};
use crate::store::catalog::{
    AuthorityRecord, CUTOFF_LEVEL, CommandRejection, CommandReply, HIGHER_COUNTS_LEVEL, LARGE_RECORDS_LEVEL,
    OBJECTS_LEVEL, RELEASE_0_1_LEVEL, REMOVALS_LEVEL, REVOCATION_LEVEL,
    cutoff::{CredentialCutoff, LONG_CERTIFICATES_LEVEL},
    record_key::RecordKey,
};

impl BatchTransaction<'_> {
    pub(super) fn init_region(
        &mut self,
        region: &RegionId,
        trust_domain: &TrustDomain,
        incarnation: Incarnation,
        bundle: &TrustBundle,
        authority: &AuthorityRecord,
    ) -> CommandResult {
        if let Some(own) = self.state.region() {
            let is_restore = own == region
                && self.state.trust_domain() == Some(trust_domain)
                && self.state.incarnation() != incarnation;
            if !is_restore {
                return Err(CommandRejection::Initialised);
            }
        }
        if bundle.region() != region || bundle.trust_domain() != trust_domain {
            let text = format!("bundle of {} does not match {trust_domain}", bundle.trust_domain());
            return Err(conflict_error(text));
        }
        let meta = self.region_metadata_mut();
        meta.region = Some(region.clone());
        meta.trust_domain = Some(trust_domain.clone());
        meta.incarnation = incarnation;
        self.put_bundle(bundle.clone());
        self.set_authority(authority.clone());
        self.touched.insert(mesh::model::ResourceKey::Region(region.clone()));
        Ok(CommandReply::Done)
    }

    pub(super) fn put_own_bundle(&mut self, bundle: &TrustBundle) -> CommandResult {
        let own = self.own_region()?;
        let (domain, sequence) = (bundle.trust_domain(), bundle.sequence());
        if *bundle.region() != own || Some(domain) != self.state.trust_domain() {
            return Err(not_owner_error(format!("bundle of {domain}"), bundle.region()));
        }
        if let Some(before) = self.state.own_bundle().filter(|before| sequence <= before.sequence()) {
            let text = format!("bundle sequence {sequence} must be above {}", before.sequence());
            return Err(conflict_error(text));
        }
        self.put_bundle(bundle.clone());
        Ok(CommandReply::Done)
    }

    pub(super) fn put_authority(&mut self, authority: &AuthorityRecord) -> CommandResult {
        self.own_region()?;
        // A follower whose clock is ahead must not stop the region.
        let certificate = authority
            .chain
            .first()
            .and_then(|der| x509_parser::parse_x509_certificate(der).ok());
        let start = certificate.map_or(0, |(_, it)| it.validity().not_before.timestamp());
        if self.state.level() >= CUTOFF_LEVEL && start > self.at.0 / 1000 {
            return Err(conflict_error(
                "the issuing certificate is not valid yet; check the nodes' clocks",
            ));
        }
        self.set_authority(authority.clone());
        Ok(CommandReply::Done)
    }

    /// Drops the records kept for release 0.1.0, once none of its nodes remain.
    fn drop_legacy_records(&mut self, level: u32) {
        for (key, _) in std::mem::take(&mut self.state.retired) {
            self.mark_written(RecordKey::Retired(key));
        }
        // Store the upgrade time only from this feature level on, because nodes of release 0.2.0 cannot read that
        // record.
        if level >= LARGE_RECORDS_LEVEL {
            self.state.upgraded_at = Some(self.at);
            self.mark_written(RecordKey::UpgradedAt);
        }
    }

    pub(super) fn raise_feature_level(&mut self, level: u32) -> CommandReply {
        if level > self.state.level() {
            let had_accounts = self.state.enforces_accounts();
            let is_new = |from: u32| (self.state.level() + 1..=level).contains(&from);
            let imports_more = [
                OBJECTS_LEVEL,
                LARGE_RECORDS_LEVEL,
                HIGHER_COUNTS_LEVEL,
                REVOCATION_LEVEL,
            ]
            .into_iter()
            .any(is_new);
            if is_new(HIGHER_COUNTS_LEVEL) {
                // More ports of their regions now fit in the merged definitions.
                let merged = self.state.definitions.iter().filter(|(_, origins)| origins.len() > 1);
                self.touched
                    .extend(merged.map(|(name, _)| mesh::model::ResourceKey::Service(name.clone())));
            }
            if self.state.level() == RELEASE_0_1_LEVEL {
                self.drop_legacy_records(level);
            }
            let before = self.state.clone();
            self.state.level = level;
            self.record_history_start();
            let has_had_leases = before.meta.next_epoch > 0;
            if has_had_leases && (before.level() + 1..=level).contains(&LONG_CERTIFICATES_LEVEL) {
                self.set_cutoff(CredentialCutoff::UpgradedFromShortCertificates, Some(self.at));
            }
            if before.level() < REMOVALS_LEVEL {
                let has_existed = |id: &TenantId| before.cutoff(CredentialCutoff::TenantCreated(id)).is_some();
                self.suspend_tenant_bindings(|id| has_existed(id) && before.tenant(id).is_none());
            }
            if self.state.enforces_accounts() && !had_accounts {
                self.grant_existing_services();
            }
            if imports_more {
                // Below this feature level, peers' objects, revocations or large records were not imported, so request
                // a full snapshot from each peer.
                let peers: Vec<_> = self.state.peers.keys().cloned().collect();
                peers.iter().for_each(|peer| drop(self.repair_peer(peer)));
            }
            self.mark_written(RecordKey::Level);
        }
        CommandReply::Done
    }

    pub(super) fn allocate_node(&mut self) -> CommandResult {
        let NodeId(next) = self.state.next_node();
        self.region_metadata_mut().next_node = next + 1;
        Ok(CommandReply::Node(NodeId(next)))
    }
}
