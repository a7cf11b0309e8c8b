//! Finds an endpoint that loses more requests than the rest of its tier. Deterministic, no I/O.

use std::time::Duration;

use super::history::{OutcomeCounts, OutcomeHistory};
use crate::{
    route::DegradedCause,
    traffic::client_errors::{self, SIGNIFICANCE},
};

/// The bar is higher while the others lose requests too, since there are then many more chances.
const SIGNIFICANCE_AMID_LOSS: f64 = 13.0;
/// Spans with more attempts for each endpoint are not compared, because a full window has dropped some of them.
const SPAN_ATTEMPTS_MAX: f32 = 450.0;
const LOST_MIN: f32 = 4.0;
/// The rest of the tier may lose at most this fraction of what the endpoint loses.
const REST_LOSS_MAX: f32 = 0.6;
/// A lower loss rate is not worth the endpoint's capacity.
const LOSS_MIN: f32 = 0.03;
/// An endpoint without a success for this long has stopped responding, if others are prompt. A run of long polls is shorter.
const SILENT_TIME: Duration = Duration::from_millis(2_500);

/// Compares the latest attempts to an endpoint with those in the same time to its `tier`, which has `size` endpoints.
pub(super) fn detect_outlier(endpoint: &OutcomeHistory, tier: &OutcomeHistory, size: usize) -> Option<DegradedCause> {
    let is_silent = endpoint.within(SILENT_TIME).succeeded == 0.0 && tier.within(SILENT_TIME).prompt > 0.0;
    let is_worse = |(own, all): &(OutcomeCounts, OutcomeCounts)| {
        let mut rest = all.combine(*own, |all, own| all - own);
        // Long polls are found to be stalled at one endpoint first, but are late at all of them.
        if own.cause() == DegradedCause::Stalled && !is_silent {
            rest.stalled = rest.stalled.max(rest.late);
        }
        let all = &rest.combine(*own, |rest, own| rest + own);
        let loss = |counts: &OutcomeCounts| counts.lost() / counts.total();
        let significance = if rest.lost() > 0.0 {
            SIGNIFICANCE_AMID_LOSS
        } else {
            SIGNIFICANCE
        };
        own.lost() >= LOST_MIN
            && loss(own) >= LOSS_MIN
            && loss(&rest) <= loss(own) * REST_LOSS_MAX
            && log_likelihood_ratio(own, loss(all)) + log_likelihood_ratio(&rest, loss(all)) >= significance
    };
    // One that is new, or has just returned, had no part in the others' earlier successes.
    let oldest = endpoint.0.iter().rposition(|counts| counts.total() > 0.0)?;
    let spans = endpoint.cumulative().zip(tier.cumulative()).take(oldest + 1);
    let is_whole =
        |(own, all): &(OutcomeCounts, OutcomeCounts)| own.total().max(all.total() / size as f32) <= SPAN_ATTEMPTS_MAX;
    spans.take_while(is_whole).find(is_worse).map(|(own, _)| own.cause())
}

/// How unlikely these counts are at the `expected` loss rate.
pub(super) fn log_likelihood_ratio(counts: &OutcomeCounts, expected: f32) -> f64 {
    client_errors::log_likelihood_ratio(counts.lost().into(), counts.succeeded.into(), expected.into())
}

impl OutcomeCounts {
    /// How most of the lost requests were lost.
    pub(super) fn cause(&self) -> DegradedCause {
        match self.stalled * 2.0 > self.lost() {
            true => DegradedCause::Stalled,
            false => DegradedCause::Errors,
        }
    }
}
