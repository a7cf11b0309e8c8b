//! Tests of the API's decisions. The differential suite `consul_api` runs it with real clients.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt;
use mesh::{
    consul::{AddressMode, CheckStatus},
    model::{EndpointState, Namespace, Timestamp},
    subscribe::demand::EndpointLoaderConfig,
};
use serde_json::{Value, json};

use super::{
    check::CheckDefinition,
    error::{ApiError, ApiResult},
    filter::RowFilter,
    query::{CatalogQuery, QueryParams},
    registration::Registration,
    server::{ApiAccess, ClientLocation, authorize},
    service_table::UnlistedChecks,
    *,
};
use crate::testing::ProxyTestMesh;

fn shop() -> Namespace {
    Namespace::parse("shop").unwrap()
}

fn parse_registration(key: &str, value: Value) -> ApiResult<(Registration, Vec<CheckDefinition>)> {
    let mut body = json!({"name": "pay", "PORT": 8080});
    body[key] = value;
    Registration::parse(body.to_string().as_bytes(), &shop())
}

#[test]
fn filters_select_rows_or_fail() {
    let row = json!({"Service": {"Tags": ["a"], "Meta": {"k-1": "v"}, "Port": 80}, "Checks": [{"Status": "passing"}]});
    let deep = "(".repeat(10_000);
    for (text, expected) in [
        ("\"a\" in Service.Tags and Service.Port == 80", Some(true)),
        (
            "b in Service.Tags and Service.Port == 1 or Checks.Status==passing",
            Some(true),
        ),
        (
            "not (Service.Meta[\"k-1\"] == `v` or Service.Tags is empty)",
            Some(false),
        ),
        ("Service.Meta.other != v and Service.Tags not contains b", Some(true)),
        ("a not in Service.Tags", Some(false)),
        ("Service.Port == 80 or Service.Typo != 1", None),
        ("Service.Tags matches \"a\"", None),
        ("Service.Port == 80 80", None),
        ("Service.Tags != a", None),
        ("Service.Port != abc", None),
        ("8 not in Service.Port", None),
        ("Service.Port is not empty", None),
        ("=é", None),
        (deep.as_str(), None),
    ] {
        assert_eq!(
            RowFilter::parse(text).and_then(|it| it.matches(&row)).ok(),
            expected,
            "{text}"
        );
    }
}

#[test]
fn unsupported_registrations_name_the_field() {
    for (key, value, named) in [
        ("Check", json!({"Args": ["true"], "Interval": "1s"}), "Args"),
        (
            "Checks",
            json!([{"docker_container_id": "a", "TTL": "1s"}]),
            "docker_container_id",
        ),
        ("Check", json!({"TCP": "localhost:1"}), "Interval"),
        ("Check", json!({"TTL": "soon"}), "TTL"),
        ("Connect", json!({"SidecarService": {}}), "Connect"),
        ("Proxy", json!({"DestinationServiceName": "a"}), "Proxy"),
        ("Namespace", json!("other"), "namespace shop"),
        ("name", json!("a_b"), "Name"),
    ] {
        let error = parse_registration(key, value).unwrap_err().to_string();
        assert!(error.contains(named), "{error}");
    }
}

#[test]
fn ttl_check_survives_registering_again_then_expires_and_deregisters() {
    let check = json!({"ttl": "10s", "DeregisterCriticalServiceAfter": "1s"});
    let (registration, checks) = parse_registration("check", check).unwrap();
    let mut table = ServiceTable::default();
    table.insert(registration.clone(), checks.clone(), UnlistedChecks::Keep, Timestamp(0));
    assert_eq!(
        table.checked_states().into_values().max().unwrap(),
        EndpointState::Unhealthy
    );
    table
        .check_mut("service:pay")
        .unwrap()
        .record(CheckStatus::Passing, "", Timestamp(0));
    table.insert(registration, checks, UnlistedChecks::Keep, Timestamp(1));
    for (now, state, is_expired) in [
        (9_999, EndpointState::Ready, false),
        (10_000, EndpointState::Unhealthy, false),
        (69_999, EndpointState::Unhealthy, false),
        (70_000, EndpointState::Unhealthy, true),
    ] {
        table.advance(Timestamp(now));
        assert_eq!(
            (
                table.checked_states().into_values().max().unwrap(),
                table.find_expired(Timestamp(now)).is_some()
            ),
            (state, is_expired)
        );
    }
}

#[test]
fn registering_again_keeps_checks_and_their_status_unless_they_are_replaced() {
    use UnlistedChecks::{Keep, Remove};
    let mut table = ServiceTable::default();
    for (key, value, unlisted, is_ready) in [
        ("Check", json!({"TTL": "1m", "Status": "passing"}), Keep, true),
        ("Check", json!({"TTL": "2m", "ServiceID": "pay"}), Keep, true),
        ("Check", json!({"TTL": "1m", "CheckID": "disk"}), Keep, false),
        ("Connect", json!({"Native": false}), Keep, false),
        ("Check", json!({"TTL": "2m"}), Remove, true),
    ] {
        let (registration, checks) = parse_registration(key, value).unwrap();
        table.insert(registration, checks, unlisted, Timestamp(0));
        assert_eq!(
            table.checked_states().into_values().max().unwrap() == EndpointState::Ready,
            is_ready,
            "{table:?}"
        );
    }
}

#[test]
fn only_local_programs_may_write() {
    use ClientLocation::{Local, Remote};
    for (location, name, value, expected) in [
        (Local, "host", "[::1]:8500", Some(ApiAccess::ReadWrite)),
        (Local, "host", "localhost.example", None),
        (Local, "origin", "http://localhost:8500", None),
        (Remote, "host", "localhost", None),
        (Remote, "x-consul-token", "secre", None),
        (Remote, "x-consul-token", "secret", Some(ApiAccess::ReadOnly)),
        (Remote, "authorization", "Bearer secret", Some(ApiAccess::ReadOnly)),
    ] {
        let mut headers = http::HeaderMap::new();
        headers.insert("host", http::HeaderValue::from_static("localhost:8500"));
        headers.insert(name, http::HeaderValue::from_static(value));
        assert_eq!(
            authorize(&headers, location, Some("secret")).ok(),
            expected,
            "{name}: {value}"
        );
    }
}

fn build_watcher(world: &mut ProxyTestMesh) -> QueryWatcher {
    let (views, interest, contact) = (world.views.clone(), world.interest.clone(), Arc::clone(&world.contact));
    let deps = ConsulDeps {
        outbound: world.start_client_proxy(ProxyTestMesh::outbound_config()),
        demand: EndpointLoader::new(
            EndpointLoaderConfig::default(),
            Default::default(),
            views,
            interest,
            contact,
            &world.metrics,
        ),
        contact: Arc::clone(&world.contact),
        pods: PodAddresses::new("eu".parse().unwrap(), 1),
        tasks: world.tasks.clone(),
        metrics: world.metrics.clone(),
    };
    let directory = ConsulDirectory {
        region: "eu".parse().unwrap(),
        namespace: shop(),
        addresses: AddressMode::Virtual,
        failover: false,
        dns_forward: Vec::new(),
        pods: deps.pods.clone(),
        loopback: LoopbackListeners::new(&deps, 1),
    };
    QueryWatcher::new(directory, deps.demand, 10, 1, &deps.metrics)
}

#[tokio::test]
async fn blocked_query_returns_only_when_its_result_changes() {
    let mut world = ProxyTestMesh::new();
    let watcher = build_watcher(&mut world);
    let application = world.start_application("a").await;
    let query = CatalogQuery::parse("health/service/pay", &QueryParams::parse("").unwrap(), &shop()).unwrap();
    let fetch = |index: u64| watcher.fetch(&query, index, Duration::from_secs(600));
    let (index, body) = fetch(0).await.unwrap();
    assert_eq!(body, "[]");
    assert_eq!(fetch(u64::MAX).await.unwrap().0, index);

    let (mut blocked, mut following) = (pin!(fetch(index)), pin!(watcher.run()));
    assert!(blocked.as_mut().now_or_never().is_none());
    assert_eq!(fetch(index).await, Err(ApiError::TooManyQueries));
    let mut add_endpoint = |id: &str, service: &str| {
        world.start_workload(id, service, "eu", application.clone());
        world.publish_catalog_view();
        assert!(following.as_mut().now_or_never().is_none());
        blocked.as_mut().now_or_never()
    };
    assert!(add_endpoint("db-1", "db.shop").is_none());
    assert!(add_endpoint("pay-1", "pay.shop").unwrap().unwrap().0 > index);
}

#[tokio::test]
async fn list_follows_its_services_and_failover_policies() {
    let mut world = ProxyTestMesh::new();
    let watcher = build_watcher(&mut world);
    let application = world.start_application("a").await;
    let query = CatalogQuery::parse("catalog/services", &QueryParams::parse("dc=us").unwrap(), &shop()).unwrap();
    let fetch = || watcher.fetch(&query, 0, Duration::ZERO);
    let mut results = vec![fetch().await.unwrap()];
    for id in ["pay-1", "pay-2"] {
        world.start_workload(id, "pay.shop", "us", application.clone());
        world.publish_catalog_view();
        results.push(fetch().await.unwrap());
    }
    assert_eq!(results[1].1, r#"{"pay":[]}"#);
    assert_eq!(results[1], results[2]);
    world.put_object(
        "isthmus.dev/v1",
        "FailoverPolicy",
        "all",
        &json!({"deniedRegions": ["us"]}),
    );
    world.publish_catalog_view();
    assert_eq!(fetch().await.unwrap().1, "{}");
}
