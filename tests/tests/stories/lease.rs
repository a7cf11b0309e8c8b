//! An endpoint is removed when its lease expires. If many expire at once, a network failure is more likely, so they are
//! kept.

use std::time::Duration;

use mesh::{
    ops::MetricsRegistry,
    runtime::{Readiness, Shutdown, TaskSupervisor},
    subscribe::{LeaseAttachment, LeaseHolder, attach},
};
use proto::registry::v1 as pb;
use tests::{
    DaemonFuture, DaemonHandle, InProcessRegion, TestFederation, TestSidecarSpec, assert_stays_true, eventually,
};

/// Returns the number of expired leases on the region's only node.
async fn count_expired_leases(region: &InProcessRegion) -> u64 {
    let (_, page) = tests::http::fetch_admin_page(region.first_node().http, "/metrics")
        .await
        .unwrap();
    let mut values = page
        .lines()
        .filter_map(|line| line.strip_prefix("isthmus_registry_lapses_total "));
    values.next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoint_of_a_killed_workload_is_withdrawn_after_its_lease() {
    let world = TestFederation::start_registry("west", 1).await;
    let admin = world.west_region().connect_admin().await;
    let pay = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("pay-1"))
        .await;
    let gone = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("pay-2"))
        .await;
    gone.kill().await;
    eventually("the endpoint is withdrawn", async || {
        admin.list_endpoints("pay.shop").await.len() == 1
    })
    .await;
    eventually(
        "its lease lapsed: a broken stream alone withdraws nothing",
        async || count_expired_leases(world.west_region()).await > 0,
    )
    .await;

    let lapsed = count_expired_leases(world.west_region()).await;
    pay.stop().await;
    eventually("the stopped workload is withdrawn", async || {
        admin.list_endpoints("pay.shop").await.is_empty()
    })
    .await;
    assert_eq!(
        count_expired_leases(world.west_region()).await,
        lapsed,
        "it deregistered before its lease lapsed"
    );
}

/// Registers `count` fake workloads from a runtime that can be killed.
async fn start_fake_agents(region: &InProcessRegion, service: &str, count: usize) -> DaemonHandle {
    let mut identities = Vec::new();
    for at in 0..count {
        let id = format!("{service}-{at}");
        identities.push(region.issue_workload_identity("shop", service, Some(&id)).await);
    }
    let addresses = region.api_addresses();
    let (name, service) = (region.name.clone(), service.to_owned());
    let mut daemon = DaemonHandle::launch(&format!("crowd-{service}"), move |stop: Shutdown| async move {
        let (tasks, metrics, ready) = (
            TaskSupervisor::new(stop.child()),
            MetricsRegistry::default(),
            Readiness::default(),
        );
        let mut attachments = Vec::new();
        for (at, identity) in identities.into_iter().enumerate() {
            let workload = pb::Workload {
                id: format!("{service}-{at}"),
                namespace: "shop".to_owned(),
                service_account: service.clone(),
                cluster: name.clone(),
                zone: "a".to_owned(),
                address: "127.0.0.1".to_owned(),
                inbound_port: 15006,
                services: vec![pb::WorkloadService {
                    name: service.clone(),
                    ports: vec![pb::Port {
                        name: String::new(),
                        number: 80,
                        protocol: "http".to_owned(),
                    }],
                    headless: false,
                }],
                state: pb::EndpointState::Ready.into(),
                ..pb::Workload::default()
            };
            attachments.push(LeaseAttachment::spawn(
                attach::AttachConfig::new(addresses.clone()),
                LeaseHolder::Workload(workload),
                identity,
                &tasks,
                &metrics,
                &ready,
            ));
        }
        ready.wait().await;
        let life: DaemonFuture = Box::pin(async move {
            stop.triggered().await;
            drop(attachments);
            Ok(())
        });
        Ok(life)
    });
    daemon.wait_until_started().await.unwrap();
    daemon
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mass_lease_expiry_keeps_endpoints_until_operator_removes_them() {
    const COUNT: usize = 40;
    const LONGER_THAN_LEASE: Duration = Duration::from_secs(11);
    /// Endpoints are still removed until 15% of the leases have expired; only then are the rest kept.
    const LEFT_MIN: usize = COUNT - COUNT * 15 / 100;
    let world = TestFederation::start_registry("west", 1).await;
    let admin = world.west_region().connect_admin().await;
    let crowd = start_fake_agents(world.west_region(), "pay", COUNT).await;
    assert_eq!(admin.list_endpoints("pay.shop").await.len(), COUNT);

    crowd.kill().await;
    eventually("all remaining endpoints are unverified", async || {
        let unverified = admin.region_status().await?.unverified_endpoints;
        let left = admin.list_endpoints("pay.shop").await.len();
        if unverified == left as u64 {
            Ok(())
        } else {
            Err(format!("{unverified} of {left} are"))
        }
    })
    .await;
    let left = admin.list_endpoints("pay.shop").await.len();
    assert!(left >= LEFT_MIN, "{left} of {COUNT} are left");
    assert_stays_true(LONGER_THAN_LEASE, "and none is withdrawn", async || {
        admin.list_endpoints("pay.shop").await.len() == left
    })
    .await;
    let warnings = admin.region_status().await.unwrap().warnings;
    assert!(
        warnings.iter().any(|warning| warning.contains("release-unverified")),
        "{warnings:?}"
    );

    admin.remove_unverified_endpoints().await.unwrap();
    eventually("they are gone", async || {
        admin.list_endpoints("pay.shop").await.is_empty()
    })
    .await;
    assert_eq!(admin.region_status().await.unwrap().unverified_endpoints, 0);
}
