//! State carried by lease heartbeats: rate limit usage, ejected endpoints and outcomes go to the registry, and rate caps
//! and the outcomes of other proxies come back. Does not enforce tenant quotas itself.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use proto::registry::v1 as pb;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    diversions::DiversionExchange,
    limit_client::{PendingAdmission, REPORT_EVERY, REPORT_GAP, RateLimitClient},
    outcomes::OutcomeExchange,
};
use crate::{
    model::EndpointId,
    quota::{self, HitsOutcome, ReportUrgency, RequestLimitCounters},
    route::outcome::DiversionReport,
    rules::access::{
        DescriptorLimit, DescriptorMatch, RequestLimitSpec, RequestRate,
        unreadable::{CERTIFICATE_FALLBACK, REPORTED_MAX},
    },
    runtime::clock,
};

/// Report early once this fraction of the tenant's per-second limit is used, so that the registry detects overuse
/// quickly. The threshold is at least `REPORT_MIN` requests.
const REPORT_FRACTION: f64 = 0.1;
const REPORT_MIN: f64 = 5.0;

/// The entry of `ejected` in a heartbeat response which says that the workload is in maintenance.
pub const MAINTENANCE_NOTICE: &str = "self=maintenance";

/// Collects rate limit usage for heartbeats and distributes the registry's rate caps. Shared by the lease task and the
/// data path.
#[derive(Debug)]
pub struct UsageReporter {
    /// Requests admitted since the last heartbeat.
    used: AtomicU64,
    refused: AtomicU64,
    /// Count of admitted or rejected requests that triggers an early report; 0 disables reports.
    report_at: AtomicU64,
    due: Arc<Notify>,
    /// When the last heartbeat was built. Never locked on the request path.
    reported_at: Mutex<Instant>,
    cap: watch::Sender<Option<f64>>,
    /// Whether an operator has put the workload into maintenance.
    #[doc(hidden)]
    pub maintenance: watch::Sender<bool>,
    /// Counters for inbound rate limits.
    limits: RequestLimitCounters,
    /// Counters of the rate limit service, whose clients must not fill the table of inbound limits.
    service_limits: RequestLimitCounters,
    /// Counters for dry runs. They have their own table, so that they cannot evict enforced counters.
    dry_run_limits: RequestLimitCounters,
    #[doc(hidden)]
    pub limit_client: RateLimitClient,
    /// The instant from which the inbound rate limiters measure time.
    begun: Instant,
    ejected: Mutex<Vec<String>>,
    /// Whether `ejected` has changed since the last heartbeat.
    is_ejected_unsent: AtomicBool,
    diversions: DiversionExchange,
    outcomes: OutcomeExchange,
    unreadable: Mutex<Vec<pb::UnreadableObject>>,
    certificate_problems: Mutex<Vec<pb::UnreadableObject>>,
}

impl Default for UsageReporter {
    fn default() -> Self {
        let due = Arc::new(Notify::new());
        Self {
            used: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            report_at: AtomicU64::new(0),
            outcomes: OutcomeExchange::new(Arc::clone(&due)),
            due,
            reported_at: Mutex::new(clock::now()),
            cap: watch::Sender::new(None),
            maintenance: watch::Sender::new(false),
            limits: RequestLimitCounters::default(),
            service_limits: RequestLimitCounters::default(),
            dry_run_limits: RequestLimitCounters::default(),
            limit_client: RateLimitClient::default(),
            begun: clock::now(),
            ejected: Mutex::default(),
            is_ejected_unsent: AtomicBool::new(false),
            diversions: DiversionExchange::default(),
            unreadable: Mutex::default(),
            certificate_problems: Mutex::default(),
        }
    }
}

impl UsageReporter {
    /// Counts an admitted request.
    pub fn record_admitted(&self) {
        self.increment_and_notify(&self.used);
    }

    /// Counts a request rejected by the quota.
    pub fn record_rejected(&self) {
        self.increment_and_notify(&self.refused);
    }

    fn increment_and_notify(&self, counter: &AtomicU64) {
        let count = counter.fetch_add(1, Ordering::Relaxed) + 1;
        if count == 1 || count == self.report_at.load(Ordering::Relaxed) {
            self.due.notify_one();
        }
    }

    /// Sets the tenant's limit in requests per second; 0 means unlimited.
    pub fn set_tenant_limit(&self, rate: f64) {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "saturates")]
        let report_at = if rate > 0.0 {
            (rate * REPORT_FRACTION).max(REPORT_MIN) as u64
        } else {
            0
        };
        self.report_at.store(report_at, Ordering::Relaxed);
    }

    /// Counts a request against the rate limit bucket `name`. `owner` is the policy object and the caller.
    ///
    /// # Errors
    /// If over the limit, returns the time until a request would be admitted.
    pub fn admit(&self, owner: (&str, &str), name: &str, limit: DescriptorLimit) -> Result<(), Duration> {
        self.admit_in(&self.limits, owner, name, limit)
    }

    /// Like [`Self::admit`], but a small limit also needs the registry's decision, and any limit may span regions.
    #[doc(hidden)]
    pub fn begin_admission(
        &self,
        owner: (&str, &str),
        spec: &RequestLimitSpec,
        name: &str,
        limit: DescriptorLimit,
    ) -> Result<Option<PendingAdmission>, Duration> {
        let spans_regions = spec.home_region.is_some();
        if let Some(check) = quota::exact::build_check(owner.1, name, limit) {
            let object = if spans_regions { owner.0 } else { "" };
            if let Some(pending) = self.limit_client.check(object, check)? {
                return Ok(Some(pending));
            }
        } else if spans_regions {
            return self
                .limit_client
                .admit_across_regions(owner, name, limit)
                .map(|()| None);
        }
        // A registry of an earlier release still shares a small limit through heartbeats.
        self.admit(owner, name, limit).map(|()| None)
    }

    /// Like [`Self::admit`] for a dry run. Returns whether the request would be admitted.
    #[must_use]
    pub fn would_admit(&self, owner: (&str, &str), name: &str, limit: DescriptorLimit) -> bool {
        self.admit_in(&self.dry_run_limits, owner, name, limit).is_ok()
    }

    /// In the order in which they get a heartbeat's space.
    fn counter_tables(&self) -> [&RequestLimitCounters; 3] {
        [&self.limits, &self.service_limits, &self.dry_run_limits]
    }

    fn admit_in(
        &self,
        counters: &RequestLimitCounters,
        owner: (&str, &str),
        name: &str,
        limit: DescriptorLimit,
    ) -> Result<(), Duration> {
        let (admitted, is_news) = counters.try_admit(owner, name, limit, self.begun.elapsed());
        if is_news {
            self.due.notify_one();
        }
        admitted
    }

    /// Counts `hits` for a descriptor of the rate limit service, whose limit is `rate`.
    #[must_use]
    pub fn count_hits(&self, domain: &str, found: &DescriptorMatch, rate: RequestRate, hits: u64) -> HitsOutcome {
        let counters = if found.limit.is_shadow {
            &self.dry_run_limits
        } else {
            &self.service_limits
        };
        let rule = format!("{domain:?} {}", found.rule);
        let (outcome, is_news) = counters.count_hits((&rule, &found.counter), rate, hits, self.begun.elapsed());
        if is_news {
            self.due.notify_one();
        }
        outcome
    }

    /// How often rate limit counters in use were evicted because the table was full.
    #[must_use]
    pub fn limit_overflow_count(&self) -> u64 {
        self.limits.overflow_count() + self.limit_client.overflow_count()
    }

    /// Sets the ejected endpoints and gateways to report in the next heartbeat, in the form of [`crate::route::report`].
    /// A change makes that heartbeat due within a second.
    pub fn set_ejected(&self, ids: Vec<String>) {
        let mut ejected = self.ejected.lock();
        if *ejected != ids {
            *ejected = ids;
            self.is_ejected_unsent.store(true, Ordering::Relaxed);
            self.due.notify_one();
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn outcomes(&self) -> &OutcomeExchange {
        &self.outcomes
    }

    /// Sets what the next heartbeats tell and ask the proxies of earlier releases, which do not pool their outcomes.
    pub fn set_diversions(&self, report: DiversionReport) {
        if self.diversions.set_report(report) {
            self.due.notify_one();
        }
    }

    /// Returns the suspected endpoints that other proxies of the region have diverted.
    #[deprecated = "use `outcomes`"]
    #[must_use]
    pub fn diverted_by_others(&self) -> BTreeSet<EndpointId> {
        self.diversions.diverted_by_others()
    }

    /// Sets the configuration objects that the proxy cannot parse. Every heartbeat reports the first few.
    pub fn set_unreadable(&self, objects: impl Iterator<Item = pb::UnreadableObject>) {
        *self.unreadable.lock() = objects.take(REPORTED_MAX).collect();
    }

    /// Sets the names of the certificates that an ingress cannot use, each with the reason.
    pub fn set_certificate_problems(&self, problems: impl Iterator<Item = (String, String)>) {
        let rows = problems.take(REPORTED_MAX).map(|(name, reason)| pb::UnreadableObject {
            object: format!("certificate {name}"),
            reason,
            fallback: CERTIFICATE_FALLBACK.to_owned(),
            proxies: Vec::new(),
        });
        *self.certificate_problems.lock() = rows.collect();
    }

    /// Watches the rate limit that the registry imposes on this proxy. Notifies on every heartbeat response, even if it
    /// is unchanged.
    #[must_use]
    pub fn watch_rate_cap(&self) -> watch::Receiver<Option<f64>> {
        self.cap.subscribe()
    }

    /// Waits until a usage report is due.
    pub async fn wait_until_due(&self) {
        loop {
            let counted = self.due.notified();
            let limits = self
                .counter_tables()
                .into_iter()
                .filter_map(RequestLimitCounters::report_urgency)
                .max();
            let usage = self.tenant_report_urgency().max(limits);
            let has_unsent = self.diversions.has_unsent()
                || self.outcomes.is_urgent()
                || self.is_ejected_unsent.load(Ordering::Relaxed);
            let Some(due) = usage.max(has_unsent.then_some(ReportUrgency::Soon)) else {
                counted.await;
                continue;
            };
            let wait = match due {
                ReportUrgency::Soon => REPORT_EVERY,
                ReportUrgency::Now => REPORT_GAP,
            };
            let told_at = *self.reported_at.lock();
            tokio::select! {
                () = tokio::time::sleep_until(told_at + wait) => return,
                () = counted => {}
            }
        }
    }

    fn tenant_report_urgency(&self) -> Option<ReportUrgency> {
        let report_at = self.report_at.load(Ordering::Relaxed);
        let counted = [&self.used, &self.refused].map(|count| count.load(Ordering::Relaxed));
        let most = counted[0].max(counted[1]);
        // While the registry caps this proxy's rate, report even when idle, to learn when the cap is lifted.
        if report_at == 0 || (most == 0 && self.cap.borrow().is_none()) {
            return None;
        }
        Some(if most < report_at {
            ReportUrgency::Soon
        } else {
            ReportUrgency::Now
        })
    }

    /// Builds a heartbeat and resets the counters.
    pub fn take_heartbeat(&self) -> pb::Heartbeat {
        let now = clock::now();
        let told_at = std::mem::replace(&mut *self.reported_at.lock(), now);
        self.is_ejected_unsent.store(false, Ordering::Relaxed);
        let tables = self.counter_tables().into_iter();
        let mut limits: Vec<_> = tables.flat_map(|it| it.take_reports(self.begun.elapsed())).collect();
        limits.truncate(quota::REPORTED_MAX);
        pb::Heartbeat {
            used: self.used.swap(0, Ordering::Relaxed),
            refused: self.refused.swap(0, Ordering::Relaxed),
            ejected: self.ejected.lock().clone(),
            unreadable: [&self.unreadable, &self.certificate_problems]
                .map(|it| it.lock().clone())
                .concat(),
            over_ms: u32::try_from(now.saturating_duration_since(told_at).as_millis()).unwrap_or(u32::MAX),
            limits,
            outcomes: self.outcomes.take_report(),
            ..self.diversions.take_heartbeat()
        }
    }

    /// Applies a heartbeat response: its rate caps, and what other proxies have observed.
    pub fn apply_caps(&self, response: &pb::Heartbeat) {
        self.outcomes.apply_response(response);
        self.diversions.apply_response(response);
        let is_on = response.ejected.iter().any(|entry| entry == MAINTENANCE_NOTICE);
        self.maintenance
            .send_if_modified(|was_on| std::mem::replace(was_on, is_on) != is_on);
        let read = |cap: f64| (cap > 0.0).then_some(cap);
        self.cap.send_replace(read(response.cap));
        for limit in &response.limits {
            for counters in self.counter_tables() {
                counters.set_cap(limit.name, read(limit.cap), self.begun.elapsed());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::access::RequestRate;

    #[tokio::test(start_paused = true)]
    async fn dry_run_counters_do_not_displace_enforced_ones() {
        let reporter = UsageReporter::default();
        let limit = DescriptorLimit::Shared(RequestRate {
            requests: 1,
            seconds: 60,
        });
        let admitted = (0..1_100).filter(|at| reporter.would_admit(("tried", "web"), &format!("tried/{at}"), limit));
        assert_eq!(admitted.count(), 1_100);
        for name in ["a", "b"] {
            assert_eq!(reporter.admit(("enforced", "web"), name, limit), Ok(()));
        }
        assert_eq!(reporter.take_heartbeat().limits.len(), quota::REPORTED_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn changed_health_report_is_due_within_a_second() {
        let reporter = UsageReporter::default();
        for (ids, is_due) in [(&["ep-1"][..], true), (&["ep-1"][..], false), (&[][..], true)] {
            reporter.set_ejected(ids.iter().map(|id| (*id).to_owned()).collect());
            let due = tokio::time::timeout(REPORT_EVERY + REPORT_GAP, reporter.wait_until_due()).await;
            assert_eq!(due.is_ok(), is_due, "{ids:?}");
            assert_eq!(reporter.take_heartbeat().ejected, ids);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn report_is_due_every_second_or_at_ten_percent_of_limit() {
        let usage = UsageReporter::default();
        let waits = async || {
            let begun = clock::now();
            let due = tokio::time::timeout(REPORT_EVERY * 9, usage.wait_until_due()).await;
            due.ok().map(|()| begun.elapsed())
        };
        usage.set_tenant_limit(100.0);
        assert_eq!(waits().await, None, "nothing is sent");
        usage.take_heartbeat();
        (0..9).for_each(|_| usage.record_admitted());
        assert_eq!(waits().await, Some(REPORT_EVERY));
        usage.take_heartbeat();
        (0..10).for_each(|_| usage.record_admitted());
        assert_eq!(waits().await, Some(REPORT_GAP));
        assert_eq!(waits().await, Some(Duration::ZERO), "until it is sent");
        let heartbeat = usage.take_heartbeat();
        assert_eq!((heartbeat.used, heartbeat.refused, heartbeat.over_ms), (10, 0, 50));
        usage.set_tenant_limit(0.0);
        (0..1_000).for_each(|_| usage.record_admitted());
        assert_eq!(waits().await, None, "nobody asks about a tenant without a limit");
    }

    #[tokio::test(start_paused = true)]
    async fn rate_limit_service_does_not_fill_the_table_of_inbound_limits() {
        let (reporter, rate) = (
            UsageReporter::default(),
            RequestRate {
                requests: 1,
                seconds: 60,
            },
        );
        for value in 0..10_000_u32 {
            let found = DescriptorMatch {
                limit: Default::default(),
                rule: "user".to_owned(),
                counter: value.to_string(),
            };
            assert!(reporter.count_hits("edge", &found, rate, 1).is_admitted);
        }
        assert_eq!(reporter.take_heartbeat().limits.len(), quota::REPORTED_MAX);
        for name in ["a", "b"] {
            assert_eq!(
                reporter.admit(("limit", "web"), name, DescriptorLimit::Shared(rate)),
                Ok(())
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn overflows_of_small_and_multi_region_limits_are_counted() {
        let reporter = UsageReporter::default();
        let (client, limit) = (
            &reporter.limit_client,
            DescriptorLimit::Shared(RequestRate {
                requests: 1,
                seconds: 60,
            }),
        );
        for name in (0..=50_000_u32).map(|at| at.to_string()) {
            client
                .check("", quota::exact::build_check("web", &name, limit).unwrap())
                .unwrap();
            client.admit_across_regions(("limit", "web"), &name, limit).unwrap();
        }
        assert_eq!(reporter.limit_overflow_count(), 2);
    }
}
