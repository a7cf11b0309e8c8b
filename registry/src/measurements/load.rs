//! The current inbound and outbound request rates of each workload whose proxy is attached to this node. Unlike the
//! traffic history, it knows the workload and so its zone and cluster. Deterministic, no I/O.

mod window;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use mesh::{
    model::{EndpointState, NodeId, ServiceName, WorkloadId},
    traffic::FailureClass,
};
use parking_lot::Mutex;
use proto::{admin::v1 as admin_pb, registry::v1 as pb};

use self::window::RateWindow;
use super::{
    counts::{find_or_add_row, is_known_region},
    traffic::REPORT_EDGES_MAX,
};
use crate::store::{
    catalog::{CatalogState, WorkloadLease},
    transient::ejections::ProxyEjections,
};

/// Maximum pairs of a client and a service. Inbound rates need no limit of their own: there is one per endpoint.
const CLIENT_LOADS_MAX: usize = 50_000;
/// How often the entries of removed workloads and idle clients are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The rate of a shorter period is too noisy to count as a peak.
const PEAK_PERIOD_MS_MIN: u32 = 500;
/// Higher rates are not plausible.
pub(crate) const RPS_MAX: f64 = 1e9;

/// The lock is never held across an await.
#[derive(Default)]
pub(crate) struct LoadStore(Mutex<LoadTables>);

#[derive(Default)]
struct LoadTables {
    inbound: BTreeMap<(WorkloadId, ServiceName), InboundHistory>,
    /// By the region that got the requests.
    outbound: BTreeMap<(WorkloadId, ServiceName), RateWindow<String>>,
    swept_at: Option<Instant>,
    /// When a client's load was last dropped because the table was full.
    overflowed_at: Option<Instant>,
}

#[derive(Default)]
struct InboundHistory {
    window: RateWindow<()>,
    peak_rps: f64,
    learned_capacity_rps: f64,
}

impl LoadStore {
    /// Records the load in a workload's heartbeat. Ignores services that it does not serve, and unknown ones.
    pub(crate) fn record(&self, lease: &WorkloadLease, state: &CatalogState, heartbeat: &pb::Heartbeat, now: Instant) {
        if heartbeat.load.is_empty() && heartbeat.traffic.is_empty() {
            return;
        }
        let outbound = count_outbound(state, &heartbeat.traffic);
        let mut tables = self.0.lock();
        tables.sweep(state, now);
        for report in heartbeat.load.iter().take(REPORT_EDGES_MAX) {
            let name = ServiceName::parse(&report.service).ok();
            if let Some(name) = name.filter(|name| lease.services.iter().any(|it| it.name == *name)) {
                tables
                    .inbound
                    .entry((lease.id.clone(), name))
                    .or_default()
                    .record(report, now);
            }
        }
        for (service, counts) in outbound {
            match find_or_add_row(&mut tables.outbound, (lease.id.clone(), service), CLIENT_LOADS_MAX) {
                Some(window) => window.record(Vec::from_iter(counts), now),
                None => tables.overflowed_at = Some(now),
            }
        }
    }

    /// Lists the workloads whose lease `node` holds, so that one that has changed nodes counts once.
    pub(crate) fn list(
        &self,
        state: &CatalogState,
        node: NodeId,
        request: &admin_pb::EndpointLoadRequest,
        now: Instant,
    ) -> admin_pb::EndpointLoadList {
        let find_lease = |id: &WorkloadId| Some(&state.workload(id)?.lease).filter(|lease| lease.holder == node);
        let tables = self.0.lock();
        let endpoints = tables.inbound.iter().filter_map(|((id, service), history)| {
            let lease = find_lease(id)?;
            lease.services.iter().find(|it| it.name == *service)?;
            Some(history.describe(lease, service, now))
        });
        let clients = tables.outbound.iter().filter(|_| request.clients);
        let clients = clients.filter(|((id, _), window)| !window.is_expired(now) && find_lease(id).is_some());
        let clients = clients.map(|((id, service), window)| admin_pb::ClientLoad {
            workload: id.to_string(),
            service: service.to_string(),
            requests_per_second: window.rates(now),
        });
        admin_pb::EndpointLoadList {
            endpoints: endpoints.collect(),
            clients: clients.collect(),
            is_truncated: tables
                .overflowed_at
                .is_some_and(|at| now.duration_since(at) < SWEEP_INTERVAL),
        }
    }
}

/// Keeps what registered proxies report about the services that they still call, according to `clients`.
pub(crate) fn keep_current_reports(
    state: &CatalogState,
    clients: &[admin_pb::ClientLoad],
    reports: &mut Vec<ProxyEjections>,
) {
    let mut services: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for load in clients {
        services.entry(&load.workload).or_default().push(&load.service);
    }
    reports.retain(|report| state.workload(&report.proxy).is_some());
    for report in reports {
        let names = services.get(report.proxy.as_str()).into_iter().flatten();
        let names: Vec<_> = names.filter_map(|name| ServiceName::parse(name).ok()).collect();
        report.remove_outdated(|id| names.iter().any(|name| state.endpoint(name, id).is_some()));
    }
}

/// Returns one entry for each of the region's endpoints that is ready or has reported a load.
pub(crate) fn complete_endpoint_loads(
    state: &CatalogState,
    reported: Vec<admin_pb::EndpointLoad>,
) -> Vec<admin_pb::EndpointLoad> {
    let by_endpoint = |load: admin_pb::EndpointLoad| ((load.workload.clone(), load.service.clone()), load);
    let mut reported: BTreeMap<_, _> = reported.into_iter().map(by_endpoint).collect();
    let mut loads = Vec::new();
    for (id, record) in state.workloads() {
        for service in &record.lease.services {
            let endpoint = state.endpoint(&service.name, &service.endpoint);
            let is_ready = endpoint.is_some_and(|endpoint| endpoint.state == EndpointState::Ready);
            let load = reported.remove(&(id.to_string(), service.name.to_string()));
            loads.extend(load.or_else(|| is_ready.then(|| describe_idle_endpoint(&record.lease, &service.name))));
        }
    }
    loads
}

fn describe_idle_endpoint(lease: &WorkloadLease, service: &ServiceName) -> admin_pb::EndpointLoad {
    admin_pb::EndpointLoad {
        service: service.to_string(),
        workload: lease.id.to_string(),
        cluster: lease.cluster.to_string(),
        zone: lease.zone.to_string(),
        capacity_rps: lease.capacity_rps.into(),
        is_declared: lease.capacity_rps > 0,
        ..admin_pb::EndpointLoad::default()
    }
}

/// Counts requests by service and region. Denied and rate-limited ones take no capacity, wherever they go.
fn count_outbound(state: &CatalogState, reports: &[pb::Traffic]) -> BTreeMap<ServiceName, BTreeMap<String, u64>> {
    let is_rejection = |reason: &str| {
        let class = FailureClass::from_reason(reason);
        matches!(class, FailureClass::Denied | FailureClass::RateLimited)
    };
    let mut counts: BTreeMap<_, BTreeMap<_, u64>> = BTreeMap::new();
    for report in reports.iter().take(REPORT_EDGES_MAX) {
        let finished: u64 = report.counts.iter().copied().map(u64::from).sum();
        let rejected = report.failed.iter().filter(|(reason, _)| is_rejection(reason));
        let requests = finished.saturating_sub(rejected.map(|(_, count)| u64::from(*count)).sum());
        if requests > 0
            && is_known_region(state, &report.region)
            && let Ok(service) = ServiceName::parse(&report.service)
            && state.is_defined(&service)
        {
            *counts
                .entry(service)
                .or_default()
                .entry(report.region.clone())
                .or_default() += requests;
        }
    }
    counts
}

impl LoadTables {
    fn sweep(&mut self, state: &CatalogState, now: Instant) {
        if self.swept_at.is_some_and(|at| now.duration_since(at) < SWEEP_INTERVAL) {
            return;
        }
        self.swept_at = Some(now);
        self.outbound.retain(|_, window| !window.is_expired(now));
        self.inbound.retain(|(id, service), _| {
            let record = state.workload(id);
            record.is_some_and(|record| record.lease.services.iter().any(|it| it.name == *service))
        });
    }
}

impl InboundHistory {
    fn record(&mut self, report: &pb::InboundLoad, now: Instant) {
        // The range excludes NaN.
        if (0.0..=RPS_MAX).contains(&report.learned_capacity_rps) {
            self.learned_capacity_rps = report.learned_capacity_rps;
        }
        let requests = report.requests.min(u32::MAX.into());
        if requests > 0 {
            self.window.record(vec![((), requests)], now);
        }
        if report.over_ms >= PEAK_PERIOD_MS_MIN {
            self.peak_rps = self.peak_rps.max(requests as f64 * 1_000.0 / f64::from(report.over_ms));
        }
    }

    fn describe(&self, lease: &WorkloadLease, service: &ServiceName, now: Instant) -> admin_pb::EndpointLoad {
        let mut load = describe_idle_endpoint(lease, service);
        load.requests_per_second = self.window.rates(now).remove(&()).unwrap_or(0.0);
        load.peak_rps = self.peak_rps;
        if !load.is_declared {
            load.capacity_rps = self.learned_capacity_rps;
        }
        load
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh::runtime::clock;

    use super::*;
    use crate::store::catalog::{
        CatalogCommand,
        testing::{TestCatalog, build_workload_lease},
    };

    #[test]
    fn load_is_kept_for_served_services_until_the_workload_is_gone() {
        let mut eu = TestCatalog::new("eu");
        let lease = build_workload_lease("pay-1", &["pay.shop"]);
        let idle = WorkloadLease {
            capacity_rps: 7,
            ..build_workload_lease("cart-1", &["cart.shop"])
        };
        for lease in [&lease, &idle] {
            eu.apply_command(CatalogCommand::AttachWorkload(Arc::new(lease.clone())));
        }
        let inbound = |service: &str| pb::InboundLoad {
            service: service.to_owned(),
            requests: 100,
            over_ms: 5_000,
            learned_capacity_rps: 30.0,
            ..pb::InboundLoad::default()
        };
        let outbound = |service: &str, region: &str| pb::Traffic {
            service: service.to_owned(),
            region: region.to_owned(),
            counts: vec![60],
            failed: [("denied".to_owned(), 10), ("500".to_owned(), 10)].into(),
            ..pb::Traffic::default()
        };
        let heartbeat = pb::Heartbeat {
            load: vec![inbound("pay.shop"), inbound("cart.shop")],
            traffic: vec![
                outbound("cart.shop", "eu"),
                outbound("cart.shop", "mars"),
                outbound("none.shop", "eu"),
            ],
            ..pb::Heartbeat::default()
        };
        let (store, now) = (LoadStore::default(), clock::now().into_std());
        store.record(&lease, &eu.state, &heartbeat, now);

        let request = admin_pb::EndpointLoadRequest { clients: true };
        let list = store.list(&eu.state, lease.holder, &request, now);
        assert_eq!(list.clients.len(), 1);
        assert_eq!(list.clients[0].requests_per_second, [("eu".to_owned(), 10.0)].into());
        let loads = complete_endpoint_loads(&eu.state, list.endpoints);
        let rows = loads.iter();
        let rows = rows.map(|it| (&*it.workload, it.requests_per_second, it.capacity_rps, it.is_declared));
        assert_eq!(
            Vec::from_iter(rows),
            [("cart-1", 0.0, 7.0, true), ("pay-1", 20.0, 30.0, false)]
        );

        let (empty, later) = (TestCatalog::new("eu"), now + SWEEP_INTERVAL);
        assert_eq!(
            store.list(&empty.state, lease.holder, &request, now),
            Default::default()
        );
        let mut tables = store.0.lock();
        tables.sweep(&empty.state, later);
        assert!(tables.inbound.is_empty() && tables.outbound.is_empty());
    }
}
