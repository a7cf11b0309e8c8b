//! Simulates an inbound rate limit shared by a service's replicas, in virtual time.

use mesh::rules::access::{DescriptorLimit, RequestRate};
use proto::registry::v1 as pb;

use super::*;

const REPLICAS: usize = 3;

/// A service whose replicas share one rate limit bucket.
struct RateLimitedService {
    coordinator: QuotaCoordinator,
    world: TestCatalog,
    replicas: Vec<(WorkloadId, UsageReporter)>,
    rate: RequestRate,
    limit: DescriptorLimit,
    steps: u32,
    due: Vec<f64>,
}

impl RateLimitedService {
    fn new(rate: RequestRate) -> Self {
        let mut world = TestCatalog::new("eu");
        let replicas = (0..REPLICAS).map(|number| {
            let lease = build_workload_lease(&format!("pay-{number}"), &["pay.shop"]);
            world.apply_command(CatalogCommand::AttachWorkload(Arc::new(lease.clone())));
            (lease.id, UsageReporter::default())
        });
        Self {
            replicas: replicas.collect(),
            coordinator: QuotaCoordinator::new(&MetricsRegistry::default()),
            world,
            rate,
            limit: DescriptorLimit::Shared(rate),
            steps: 0,
            due: vec![0.0; REPLICAS],
        }
    }

    /// Calls each replica at the given fraction of the limit. Returns the admitted and rejected counts.
    async fn simulate_traffic(&mut self, seconds: u32, part: impl Fn(usize, u32) -> f64) -> (u32, u32) {
        let (mut served, mut refused) = (0, 0);
        for _ in 0..seconds * 200 {
            tokio::time::advance(STEP).await;
            self.steps += 1;
            for (number, (id, spending)) in self.replicas.iter().enumerate() {
                self.due[number] += part(number, self.steps / 200) * self.rate.per_second() * STEP.as_secs_f64();
                while self.due[number] >= 1.0 {
                    self.due[number] -= 1.0;
                    let admitted = spending.admit(("RequestLimit shop/pay", "web"), "all", self.limit);
                    *(if admitted.is_ok() { &mut served } else { &mut refused }) += 1;
                }
                if spending.wait_until_due().now_or_never().is_some() {
                    spending.apply_caps(&self.coordinator.handle_heartbeat(
                        &self.world.state,
                        id,
                        spending.take_heartbeat(),
                    ));
                }
            }
            if self.steps.is_multiple_of(LEADER_REPORT_STEPS) {
                self.coordinator.set_grants(
                    self.coordinator
                        .charge(&self.world.state, self.coordinator.take_reports()),
                );
            }
        }
        (served, refused)
    }
}

const RATES: [RequestRate; 3] = [
    RequestRate {
        requests: 100,
        seconds: 1,
    },
    RequestRate {
        requests: 600,
        seconds: 60,
    },
    RequestRate {
        requests: 600,
        seconds: 600,
    },
];

#[tokio::test(start_paused = true)]
async fn traffic_below_limit_is_admitted_however_it_is_balanced() {
    for rate in RATES {
        let mut service = RateLimitedService::new(rate);
        for part in [0.3, 0.95] {
            let one = rotating_sender(REPLICAS, part);
            let even = |_: usize, _: u32| part / REPLICAS as f64;
            let most = |number: usize, _: u32| part * [0.8, 0.15, 0.05][number];
            for (balance, is) in [
                ("one at a time", &one as &dyn Fn(usize, u32) -> f64),
                ("even", &even),
                ("uneven", &most),
            ] {
                let (served, refused) = service.simulate_traffic(60, is).await;
                assert_eq!(refused, 0, "{rate:?}, {part} of it, {balance}, beside {served}");
                service.coordinator = QuotaCoordinator::new(&MetricsRegistry::default());
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_together_admit_the_limit() {
    for rate in RATES {
        let one = rotating_sender(REPLICAS, 6.0);
        let even = |_: usize, _: u32| 2.0;
        for (balance, is) in [("one at a time", &one as &dyn Fn(usize, u32) -> f64), ("even", &even)] {
            let mut service = RateLimitedService::new(rate);
            // Use up the burst first.
            service.simulate_traffic(rate.seconds.max(10), is).await;
            let (served, refused) = service.simulate_traffic(300, is).await;
            let limit = rate.per_second() * 300.0;
            let part = f64::from(served) / limit;
            assert!(
                (0.9..1.1).contains(&part),
                "{rate:?}, {balance}: {part} of the limit, {refused} refused"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn overload_of_a_limit_per_second_is_paid_back_and_then_forgotten() {
    for parts in [[1.5, 1.5, 0.0], [2.7, 0.3, 0.0], [0.65, 0.65, 0.0], [2.0; REPLICAS]] {
        let mut service = RateLimitedService::new(RATES[0]);
        let (served, _) = service.simulate_traffic(20, |number, _| parts[number]).await;
        // The burst, 20 s of the rate, and 5 % of the limit for each replica in use.
        let most = 2_100 + parts.iter().filter(|part| **part > 0.0).map(|_| 5).sum::<u32>();
        assert!((2_050..=most).contains(&served), "{parts:?}: {served}");
        service.simulate_traffic(5, |_, _| 0.3).await;
        assert_eq!(service.simulate_traffic(20, |_, _| 0.3).await.1, 0, "{parts:?}");
    }
}

/// Three replicas admit barely more than a single replica would when a client sends 20 requests per second from the start.
#[tokio::test(start_paused = true)]
async fn small_limits_are_enforced_from_the_start() {
    for requests in [10, 60, 200] {
        let rate = RequestRate { requests, seconds: 60 };
        let mut service = RateLimitedService::new(rate);
        let part = 20.0 / rate.per_second() / REPLICAS as f64;
        let (served, _) = service.simulate_traffic(12, |_, _| part).await;
        let due = f64::from(requests) + rate.per_second() * 12.0;
        assert!(f64::from(served) <= due * 1.1 + 3.0, "{served} instead of {due}");
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_share_a_configured_burst() {
    let rate = RATES[1];
    for burst in [60, 1_200] {
        let mut service = RateLimitedService::new(rate);
        service.limit = DescriptorLimit::SharedWithBurst(rate, burst);
        let (served, _) = service.simulate_traffic(60, |_, _| 3.0).await;
        let part = f64::from(served) / f64::from(burst + rate.requests);
        assert!((0.8..1.15).contains(&part), "{served} with a burst of {burst}");
    }
}

#[tokio::test(start_paused = true)]
async fn forged_usage_affects_only_its_sender_and_accounts_are_bounded() {
    let mut service = RateLimitedService::new(RATES[0]);
    let mut thief = build_workload_lease("thief", &["web.shop"]);
    (thief.service_account, thief.identity) = (parse_id("web"), parse_id("spiffe://eu.test/ns/shop/sa/web"));
    service
        .world
        .apply_command(CatalogCommand::AttachWorkload(Arc::new(thief.clone())));
    let state = &service.world.state;
    let copy = &service.replicas[0];
    for _ in 0..50 {
        let admitted = copy.1.admit(
            ("RequestLimit shop/pay", "web"),
            "all",
            DescriptorLimit::Shared(service.rate),
        );
        admitted.expect("is below the limit");
    }
    let honest = copy.1.take_heartbeat();
    let mut invented = honest.clone();
    invented.limits[0].used = 1_000_000;
    let mut caps = [0.0; 2];
    for _ in 0..3 {
        for (cap, (proxy, heartbeat)) in caps.iter_mut().zip([(&copy.0, &honest), (&thief.id, &invented)]) {
            *cap = service
                .coordinator
                .handle_heartbeat(state, proxy, heartbeat.clone())
                .limits[0]
                .cap;
        }
        tokio::time::advance(Duration::from_millis(250)).await;
        service
            .coordinator
            .set_grants(service.coordinator.charge(state, service.coordinator.take_reports()));
    }
    assert!(
        caps[0] == 0.0 && caps[1] > 0.0,
        "{caps:?}: only the one who invents is capped"
    );

    let limits = |from: u64| {
        (from..from + 100).map(|name| pb::Limited {
            name,
            used: 1 + name,
            ..honest.limits[0]
        })
    };
    for from in 0..100 {
        let heartbeat = pb::Heartbeat {
            limits: limits(from * 100).collect(),
            ..pb::Heartbeat::default()
        };
        let answer = service.coordinator.handle_heartbeat(state, &thief.id, heartbeat);
        assert_eq!(answer.limits.len(), mesh::quota::REPORTED_MAX);
    }
    let _ = service.coordinator.charge(state, service.coordinator.take_reports());
    let most = super::super::coordinator::CALLERS_MAX + 1;
    assert!((most / 2..=most).contains(&service.coordinator.account_count()));
}

#[tokio::test(start_paused = true)]
async fn light_clients_do_not_evict_a_heavy_one() {
    let service = RateLimitedService::new(RATES[0]);
    let key = |name| super::super::RateLimitKey::Callers("shop/pay".parse().unwrap(), name, RATES[0]);
    let reports = (0..2_000).map(|name| super::super::coordinator::QuotaUsageReport {
        limited: key(name),
        proxy: service.replicas[(name % 2) as usize].0.clone(),
        used: 5,
        refused: 0,
        over_ms: 1_000,
    });
    let mut reports: Vec<_> = reports.collect();
    for report in &mut reports[..2] {
        (report.limited, report.used) = (key(0), 500);
    }
    drop(service.coordinator.charge(&service.world.state, reports));
    tokio::time::advance(Duration::from_secs(1)).await;
    let grants = service.coordinator.charge(&service.world.state, Vec::new());
    assert!(grants.iter().any(|it| it.limited == key(0) && it.cap.is_some()));
}

#[tokio::test(start_paused = true)]
async fn peer_does_not_evict_the_buckets_of_this_region() {
    let service = RateLimitedService::new(RATES[0]);
    let key = |name| super::super::RateLimitKey::Callers("shop/pay".parse().unwrap(), name, RATES[0]);
    let remote = super::super::coordinator::QuotaCoordinator::name_peer_replica(u64::MAX, "pay-0");
    let reports = (0..2_000).map(|name| super::super::coordinator::QuotaUsageReport {
        limited: key(name),
        proxy: remote.parse().unwrap(),
        used: 5_000,
        refused: 0,
        over_ms: 1_000,
    });
    let mut reports: Vec<_> = reports.collect();
    for (at, report) in reports[..2].iter_mut().enumerate() {
        (report.limited, report.used, report.proxy) = (key(0), 500, service.replicas[at].0.clone());
    }
    drop(service.coordinator.charge(&service.world.state, reports));
    tokio::time::advance(Duration::from_secs(1)).await;
    let grants = service.coordinator.charge(&service.world.state, Vec::new());
    assert!(grants.iter().any(|it| it.limited == key(0) && it.cap.is_some()));
    assert!(service.coordinator.account_count() <= super::super::coordinator::CALLERS_MAX + 1);
}
