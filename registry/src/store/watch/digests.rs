//! Catalog digests of recent revisions, so the leader's digest can be checked even after later entries are applied.
//! Deterministic, no I/O.

use std::collections::VecDeque;

use mesh::model::Revision;

/// Number of catalog digests kept: a few seconds' worth in a busy region.
const DIGESTS_MAX: usize = 4_096;

/// The catalog digests of the most recent revisions.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentCatalogDigests(VecDeque<(Revision, u128)>);

impl RecentCatalogDigests {
    /// Forgets all digests, after the catalog was restored or replaced by a snapshot.
    pub(super) fn reset(&mut self) {
        self.0.clear();
    }

    pub(super) fn push(&mut self, revision: Revision, sum: u128) {
        if self.0.len() == DIGESTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((revision, sum));
    }

    /// The digest at a revision; `None` if the revision is outside the window.
    pub(super) fn digest_at(&self, revision: Revision) -> Option<u128> {
        let index = self.0.binary_search_by_key(&revision, |(revision, _)| *revision).ok()?;
        Some(self.0[index].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_newest_digests_until_reset() {
        let mut sums = RecentCatalogDigests::default();
        for revision in 0..5_000 {
            sums.push(Revision(revision), u128::from(revision) * 3);
        }
        assert_eq!(sums.digest_at(Revision(4_999)), Some(14_997));
        assert_eq!(sums.digest_at(Revision(904)), Some(2_712));
        assert_eq!(
            (sums.digest_at(Revision(903)), sums.digest_at(Revision(5_000))),
            (None, None)
        );
        sums.reset();
        sums.push(Revision(7), 1);
        assert_eq!(
            (sums.digest_at(Revision(7)), sums.digest_at(Revision(4_999))),
            (Some(1), None)
        );
    }
}
