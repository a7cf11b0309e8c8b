//! Decides whether this workload is the active endpoint of a single-active service, and in which term. Of the endpoints
//! that pass their checks, clients use the one with the highest term. Deterministic, no I/O.

use std::time::Duration;

use crate::agent::probe::CheckResult;

/// How long the active endpoint must be silent before a possibly stale one takes over. After a partition, the catalog can
/// arrive before the data path works.
const SILENCE_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum EndpointRole {
    #[default]
    Standby,
    Active,
    /// Passes its check, but another endpoint is active.
    Superseded,
}

/// What the view shows of the service's other endpoints.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RivalTerms {
    pub(super) highest: u64,
    /// The term of the passing one that clients prefer, and whether it wins a tie with this endpoint.
    pub(super) passing: Option<(u64, bool)>,
}

#[derive(Debug, Default)]
pub(super) struct ActiveClaim {
    pub(super) role: EndpointRole,
    pub(super) term: u64,
    /// Remembered, because an endpoint that loses its lease may return with its term.
    highest_rival: u64,
    /// How the check last failed, unless this endpoint has been active or its rival has answered since.
    failure: CheckResult,
    /// Since the check last failed.
    was_active: bool,
    silent_since: Option<Duration>,
}

impl ActiveClaim {
    /// `rivals` is `None` while the service's endpoints are not loaded.
    pub(super) fn update(&mut self, result: CheckResult, rivals: Option<RivalTerms>) {
        self.highest_rival = self.highest_rival.max(rivals.map_or(0, |it| it.highest));
        let is_outranked = rivals.and_then(|it| it.passing) > Some((self.term, false));
        self.role = match result {
            // A standby that begins to pass was promoted. Anything else may be an old primary that has restarted.
            CheckResult::Passing if is_outranked && self.failure != CheckResult::Standby => EndpointRole::Superseded,
            CheckResult::Passing => {
                // Only once: an old primary that learns of its successors one by one must not overtake them.
                if rivals.is_some() && !(self.role == EndpointRole::Active && self.was_active) {
                    self.take_next_term();
                }
                EndpointRole::Active
            }
            CheckResult::Unknown => EndpointRole::Standby,
            CheckResult::Failing | CheckResult::Standby => {
                (self.failure, self.was_active) = (result, false);
                EndpointRole::Standby
            }
        };
        if self.role != EndpointRole::Superseded {
            self.silent_since = None;
        }
    }

    /// Takes over from an active endpoint that does not answer, whose last state may stay in the view for good. That state
    /// `is_outdated` if its region is disconnected. Without that, two writers that cannot reach each other would take turns.
    pub(super) fn record_probe(&mut self, answers: bool, is_outdated: bool, now: Duration) {
        if self.role != EndpointRole::Superseded {
            return;
        }
        if answers {
            (self.silent_since, self.failure) = (None, CheckResult::Unknown);
            return;
        }
        let is_long = now >= *self.silent_since.get_or_insert(now) + SILENCE_MIN;
        if is_long && (is_outdated || !self.was_active) || is_outdated && self.failure == CheckResult::Failing {
            self.take_next_term();
        }
    }

    fn take_next_term(&mut self) {
        self.term = self.term.max(self.highest_rival.saturating_add(1));
        (self.failure, self.was_active) = (CheckResult::Unknown, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim_after(results: &[CheckResult], rival: u64) -> ActiveClaim {
        let mut claim = ActiveClaim::default();
        results.iter().for_each(|it| claim.update(*it, passing_rival(rival)));
        claim
    }

    fn passing_rival(term: u64) -> Option<RivalTerms> {
        (term > 0).then_some(RivalTerms {
            highest: term,
            passing: Some((term, true)),
        })
    }

    #[test]
    fn a_promoted_standby_takes_over_at_once() {
        let claim = claim_after(&[CheckResult::Standby, CheckResult::Passing], 4);
        assert_eq!((claim.role, claim.term), (EndpointRole::Active, 5));
    }

    /// Each probe is whether the rival answers, whether its state is outdated, and the second.
    fn term_after_probes(mut claim: ActiveClaim, probes: &[(bool, bool, u64)]) -> u64 {
        claim.update(CheckResult::Passing, passing_rival(4));
        for (answers, is_outdated, second) in probes {
            claim.record_probe(*answers, *is_outdated, Duration::from_secs(*second));
        }
        claim.term
    }

    #[test]
    fn a_restarted_primary_takes_over_only_from_a_dark_region_or_after_a_long_silence() {
        let term =
            |probes: &[_]| term_after_probes(claim_after(&[CheckResult::Standby, CheckResult::Failing], 4), probes);
        assert_eq!(term(&[(false, true, 0)]), 5);
        assert_eq!(term(&[(true, false, 0), (false, true, 1)]), 0);
        assert_eq!(term(&[(false, false, 0), (false, false, 9)]), 0);
        assert_eq!(term(&[(false, false, 0), (false, false, 10)]), 5);
    }

    #[test]
    fn a_superseded_primary_takes_its_clients_back_only_from_a_region_that_stays_dark() {
        let term =
            |probes: &[_]| term_after_probes(claim_after(&[CheckResult::Standby, CheckResult::Passing], 1), probes);
        assert_eq!(term(&[(false, false, 0), (false, false, 60)]), 2);
        assert_eq!(term(&[(false, true, 0), (true, true, 9), (false, true, 10)]), 2);
        assert_eq!(term(&[(false, true, 0), (false, true, 10)]), 5);
    }

    #[test]
    fn a_term_exceeds_that_of_an_endpoint_that_has_left_the_view() {
        let mut claim = claim_after(&[CheckResult::Failing], 7);
        claim.update(CheckResult::Passing, Some(RivalTerms::default()));
        assert_eq!((claim.role, claim.term), (EndpointRole::Active, 8));
    }

    #[test]
    fn an_active_endpoint_keeps_its_term_while_a_partition_heals() {
        let mut claim = ActiveClaim::default();
        for (highest, passing) in [(0, None), (2, None), (3, Some((3, false)))] {
            claim.update(CheckResult::Passing, Some(RivalTerms { highest, passing }));
        }
        assert_eq!((claim.role, claim.term), (EndpointRole::Superseded, 1));
    }
}
