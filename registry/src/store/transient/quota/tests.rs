//! Simulates tenant rate limiting in virtual time, with the real limiter and coordinator, including failures.

mod callers;

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use mesh::{
    model::{TenantQuota, WorkloadId},
    ops::MetricsRegistry,
    quota::CappedRateLimiter,
    subscribe::UsageReporter,
};

use super::QuotaCoordinator;
use crate::store::catalog::{
    CatalogCommand, ImportSet,
    testing::{
        TestCatalog, build_import_set, build_peer_record, build_tenant, build_workload_lease, import_command, parse_id,
    },
};

const STEP: Duration = Duration::from_millis(5);
/// Reporting intervals, in steps: to the leader, and between regions.
const LEADER_REPORT_STEPS: u32 = 8;
const PEER_REPORT_STEPS: u32 = 50;

const LIMIT: f64 = 100.0;

struct SimulatedProxy {
    region: usize,
    id: WorkloadId,
    limiter: CappedRateLimiter,
    usage: UsageReporter,
    /// Fraction of the next request accumulated so far.
    due: f64,
    /// When a client that honors `Retry-After` sends again.
    retry_at: Duration,
    served: u32,
    refused: u32,
}

impl SimulatedProxy {
    fn new(number: usize, region: usize, quota: TenantQuota) -> Self {
        let usage = UsageReporter::default();
        usage.set_tenant_limit(quota.requests_per_second);
        Self {
            region,
            id: parse_id(&format!("web-{number}")),
            limiter: CappedRateLimiter::new(quota),
            usage,
            due: 0.0,
            retry_at: Duration::ZERO,
            served: 0,
            refused: 0,
        }
    }

    fn send_requests(&mut self, rate: f64, honors_retry_after: bool, now: Duration) {
        self.due += rate * STEP.as_secs_f64();
        while self.due >= 1.0 {
            self.due -= 1.0;
            if honors_retry_after && now < self.retry_at {
                continue;
            }
            if self.limiter.admit(now).is_ok() {
                self.usage.record_admitted();
                self.served += 1;
            } else {
                self.usage.record_rejected();
                self.refused += 1;
                // `Retry-After` has a resolution of one second.
                self.retry_at = now + Duration::from_secs(1);
            }
        }
    }
}

/// One tenant with proxies in one or two regions. The first is its home region.
struct QuotaSimulation {
    regions: Vec<(QuotaCoordinator, TestCatalog)>,
    proxies: Vec<SimulatedProxy>,
    quota: TenantQuota,
    steps: u32,
    has_registry: bool,
    is_partitioned: bool,
    honors_retry_after: bool,
}

impl QuotaSimulation {
    fn new(regions: usize, proxies: usize) -> Self {
        let world = |name: &&str| {
            let mut world = TestCatalog::new(name);
            world.apply_command(CatalogCommand::PutPeer(build_peer_record(if *name == "eu" {
                "us"
            } else {
                "eu"
            })));
            (QuotaCoordinator::new(&MetricsRegistry::default()), world)
        };
        let mut mesh = Self {
            regions: ["eu", "us"].iter().take(regions).map(world).collect(),
            proxies: Vec::new(),
            quota: TenantQuota::default(),
            steps: 0,
            has_registry: true,
            is_partitioned: false,
            honors_retry_after: false,
        };
        mesh.set_limit(LIMIT);
        let proxies = 0..proxies;
        mesh.proxies = proxies
            .map(|number| SimulatedProxy::new(number, number % regions, mesh.quota))
            .collect();
        for proxy in &mesh.proxies {
            let lease = build_workload_lease(proxy.id.as_str(), &[]);
            mesh.regions[proxy.region]
                .1
                .apply_command(CatalogCommand::AttachWorkload(Arc::new(lease)));
        }
        mesh
    }

    /// Sets the limit as `isthmus tenants set` does when no burst is given.
    fn set_limit(&mut self, rate: f64) {
        let mut record = build_tenant("acme", &["shop"], "eu", rate);
        record.quota.burst = rate;
        self.quota = record.quota;
        self.regions[0]
            .1
            .apply_command(CatalogCommand::PutTenant(record.clone()));
        if let Some((_, far)) = self.regions.get_mut(1) {
            let tenants = vec![record];
            let set = ImportSet {
                tenants,
                ..build_import_set(self.steps.into(), false)
            };
            far.apply_command(import_command("eu", set));
        }
        for proxy in &mut self.proxies {
            proxy.limiter.set_quota(self.quota, STEP * self.steps);
            proxy.usage.set_tenant_limit(rate);
        }
    }

    /// Runs for `seconds`, with each proxy sending at `rate(proxy, second)`.
    async fn simulate_traffic(&mut self, seconds: u32, rate: impl Fn(usize, u32) -> f64) {
        for _ in 0..seconds * 200 {
            tokio::time::advance(STEP).await;
            self.steps += 1;
            let (now, second) = (STEP * self.steps, self.steps / 200);
            for (number, proxy) in self.proxies.iter_mut().enumerate() {
                proxy.send_requests(rate(number, second), self.honors_retry_after, now);
                if self.has_registry {
                    if proxy.usage.wait_until_due().now_or_never().is_some() {
                        let (coordinator, world) = &self.regions[proxy.region];
                        let response =
                            coordinator.handle_heartbeat(&world.state, &proxy.id, proxy.usage.take_heartbeat());
                        proxy.limiter.set_cap((response.cap > 0.0).then_some(response.cap), now);
                    }
                } else if self.steps.is_multiple_of(200) {
                    proxy.limiter.relax_cap(now);
                }
            }
            if self.steps.is_multiple_of(LEADER_REPORT_STEPS) {
                for (coordinator, world) in &self.regions {
                    coordinator.set_grants(coordinator.charge(&world.state, coordinator.take_reports()));
                }
            }
            if self.steps.is_multiple_of(PEER_REPORT_STEPS) && !self.is_partitioned && self.regions.len() > 1 {
                let [(eu, here), (us, there)] = &self.regions[..] else {
                    unreachable!()
                };
                us.apply_peer_usage(
                    &there.state,
                    &parse_id("eu"),
                    &eu.usage_for_peer(&here.state, &parse_id("us")),
                );
                eu.apply_peer_usage(
                    &here.state,
                    &parse_id("us"),
                    &us.usage_for_peer(&there.state, &parse_id("eu")),
                );
            }
        }
    }

    fn rejected_count(&self) -> u32 {
        self.proxies.iter().map(|proxy| proxy.refused).sum()
    }

    /// Requests admitted since the last call, divided by the limit.
    fn take_served(&mut self) -> f64 {
        let served = self.proxies.iter_mut().map(|proxy| std::mem::take(&mut proxy.served));
        f64::from(served.sum::<u32>()) / self.quota.requests_per_second
    }
}

/// A traffic pattern in which one proxy sends at a time, rotating every five seconds.
fn rotating_sender(count: usize, rate: f64) -> impl Fn(usize, u32) -> f64 {
    move |number, second| {
        if second as usize / 5 % count == number {
            rate
        } else {
            0.0
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tenant_below_limit_is_never_rejected_despite_failures() {
    for part in [0.01, 0.5, 0.9] {
        for regions in [1, 2] {
            let mut mesh = QuotaSimulation::new(regions, 6);
            let callers = rotating_sender(6, LIMIT * part);
            mesh.simulate_traffic(30, &callers).await;
            assert_eq!(mesh.rejected_count(), 0, "{part}: five idle proxies");
            mesh.set_limit(LIMIT * 10.0);
            mesh.simulate_traffic(10, &callers).await;
            mesh.set_limit(LIMIT);
            mesh.simulate_traffic(30, &callers).await;
            assert_eq!(mesh.rejected_count(), 0, "{part}: other limits");
            for number in 0..6 {
                mesh.proxies[number] = SimulatedProxy::new(number, number % regions, mesh.quota);
                mesh.simulate_traffic(3, &callers).await;
            }
            assert_eq!(mesh.rejected_count(), 0, "{part}: proxies that start again");
            mesh.regions[0].0 = QuotaCoordinator::new(&MetricsRegistry::default());
            mesh.simulate_traffic(10, &callers).await;
            assert_eq!(mesh.rejected_count(), 0, "{part}: another leader");
            mesh.is_partitioned = true;
            mesh.simulate_traffic(60, &callers).await;
            mesh.is_partitioned = false;
            mesh.simulate_traffic(30, &callers).await;
            assert_eq!(mesh.rejected_count(), 0, "{part}: a region that was cut off");
            mesh.has_registry = false;
            mesh.simulate_traffic(300, &callers).await;
            mesh.has_registry = true;
            mesh.proxies.iter().for_each(|proxy| drop(proxy.usage.take_heartbeat()));
            mesh.simulate_traffic(30, &callers).await;
            assert_eq!(mesh.rejected_count(), 0, "{part}: a registry that was away");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tenant_sending_five_times_its_rate_limit_is_held_to_the_limit() {
    let even = |_, _| LIMIT;
    let uneven = |number, _| if number == 0 { LIMIT * 4.0 } else { LIMIT / 4.0 };
    for regions in [1, 2] {
        for rates in [&even as &dyn Fn(usize, u32) -> f64, &uneven] {
            let mut mesh = QuotaSimulation::new(regions, 5);
            mesh.simulate_traffic(30, rates).await;
            let served = mesh.take_served();
            assert!((29.0..=31.5).contains(&served), "{served} of 30, in {regions} regions");
            mesh.simulate_traffic(30, rates).await;
            let served = mesh.take_served();
            assert!((29.0..=30.5).contains(&served), "{served} of 30, in {regions} regions");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn partitioned_regions_each_enforce_the_whole_limit() {
    let mut mesh = QuotaSimulation::new(2, 6);
    mesh.simulate_traffic(10, |_, _| LIMIT).await;
    mesh.take_served();
    mesh.is_partitioned = true;
    mesh.simulate_traffic(60, |_, _| LIMIT).await;
    let served = mesh.take_served();
    assert!((110.0..=2.0 * 60.0 * 1.02).contains(&served), "{served} of 60");
    mesh.is_partitioned = false;
    mesh.simulate_traffic(5, |_, _| LIMIT).await;
    mesh.take_served();
    mesh.simulate_traffic(30, |_, _| LIMIT).await;
    let served = mesh.take_served();
    assert!((29.0..=30.5).contains(&served), "{served} of 30");
}

#[tokio::test(start_paused = true)]
async fn caps_double_each_minute_during_registry_outage() {
    let mut mesh = QuotaSimulation::new(1, 5);
    mesh.simulate_traffic(10, |_, _| LIMIT).await;
    mesh.has_registry = false;
    mesh.take_served();
    mesh.simulate_traffic(60, |_, _| LIMIT).await;
    let served = mesh.take_served();
    assert!((80.0..=90.0).contains(&served), "{served} of 60");
    mesh.simulate_traffic(300, |_, _| LIMIT).await;
    mesh.take_served();
    mesh.simulate_traffic(60, |_, _| LIMIT).await;
    let served = mesh.take_served();
    assert!(
        (299.0..=300.0).contains(&served),
        "each proxy has the whole limit: {served}"
    );
}

#[tokio::test(start_paused = true)]
async fn retry_after_does_not_cause_thundering_herd() {
    let mut mesh = QuotaSimulation::new(1, 20);
    mesh.honors_retry_after = true;
    mesh.simulate_traffic(30, |_, _| LIMIT * 5.0).await;
    mesh.take_served();
    mesh.simulate_traffic(60, |_, _| LIMIT * 5.0).await;
    let served = mesh.take_served();
    assert!((50.0..=63.0).contains(&served), "{served} of 60");
}
