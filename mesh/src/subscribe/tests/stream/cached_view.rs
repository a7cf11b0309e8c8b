//! Starting from the view that is cached on disk.

use super::*;

#[tokio::test]
async fn starts_from_cache_without_registry_and_resumes_later() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("view");
    let mut registry = MockRegistry::new();
    let node = registry.start_node().await;
    let client = ClientRuntime::new();
    let _subscription = spawn_subscription(
        test_config(&[&node], Some(path.clone())),
        registry.proxy_identity(),
        &client,
    );
    let mut stream = registry.accept_watch().await;
    expect_watch_start(&mut stream).await;
    stream.send(build_snapshot(7, 10, &["pay.shop"])).await;
    wait_for_ack(&mut stream, 10).await;
    stream.send(build_delta(11, &["cart.shop"])).await;
    wait_for_ack(&mut stream, 11).await;
    // The second change arrives within the cache write interval, so it is saved at shutdown.
    client.shutdown().await;
    assert_eq!(
        cache::load_cached_view(&path).unwrap().unwrap().view.cursor().revision,
        Revision(11)
    );

    let address = node.address.clone();
    node.kill().await;
    let client = ClientRuntime::new();
    let mut alone = test_config(&[], Some(path.clone()));
    alone.nodes = vec![address].into();
    let subscription = spawn_subscription(alone.clone(), registry.proxy_identity(), &client);
    assert_eq!(list_service_names(&subscription.views()), ["cart.shop", "pay.shop"]);
    assert!(client.ready.pending().is_empty(), "the view from disk is enough");
    assert!(!subscription.is_connected() && subscription.age().is_some());
    client.shutdown().await;

    let node = registry.start_node().await;
    let client = ClientRuntime::new();
    alone.nodes = vec![node.address.clone()].into();
    let _subscription = spawn_subscription(alone.clone(), registry.proxy_identity(), &client);
    let mut stream = registry.accept_watch().await;
    assert_eq!(expect_watch_start(&mut stream).await.held.unwrap().revision, 11);
    client.shutdown().await;
    // A subscriber that watches different resources cannot resume from the cached catalog view.
    let client = ClientRuntime::new();
    alone.interest = WatchInterest::default();
    let _subscription = spawn_subscription(alone, registry.proxy_identity(), &client);
    let mut stream = registry.accept_watch().await;
    assert_eq!(expect_watch_start(&mut stream).await.held, None);
    client.shutdown().await;
}

#[tokio::test]
async fn corrupt_cache_is_replaced_by_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("view");
    std::fs::write(&path, "no view at all, but longer than the header of one").unwrap();
    let mut registry = MockRegistry::new();
    let node = registry.start_node().await;
    let client = ClientRuntime::new();
    let _subscription = spawn_subscription(
        test_config(&[&node], Some(path.clone())),
        registry.proxy_identity(),
        &client,
    );
    let mut stream = registry.accept_watch().await;
    assert_eq!(expect_watch_start(&mut stream).await.held, None);
    stream.send(build_snapshot(7, 10, &["pay.shop"])).await;
    wait_for_condition("rewritten cache file", || {
        cache::load_cached_view(&path)
            .is_ok_and(|cached| cached.is_some_and(|it| it.view.cursor().revision == Revision(10)))
    })
    .await;
    client.shutdown().await;
}

#[tokio::test]
async fn a_view_from_an_older_release_is_used_but_replaced_by_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("view");
    let mut registry = MockRegistry::new();
    let node = registry.start_node().await;
    let client = ClientRuntime::new();
    let _subscription = spawn_subscription(
        test_config(&[&node], Some(path.clone())),
        registry.proxy_identity(),
        &client,
    );
    let mut stream = registry.accept_watch().await;
    expect_watch_start(&mut stream).await;
    let share = pb::TenantShare {
        tenant: "acme".into(),
        namespaces: vec!["shop".into()],
        rate: 5.0,
        ..Default::default()
    };
    let mut update = build_snapshot(7, 10, &["pay.shop"]);
    update.upserts.push(pb::Resource {
        kind: Some(pb::resource::Kind::TenantShare(share)),
    });
    stream.send(update).await;
    wait_for_ack(&mut stream, 10).await;
    client.shutdown().await;

    let client = ClientRuntime::new();
    let subscription = spawn_subscription(
        test_config(&[&node], Some(path.clone())),
        registry.proxy_identity(),
        &client,
    );
    assert!(
        subscription
            .views()
            .load()
            .tenant_of(&"shop".parse().unwrap())
            .is_some()
    );
    let mut stream = registry.accept_watch().await;
    assert_eq!(expect_watch_start(&mut stream).await.held, None);
    stream.send(build_snapshot(7, 11, &["pay.shop"])).await;
    wait_for_ack(&mut stream, 11).await;
    client.shutdown().await;
    assert!(!cache::load_cached_view(&path).unwrap().unwrap().is_partial);
}

#[tokio::test]
async fn sidecar_view_serves_only_its_namespace_and_takes_no_delta_from_an_older_node() {
    let directory = tempfile::tempdir().unwrap();
    let (path, mut registry) = (directory.path().join("view"), MockRegistry::new());
    let interest = |namespace: &str| WatchInterest {
        sidecar_namespace: namespace.parse().ok(),
        ..WatchInterest::on_demand(BTreeSet::new())
    };
    let view = samples::build_test_view(&["pay.shop"]);
    cache::save_cached_view(&path, &view, Some(&interest("shop")), crate::model::Timestamp(1)).unwrap();
    for (namespace, is_ready) in [("shop", true), ("other", false), ("", false)] {
        let config = SubscriptionConfig {
            interest: interest(namespace),
            ..test_config(&[], Some(path.clone()))
        };
        let client = ClientRuntime::new();
        let _subscription = spawn_subscription(config, registry.proxy_identity(), &client);
        assert_eq!(client.ready.pending().is_empty(), is_ready, "{namespace}");
        client.shutdown().await;
    }

    let (node, client) = (registry.start_node().await, ClientRuntime::new());
    let config = SubscriptionConfig {
        interest: interest("shop"),
        ..test_config(&[&node], Some(path))
    };
    let _subscription = spawn_subscription(config, registry.proxy_identity(), &client);
    let _resumed = registry.accept_watch().await;
    for _ in 0..2 {
        let mut stream = registry.accept_watch().await;
        let start = expect_watch_start(&mut stream).await;
        assert_eq!(start.held, None);
        stream
            .send(pb::Update {
                interest: start.interest.unwrap().sequence,
                ..build_snapshot(7, 11, &[])
            })
            .await;
        wait_for_ack(&mut stream, 11).await;
    }
    client.shutdown().await;
}
