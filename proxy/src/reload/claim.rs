//! Decides whether this workload is the active endpoint of a single-active service, and in which term. Of the endpoints
//! that pass their checks, clients use the one with the highest term. Deterministic, no I/O.

use std::time::Duration;

use crate::agent::probe::CheckResult;

/// How long the active endpoint must be silent before one that was not seen to recover takes over. After a partition, the
/// catalog can arrive before the data path works.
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
    /// How the check last failed, unless this endpoint has been active since.
    failure: CheckResult,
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
                if rivals.is_some() {
                    self.take_next_term();
                }
                EndpointRole::Active
            }
            CheckResult::Unknown => EndpointRole::Standby,
            CheckResult::Failing | CheckResult::Standby => {
                self.failure = result;
                EndpointRole::Standby
            }
        };
        if self.role != EndpointRole::Superseded {
            self.silent_since = None;
        }
    }

    /// Takes over from an active endpoint that does not answer, whose last state may stay in the view for good.
    pub(super) fn record_probe(&mut self, answers: bool, now: Duration) {
        if answers || self.role != EndpointRole::Superseded {
            self.silent_since = None;
        } else if now >= *self.silent_since.get_or_insert(now) + SILENCE_MIN || self.failure == CheckResult::Failing {
            self.take_next_term();
        }
    }

    fn take_next_term(&mut self) {
        self.term = self.term.max(self.highest_rival.saturating_add(1));
        self.failure = CheckResult::Unknown;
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

    #[test]
    fn a_restarted_primary_takes_over_only_if_the_active_endpoint_is_silent() {
        let mut claim = claim_after(&[CheckResult::Standby, CheckResult::Failing, CheckResult::Passing], 4);
        claim.record_probe(true, Duration::ZERO);
        assert_eq!((claim.role, claim.term), (EndpointRole::Superseded, 0));
        claim.record_probe(false, Duration::ZERO);
        claim.update(CheckResult::Passing, passing_rival(4));
        assert_eq!((claim.role, claim.term), (EndpointRole::Active, 5));
    }

    #[test]
    fn a_superseded_primary_does_not_take_its_clients_back_after_a_short_silence() {
        let mut claim = claim_after(&[CheckResult::Standby, CheckResult::Passing], 1);
        claim.update(CheckResult::Passing, passing_rival(3));
        for (answers, seconds) in [(false, 0), (false, 9), (true, 10), (false, 11), (false, 20)] {
            claim.record_probe(answers, Duration::from_secs(seconds));
            assert_eq!(claim.term, 2);
        }
        claim.record_probe(false, Duration::from_secs(21));
        assert_eq!(claim.term, 4);
    }

    #[test]
    fn a_term_exceeds_that_of_an_endpoint_that_has_left_the_view() {
        let mut claim = claim_after(&[CheckResult::Failing], 7);
        claim.update(CheckResult::Passing, Some(RivalTerms::default()));
        assert_eq!((claim.role, claim.term), (EndpointRole::Active, 8));
    }
}
