//! Tests that a busy zone shares its requests with the rest of its region.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use mesh::model::CatalogResource;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::Semaphore,
};

use super::outcomes::{start_client, sum_counter};
use crate::testing::{ProxyTestMesh, build_locality, eventually, send_test_get};

#[tokio::test(flavor = "multi_thread")]
async fn request_that_would_wait_goes_to_another_zone_and_is_no_error() {
    let (mut world, worker) = (ProxyTestMesh::new(), Arc::new(Semaphore::new(1)));
    let busy = world.start_custom_application(move |mut stream, _| {
        let worker = Arc::clone(&worker);
        async move {
            while stream.read(&mut [0; 4096]).await.is_ok_and(|length| length > 0) {
                let _turn = worker.acquire().await;
                tokio::time::sleep(Duration::from_millis(50)).await;
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
                    .await
                    .unwrap();
            }
        }
    });
    let (busy, idle) = (busy.await, world.start_application("idle").await);
    world.start_workload("ep-a", "pay.shop", "eu", busy);
    let mut other = world.start_workload("ep-b", "pay.shop", "eu", idle.clone()).endpoint;
    other.locality = build_locality("eu", "b");
    *world.resources.last_mut().unwrap() = CatalogResource::from(other);
    let client = start_client(&mut world, 1);
    eventually("a request is redirected", async || {
        let responses = join_all((0..4).map(|_| send_test_get(client.address(), "pay.shop", "/"))).await;
        assert!(responses.iter().all(|response| response.status == 200));
        sum_counter(&world, "isthmus_outbound_retries_total", "") > 0
    })
    .await;
    assert!(idle.requests.load(Ordering::Relaxed) > 0);
    assert_eq!(sum_counter(&world, "isthmus_", "code=\"5xx\""), 0);
    world.tasks.shutdown().trigger();
}
