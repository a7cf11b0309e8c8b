//! A proxy needs one connection, and a full node still serves operators and renewals.

use mesh::{
    identity::LocalIdentity,
    net::nodes::RegistryNodes,
    ops::MetricsRegistry,
    renew::request_application_svid,
    runtime::{Readiness, Shutdown, TaskSupervisor},
    subscribe::{LeaseAttachment, LeaseHolder, Subscription, SubscriptionConfig, WatchInterest, attach::AttachConfig},
};

use super::{
    agents::{attach_workload, renew_certificate},
    world::*,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_node_serves_its_proxies_operators_and_renewals() {
    let limits = "[limits]\nagents = 20\nconnections = 20\nconnections_per_caller = 30\nstreams_per_caller = 40\n";
    let region = TestRegistryRegion::start(limits).await;
    let token = region.create_join_token("shop", "pay", 21).await;
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let mut proxies = Vec::new();
    for id in (0..20).map(|at| format!("pay-{at}")) {
        let svid = region.svid_for_workload(&token, &id).await.unwrap();
        let (identity, ready) = (
            LocalIdentity::new(svid, [region.bundle()]).unwrap(),
            Readiness::default(),
        );
        let nodes = RegistryNodes::from(vec![region.running.addresses.api.to_string()]);
        let holder = LeaseHolder::Workload(build_workload(&id));
        let lease = LeaseAttachment::spawn(
            AttachConfig::new(nodes.clone()),
            holder,
            identity.clone(),
            &tasks,
            &metrics,
            &ready,
        );
        let config = SubscriptionConfig::new(nodes.clone(), id, WatchInterest::everything(), None);
        let watch = Subscription::spawn(config, identity.clone(), &tasks, &metrics, &ready);
        eventually("a served proxy", async || ready.pending().is_empty().then_some(())).await;
        proxies.push((identity, nodes, lease, watch));
    }

    let count_accepted = async || {
        let (_, metrics) = region.http_get("/metrics").await;
        metrics
            .lines()
            .find(|line| line.starts_with("isthmus_accepted_total{listener=\"api\"}"))
            .unwrap()
            .to_owned()
    };
    let before = count_accepted().await;
    request_application_svid(&proxies[0].0, &proxies[0].1).await.unwrap();
    assert_eq!(count_accepted().await, before, "it used the lease's connection");

    let late = region.svid_for_workload(&token, "pay-late").await.unwrap();
    let refused = attach_workload(&region, &late, "pay-late").await.err().unwrap();
    assert!(refused.message().contains("limits.connections;"), "{refused}");
    renew_certificate(&region, &late, "pay-late").await.unwrap();
    assert_eq!(
        fetch_endpoints(&mut region.connect_as_operator().await)
            .await
            .unwrap()
            .len(),
        20
    );
    tasks.shutdown().trigger();
    region.shutdown().await;
}
