//! Schedules CA renewal and root rotation. An issuing certificate is renewed transparently under the same root. A new
//! root is first published next to the old one and signs only after every peer has acknowledged it; the old root is
//! withdrawn once its last certificate has expired. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use mesh::model::{RegionId, Timestamp};

use super::attest::TTL_MAX;
#[doc(hidden)]
pub use crate::compat::authority_rotate::*;

/// Within this time of the old root's expiry, switch to the new root even without all peers' acknowledgments, because
/// an expired root breaks all traffic.
const FORCE_SWITCH_MARGIN: Duration = Duration::from_secs(7 * 24 * 3600);
/// Minimum time between publishing a root and signing with it, for clients that poll the bundle. Five times the refresh
/// hint.
const PUBLISHED_MIN: Duration = Duration::from_secs(5 * 300);

/// The waiting periods of a root rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RotationTiming {
    /// Within this time of the old root's expiry, switch to the new root without waiting for peers. See
    /// [`FORCE_SWITCH_MARGIN`].
    pub patience_end: Duration,
    /// Minimum time between publishing a root and signing with it. See [`PUBLISHED_MIN`].
    pub published_min: Duration,
    /// Maximum lifetime of an issued certificate.
    pub certificate_max: Duration,
}

impl Default for RotationTiming {
    fn default() -> Self {
        Self {
            patience_end: FORCE_SWITCH_MARGIN,
            published_min: PUBLISHED_MIN,
            certificate_max: TTL_MAX,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValidityPeriod {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl ValidityPeriod {
    /// When an issuing certificate is due for renewal.
    pub(crate) fn renew_at(self) -> Timestamp {
        self.at_percent(66)
    }

    /// Like [`Self::renew_at`], but at once if it was made by a clock that had jumped ahead.
    pub(crate) fn due_at(self, now: Timestamp) -> Timestamp {
        if now < self.not_before { now } else { self.renew_at() }
    }

    /// The time at which `percent` of the lifetime has passed.
    fn at_percent(self, percent: u32) -> Timestamp {
        let life = self.not_after.since(self.not_before);
        self.not_before.plus(life.mul_f64(f64::from(percent) / 100.0))
    }
}

/// Progress of a root rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotationProgress {
    /// No rotation is in progress.
    None,
    /// The new root exists but is not published.
    Made,
    /// The new root is published next to the old one.
    Published {
        /// Sequence number of the first bundle that contains the new root.
        sequence: u64,
        at: Timestamp,
    },
    /// Certificates are issued under the new root.
    Signing { since: Timestamp },
}

/// Inputs for choosing the next [`RotationAction`].
#[derive(Clone, Debug)]
pub struct RotationInputs<'a> {
    /// The leader's clock.
    pub now: Timestamp,
    /// The issuing certificate in use.
    pub issuing: ValidityPeriod,
    /// The root that signed the issuing certificate.
    pub root: ValidityPeriod,
    /// An operator requested a new root.
    pub ordered: bool,
    pub change: RotationProgress,
    /// The last sequence number of this region's bundle that each peer acknowledged.
    pub acknowledged: &'a BTreeMap<RegionId, u64>,
    pub pace: RotationTiming,
}

/// The next action in CA renewal or root rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RotationAction {
    /// No renewal or rotation step is due yet.
    Wait {
        /// The latest time to check again.
        until: Timestamp,
    },
    /// Wait for these peers to acknowledge the new bundle; they would reject certificates from the new root.
    WaitFor(Vec<RegionId>),
    /// Sign a new issuing certificate with the same root.
    RenewIssuing,
    /// Create a new root and store its key next to the old one.
    MakeRoot,
    /// Publish a bundle with both anchors and the next sequence.
    Publish,
    /// Start issuing certificates under the new root.
    SignWithNew,
    /// Publish a bundle without the old anchor, which completes the rotation.
    Withdraw,
}

/// Chooses the next action. Every action is safe to repeat, for example after a leader change.
#[must_use]
pub fn next_action(facts: &RotationInputs<'_>) -> RotationAction {
    let (root_due, issuing_due) = (facts.root.at_percent(80), facts.issuing.due_at(facts.now));
    match facts.change {
        RotationProgress::None if facts.ordered || facts.now >= root_due => RotationAction::MakeRoot,
        RotationProgress::None if facts.now >= issuing_due => RotationAction::RenewIssuing,
        RotationProgress::None => RotationAction::Wait {
            until: root_due.min(issuing_due),
        },
        RotationProgress::Made => RotationAction::Publish,
        RotationProgress::Published { sequence, at } => step_after_root_published(facts, sequence, at),
        RotationProgress::Signing { since } => {
            let last_expires = since.plus(facts.pace.certificate_max);
            if facts.now >= last_expires {
                RotationAction::Withdraw
            } else {
                RotationAction::Wait { until: last_expires }
            }
        }
    }
}

fn step_after_root_published(facts: &RotationInputs<'_>, sequence: u64, at: Timestamp) -> RotationAction {
    let seen_by_pollers = at.plus(facts.pace.published_min);
    if facts.now.plus(facts.pace.patience_end) >= facts.root.not_after {
        return RotationAction::SignWithNew;
    }
    let behind = facts.acknowledged.iter().filter(|(_, acked)| **acked < sequence);
    let behind: Vec<_> = behind.map(|(region, _)| region.clone()).collect();
    if behind.is_empty() && facts.now >= seen_by_pollers {
        return RotationAction::SignWithNew;
    }
    // Keep the old root's issuing certificate fresh while waiting.
    if facts.now >= facts.issuing.renew_at() && facts.issuing.not_after < facts.root.not_after {
        return RotationAction::RenewIssuing;
    }
    if behind.is_empty() {
        return RotationAction::Wait { until: seen_by_pollers };
    }
    RotationAction::WaitFor(behind)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    const DAY: i64 = 24 * HOUR;

    fn validity_period_of_days(days: i64) -> ValidityPeriod {
        ValidityPeriod {
            not_before: Timestamp(0),
            not_after: Timestamp(days * DAY),
        }
    }

    fn build_rotation_inputs(
        now: i64,
        change: RotationProgress,
        acknowledged: &BTreeMap<RegionId, u64>,
    ) -> RotationInputs<'_> {
        RotationInputs {
            now: Timestamp(now),
            issuing: validity_period_of_days(365),
            root: validity_period_of_days(3650),
            ordered: false,
            change,
            acknowledged,
            pace: RotationTiming::default(),
        }
    }

    fn parse_region_id(name: &str) -> RegionId {
        RegionId::parse(name).unwrap()
    }

    #[test]
    fn certificates_are_renewed_well_before_expiry() {
        let none = BTreeMap::new();
        assert!(matches!(
            next_action(&build_rotation_inputs(0, RotationProgress::None, &none)),
            RotationAction::Wait { .. }
        ));
        assert_eq!(
            next_action(&build_rotation_inputs(300 * DAY, RotationProgress::None, &none)),
            RotationAction::RenewIssuing
        );
        assert_eq!(
            next_action(&build_rotation_inputs(3000 * DAY, RotationProgress::None, &none)),
            RotationAction::MakeRoot
        );
        let ordered = RotationInputs {
            ordered: true,
            ..build_rotation_inputs(0, RotationProgress::None, &none)
        };
        assert_eq!(next_action(&ordered), RotationAction::MakeRoot);
        let RotationAction::Wait { until } = next_action(&build_rotation_inputs(0, RotationProgress::None, &none))
        else {
            panic!("nothing to do")
        };
        assert_eq!(
            next_action(&build_rotation_inputs(until.0, RotationProgress::None, &none)),
            RotationAction::RenewIssuing,
            "wakes in time"
        );
    }

    #[test]
    fn new_root_signs_only_after_all_peers_acknowledge() {
        let change = RotationProgress::Published {
            sequence: 5,
            at: Timestamp(DAY),
        };
        let behind = BTreeMap::from([(parse_region_id("us"), 4), (parse_region_id("ap"), 5)]);
        assert_eq!(
            next_action(&build_rotation_inputs(2 * DAY, change.clone(), &behind)),
            RotationAction::WaitFor(vec![parse_region_id("us")])
        );
        let all = BTreeMap::from([(parse_region_id("us"), 6), (parse_region_id("ap"), 5)]);
        assert!(
            matches!(
                next_action(&build_rotation_inputs(DAY, change.clone(), &all)),
                RotationAction::Wait { .. }
            ),
            "polling clients need time"
        );
        assert_eq!(
            next_action(&build_rotation_inputs(2 * DAY, change.clone(), &all)),
            RotationAction::SignWithNew
        );
        assert_eq!(
            next_action(&build_rotation_inputs(300 * DAY, change.clone(), &behind)),
            RotationAction::RenewIssuing,
            "the old root keeps issuing meanwhile"
        );
        assert_eq!(
            next_action(&build_rotation_inputs(3645 * DAY, change, &behind)),
            RotationAction::SignWithNew,
            "an unreachable peer must not take the region down"
        );
        assert_eq!(
            next_action(&build_rotation_inputs(0, RotationProgress::Made, &all)),
            RotationAction::Publish
        );
    }

    #[test]
    fn the_old_root_outlives_its_last_certificate() {
        let none = BTreeMap::new();
        let change = RotationProgress::Signing { since: Timestamp(0) };
        assert_eq!(
            next_action(&build_rotation_inputs(29 * DAY, change.clone(), &none)),
            RotationAction::Wait {
                until: Timestamp(30 * DAY)
            }
        );
        assert_eq!(
            next_action(&build_rotation_inputs(30 * DAY, change, &none)),
            RotationAction::Withdraw
        );
    }
}
