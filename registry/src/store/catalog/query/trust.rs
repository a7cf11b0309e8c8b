//! Catalog queries about revocations, the certificate authority and foreign trust domains. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh::{
    identity::{RevocationId, RevocationSet, SpiffeId, TrustDomain},
    model::{Incarnation, RegionId, Timestamp},
};

use crate::store::catalog::{
    AuthorityRecord, CatalogState, NextRoot, RevocationRecord, SigningRequest, TrustDomainRecord,
};

impl CatalogState {
    /// The revocations of this region and its peers, without lapse notices.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = (&RevocationId, &Arc<RevocationRecord>)> {
        self.revocations.iter().filter(|(id, _)| !id.is_lapse_notice())
    }

    pub(crate) fn revocation(&self, id: &RevocationId) -> Option<&Arc<RevocationRecord>> {
        self.revocations.get(id)
    }

    pub(crate) fn revocation_set(&self) -> RevocationSet {
        self.revocations.keys().cloned().collect()
    }

    /// Compares pointers, so false negatives are possible.
    pub(crate) fn has_same_revocations(&self, other: &Self) -> bool {
        self.revocations.ptr_eq(&other.revocations)
    }

    /// The revocation that covers a certificate with this SPIFFE ID and name.
    pub(crate) fn find_revocation(&self, id: &SpiffeId, name: Option<&str>) -> Option<RevocationId> {
        if self.revocations.is_empty() {
            return None;
        }
        RevocationId::covering(id, name).find(|it| self.revocations.contains_key(it))
    }

    /// A peer's revocations, each with the incarnation that last sent it.
    pub(crate) fn imported_revocations(&self, peer: &RegionId) -> Vec<(RevocationId, Incarnation)> {
        let Some(peer) = self.peer(peer) else { return Vec::new() };
        let domain = peer.record.bundle.trust_domain();
        let theirs = self.revocations.iter().filter(|(id, _)| id.belongs_to(domain));
        theirs
            .filter_map(|(id, record)| Some((id.clone(), record.imported_from?)))
            .collect()
    }

    /// The operators that were added since the region reached `REVOCATION_LEVEL`.
    pub(crate) fn recorded_operators(&self) -> impl Iterator<Item = &RevocationId> {
        self.operators.keys()
    }

    /// The other operators with an unexpired certificate that `root` issued, directly or through others.
    pub(crate) fn operators_added_by(&self, root: &RevocationId, now: Timestamp) -> BTreeSet<RevocationId> {
        let mut added: BTreeMap<&RevocationId, Vec<&RevocationId>> = BTreeMap::new();
        for (id, record) in &self.operators {
            for (by, _) in record.added_by.iter().filter(|(_, expiry)| **expiry > now) {
                added.entry(by).or_default().push(id);
            }
        }
        let (mut found, mut pending) = (BTreeSet::new(), vec![root]);
        while let Some(id) = pending.pop() {
            found.insert(id.clone());
            pending.extend(added.remove(id).unwrap_or_default());
        }
        found.remove(root);
        found
    }

    pub(crate) fn signing_request(&self) -> Option<&SigningRequest> {
        self.signing_request.as_deref()
    }

    pub(crate) fn next_root(&self) -> Option<&NextRoot> {
        self.rotation.as_ref()?.next.as_ref()
    }

    /// The CA that a rotation moves to, or else the one in use.
    pub(crate) fn newest_authority(&self) -> Option<&AuthorityRecord> {
        self.next_root()
            .map(|next| &next.authority)
            .or(self.authority.as_deref())
    }

    pub fn foreign_domains(&self) -> impl Iterator<Item = &Arc<TrustDomainRecord>> {
        self.foreign_domains.values()
    }

    #[must_use]
    pub fn foreign_domain(&self, name: &TrustDomain) -> Option<&Arc<TrustDomainRecord>> {
        self.foreign_domains.get(name)
    }

    /// Checks that a name is free for a foreign trust domain.
    pub(crate) fn check_foreign_name(&self, name: &TrustDomain) -> Result<(), String> {
        match self.bundles.get(name) {
            Some(bundle) => Err(format!("{name} is the trust domain of region {}", bundle.region())),
            None if name.as_str() == "cluster.local" => Err(format!("{name} stands for this mesh in policies")),
            None => Ok(()),
        }
    }
}
