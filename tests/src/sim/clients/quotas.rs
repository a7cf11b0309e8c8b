//! Simulates rate-limited traffic. Two tenants of the first region have proxies in all regions: one sends a third of
//! its limit, from a changing proxy, and the other several times its limit. Two callers do the same against a service's
//! per-caller limit, which its replicas in the first region enforce.

use std::time::Duration;

use futures_util::FutureExt;
use mesh::{
    model::WorkloadId,
    quota::CappedRateLimiter,
    rules::access::{DescriptorLimit, RequestRate},
    runtime::clock,
    subscribe::UsageReporter,
};
use registry::quota::{RateLimitKey, UsageSample};

use crate::sim::{
    heal,
    node_id::{SimNodeId, region_from_index as name},
    scenario::{LIMIT, SimRateLimitKind, SimTenantDemand},
    world::SimWorld,
};

/// The per-caller rate limit, which equals the tenant limit.
const RATE: RequestRate = RequestRate {
    requests: LIMIT as u32,
    seconds: 1,
};
/// Proxies per tenant and region.
const PROXIES: u8 = 2;
const STEP: Duration = Duration::from_millis(100);
/// The tenant that stays under its limit sends through one proxy at a time, and switches at this interval.
const TURN_MS: u64 = 7_000;

/// Starts a region's simulated rate-limiting proxies.
pub(crate) fn start_quota_proxies(sim: &SimWorld, region: u8) {
    for demand in [SimTenantDemand::Modest, SimTenantDemand::Greedy] {
        for number in 0..PROXIES {
            sim.spawn(simulate_quota_proxy(
                sim.clone(),
                region,
                number,
                demand,
                SimRateLimitKind::Tenant,
            ));
            if region == 0 {
                sim.spawn(simulate_quota_proxy(
                    sim.clone(),
                    region,
                    number,
                    demand,
                    SimRateLimitKind::ServiceReplicas,
                ));
            }
        }
    }
}

/// Simulates one rate-limiting proxy. Unlike other clients, it keeps running after faults are healed.
async fn simulate_quota_proxy(
    sim: SimWorld,
    region: u8,
    number: u8,
    demand: SimTenantDemand,
    limit_kind: SimRateLimitKind,
) {
    let (begun, tenant) = (clock::now(), demand.tenant());
    let proxy: WorkloadId = format!("p-{}-{number}", name(region)).parse().unwrap();
    let (limiter, usage) = (CappedRateLimiter::new(tenant.quota), UsageReporter::default());
    let mut proxies = PROXIES;
    if limit_kind == SimRateLimitKind::Tenant {
        usage.set_tenant_limit(LIMIT);
        proxies *= sim.region_count();
    }
    let admit = |now| match limit_kind {
        SimRateLimitKind::Tenant => limiter.admit(now),
        SimRateLimitKind::ServiceReplicas => usage.admit(
            ("limit", "caller"),
            &format!("{demand:?}"),
            DescriptorLimit::Shared(RATE),
        ),
    };
    let mut node = SimNodeId::default();
    while !sim.is_over() {
        tokio::time::sleep(STEP).await;
        let now = begun.elapsed();
        let turn = sim.now_ms() / TURN_MS % u64::from(proxies);
        let attempts = match demand {
            SimTenantDemand::Greedy => LIMIT,
            SimTenantDemand::Modest if turn == u64::from(region * PROXIES + number) => LIMIT / 3.0,
            SimTenantDemand::Modest => 0.0,
        } * STEP.as_secs_f64();
        let (mut served, mut refused) = (0, 0);
        for _ in 0..attempts as u32 {
            if admit(now).is_ok() {
                usage.record_admitted();
                served += 1;
            } else {
                usage.record_rejected();
                refused += 1;
            }
        }
        sim.with_invariants(|laws, _| laws.on_quota_usage(limit_kind, demand, served, refused));
        limiter.relax_cap(now);
        if sim.running_node(node).is_none() || fastrand::u8(..100) == 0 {
            // Like a real proxy, attach only to a node that is a Raft member.
            let Some((other, _)) = heal::pick_running_member(&sim, region) else {
                continue;
            };
            node = other;
            drop(usage.take_heartbeat());
        }
        let is_due = usage.wait_until_due().now_or_never().is_some();
        if let Some(running) = sim.running_node(node).filter(|_| is_due) {
            let (desk, mut heartbeat) = (running.replica.quota_coordinator(), usage.take_heartbeat());
            if limit_kind == SimRateLimitKind::Tenant {
                let count = UsageSample::new(heartbeat.used, heartbeat.refused, heartbeat.over_ms);
                limiter.set_cap(desk.record_usage(tenant.id.clone().into(), &proxy, count), now);
            }
            for usage in &mut heartbeat.limits {
                let limited = RateLimitKey::Callers("shop/pay".parse().unwrap(), usage.name, RATE);
                let count = UsageSample::new(usage.used, usage.refused, usage.over_ms);
                usage.cap = desk.record_usage(limited, &proxy, count).unwrap_or_default();
            }
            usage.apply_caps(&heartbeat);
        }
    }
}
