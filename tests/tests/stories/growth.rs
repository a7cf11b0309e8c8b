//! A region that grows from one node to three survives losing its first node, because clients learn the new addresses
//! from the registry.

use std::{fs, time::Duration};

use proto::admin::v1::{ReadOptions, StatusRequest};
use tests::{TestFederation, TestSidecarSpec, assert_stays_true, eventually, run_isthmus};

/// How long to wait for leases to expire: longer than the lease TTL, the grace period and one expiry check.
const LEASE_EXPIRY_WAIT: Duration = Duration::from_secs(23);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grown_region_survives_loss_of_first_node() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    // The configuration of these proxies lists only node 1.
    let pay = region.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let web = region.start_client_sidecar(TestSidecarSpec::new("web")).await;
    web.wait_until_served_by("pay.shop", "its workload", |name| name == "west-pay-1")
        .await;
    let others = [region.add_node().await, region.add_node().await];
    // Node 1 rewrites the list of node addresses in the operator's credentials directory every few seconds.
    let operator = region.node_dir(1).join("operator");
    let sidecars = [&pay, &web].map(|sidecar| world.dir().join(&sidecar.id));
    for dir in sidecars.iter().chain([&operator]) {
        eventually(&format!("{} names all nodes", dir.display()), async || {
            let listed = fs::read_to_string(dir.join("nodes")).unwrap_or_default();
            if region.api_addresses().iter().all(|node| listed.contains(node)) {
                Ok(())
            } else {
                Err(listed)
            }
        })
        .await;
    }

    region.node(1).part.kill().await;
    assert_stays_true(LEASE_EXPIRY_WAIT, "calls", async || {
        web.call_service("pay.shop").await.map(drop)
    })
    .await;
    let admin = region.connect_admin().await;
    eventually("its lease is at another node", async || {
        let endpoints = admin.list_endpoints("pay.shop").await;
        endpoints.len() == 1 && !endpoints[0].unverified
    })
    .await;

    // Every surviving node reports the dead node as down, for both local and linearizable reads.
    for node in &others {
        for local in [false, true] {
            let request = StatusRequest {
                read: Some(ReadOptions { local }),
            };
            let admin = region.connect_admin_to(node).await;
            let status = admin.call_rpc(|mut admin| async move { admin.get_status(request).await });
            let nodes = status.await.unwrap().nodes;
            let up: Vec<_> = nodes.iter().filter(|node| node.reachable).map(|node| node.id).collect();
            assert_eq!(up, [2, 3], "by node {}, local {local}: {nodes:?}", node.number);
        }
    }

    let output = run_isthmus(["status", "--credentials", operator.to_str().unwrap()]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    // Restart from disk with the same configuration.
    pay.proxy.kill().await;
    pay.proxy.start().await;
    web.wait_until_served_by("pay.shop", "its workload after a restart", |name| name == "west-pay-1")
        .await;
    eventually("it is registered again", async || {
        let endpoints = admin.list_endpoints("pay.shop").await;
        endpoints
            .iter()
            .any(|endpoint| endpoint.state() == proto::registry::v1::EndpointState::Ready)
    })
    .await;
}
