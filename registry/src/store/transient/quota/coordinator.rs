//! Coordinates global rate limits. Every node collects its proxies' usage and returns their caps; the leader does the
//! accounting and exchanges tenant usage with peer regions. Nothing is persisted: lost usage goes uncounted and never
//! causes rejections.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh::{
    model::{RegionId, TenantId, WorkloadId},
    ops::MetricsRegistry,
    quota::{REPORTED_MAX, hash_text, relaxed_cap},
    runtime::clock,
};
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use proto::{federation::v1 as peer, registry::v1 as pb};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use super::{
    account::RateLimitAccount,
    limited::{RateLimitKey, RateLimitParams},
    tally::UsageSample,
};
use crate::store::catalog::CatalogState;

/// A report that covers less than this indicates heavy traffic. It is forwarded immediately, along with any that arrive
/// within `BATCH_DELAY`.
const URGENT_REPORT_WINDOW: Duration = Duration::from_millis(500);
/// Maximum reports queued for the leader; the excess is dropped. Per-caller reports have a lower limit, so that a
/// workload that fabricates them cannot crowd out tenant reports.
const REPORTS_MAX: usize = 100_000;
const CALLER_REPORTS_MAX: usize = 5_000;
/// Maximum per-caller rate limit buckets of one service account, for this region and for each peer. A new one evicts
/// the least used.
pub(super) const CALLERS_MAX: usize = 1_000;
/// Maximum buckets of all service accounts. Proxies enforce further ones locally.
const ACCOUNTS_MAX: usize = 100_000;

/// How often rate limits without new usage reports are recomputed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// One proxy's usage of one rate limit, as forwarded to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUsageReport {
    pub limited: RateLimitKey,
    pub proxy: WorkloadId,
    /// Admitted requests.
    pub used: u64,
    /// Requests rejected by the limit.
    pub refused: u64,
    /// Length of the reporting period.
    pub over_ms: u32,
}

/// The leader's decision for one rate limit. Sent for every active tenant, and for other limits while they are
/// exceeded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct QuotaGrant {
    pub limited: RateLimitKey,
    /// Requests per second that each proxy in this region may admit; `None` while within the limit.
    pub cap: Option<f64>,
    /// For tenants: admitted and rejected requests per second by region. Only the home region knows the others.
    pub uses: Vec<(RegionId, f64, f64)>,
}

/// A node's part in global rate limiting: relays usage and caps between proxies and the leader, and does the accounting
/// while it leads. Clones share state.
#[derive(Clone)]
pub struct QuotaCoordinator {
    inner: Arc<QuotaCoordinatorInner>,
}

struct QuotaCoordinatorInner {
    begun: Instant,
    /// This lock is never held across an await.
    state: Mutex<QuotaState>,
    /// Signals an urgent report.
    woken: Notify,
    tenants_over_limit: Gauge,
    overflows: Counter,
}

#[derive(Default)]
struct QuotaState {
    /// Usage reports that have not been forwarded to the leader yet.
    reports: Vec<QuotaUsageReport>,
    /// The leader's latest grants, received at `granted_at`.
    grants: BTreeMap<RateLimitKey, QuotaGrant>,
    granted_at: Duration,
    /// The usage accounting for each rate limit. Used only while this node is the leader.
    accounts: BTreeMap<RateLimitKey, RateLimitAccount>,
    /// The accounts that no proxy of this region has used, each with the peer that created it.
    peer_accounts: BTreeMap<RateLimitKey, u64>,
    /// Per-caller limits that currently have a cap.
    capped: BTreeSet<RateLimitKey>,
    swept_at: Duration,
    /// The per-region share of each local tenant that is over its limit.
    region_shares: BTreeMap<TenantId, f64>,
}

impl QuotaCoordinator {
    #[must_use]
    pub fn new(metrics: &MetricsRegistry) -> Self {
        let tenants_over_limit = metrics.gauge(
            "isthmus_quota_tenants_over",
            "tenants over their limit, as counted by the region's leader",
            &[],
        );
        Self {
            inner: Arc::new(QuotaCoordinatorInner {
                begun: clock::now(),
                state: Mutex::default(),
                woken: Notify::new(),
                tenants_over_limit,
                overflows: metrics.counter(
                    "isthmus_quota_counter_overflows_total",
                    "times that the leader evicted or refused rate limit counters because a table was full",
                    &[],
                ),
            }),
        }
    }

    pub(crate) fn count_overflows(&self, count: u64) {
        self.inner.overflows.increment(count);
    }

    /// Names a replica that the peer with this hash reports for. The name tells the leader where the usage came from.
    pub(crate) fn name_peer_replica(peer: u64, replica: &str) -> String {
        format!("isthmus-peer-{peer:x}-{:x}", hash_text(replica))
    }

    fn now(&self) -> Duration {
        self.inner.begun.elapsed()
    }

    /// Records the usage in a proxy's heartbeat and returns its current rate caps.
    #[must_use]
    pub fn handle_heartbeat(
        &self,
        state: &CatalogState,
        proxy: &WorkloadId,
        heartbeat: pb::Heartbeat,
    ) -> pb::Heartbeat {
        let Some(hold) = state.workload(proxy) else {
            return pb::Heartbeat::default();
        };
        let record = |limited, used, refused, over_ms| {
            self.record_usage(limited, proxy, UsageSample::new(used, refused, over_ms))
        };
        let (used, refused, over_ms) = (heartbeat.used, heartbeat.refused, heartbeat.over_ms);
        let mut limits = heartbeat.limits;
        let tenant = state.namespace_tenant(&hold.lease.namespace);
        let tenant = tenant.filter(|tenant| tenant.quota.requests_per_second > 0.0);
        let cap = tenant.and_then(|tenant| record(tenant.id.clone().into(), used, refused, over_ms));
        limits.truncate(REPORTED_MAX);
        for usage in &mut limits {
            let limited = RateLimitKey::from_report(&hold.lease, usage);
            let cap = limited.and_then(|limited| record(limited, usage.used, usage.refused, usage.over_ms));
            usage.cap = cap.unwrap_or(0.0);
        }
        pb::Heartbeat {
            cap: cap.unwrap_or(0.0),
            limits,
            ..pb::Heartbeat::default()
        }
    }

    /// Queues a proxy's usage of one limit for the leader, and returns its cap, if any.
    #[must_use]
    pub fn record_usage(&self, limited: RateLimitKey, proxy: &WorkloadId, count: UsageSample) -> Option<f64> {
        let mut quotas = self.inner.state.lock();
        let cap = quotas.grants.get(&limited).and_then(|grant| grant.cap);
        let cap = cap.map(|cap| relaxed_cap(cap, self.now().saturating_sub(quotas.granted_at)));
        let capacity = match limited {
            RateLimitKey::Tenant(_) => REPORTS_MAX,
            RateLimitKey::Callers(..) => limit_for(find_peer(proxy), CALLER_REPORTS_MAX),
        };
        if count.used + count.refused > 0 && quotas.reports.len() < capacity {
            quotas.reports.push(QuotaUsageReport {
                limited,
                proxy: proxy.clone(),
                used: count.used,
                refused: count.refused,
                over_ms: u32::try_from(count.over.as_millis()).unwrap_or(u32::MAX),
            });
            if count.over < URGENT_REPORT_WINDOW {
                self.inner.woken.notify_one();
            }
        }
        cap
    }

    /// The latest grant for a tenant that this node has received.
    #[must_use]
    pub fn tenant_grant(&self, tenant: &TenantId) -> Option<QuotaGrant> {
        self.inner.state.lock().grants.get(&tenant.clone().into()).cloned()
    }

    /// Completes when there is usage that should reach the leader before the next tick.
    pub(crate) async fn wait_for_urgent_report(&self) {
        self.inner.woken.notified().await;
    }

    /// Whether the leader's last response contained any grants.
    pub(crate) fn has_grants(&self) -> bool {
        !self.inner.state.lock().grants.is_empty()
    }

    #[cfg(test)]
    pub(super) fn account_count(&self) -> usize {
        self.inner.state.lock().accounts.len()
    }

    pub(crate) fn take_reports(&self) -> Vec<QuotaUsageReport> {
        std::mem::take(&mut self.inner.state.lock().reports)
    }

    pub(crate) fn set_grants(&self, grants: Vec<QuotaGrant>) {
        let mut quotas = self.inner.state.lock();
        let grants = grants.into_iter().map(|grant| (grant.limited.clone(), grant));
        (quotas.grants, quotas.granted_at) = (grants.collect(), self.now());
    }

    /// On the leader: charges the reports to their accounts and returns the resulting grants.
    #[must_use]
    pub fn charge(&self, state: &CatalogState, reports: Vec<QuotaUsageReport>) -> Vec<QuotaGrant> {
        let (now, mut quotas) = (self.now(), self.inner.state.lock());
        let mut due = std::mem::take(&mut quotas.capped);
        for report in reports {
            let count = UsageSample::new(report.used, report.refused, report.over_ms);
            let peer = find_peer(&report.proxy);
            let has_room = quotas.accounts.len() < limit_for(peer, ACCOUNTS_MAX)
                || matches!(report.limited, RateLimitKey::Tenant(_))
                || quotas.accounts.contains_key(&report.limited);
            if !has_room || quotas.make_room_for(&report.limited, peer) {
                self.count_overflows(1);
            }
            if has_room && let Some(terms) = report.limited.params(state) {
                let account = quotas.get_or_create_account(&report.limited, terms, now);
                account.record_proxy_usage(report.proxy, count, now);
                due.insert(report.limited);
            }
        }
        let Some(own) = state.region() else { return Vec::new() };
        let (mut grants, mut shares, mut capped) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
        let is_sweep = now.saturating_sub(quotas.swept_at) >= SWEEP_INTERVAL;
        if is_sweep {
            quotas.swept_at = now;
        }
        quotas.accounts.retain(|limited, account| {
            // Between periodic full passes, skip per-caller rate limits without new reports; there may be thousands.
            if matches!(limited, RateLimitKey::Callers(..)) && !is_sweep && !due.contains(limited) {
                return true;
            }
            let Some(terms) = limited.params(state) else {
                return false;
            };
            let caps = account.compute_caps(terms, now);
            let (mut cap, mut uses) = (caps.proxy, Vec::new());
            if let RateLimitKey::Tenant(id) = limited {
                // Drop a cap that equals the tenant's whole rate: each proxy already enforces that rate locally, with
                // its own burst.
                cap = cap.filter(|cap| *cap < terms.rate);
                if let Some(part) = caps.region.filter(|_| tenant_home_region(state, id) == Some(own)) {
                    shares.insert(id.clone(), part);
                }
                uses = account.usage_by_region(own);
            } else if cap.is_some() {
                capped.insert(limited.clone());
            }
            if cap.is_some() || !uses.is_empty() {
                let limited = limited.clone();
                grants.push(QuotaGrant { limited, cap, uses });
            }
            !account.is_idle()
        });
        if is_sweep {
            let QuotaState {
                accounts,
                peer_accounts,
                ..
            } = &mut *quotas;
            peer_accounts.retain(|key, _| accounts.contains_key(key));
        }
        (quotas.region_shares, quotas.capped) = (shares, capped);
        // Count the tenants over their limit. Only tenant grants list usage by region in `uses`.
        let over = grants.iter().filter(|it| it.cap.is_some() && !it.uses.is_empty());
        self.inner.tenants_over_limit.set(over.count() as f64);
        grants
    }

    /// On the leader: builds the message for a peer region, with local usage of its tenants and the regional shares of
    /// local tenants.
    #[must_use]
    pub fn usage_for_peer(&self, state: &CatalogState, region: &RegionId) -> peer::Spending {
        let (now, mut quotas) = (self.now(), self.inner.state.lock());
        let mut tenants = Vec::new();
        for (id, part) in &quotas.region_shares {
            tenants.push(peer::TenantSpending {
                tenant: id.to_string(),
                part: *part,
                ..peer::TenantSpending::default()
            });
        }
        for (limited, account) in &mut quotas.accounts {
            let RateLimitKey::Tenant(id) = limited else { continue };
            let is_theirs = tenant_home_region(state, id) == Some(region);
            if let Some(count) = is_theirs.then(|| account.take_home_report(now)).flatten() {
                tenants.push(peer::TenantSpending {
                    tenant: id.to_string(),
                    used: count.used,
                    refused: count.refused,
                    over_ms: u32::try_from(count.over.as_millis()).unwrap_or(u32::MAX),
                    part: 0.0,
                });
            }
        }
        peer::Spending { tenants }
    }

    /// On the leader: applies a peer region's usage and shares.
    pub fn apply_peer_usage(&self, state: &CatalogState, region: &RegionId, message: &peer::Spending) {
        let (now, mut quotas) = (self.now(), self.inner.state.lock());
        for usage in &message.tenants {
            let Ok(id) = usage.tenant.parse::<TenantId>() else {
                continue;
            };
            let (home, limited) = (tenant_home_region(state, &id), RateLimitKey::from(id.clone()));
            let Some(terms) = limited.params(state) else { continue };
            let account = quotas.get_or_create_account(&limited, terms, now);
            if home == Some(region) && usage.part > 0.0 {
                account.set_region_share(usage.part, now);
            } else if home == state.region() {
                let count = UsageSample::new(usage.used, usage.refused, usage.over_ms);
                account.record_region_usage(region.clone(), count, now);
                self.inner.woken.notify_one();
            }
        }
    }
}

/// The region that does a tenant's global accounting.
fn tenant_home_region<'a>(state: &'a CatalogState, id: &TenantId) -> Option<&'a RegionId> {
    Some(&state.tenant(id)?.region)
}

/// Reverses [`QuotaCoordinator::name_peer_replica`].
fn find_peer(replica: &WorkloadId) -> Option<u64> {
    let (peer, _) = replica.as_str().strip_prefix("isthmus-peer-")?.split_once('-')?;
    u64::from_str_radix(peer, 16).ok()
}

/// Reserves half of a queue or table for this region.
fn limit_for(peer: Option<u64>, limit: usize) -> usize {
    if peer.is_some() { limit / 2 } else { limit }
}

impl QuotaState {
    /// Records which region uses a bucket. Returns whether it had to evict others, which are all of that region.
    fn make_room_for(&mut self, limited: &RateLimitKey, peer: Option<u64>) -> bool {
        if peer.is_none() {
            self.peer_accounts.remove(limited);
        }
        let Some(range) = limited.owner_range().filter(|_| !self.accounts.contains_key(limited)) else {
            return false;
        };
        self.peer_accounts.extend(peer.map(|peer| (limited.clone(), peer)));
        let siblings = self
            .accounts
            .range(range)
            .filter(|(key, _)| self.peer_accounts.get(*key).copied() == peer);
        if siblings.clone().count() < CALLERS_MAX {
            return false;
        }
        // Evict a tenth, so that many new buckets share the cost of ranking.
        let mut ranked: Vec<_> = siblings.map(|(key, it)| (it.weight(), key.clone())).collect();
        ranked.sort_by(|one, other| other.0.total_cmp(&one.0));
        for (_, key) in &ranked[CALLERS_MAX / 10 * 9..] {
            self.accounts.remove(key);
            self.peer_accounts.remove(key);
        }
        true
    }

    fn get_or_create_account(
        &mut self,
        limited: &RateLimitKey,
        terms: RateLimitParams,
        now: Duration,
    ) -> &mut RateLimitAccount {
        let account = || RateLimitAccount::new(terms, now);
        self.accounts.entry(limited.clone()).or_insert_with(account)
    }
}
