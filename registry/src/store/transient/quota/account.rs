//! The leader's accounting for one rate limit: usage of local proxies and, in a tenant's home region, of the other
//! regions. Deterministic, no I/O.

use std::{iter, time::Duration};

use mesh::model::{RegionId, WorkloadId};

use super::{
    limited::RateLimitParams,
    tally::{RateEstimator, UsageSample, fair_share_cap},
};

#[doc(hidden)]
pub use crate::compat::quota_account::*;

/// How long a regional share from the tenant's home region stays valid. After that, this region enforces the whole
/// limit alone.
const REGION_SHARE_TTL: Duration = Duration::from_secs(2);

/// While there is capacity for all, a capped proxy may send this multiple of its demand.
const HEADROOM: f64 = 1.25;
/// Once this fraction of the burst is used, all proxies are capped.
const BURST_EXHAUSTED: f64 = 0.95;
/// Maximum debt beyond the burst, in seconds of the rate. Bounds the effect of bogus reports.
const DEBT_SECONDS_MAX: f64 = 10.0;

/// Tracks the usage of one rate limit and divides it among proxies and regions. Times are offsets from any fixed
/// origin.
#[derive(Debug)]
pub struct RateLimitAccount {
    params: RateLimitParams,
    proxies: RateEstimator<WorkloadId>,
    /// Usage of other regions; only in the tenant's home region.
    regions: RateEstimator<RegionId>,
    /// The debt: requests admitted above the rate that later, lower usage has not yet offset.
    debt: f64,
    /// The per-proxy rate cap in this region; infinite if uncapped.
    cap: f64,
    updated_at: Duration,
    /// Usage not yet reported to the tenant's home region.
    unreported: UsageSample,
    reported_at: Duration,
    /// This region's share as granted by the home region, and when it was received.
    region_share: Option<(f64, Duration)>,
}

/// Rate caps in requests per second. `None` while total usage is within the limit.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RateCaps {
    /// The rate cap for each proxy in this region.
    pub proxy: Option<f64>,
    /// The rate cap for each region.
    pub region: Option<f64>,
}

impl RateLimitAccount {
    #[must_use]
    pub fn new(params: RateLimitParams, now: Duration) -> Self {
        Self {
            params,
            proxies: RateEstimator::default(),
            regions: RateEstimator::default(),
            debt: 0.0,
            cap: f64::INFINITY,
            updated_at: now,
            unreported: UsageSample::default(),
            reported_at: now,
            region_share: None,
        }
    }

    /// Records a local proxy's usage.
    pub fn record_proxy_usage(&mut self, proxy: WorkloadId, count: UsageSample, now: Duration) {
        self.advance(now);
        self.unreported.used += count.used;
        self.unreported.refused += count.refused;
        let used = self.proxies.record(proxy, count);
        if self.params.is_prompt {
            self.debt += used;
        }
    }

    /// In the tenant's home region, records another region's usage.
    pub fn record_region_usage(&mut self, region: RegionId, count: UsageSample, now: Duration) {
        self.advance(now);
        self.regions.record(region, count);
    }

    /// Records the share that the tenant's home region grants to this region.
    pub fn set_region_share(&mut self, part: f64, now: Duration) {
        self.region_share = Some((part, now));
    }

    /// Takes the usage to report to the tenant's home region. Stale usage, from while it was unreachable, is discarded.
    pub fn take_home_report(&mut self, now: Duration) -> Option<UsageSample> {
        let over = now.saturating_sub(std::mem::replace(&mut self.reported_at, now));
        let UsageSample { used, refused, .. } = std::mem::take(&mut self.unreported);
        (used + refused > 0 && over < REGION_SHARE_TTL).then_some(UsageSample { used, refused, over })
    }

    fn advance(&mut self, now: Duration) {
        let span = now.saturating_sub(self.updated_at);
        if span.is_zero() {
            return;
        }
        self.updated_at = now;
        let passed = self.proxies.advance(span) + self.regions.advance(span);
        let RateLimitParams {
            rate, spare, is_prompt, ..
        } = self.params;
        let passed = if is_prompt { 0.0 } else { passed };
        self.debt = (self.debt + passed - rate * span.as_secs_f64()).clamp(0.0, spare + rate * DEBT_SECONDS_MAX);
        self.cap *= span.as_secs_f64().exp2();
    }

    /// The admitted requests by which the debt lags, 250 ms of traffic or more. They count only while proxies reject
    /// requests, and fade with the debt: below the limit, reports that arrive together would look like a burst.
    fn pending_debt(&self) -> f64 {
        let (used, refused) = self.proxies.pending();
        if self.params.repays_pending && refused >= 1.0 {
            used.min(self.debt)
        } else {
            0.0
        }
    }

    /// Divides the limit among regions and local proxies.
    pub fn compute_caps(&mut self, params: RateLimitParams, now: Duration) -> RateCaps {
        if params != self.params {
            // The limit changed, so start over: proxies chose their report intervals for the old one.
            *self = Self::new(params, now);
        }
        self.advance(now);
        let RateLimitParams { rate, spare, .. } = params;
        // Pay back debt beyond the burst over the next few seconds.
        let total = (rate + spare - self.debt - self.pending_debt()).max(rate / 2.0);
        let here = self.proxies.demands().sum();
        let region = fair_share_cap(total, iter::once(here).chain(self.regions.demands()));
        let part = self.region_share.filter(|(_, at)| now < *at + REGION_SHARE_TTL);
        let part = part.map_or(f64::INFINITY, |(part, _)| part);
        let total = region.unwrap_or(total).min(part);
        // Lift caps gradually, doubling each second, so that rejected clients do not all return at once. Lift faster
        // for a proxy with higher demand while there is capacity.
        let most = self.proxies.demands().fold(0.0, f64::max);
        let lifted = self.cap.max(most * HEADROOM);
        let cap = fair_share_cap(total, self.proxies.demands()).map_or(lifted, |cap| cap.min(lifted));
        self.cap = if cap < rate { cap } else { f64::INFINITY };
        let is_over = cap < rate || self.burst_used() > BURST_EXHAUSTED;
        RateCaps {
            proxy: is_over.then(|| cap.min(rate)),
            region,
        }
    }

    /// Admitted and rejected requests per second by region. Only the home region knows the others.
    #[must_use]
    pub fn usage_by_region(&self, own: &RegionId) -> Vec<(RegionId, f64, f64)> {
        let here = self.proxies.averages();
        let here = here.fold((0.0, 0.0), |sum, (_, used, refused)| (sum.0 + used, sum.1 + refused));
        let abroad = self.regions.averages();
        let abroad = abroad.map(|(region, used, refused)| (region.clone(), used, refused));
        iter::once((own.clone(), here.0, here.1)).chain(abroad).collect()
    }

    /// The debt as a fraction of the burst.
    pub(super) fn burst_used(&self) -> f64 {
        self.debt / self.params.spare
    }

    /// Ranks accounts for eviction. Includes recent requests, which a limit per second has not yet turned into debt.
    pub(super) fn weight(&self) -> f64 {
        let (used, refused) = self.proxies.pending();
        (self.debt + used + refused) / self.params.spare
    }

    /// Whether the account has no debt or recent usage, and can be dropped.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.debt == 0.0 && self.proxies.demands().chain(self.regions.demands()).next().is_none()
    }
}
