//! Decides whether this workload is the active endpoint of a single-active service, and in which term. Of the endpoints
//! that pass their checks, clients use the one with the highest term. Deterministic, no I/O.

use std::time::Duration;

use crate::agent::probe::CheckResult;

/// How long the active endpoint must be silent before a possibly stale one takes over. After a partition, the catalog can
/// arrive before the data path works.
const SILENCE_MIN: Duration = Duration::from_secs(10);
/// An endpoint that passes beside the active one for longer is stale, and no part of a switchover. A standby gets more time,
/// because a manager may demote the old primary only later.
const OVERLAP_MAX: Duration = Duration::from_secs(3);
const STANDBY_OVERLAP_MAX: Duration = Duration::from_secs(30);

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
    passing_rival: Option<(u64, bool)>,
    is_outranked: bool,
    has_dropped_term: bool,
    /// How the check last failed, unless this endpoint has been active since.
    failure: CheckResult,
    /// Since the check last failed.
    was_active: bool,
    overlap: Overlap,
}

/// What a superseded endpoint has learned from its probes of the active one.
#[derive(Debug, Default)]
struct Overlap {
    first_answer: Option<Duration>,
    silent_since: Option<Duration>,
    /// A stale endpoint has no term, and outwaits a restart of the active one.
    is_stale: bool,
}

impl ActiveClaim {
    /// A proxy that restarts keeps its term.
    pub(super) fn adopt_term(&mut self, registered: u64) {
        if !self.has_dropped_term {
            self.term = self.term.max(registered);
        }
    }

    /// `rivals` is `None` while the service's endpoints are not loaded.
    pub(super) fn update(&mut self, result: CheckResult, rivals: Option<RivalTerms>) {
        self.highest_rival = self.highest_rival.max(rivals.map_or(0, |it| it.highest));
        let passing = rivals.and_then(|it| it.passing).filter(|(term, _)| *term > 0);
        if std::mem::replace(&mut self.passing_rival, passing) != passing {
            (self.overlap.first_answer, self.overlap.silent_since) = (None, None);
        }
        self.is_outranked = passing > Some((self.term, false));
        self.role = match result {
            // No check can tell a promotion from a server that has restarted in the wrong role.
            CheckResult::Passing if self.is_outranked || self.overlap.is_stale => EndpointRole::Superseded,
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
                if passing.is_some() {
                    self.drop_term();
                }
                EndpointRole::Standby
            }
        };
        if self.role != EndpointRole::Superseded {
            self.overlap = Overlap::default();
        }
    }

    /// Takes over from an active endpoint that does not answer, whose last state may stay in the view for good. That state
    /// `is_outdated` if its region is disconnected. Without that, two writers that cannot reach each other would take turns.
    /// `answers` is `None` if there is no route to it.
    pub(super) fn record_probe(&mut self, answers: Option<bool>, is_outdated: bool, now: Duration) {
        if self.role != EndpointRole::Superseded || answers.is_none() && self.is_outranked && !is_outdated {
            return;
        }
        let (overlap, was_standby) = (&mut self.overlap, self.failure == CheckResult::Standby);
        if answers == Some(true) && self.is_outranked {
            overlap.silent_since = None;
            let limit = if was_standby { STANDBY_OVERLAP_MAX } else { OVERLAP_MAX };
            if now >= *overlap.first_answer.get_or_insert(now) + limit {
                overlap.is_stale = true;
                self.drop_term();
            }
            return;
        }
        let is_promoted = was_standby || is_outdated && self.failure == CheckResult::Failing;
        let is_long = now >= *overlap.silent_since.get_or_insert(now) + SILENCE_MIN;
        // A stale primary may itself be the one that is cut off, and its new term would win afterward.
        let must_yield = self.is_outranked && (self.was_active && !is_outdated || overlap.is_stale && !was_standby);
        if is_promoted && overlap.first_answer.is_none() && !overlap.is_stale || is_long && !must_yield {
            self.take_next_term();
        }
    }

    /// Another endpoint is active, whose term may be lower after a partition or a restart.
    fn drop_term(&mut self) {
        (self.term, self.has_dropped_term) = (0, true);
    }

    fn take_next_term(&mut self) {
        self.term = self.term.max(self.highest_rival.saturating_add(1));
        (self.failure, self.was_active, self.overlap) = (CheckResult::Unknown, true, Overlap::default());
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
    fn a_standby_takes_over_only_if_the_active_endpoint_is_silent_or_demoted() {
        let promoted = || claim_after(&[CheckResult::Standby, CheckResult::Passing], 4);
        assert_eq!(term_after_probes(promoted(), &[(false, false, 0)]), 5);
        assert_eq!(term_after_probes(promoted(), &[(true, false, 0), (false, false, 1)]), 0);
        let mut claim = promoted();
        for second in [0, 20] {
            claim.record_probe(Some(true), false, Duration::from_secs(second));
        }
        claim.update(CheckResult::Passing, Some(RivalTerms::default()));
        assert_eq!((claim.role, claim.term), (EndpointRole::Active, 5));
    }

    #[test]
    fn a_stale_primary_outwaits_a_restart_of_the_active_one() {
        let mut stale = ActiveClaim::default();
        let mut step = |rivals: Option<RivalTerms>, second| {
            stale.update(CheckResult::Passing, rivals.or(Some(RivalTerms::default())));
            stale.record_probe(Some(true), false, Duration::from_secs(second));
            stale.term
        };
        let steps = [(0, 0), (2, 1), (2, 4), (0, 5), (0, 14), (0, 15)];
        assert_eq!(
            steps.map(|(rival, second)| step(passing_rival(rival), second)),
            [1, 1, 0, 0, 0, 3]
        );

        let mut restarted = ActiveClaim::default();
        let passing = Some((0, true));
        restarted.update(CheckResult::Passing, Some(RivalTerms { highest: 0, passing }));
        assert_eq!((restarted.role, restarted.term), (EndpointRole::Active, 1));
    }

    /// Each probe is whether the rival answers, whether its state is outdated, and the second.
    fn term_after_probes(mut claim: ActiveClaim, probes: &[(bool, bool, u64)]) -> u64 {
        claim.update(CheckResult::Passing, passing_rival(4));
        for (answers, is_outdated, second) in probes {
            claim.record_probe(Some(*answers), *is_outdated, Duration::from_secs(*second));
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
        let term = |probes: &[_]| {
            let mut claim = claim_after(&[CheckResult::Standby], 1);
            claim.update(CheckResult::Passing, Some(RivalTerms::default()));
            term_after_probes(claim, probes)
        };
        assert_eq!(term(&[(false, false, 0), (false, false, 60)]), 2);
        assert_eq!(term(&[(false, true, 0), (true, true, 9), (false, true, 10)]), 2);
        assert_eq!(term(&[(false, true, 0), (false, true, 10)]), 5);
        assert_eq!(
            term(&[(true, false, 0), (true, false, 3), (false, true, 4), (false, true, 60)]),
            0
        );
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

    #[test]
    fn a_missing_route_counts_as_silence_only_for_a_dark_region() {
        for (is_outdated, term) in [(false, 0), (true, 5)] {
            let mut claim = claim_after(&[CheckResult::Standby, CheckResult::Passing], 4);
            claim.record_probe(None, is_outdated, Duration::ZERO);
            assert_eq!(claim.term, term);
        }
    }

    #[test]
    fn an_old_term_does_not_displace_the_active_endpoint() {
        let mut claim = ActiveClaim::default();
        for result in [CheckResult::Failing, CheckResult::Passing] {
            claim.adopt_term(2);
            claim.update(result, passing_rival(1));
        }
        assert_eq!((claim.role, claim.term), (EndpointRole::Superseded, 0));
    }
}
