//! Tests of idle connections whose path has died without a reset.

use std::{
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use http::Request;
use http_body_util::Full;
use mesh::runtime::{Shutdown, WorkerConfig, WorkerPool};
use tokio::{io::copy_bidirectional, net::TcpStream};

use crate::{
    outbound::OutboundProxy,
    testing::{ProxyTestMesh, eventually, send_test_get, send_test_request},
};

const THREADS: usize = 4;

/// Returns a client whose threads each have a dead connection to `pay`. New connections work.
async fn start_with_dead_connections(world: &mut ProxyTestMesh) -> OutboundProxy {
    let threads = WorkerConfig::new(NonZeroUsize::new(THREADS).unwrap());
    world.workers = WorkerPool::start(threads, &world.tasks).unwrap();
    let application = world.start_application("pay").await;
    let pay = world.start_workload("ep-us", "pay.shop", "us", application);
    let gateway = world.start_gateway(vec![pay.endpoint.clone()]).await;

    let (address, cut) = (gateway.address, Shutdown::default());
    let was_cut = cut.clone();
    let path = world.start_custom_application(move |mut client: TcpStream, _: Arc<AtomicU64>| {
        let cut = if was_cut.is_triggered() {
            Shutdown::default()
        } else {
            was_cut.clone()
        };
        async move {
            let mut server = TcpStream::connect(address).await.unwrap();
            cut.run_until_triggered(copy_bidirectional(&mut client, &mut server))
                .await;
            std::future::pending::<()>().await;
        }
    });
    let path = path.await;
    world.add_gateway("gw-us", "us", path.address);

    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    eventually("each thread has a connection", async || {
        assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.status, 200);
        gateway.connections.load(Ordering::Relaxed) >= THREADS as u64
    })
    .await;
    cut.trigger();
    client
}

async fn count_failed_posts(client: &OutboundProxy) -> usize {
    let mut failed = 0;
    for _ in 0..2 * THREADS {
        let post = Request::post("/").header("host", "pay.shop").body(Full::default());
        failed += usize::from(send_test_request(client.address(), post.unwrap()).await.status != 200);
    }
    failed
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_request_that_finds_the_path_dead_fails() {
    let mut world = ProxyTestMesh::new();
    let client = start_with_dead_connections(&mut world).await;
    assert_eq!(count_failed_posts(&client).await, 1);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_find_the_path_dead_before_a_request_does() {
    let mut world = ProxyTestMesh::new();
    let client = start_with_dead_connections(&mut world).await;
    let are_retired = async || client.shared.routes.pools().iter().all(|pool| pool.open_count() == 0);
    eventually("the connections are retired", are_retired).await;
    assert_eq!(count_failed_posts(&client).await, 0);
    world.tasks.shutdown().trigger();
}
