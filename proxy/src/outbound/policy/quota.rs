//! Enforces the tenant's rate limit at the client proxy. Usage is reported to the registry, which returns a per-proxy
//! cap while the tenant's total is over the limit. The request path only touches atomics.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use mesh::{
    model::{Namespace, TenantId, View},
    ops::MetricsRegistry,
    quota::CappedRateLimiter,
    route::eject::MonotonicTime,
    runtime::Shutdown,
    subscribe::UsageReporter,
};
use metrics::Counter;
use tokio::time::Instant;

use crate::outbound::local_reply::OutboundError;

/// How often the proxy's rate cap is relaxed when the registry does not renew it.
const TICK: Duration = Duration::from_secs(1);

struct TenantLimitState {
    id: TenantId,
    limiter: CappedRateLimiter,
    refused: Counter,
}

/// Applies caps from the registry to the limiter until shutdown.
pub(crate) async fn apply_rate_caps(meter: &TenantLimiter, started: Instant, stop: &Shutdown) {
    let mut caps = meter.usage.watch_rate_cap();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let cap = tokio::select! {
            biased; // Check for shutdown first.
            () = stop.triggered() => return,
            // Receiving cannot fail: the limiter keeps the channel's sender alive.
            Ok(()) = caps.changed() => Some(*caps.borrow_and_update()),
            _ = tick.tick() => None,
        };
        let (tenant, now) = (meter.tenant.load(), started.elapsed());
        match (tenant.as_ref(), cap) {
            (Some(tenant), Some(cap)) => tenant.limiter.set_cap(cap, now),
            (Some(tenant), None) => tenant.limiter.relax_cap(now),
            (None, _) => {}
        }
    }
}

/// Rate limiter for the tenant that owns this workload's namespace.
pub(crate) struct TenantLimiter {
    tenant: ArcSwapOption<TenantLimitState>,
    usage: Arc<UsageReporter>,
}

impl TenantLimiter {
    pub(crate) fn new(usage: Arc<UsageReporter>) -> Self {
        Self {
            tenant: ArcSwapOption::empty(),
            usage,
        }
    }

    /// Applies the tenant's limit from `view`.
    pub(crate) fn update(&self, view: &View, namespace: &Namespace, metrics: &MetricsRegistry, now: MonotonicTime) {
        let tenant = view.tenant_of(namespace);
        let tenant = tenant.filter(|tenant| tenant.quota.requests_per_second > 0.0);
        let limit = tenant.map_or(0.0, |tenant| tenant.quota.requests_per_second);
        self.usage.set_tenant_limit(limit);
        let Some(tenant) = tenant else {
            return self.tenant.store(None);
        };
        if let Some(known) = self.tenant.load().as_ref().filter(|known| known.id == tenant.id) {
            return known.limiter.set_quota(tenant.quota, now);
        }
        let help = "requests refused over the tenant's limit";
        self.tenant.store(Some(Arc::new(TenantLimitState {
            id: tenant.id.clone(),
            limiter: CappedRateLimiter::new(tenant.quota),
            refused: metrics.counter("isthmus_quota_refused_total", help, &[("tenant", tenant.id.as_str())]),
        })));
    }

    /// Charges the tenant for one request. Fails with a retry delay if its quota is exhausted. `started` is the origin of
    /// the limiter's time.
    pub(crate) fn charge(&self, started: Instant) -> Result<(), OutboundError> {
        let tenant = self.tenant.load();
        let Some(tenant) = tenant.as_ref() else { return Ok(()) };
        if let Err(after) = tenant.limiter.admit(started.elapsed()) {
            tenant.refused.increment(1);
            self.usage.record_rejected();
            let tenant = tenant.id.to_string();
            return Err(OutboundError::OverQuota { after, tenant });
        }
        self.usage.record_admitted();
        Ok(())
    }
}
