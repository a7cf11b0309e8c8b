//! Tests of routing in steady state, during failures and after recovery.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesh::model::{CatalogResource, EndpointState, OverrideId, RegionId, TrafficOverride};
use mesh::runtime::clock;

use crate::testing::{ProxyTestMesh, TEST_TIMEOUT, TestRegionCa, collect_responder_names, eventually, send_test_get};

#[tokio::test(flavor = "multi_thread")]
async fn prefers_local_region_and_fails_over_without_errors() {
    let mut world = ProxyTestMesh::new();
    let (near, far) = (
        world.start_application("near").await,
        world.start_application("far").await,
    );
    let near = world.start_workload("ep-eu", "pay.shop", "eu", near);
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    assert_eq!(collect_responder_names(caller.address(), "pay.shop", 20).await.len(), 1);
    assert_eq!(
        near.application.requests.load(Ordering::Relaxed),
        20,
        "all requests stay in the local region"
    );

    near.tasks.shutdown().trigger();
    near.application.stop();
    for _ in 0..20 {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "far");
    }
    assert!(
        gateway.connections.load(Ordering::Relaxed) <= 3,
        "connections are shared"
    );
    let explained = caller.explain("pay.shop").unwrap();
    assert!(
        explained.rows.iter().any(|row| row.reason.contains("ejected")),
        "{explained:?}"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_over_capacity_spills_to_next_region() {
    const CAPACITY: u32 = 5;
    let mut world = ProxyTestMesh::new();
    let (near, far) = (
        world.start_application("near").await,
        world.start_application("far").await,
    );
    world.capacity_rps = CAPACITY;
    let near = world.start_workload("ep-eu", "pay.shop", "eu", near);
    world.capacity_rps = 0;
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let begun = clock::now();
    for _ in 0..40 {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.status, 200);
    }
    let limit = f64::from(CAPACITY) * (1.0 + begun.elapsed().as_secs_f64()) + 1.0;
    let taken = near.application.requests.load(Ordering::Relaxed);
    assert!(
        taken >= u64::from(CAPACITY) && taken as f64 <= limit,
        "{taken}, at most {limit}"
    );
    let explained = caller.explain("pay.shop").unwrap();
    assert!(
        explained.rows.iter().all(|row| !row.reason.contains("ejected")),
        "shedding must not eject the endpoint: {explained:?}"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_application_counts_as_a_dead_endpoint() {
    let mut world = ProxyTestMesh::new();
    let (one, two) = (
        world.start_application("one").await,
        world.start_application("two").await,
    );
    let one = world.start_workload("ep-1", "pay.shop", "eu", one);
    let _two = world.start_workload("ep-2", "pay.shop", "eu", two);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    eventually("both serve", async || {
        collect_responder_names(caller.address(), "pay.shop", 10).await.len() == 2
    })
    .await;
    one.application.stop();
    assert_eq!(
        collect_responder_names(caller.address(), "pay.shop", 40).await,
        ["two".to_owned()].into()
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_is_ejected_after_consecutive_errors_and_recovers() {
    let mut world = ProxyTestMesh::new();
    let (one, two) = (
        world.start_application("one").await,
        world.start_application("two").await,
    );
    let one = world.start_workload("ep-1", "pay.shop", "eu", one);
    let _two = world.start_workload("ep-2", "pay.shop", "eu", two);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    one.application.is_failing.store(true, Ordering::Relaxed);
    eventually("it is ejected", async || {
        send_test_get(caller.address(), "pay.shop", "/").await;
        let explained = caller.explain("pay.shop").unwrap();
        explained
            .rows
            .iter()
            .any(|row| row.reason.contains("only error responses"))
    })
    .await;
    one.application.is_failing.store(false, Ordering::Relaxed);
    eventually("it serves again", async || {
        collect_responder_names(caller.address(), "pay.shop", 5)
            .await
            .contains("one")
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn blackholed_endpoint_costs_one_retry() {
    let mut world = ProxyTestMesh::new();
    let near = world.start_application("near").await;
    let mut settings = ProxyTestMesh::outbound_config();
    settings.eject.base = TEST_TIMEOUT * 10;
    settings.eject.max = TEST_TIMEOUT * 10;
    // The kernel ignores connection attempts while a listener's accept queue is full.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let full = socket.listen(0).unwrap();
    let _queued = tokio::net::TcpStream::connect(full.local_addr().unwrap())
        .await
        .unwrap();
    let mut hole = world.start_workload("ep-hole", "pay.shop", "eu", near.clone()).endpoint;
    world
        .resources
        .retain(|resource| !matches!(resource, CatalogResource::Endpoint(_)));
    hole.inbound_port = full.local_addr().unwrap().port();
    hole.weight = 1000;
    world.resources.push(CatalogResource::from(hole));
    let mut other = world.start_workload("ep-near", "pay.shop", "eu", near).endpoint;
    other.weight = 1;
    world
        .resources
        .retain(|resource| !matches!(resource, CatalogResource::Endpoint(endpoint) if endpoint.id == other.id));
    world.resources.push(CatalogResource::from(other));
    let caller = world.start_client_proxy(settings);
    let retries = || -> u64 {
        let metrics = world.metrics.render();
        let series = metrics
            .lines()
            .filter(|line| line.starts_with("isthmus_outbound_retries_total"));
        series
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
            .sum()
    };
    eventually("a request tries the black hole first", async || {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "near");
        retries() > 0
    })
    .await;
    for _ in 0..10 {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "near");
    }
    assert_eq!(retries(), 1, "later requests avoid it");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn request_fails_over_from_unresponsive_connection() {
    let mut world = ProxyTestMesh::new();
    let (near, far) = (
        world.start_application("near").await,
        world.start_application("far").await,
    );
    let mute = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = world.start_workload("ep-eu", "pay.shop", "eu", near);
    // Put a relay in front of the local endpoint that can be frozen.
    let (inbound, stop) = (near.inbound.address(), mesh::runtime::Shutdown::default());
    let mute_address = mute.local_addr().unwrap();
    let (tasks, silence) = (world.tasks.clone(), stop.clone());
    world
        .tasks
        .spawn("mute", mesh::runtime::ExitPolicy::Ignore, async move {
            while let Ok((mut client, _)) = mute.accept().await {
                let silence = silence.clone();
                tasks.spawn("mute", mesh::runtime::ExitPolicy::Ignore, async move {
                    let mut server = tokio::net::TcpStream::connect(inbound).await.unwrap();
                    tokio::select! {
                        () = silence.triggered() => {}
                        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                    }
                    std::future::pending::<()>().await;
                });
            }
        });
    for resource in &mut world.resources {
        if let CatalogResource::Endpoint(endpoint) = resource {
            let endpoint = Arc::make_mut(endpoint);
            endpoint.inbound_port = mute_address.port();
        }
    }
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let mut settings = ProxyTestMesh::outbound_config();
    // If the request waited for the connection to close, the client would time out.
    settings.silence_max = TEST_TIMEOUT * 10;
    let caller = world.start_client_proxy(settings);
    assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "near");
    stop.trigger();
    assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "far");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn read_without_an_alternative_waits_for_a_paused_server_and_keeps_the_connection() {
    for tries_max in [1, 3] {
        let mut world = ProxyTestMesh::new();
        let application = world.start_application("pay").await;
        let server = world.start_workload("ep-eu", "pay.shop", "eu", application);
        let (inbound, pause) = (server.inbound.address(), mesh::runtime::Shutdown::default());
        let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for resource in &mut world.resources {
            if let CatalogResource::Endpoint(endpoint) = resource {
                Arc::make_mut(endpoint).inbound_port = relay.local_addr().unwrap().port();
            }
        }
        let mut settings = ProxyTestMesh::outbound_config();
        (settings.tries_max, settings.silence_max) = (tries_max, TEST_TIMEOUT);
        let (paused, length) = (pause.clone(), settings.silence * 5);
        world
            .tasks
            .spawn("relay", mesh::runtime::ExitPolicy::Ignore, async move {
                // The handshake of any further connection never ends.
                let (mut client, _) = relay.accept().await.unwrap();
                let mut server = tokio::net::TcpStream::connect(inbound).await.unwrap();
                let mut copy = std::pin::pin!(tokio::io::copy_bidirectional(&mut client, &mut server));
                tokio::select! {
                    biased;
                    () = paused.triggered() => tokio::time::sleep(length).await,
                    _ = &mut copy => return,
                }
                let _ = copy.await;
            });
        let caller = world.start_client_proxy(settings);
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "pay");
        pause.trigger();
        let (first, second) = tokio::join!(send_test_get(caller.address(), "pay.shop", "/"), async {
            tokio::time::sleep(length * 9 / 10).await;
            send_test_get(caller.address(), "pay.shop", "/").await
        });
        assert_eq!([first.body, second.body], ["pay"; 2]);
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "pay");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_failure_does_not_eject_endpoint() {
    let mut world = ProxyTestMesh::new();
    let far = world.start_application("far").await;
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    let dead = world.start_gateway(vec![]).await;
    dead.stop();
    world.add_gateway("gw-1", "us", dead.address);
    world.add_gateway("gw-2", "us", gateway.address);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    eventually("the stopped gateway refuses connections", async || {
        tokio::net::TcpStream::connect(dead.address).await.is_err()
    })
    .await;
    assert_eq!(
        collect_responder_names(caller.address(), "pay.shop", 20).await,
        ["far".to_owned()].into()
    );
    let explained = caller.explain("pay.shop").unwrap();
    assert_eq!(explained.rows[0].reason, "ready");

    gateway.stop();
    eventually("all gateways are ejected", async || {
        let reply = send_test_get(caller.address(), "pay.shop", "/").await;
        let explained = caller.explain("pay.shop").unwrap();
        reply.status == 503 && explained.rows[0].reason.contains("all gateways into cluster us")
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_drill_shifts_traffic_until_it_expires() {
    let mut world = ProxyTestMesh::new();
    let (near, far) = (
        world.start_application("near").await,
        world.start_application("far").await,
    );
    let _near = world.start_workload("ep-eu", "pay.shop", "eu", near);
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    assert_eq!(
        collect_responder_names(caller.address(), "pay.shop", 5).await,
        ["near".to_owned()].into()
    );
    world.resources.push(CatalogResource::Override(TrafficOverride {
        id: OverrideId::parse("drill").unwrap(),
        region: RegionId::parse("eu").unwrap(),
        percent: 100,
        expires_at: clock::wall().plus(Duration::from_secs(3)),
        origin: RegionId::parse("eu").unwrap(),
        reason: "test".into(),
    }));
    world.publish_catalog_view();
    eventually("evacuated", async || {
        collect_responder_names(caller.address(), "pay.shop", 3).await == ["far".to_owned()].into()
    })
    .await;
    eventually("restored", async || {
        collect_responder_names(caller.address(), "pay.shop", 3).await == ["near".to_owned()].into()
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_endpoint_gets_no_new_requests() {
    let mut world = ProxyTestMesh::new();
    let (one, two) = (
        world.start_application("one").await,
        world.start_application("two").await,
    );
    let _one = world.start_workload("ep-1", "pay.shop", "eu", one);
    let _two = world.start_workload("ep-2", "pay.shop", "eu", two);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    eventually("both serve", async || {
        collect_responder_names(caller.address(), "pay.shop", 10).await.len() == 2
    })
    .await;
    for resource in &mut world.resources {
        if let CatalogResource::Endpoint(endpoint) = resource
            && endpoint.id.as_str() == "ep-1"
        {
            Arc::make_mut(endpoint).state = EndpointState::Draining;
        }
    }
    world.publish_catalog_view();
    eventually("one is left", async || {
        collect_responder_names(caller.address(), "pay.shop", 10).await == ["two".to_owned()].into()
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_with_wrong_identity_is_refused() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("impostor").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    for resource in &mut world.resources {
        if let CatalogResource::Endpoint(endpoint) = resource {
            let endpoint = Arc::make_mut(endpoint);
            endpoint.identity = world.regions["eu"].id("somebody-else");
        }
    }
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let reply = send_test_get(caller.address(), "pay.shop", "/").await;
    assert_eq!(reply.status, 503, "{reply:?}");
    assert!(reply.body.contains("somebody-else"), "{reply:?}");
    assert!(reply.body.contains("isthmus why eu/a pay.shop:80"), "{reply:?}");
    assert_eq!(workload.application.requests.load(Ordering::Relaxed), 0);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_close_when_trust_bundle_is_removed() {
    let mut world = ProxyTestMesh::new();
    let (near, far) = (
        world.start_application("near").await,
        world.start_application("far").await,
    );
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let identity = world.identity("eu", "web");
    let caller = world.start_client_proxy_as(ProxyTestMesh::outbound_config(), identity.clone());
    assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "far");
    assert!(
        identity.replace_bundles([world.regions["eu"].bundle()]),
        "us is not a peer any more"
    );
    eventually("refused", async || {
        send_test_get(caller.address(), "pay.shop", "/").await.status == 503
    })
    .await;
    drop(near);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_from_untrusted_domain_is_refused() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    // The client trusts the mesh, but the mesh does not trust the client.
    let untrusted_ca = TestRegionCa::new("xx");
    let bundles = [world.bundles(), vec![untrusted_ca.bundle()]].concat();
    let identity = untrusted_ca.identity("web", &bundles);
    let caller = world.start_client_proxy_as(ProxyTestMesh::outbound_config(), identity);
    let reply = send_test_get(caller.address(), "pay.shop", "/").await;
    assert!(matches!(reply.status, 502 | 503), "{reply:?}");
    assert_eq!(workload.application.requests.load(Ordering::Relaxed), 0);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn reused_address_is_refused_unless_it_has_the_same_service() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    for resource in &mut world.resources {
        if let CatalogResource::Endpoint(endpoint) = resource {
            let endpoint = Arc::make_mut(endpoint);
            endpoint.id = mesh::model::EndpointId::parse("ep-before").unwrap();
        }
    }
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.status, 200);
    workload.inbound.set_services(Vec::new());
    // A second client has no open connection.
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.status, 503);
    assert!(
        world
            .metrics
            .render()
            .contains("isthmus_inbound_denied_total{reason=\"not-served\"}")
    );
    world.tasks.shutdown().trigger();
}
