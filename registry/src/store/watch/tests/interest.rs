//! Tests of the `Names` scope: all service names, but endpoints only for selected services.

use super::*;

fn build_names_scope(services: &[&str]) -> WatchScope {
    WatchScope::Names(services.iter().map(|service| parse_id(service)).collect())
}

fn list_update_keys(update: &CatalogUpdate) -> Vec<String> {
    let mut keys: Vec<_> = update
        .upserts
        .iter()
        .map(|resource| resource.key().to_string())
        .collect();
    keys.sort();
    keys
}

#[tokio::test(start_paused = true)]
async fn every_interest_change_gets_an_update_with_added_endpoints() {
    let mut fixture = build_populated_fixture();
    let mut subscriber = WatchSubscriber::new(&fixture.hub, build_names_scope(&[]), None);
    assert!(subscriber.next().await.unwrap().full);
    subscriber.set_scope(build_names_scope(&["far.shop"]));
    let update = subscriber.next().await.unwrap();
    assert_eq!(
        list_update_keys(&update),
        ["endpoint/far.shop/ep-far"],
        "no more than that"
    );
    assert!(!update.full && update.removed.is_empty());
    // An update is sent even with no endpoints or no change, so the subscriber knows it has everything.
    for same in [
        build_names_scope(&["far.shop", "nobody.shop"]),
        build_names_scope(&["far.shop", "nobody.shop"]),
    ] {
        subscriber.set_scope(same);
        let soon = tokio::time::timeout(Duration::from_millis(1), subscriber.next()).await;
        let update = soon.expect("at once").unwrap();
        assert!(!update.full && update.upserts.is_empty() && update.removed.is_empty());
    }
    // If the added service also changed, each key is sent once, in its latest state.
    let epoch = fixture.attach("w5", &["pay.shop"]);
    fixture.detach("w5", epoch);
    fixture.attach("w6", &["pay.shop"]);
    subscriber.set_scope(build_names_scope(&["pay.shop"]));
    let update = subscriber.next().await.unwrap();
    let endpoints: Vec<_> = list_update_keys(&update)
        .into_iter()
        .filter(|key| key.starts_with("endpoint/"))
        .collect();
    let expected = ["w1", "w2", "w6"].map(|name| format!("endpoint/pay.shop/ep-{name}-pay-shop"));
    assert_eq!(endpoints, expected);
    assert!(
        update
            .removed
            .iter()
            .all(|key| !key.to_string().starts_with("endpoint/"))
    );
}

#[tokio::test(start_paused = true)]
async fn only_watched_endpoint_changes_are_sent() {
    let mut fixture = build_populated_fixture();
    for n in 0..200 {
        fixture.attach(&format!("many-{n}"), &["pay.shop"]);
    }
    let mut subscriber = WatchSubscriber::new(&fixture.hub, build_names_scope(&["pay.shop"]), None);
    assert!(subscriber.next().await.unwrap().full);
    let told = fixture.world.apply(vec![CatalogCommand::SetWorkloadState {
        workload: parse_id("many-7"),
        epoch: fixture.world.state.workload(&parse_id("many-7")).unwrap().epoch,
        state: mesh::model::EndpointState::Draining,
    }]);
    fixture.publish(told.changes, false);
    let update = subscriber.next().await.unwrap();
    assert_eq!(list_update_keys(&update), ["endpoint/pay.shop/ep-many-7-pay-shop"]);
    let bytes: usize = split_into_chunks(update)
        .map(|chunk| prost::Message::encoded_len(&chunk))
        .sum();
    assert!(bytes < 400, "{bytes} bytes");
    // For an unwatched service, only the name is sent.
    fixture.attach("w8", &["unwanted.shop"]);
    let update = subscriber.next().await.unwrap();
    assert!(list_update_keys(&update).contains(&"service/unwanted.shop".to_owned()));
    assert!(!list_update_keys(&update).iter().any(|key| key.starts_with("endpoint/")));
}

#[tokio::test(start_paused = true)]
async fn removed_service_is_removed_from_names_scope() {
    let mut fixture = build_populated_fixture();
    let epoch = fixture.attach("w5", &["brief.shop"]);
    let mut subscriber = WatchSubscriber::new(&fixture.hub, build_names_scope(&[]), None);
    let mut holder = SubscriberCache::default();
    holder.apply(subscriber.next().await.unwrap());
    assert!(holder.keys().contains(&"service/brief.shop"));
    fixture.detach("w5", epoch);
    holder.apply(subscriber.next().await.unwrap());
    assert_eq!(
        holder.0,
        visible_resources(&build_names_scope(&[]), &fixture.hub.latest_version())
    );
    // The catalog decides whether a service outlives its last endpoint; the subscriber must match it.
    let known = fixture
        .world
        .state
        .resource(&ResourceKey::Service(parse_id("brief.shop")))
        .is_some();
    assert_eq!(holder.keys().contains(&"service/brief.shop"), known);
}

#[tokio::test(start_paused = true)]
async fn resume_with_new_interest_gets_delta_and_added_endpoints() {
    let mut fixture = build_populated_fixture();
    let held = fixture.hub.latest_version().cursor();
    let mut holder = SubscriberCache(visible_resources(
        &build_names_scope(&["pay.shop"]),
        &fixture.hub.latest_version(),
    ));
    fixture.attach("w5", &["pay.shop"]);
    let both = build_names_scope(&["pay.shop", "far.shop"]);
    let mut subscriber =
        WatchSubscriber::resumed(&fixture.hub, both.clone(), Some(held), build_names_scope(&["pay.shop"]));
    let update = subscriber.next().await.unwrap();
    assert!(!update.full);
    assert!(list_update_keys(&update).contains(&"endpoint/far.shop/ep-far".to_owned()));
    holder.apply(update);
    assert_eq!(holder.0, visible_resources(&both, &fixture.hub.latest_version()));
    // A subscriber that watched everything needs no additions, and drops unwatched endpoints itself.
    let mut subscriber = WatchSubscriber::new(&fixture.hub, both, Some(held));
    assert!(!subscriber.next().await.unwrap().full);
    // Resuming from a different kind of scope requires a snapshot.
    let cluster = WatchScope::ExportedByCluster(parse_id("eu-1"));
    let mut subscriber = WatchSubscriber::resumed(&fixture.hub, build_names_scope(&[]), Some(held), cluster);
    assert!(subscriber.next().await.unwrap().full);
}
