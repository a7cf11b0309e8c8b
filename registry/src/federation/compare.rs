//! Encodes and compares the digests that check this region's imports against a peer's exports. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::model::{Cursor, ImportPolicy, ServiceName, WireError};
use proto::federation::v1 as pb;

use super::export::check_entry_count;
use crate::store::catalog::digest::{CategoryDigests, DigestCategory};

/// Maximum record categories in a peer's digest. This version knows six.
const PARTS_MAX: usize = 64;
/// Maximum services in a peer's import policy.
const IMPORT_SERVICES_MAX: usize = 100_000;

/// A peer's digest of its exports at one cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerExportDigest {
    /// The peer's cursor when it computed the digest.
    pub(super) held: Cursor,
    sums: BTreeMap<String, u128>,
}

pub(super) fn digest_to_proto(held: Cursor, parts: &CategoryDigests) -> pb::Digest {
    let parts = DigestCategory::ALL.into_iter().map(|part| pb::DigestPart {
        tag: part.tag().to_owned(),
        sum: parts.get(part).to_be_bytes().to_vec().into(),
    });
    pb::Digest {
        held: Some(held.into()),
        parts: parts.collect(),
        ..pb::Digest::default()
    }
}

impl TryFrom<pb::Digest> for PeerExportDigest {
    type Error = WireError;
    fn try_from(digest: pb::Digest) -> Result<Self, WireError> {
        check_entry_count("digest.parts", digest.parts.len(), PARTS_MAX)?;
        let mut sums = BTreeMap::new();
        for part in digest.parts {
            let sum = part.sum.as_ref().try_into();
            let sum = sum.map_err(|_| WireError::new("digest.parts", "has a sum that is not 16 bytes long"))?;
            sums.insert(part.tag, u128::from_be_bytes(sum));
        }
        let held = digest.held.ok_or_else(|| WireError::new("digest.held", "is missing"))?;
        let held = held.into();
        Ok(Self { held, sums })
    }
}

impl PeerExportDigest {
    /// Whether the peer's digest includes this category.
    pub(super) fn has_category(&self, part: DigestCategory) -> bool {
        self.sums.contains_key(part.tag())
    }

    /// The categories in which the local import digest `held` differs. Categories that only one side knows are skipped.
    pub(super) fn differing_categories(&self, held: &CategoryDigests) -> Vec<DigestCategory> {
        let differs = |part: &DigestCategory| self.sums.get(part.tag()).is_some_and(|sum| *sum != held.get(*part));
        DigestCategory::ALL.into_iter().filter(differs).collect()
    }
}

pub(super) fn import_policy_to_proto(policy: &ImportPolicy) -> pb::Takes {
    let (all, services) = match policy {
        ImportPolicy::All => (true, Vec::new()),
        ImportPolicy::Services(names) => (false, names.iter().map(ToString::to_string).collect()),
    };
    pb::Takes { all, services }
}

pub(super) fn import_policy_from_proto(takes: &pb::Takes) -> Result<ImportPolicy, WireError> {
    if takes.all {
        return Ok(ImportPolicy::All);
    }
    check_entry_count("hello.takes", takes.services.len(), IMPORT_SERVICES_MAX)?;
    let names: Result<_, _> = takes.services.iter().map(|name| name.parse::<ServiceName>()).collect();
    let names = names.map_err(|error| WireError::new("hello.takes", error))?;
    Ok(ImportPolicy::Services(names))
}

/// Comma-separated display names of digest categories.
pub fn category_names(parts: &[DigestCategory]) -> String {
    let names: Vec<_> = parts.iter().map(|part| part.name()).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::testing::{TestCatalog, parse_id, parse_region};

    #[test]
    fn digest_round_trips_and_errors_name_the_field() {
        let world = TestCatalog::new("eu");
        let parts = world.state.export_digest(&parse_region("us"), &ImportPolicy::All);
        let sent = digest_to_proto(Cursor::default(), &parts);
        let shown = PeerExportDigest::try_from(sent.clone()).unwrap();
        assert_eq!(shown.differing_categories(&parts), []);
        assert_eq!(
            shown.differing_categories(&CategoryDigests::default()),
            [DigestCategory::Trust]
        );
        // Categories with a newer format version are not compared.
        let mut newer = sent.clone();
        for part in &mut newer.parts {
            part.tag = part.tag.replace("/1", "/2");
        }
        assert_eq!(
            PeerExportDigest::try_from(newer)
                .unwrap()
                .differing_categories(&CategoryDigests::default()),
            []
        );
        let mut short = sent.clone();
        short.parts[0].sum = vec![1].into();
        let mut nowhere = sent;
        nowhere.held = None;
        for (bad, name) in [(short, "digest.parts"), (nowhere, "digest.held")] {
            let text = PeerExportDigest::try_from(bad).unwrap_err().to_string();
            assert!(text.starts_with(name), "{text}");
        }
        for wanted in [ImportPolicy::All, ImportPolicy::Services([parse_id("pay.shop")].into())] {
            assert_eq!(
                import_policy_from_proto(&import_policy_to_proto(&wanted)).unwrap(),
                wanted
            );
        }
    }
}
