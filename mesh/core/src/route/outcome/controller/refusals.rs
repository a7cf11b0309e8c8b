//! Finds the places that refuse requests which others serve, with client errors, denials or redirects. Requests are spread at
//! random, so in the same span of time all places get the same kinds, and the same share of bad ones. Deterministic, no I/O.

use super::OutcomeController;
use crate::{
    model::EndpointId,
    route::{
        eject::MonotonicTime,
        outcome::{
            history::{OutcomeCounts, OutcomeHistory},
            outlier::detect_outlier,
        },
    },
    traffic::client_errors::ClientErrorRate,
};

use crate::route::outcome::kind::TAIL_TIME;
use std::time::Duration;

/// The latest responses of the preferred tier that show what is usual, if it has had fewer in the span being compared.
const USUAL_RESPONSES: f64 = 200.0;
/// If those had no refusal, this part of the usual evidence is enough. It takes some, because they can miss rare ones.
const NEW_REFUSAL_EVIDENCE: f64 = 0.3;

impl OutcomeController {
    /// Counts as failed what other tiers refuse beyond the rate of the preferred one. That tier's own refusals move nothing.
    pub(super) fn count_unusual_refusals(&mut self, class: RefusalClass, elapsed: Duration) {
        let mut preferred = None;
        for (tier, state) in &mut self.tiers {
            let endpoints = tier.endpoints.iter().filter_map(|(id, _)| self.endpoints.get(id));
            let history = OutcomeHistory::sum(endpoints.map(|it| &it.judgment.history));
            let Some((preferred, usual)) = &preferred else {
                let usual = &mut state.usual_refusals[class as usize];
                *usual = update_usual(class, *usual, &history, elapsed);
                preferred = Some((history, *usual)).filter(|(_, usual)| usual.responses >= 1.0);
                continue;
            };
            let Some((oldest, part)) = find_excess(class, &history, preferred, *usual) else {
                continue;
            };
            for (id, _) in &tier.endpoints {
                let endpoint = self.endpoints.get_mut(id).into_iter();
                for counts in endpoint.flat_map(|it| &mut it.judgment.history.0[..=oldest]) {
                    class.fail(counts, part as f32);
                }
            }
        }
    }

    /// An endpoint with more client errors than the rest of its tier. Denials do not count, or traffic would seek out
    /// the proxy that is the last to enforce a policy.
    pub(super) fn find_refusing_endpoint(&self, at: usize, now: MonotonicTime) -> Option<EndpointId> {
        let in_use = self.tiers[at]
            .0
            .endpoints
            .iter()
            .filter(|(_, ejection)| ejection.is_none());
        let in_use = in_use.filter_map(|(id, _)| self.endpoints.get_key_value(id));
        let mut periods = in_use.clone().flat_map(|(_, it)| &it.judgment.history.0);
        // With hashing, one session's bad requests all go to one endpoint.
        if self.is_hashed || periods.all(|counts| counts.client_errors <= 0.0) {
            return None;
        }

        // An endpoint that was ejected has no samples from that time, so the comparison starts anew.
        let cleared_at = in_use
            .clone()
            .map(|(_, it)| it.cleared_at)
            .fold(self.cleared_at, Option::max);
        // Nor has a new one any from before it started.
        let oldest = in_use
            .clone()
            .filter_map(|(_, it)| it.judgment.history.0.iter().rposition(|it| it.total() > 0.0));
        let oldest = oldest.min()?;
        let histories = Vec::from_iter(in_use.map(|(id, endpoint)| {
            let mut history = endpoint.judgment.history.clone();
            history.0[oldest..].fill(OutcomeCounts::default());
            for counts in &mut history.0 {
                counts.denied = 0.0;
                RefusalClass::ClientError.fail(counts, 1.0);
            }
            cleared_at
                .into_iter()
                .for_each(|at| history.clear_from(now.saturating_sub(at)));
            (id, history)
        }));
        let all = OutcomeHistory::sum(histories.iter().map(|(_, history)| history));
        let outlier = histories
            .iter()
            .find(|(_, it)| detect_outlier(it, &all, histories.len()).is_some());
        outlier.map(|(id, _)| (*id).clone())
    }
}

/// As in drills, each is compared by itself: a service that usually redirects is broken where it has only 404.
#[derive(Clone, Copy)]
pub(super) enum RefusalClass {
    ClientError,
    Redirect,
}

impl RefusalClass {
    fn rate(self, counts: OutcomeCounts) -> ClientErrorRate {
        ClientErrorRate {
            errors: match self {
                Self::ClientError => (counts.client_errors + counts.denied).into(),
                Self::Redirect => counts.redirects.into(),
            },
            responses: (counts.succeeded + counts.denied).into(),
        }
    }

    fn fail(self, counts: &mut OutcomeCounts, part: f32) {
        let (refused, denied) = match self {
            Self::ClientError => (&mut counts.client_errors, counts.denied),
            Self::Redirect => (&mut counts.redirects, 0.0),
        };
        counts.succeeded -= *refused * part;
        counts.failed += (*refused + denied) * part;
        *refused -= *refused * part;
    }
}

/// The rate of a tier's latest responses. The earlier one fades slowly, because a hang pushes them out of the windows.
fn update_usual(
    class: RefusalClass,
    earlier: ClientErrorRate,
    history: &OutcomeHistory,
    elapsed: Duration,
) -> ClientErrorRate {
    let mut rates = history.cumulative().map(|it| class.rate(it));
    let enough = rates.find(|it| it.responses >= USUAL_RESPONSES);
    let (all, left) = (
        class.rate(history.total()),
        (-elapsed.div_duration_f64(TAIL_TIME)).exp(),
    );
    let faded = ClientErrorRate {
        errors: earlier.errors * left,
        responses: earlier.responses * left,
    };
    enough.unwrap_or(if all.responses >= faded.responses { all } else { faded })
}

/// The oldest period of the longest span in which a tier has refused too much, and the part of its refusals that are losses.
fn find_excess(
    class: RefusalClass,
    tier: &OutcomeHistory,
    preferred: &OutcomeHistory,
    usual: ClientErrorRate,
) -> Option<(usize, f64)> {
    let spans = tier.cumulative().zip(preferred.cumulative()).enumerate();
    let spans = spans.filter(|(period, _)| class.rate(tier.0[*period]).errors > 0.0);
    let excesses = spans.filter_map(|(period, (own, preferred))| {
        let (own, usual) = (class.rate(own), usual.max(class.rate(preferred)));
        // A quiet client could never show a significant difference.
        let serves_nothing =
            own == class.rate(tier.total()) && own.share() >= 1.0 && usual.share().powf(own.errors) < 0.1;
        // A tier that refuses everything is as bad as one that fails everything, whatever share is usual.
        let part = || Some(own.excess_over(usual)? / (1.0 - usual.share()));
        let is_new = usual.errors <= 0.0 && class.rate(tier.total()).exceeds(usual, NEW_REFUSAL_EVIDENCE);
        Some((period, if serves_nothing || is_new { 1.0 } else { part()? }))
    });
    excesses.last()
}
