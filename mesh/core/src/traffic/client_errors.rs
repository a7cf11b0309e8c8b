//! Tells a place that responds with 404 or 401 because it is broken from a client whose requests are bad: only a
//! comparison shows which. Failover and drills share this judgment. Deterministic, no I/O.

/// Equal rates reach this log-likelihood ratio about once in 100,000 comparisons.
pub(crate) const SIGNIFICANCE: f64 = 10.0;
/// A rate is clearly higher if it has doubled, or has risen by this much.
const RISE_MIN: f64 = 0.1;

/// How many of some responses were [client errors](super::RequestResult::is_client_error).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ClientErrorRate {
    pub(crate) errors: f64,
    pub(crate) responses: f64,
}

impl ClientErrorRate {
    pub(crate) fn share(self) -> f64 {
        self.errors / self.responses.max(f64::MIN_POSITIVE)
    }

    /// The higher of two rates, or `self` if they are equal.
    pub(crate) fn max(self, other: Self) -> Self {
        if other.share() > self.share() { other } else { self }
    }

    /// The part of these errors that exceeds the `usual` rate. `None` unless the rate is clearly higher.
    pub(crate) fn excess_over(self, usual: Self) -> Option<f64> {
        self.exceeds(usual, 1.0).then(|| 1.0 - usual.share() / self.share())
    }

    /// Whether the rate is higher, with this part of the rise and of the evidence that would make it clearly so.
    pub(crate) fn exceeds(self, usual: Self, part: f64) -> bool {
        let common = (self.errors + usual.errors) / (self.responses + usual.responses);
        let evidence = |it: Self| log_likelihood_ratio(it.errors, it.responses - it.errors, common);
        let rise = self.share() - usual.share();
        rise > usual.share().min(RISE_MIN * part) && evidence(self) + evidence(usual) >= SIGNIFICANCE * part
    }
}

/// How unlikely these counts are at the `expected` share of bad ones. A value of `x` arises by chance about once in `e^x` times.
pub(crate) fn log_likelihood_ratio(bad: f64, good: f64, expected: f64) -> f64 {
    let term = |count: f64, probability: f64| match count > 0.0 {
        true => count * (count / (bad + good) / probability).ln(),
        false => 0.0,
    };
    term(bad, expected) + term(good, 1.0 - expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_rise_is_an_excess() {
        let rate = |(errors, responses): (u32, u32)| ClientErrorRate {
            errors: errors.into(),
            responses: responses.into(),
        };
        for (observed, usual, percent) in [
            ((10, 10), (0, 100), Some(100.0)),
            ((50, 50), (30, 100), Some(70.0)),
            ((3, 3), (30, 100), None),
            ((35_000, 100_000), (30_000, 100_000), None),
            ((0, 100), (100, 100), None),
            ((100, 100), (0, 0), None),
            ((0, 0), (0, 0), None),
        ] {
            let excess = rate(observed).excess_over(rate(usual));
            assert_eq!(
                excess.map(|it| (it * 100.0).round()),
                percent,
                "{observed:?}, {usual:?}"
            );
        }
    }
}
