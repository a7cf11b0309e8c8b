//! Clients see almost no failures when a workload, all workloads of a region or a whole region dies.

use std::sync::atomic::{AtomicBool, Ordering};

use tests::{TestFederation, TestSidecar, TestSidecarSpec, eventually};

/// Calls before and during `event`, and `times` more after it. Returns the names of the responders and the errors.
async fn call_during_event(
    web: &TestSidecar,
    times: usize,
    event: impl Future<Output = ()>,
) -> (Vec<String>, Vec<String>) {
    let (mut names, mut failed) = (Vec::new(), Vec::new());
    let (begin, began) = tokio::sync::oneshot::channel();
    let mut begin = Some(begin);
    let is_over = AtomicBool::new(false);
    let calling = async {
        let mut left = times;
        for at in 0.. {
            left -= usize::from(is_over.load(Ordering::Relaxed));
            if left == 0 {
                break;
            }
            if at == times / 10 {
                // Cannot fail: the receiver is waiting.
                let _ = begin.take().unwrap().send(());
            }
            match web.call_service("pay.shop").await {
                Ok(name) => names.push(name),
                Err(error) => failed.push(format!("call {at}: {error}")),
            }
        }
    };
    let happening = async {
        began.await.unwrap();
        event.await;
        is_over.store(true, Ordering::Relaxed);
    };
    futures_util::future::join(calling, happening).await;
    (names, failed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_move_to_the_peer_and_back_without_a_failure() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let here = [
        world
            .west_region()
            .start_workload(TestSidecarSpec::http_server("pay-1"))
            .await,
        world
            .west_region()
            .start_workload(TestSidecarSpec::http_server("pay-2"))
            .await,
    ];
    // Two, because a request that was in flight on a dying application is not sent to a region's last replica.
    let east = world.east_region();
    let _there = [
        east.start_workload(TestSidecarSpec::http_server("pay-1")).await,
        east.start_workload(TestSidecarSpec::http_server("pay-2")).await,
    ];
    world
        .east_region()
        .connect_admin()
        .await
        .export_service("pay.shop", &[])
        .await;
    let web = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("web"))
        .await;
    for replica in ["east-pay-1", "east-pay-2"] {
        web.wait_until_served_by("pay.shop.svc.east.region.isthmus", replica, |name| name == replica)
            .await;
    }

    let (names, failed) = call_during_event(&web, 200, here[0].kill()).await;
    assert!(failed.is_empty(), "one of two workloads died: {failed:?}");
    assert_ne!(names.last().unwrap(), "west-pay-1");
    web.wait_until_served_by("pay.shop", "the one that is left", |name| name == "west-pay-2")
        .await;

    let (names, failed) = call_during_event(&web, 200, here[1].kill()).await;
    assert!(failed.is_empty(), "all workloads of the region died: {failed:?}");
    assert!(names.last().unwrap().starts_with("east-"), "{names:?}");

    let (_, failed) = call_during_event(&web, 200, here[0].start()).await;
    assert!(failed.is_empty(), "a workload came back: {failed:?}");
    web.wait_until_served_by("pay.shop", "its own region again", |name| name == "west-pay-1")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_survive_loss_of_whole_region() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let here = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("pay-1"))
        .await;
    let _there = world
        .east_region()
        .start_workload(TestSidecarSpec::http_server("pay-1"))
        .await;
    world
        .east_region()
        .connect_admin()
        .await
        .export_service("pay.shop", &[])
        .await;
    let web = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("web"))
        .await;
    eventually("both regions are known", async || {
        web.call_service("pay.shop.svc.east.region.isthmus").await.map(drop)
    })
    .await;
    web.wait_until_served_by("pay.shop", "its own region", |name| name == "west-pay-1")
        .await;

    let (registry, gateway) = (world.west_region().first_node(), world.west_region().gateway());
    let lost = async {
        futures_util::future::join3(here.kill(), gateway.part.kill(), registry.part.kill()).await;
    };
    let (names, failed) = call_during_event(&web, 300, lost).await;
    assert!(failed.len() <= 2, "{failed:?}");
    assert_eq!(names.last().unwrap(), "east-pay-1");

    // Without its gateway the remote region is unreachable, and it recovers when the gateway returns.
    let gateway = world.east_region().gateway();
    gateway.part.kill().await;
    let refused = web.send_get("pay.shop").await;
    let refused = refused.expect("the proxy responds before the client times out");
    assert!(refused.status >= 500, "no endpoint is left: {refused:?}");
    gateway.part.start().await;
    web.wait_until_served_by("pay.shop", "the other region again", |name| name == "east-pay-1")
        .await;
}
