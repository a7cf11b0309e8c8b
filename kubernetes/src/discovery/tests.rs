//! Tests of the index and its notifications.

use futures_util::FutureExt;
use serde_json::{Value, json};

use super::{testing::*, *};

fn name_in_shop(name: &str) -> ObjectName {
    ObjectName::new("shop", name)
}

/// A pod's memberships as `SERVICE:READY`.
fn list_memberships(index: &DiscoveryIndex, pod: &str) -> Vec<String> {
    let memberships = index.memberships(index.pod(&name_in_shop(pod)).unwrap());
    let describe = |found: &ServiceMembership| format!("{}:{}", found.service.name, found.conditions.ready);
    memberships.iter().map(describe).collect()
}

fn list_names<'a>(names: impl IntoIterator<Item = &'a ObjectName>) -> Vec<&'a str> {
    names.into_iter().map(|name| &*name.name).collect()
}

fn build_db_pod(number: u8) -> Value {
    let (name, address) = (format!("db-{number}"), format!("10.1.0.{number}"));
    pod_json(&name, "db", &address, json!({"app": "db"}))
}

fn build_db_endpoint(number: u8, ready: bool) -> Value {
    endpoint_json(&format!("db-{number}"), &format!("10.1.0.{number}"), ready)
}

fn build_index_with_pods() -> DiscoveryIndex {
    let mut index = DiscoveryIndex::synced();
    for number in 1..=3 {
        index.put_pod(build_db_pod(number));
    }
    index
}

#[test]
fn slice_change_concerns_only_the_pods_whose_endpoints_differ() {
    let mut index = build_index_with_pods();
    let slice = |numbers: [u8; 2]| slice_json("a", "primary", &numbers.map(|number| build_db_endpoint(number, true)));
    index.put_slice(slice([1, 3]));
    let changes = index.put_slice(slice([3, 2]));
    assert_eq!(list_names(&changes.pods), ["db-1", "db-2"]);
    assert_eq!(list_names(&changes.services), ["primary"]);
    assert!(list_memberships(&index, "db-1").is_empty());
    assert_eq!(list_memberships(&index, "db-2"), ["primary:true"]);
    assert!(index.put_slice(slice([2, 3])).is_empty());
}

#[test]
fn pod_change_concerns_the_services_that_list_or_select_it() {
    let mut index = build_index_with_pods();
    index.put_slice(slice_json("a", "all", &[build_db_endpoint(1, true)]));
    for role in ["primary", "replica"] {
        index.put_service(service_json(role, json!({"selector": {"role": role}})));
    }
    let mut pod = build_db_pod(1);
    pod["metadata"]["resourceVersion"] = "9".into();
    assert!(index.put_pod(pod.clone()).is_empty(), "only its status changed");
    pod["metadata"]["labels"]["role"] = "primary".into();
    let changes = index.put_pod(pod);
    assert_eq!(list_names(&changes.pods), ["db-1"]);
    assert_eq!(list_names(&changes.services), ["all", "primary"]);
    let labels = |name| &index.pod(&name_in_shop(name)).unwrap().labels;
    assert!(labels("db-2").ptr_eq(labels("db-3")));
}

#[test]
fn endpoint_in_two_slices_counts_once_with_its_best_conditions() {
    let mut index = build_index_with_pods();
    index.put_slice(slice_json("a", "db", &[build_db_endpoint(1, false)]));
    index.put_slice(slice_json("b", "db", &[build_db_endpoint(1, true)]));
    let endpoints = index.endpoints(&name_in_shop("db"));
    let ready: Vec<_> = endpoints.iter().map(|found| found.endpoint.conditions.ready).collect();
    assert_eq!(ready, [true]);
    assert_eq!(list_memberships(&index, "db-1"), ["db:true"]);
    index.put_slice(slice_json("a", "db", &[]));
    assert_eq!(list_memberships(&index, "db-1"), ["db:true"]);
}

#[test]
fn dual_stack_pod_is_a_member_by_either_address() {
    let mut index = DiscoveryIndex::synced();
    let mut pod = build_db_pod(1);
    pod["status"]["podIPs"] = json!([{"ip": "10.1.0.1"}, {"ip": "fd00::1"}]);
    index.put_pod(pod);
    let mut ipv6 = endpoint_json("db-1", "fd00::1", true);
    ipv6["hostname"] = "db-1".into();
    index.put_slice(slice_json("both-4", "both", &[build_db_endpoint(1, true)]));
    index.put_slice(slice_json("both-6", "both", std::slice::from_ref(&ipv6)));
    index.put_slice(slice_json("six", "six", &[ipv6]));
    assert_eq!(list_memberships(&index, "db-1"), ["both:true", "six:true"]);
    let six = index.memberships(index.pod(&name_in_shop("db-1")).unwrap()).remove(1);
    assert_eq!((six.hostname.as_deref(), six.ports["http"]), (Some("db-1"), 8080));
}

#[test]
fn endpoint_belongs_to_the_pod_it_names_or_else_to_the_one_at_its_address() {
    let mut index = build_index_with_pods();
    let mut predecessor = build_db_endpoint(1, true);
    predecessor["targetRef"]["uid"] = "earlier".into();
    let previous_owner = endpoint_json("gone", "10.1.0.2", true);
    let by_hand = json!({"addresses": ["10.1.0.3"]});
    index.put_slice(slice_json("a", "db", &[predecessor, previous_owner, by_hand]));
    let mut foreign = slice_json("b", "other", &[build_db_endpoint(1, true)]);
    foreign["metadata"]["namespace"] = "bank".into();
    index.put_slice(foreign);
    assert!(list_memberships(&index, "db-1").is_empty());
    assert!(list_memberships(&index, "db-2").is_empty());
    assert_eq!(list_memberships(&index, "db-3"), ["db:true"]);
}

#[test]
fn address_belongs_to_a_running_pod_on_the_pod_network() {
    let mut index = DiscoveryIndex::synced();
    let owner = |index: &DiscoveryIndex| {
        let pod = index.pod_by_address("10.1.0.1".parse().unwrap());
        pod.map(|pod| pod.name.name.to_string())
    };
    let at_address = |name| pod_json(name, "db", "10.1.0.1", json!({}));
    let (mut on_host, mut finished, mut old) = (at_address("host"), at_address("job"), at_address("old"));
    on_host["spec"]["hostNetwork"] = true.into();
    finished["status"]["phase"] = "Succeeded".into();
    index.put_pod(on_host);
    index.put_pod(finished);
    assert_eq!(owner(&index), None);
    // The last events of the previous owner arrive after the address was reused.
    index.put_pod(at_address("new"));
    old["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    old["metadata"]["resourceVersion"] = "9".into();
    index.put_pod(old.clone());
    assert_eq!(owner(&index).as_deref(), Some("new"));
    index.delete_pod(old);
    assert_eq!(owner(&index).as_deref(), Some("new"));
}

#[tokio::test]
async fn watchers_hear_only_of_their_pod_and_slow_subscribers_of_everything() {
    let discovery = ClusterDiscovery::default();
    let [first, second] = ["db-1", "db-2"].map(|name| discovery.watch_pod(&name_in_shop(name)));
    let mut subscription = discovery.subscribe();
    assert!(subscription.next_changes().await.is_everything);
    assert_eq!(subscription.next_changes().now_or_never(), None);
    discovery.update(|index| index.put_pod(build_db_pod(1)));
    discovery.update(|index| index.put_pod(build_db_pod(3)));
    assert!(first.has_changed().unwrap() && !second.has_changed().unwrap());
    assert_eq!(list_names(&subscription.next_changes().await.pods), ["db-1", "db-3"]);
    for count in 0..=CHANGES_MAX {
        let pod = pod_json("db-1", "db", "10.1.0.1", json!({"count": count.to_string()}));
        discovery.update(|index| index.put_pod(pod));
    }
    assert!(subscription.next_changes().await.is_everything);
}

#[tokio::test]
async fn probe_notices_an_api_server_outage_and_its_end() {
    let server = crate::controller::testing::MockApiServer::start().await;
    let discovery = ClusterDiscovery::default();
    let mut state = discovery.state.subscribe();
    let steps = async {
        server.start_outage().await;
        drop(state.wait_for(|state| state.is_cut_off).await.unwrap());
        server.end_outage();
        drop(state.wait_for(|state| !state.is_cut_off).await.unwrap());
    };
    tokio::select! {
        () = discovery.probe_api_server(server.client()) => {}
        done = tokio::time::timeout(std::time::Duration::from_secs(30), steps) => done.unwrap(),
    }
    assert!(!discovery.is_cut_off());
}

#[test]
fn addresses_of_a_node_are_known_from_its_pods() {
    let (mut index, mut pod) = (
        DiscoveryIndex::synced(),
        pod_json("pay-1", "pay", "10.0.0.1", json!({})),
    );
    pod["status"]["hostIP"] = "192.0.2.1".into();
    pod["status"]["hostIPs"] = json!([{"ip": "192.0.2.1"}, {"ip": "2001:db8::1"}]);
    index.put_pod(pod);
    let found = ["192.0.2.1", "2001:db8::1", "10.0.0.1"].map(|address| index.is_node_address(address.parse().unwrap()));
    assert_eq!(found, [true, true, false]);
}

#[tokio::test]
async fn pod_follows_the_zone_of_its_node() {
    let server = crate::controller::testing::MockApiServer::start().await;
    let (discovery, name, mut pod) = (ClusterDiscovery::default(), name_in_shop("db-1"), build_db_pod(1));
    pod["spec"]["nodeName"] = "one".into();
    discovery.update(|index| index.put_pod(pod));
    let mut changes = discovery.watch_pod(&name);
    let read_labels = || discovery.read(|index| index.labels_with_zone(index.pod(&name).unwrap()));
    let steps = async {
        for zone in ["x", "y"] {
            let metadata = json!({"name": "one", "labels": {"topology.kubernetes.io/zone": zone}});
            server.put("api/v1", "nodes", json!({"metadata": metadata}));
            while read_labels().get(mesh::model::NODE_ZONE_LABEL) != Some(zone) {
                changes.changed().await.unwrap();
            }
        }
    };
    tokio::select! {
        () = discovery.follow_nodes(server.client()) => {}
        done = tokio::time::timeout(std::time::Duration::from_secs(30), steps) => done.unwrap(),
    }
}

#[test]
fn hints_count_only_if_all_ready_endpoints_have_them() {
    let own = json!({"forZones": [{"name": "x"}], "forNodes": [{"name": "one"}]});
    let usual = json!({"nodes": {}, "zones": {}});
    let moved = json!({"nodes": null, "zones": {"10.1.0.2": ["y"]}});
    let build_endpoint = |address: &str, hints: &Value, ready: bool| json!({"addresses": [address], "conditions": {"ready": ready}, "zone": "x", "nodeName": "one", "hints": hints});
    for (hints, ready, expected) in [
        (&own, true, &usual),
        (&Value::Null, false, &usual),
        (&Value::Null, true, &Value::Null),
        (&json!({"forZones": [{"name": "y"}]}), true, &moved),
    ] {
        let mut index = DiscoveryIndex::synced();
        index.put_service(service_json("db", json!({})));
        let endpoints = [
            build_endpoint("10.1.0.1", &own, true),
            build_endpoint("10.1.0.2", hints, ready),
        ];
        index.put_slice(slice_json("db-a", "db", &endpoints));
        let service = index.service(&name_in_shop("db")).unwrap();
        assert_eq!(json!(index.topology_hints(service)), *expected, "{hints} {ready}");
        let labels = index.endpoints(&service.name)[0].endpoint.placement_labels(service);
        assert_eq!(
            Vec::from_iter(labels),
            [("isthmus.dev/node", "one"), ("isthmus.dev/node-zone", "x")]
        );
    }
}
