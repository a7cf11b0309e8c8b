//! A WorkloadEntry makes an application without a proxy an endpoint of a service.

use std::fs;

use proto::{
    admin::v1::{DeclaredEndpoint, ListDirectServicesRequest, SetDirectEndpointsRequest},
    registry::v1::{DirectTarget, EndpointState, Port},
};
use serde_json::json;
use test_support::require;
use tests::{SharedProxySpec, TestFederation, TestOperator, TestSidecarSpec, eventually, run_isthmus};

use super::capture::{run_in_netns, run_ip_command};

/// An entry cannot have a loopback address, so the test has a network of its own.
const ADDRESS: &str = "192.0.2.1";

fn render_entry_yaml(port: u16) -> String {
    format!(
        "apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {{name: db, namespace: shop}}
spec: {{address: {ADDRESS}, labels: {{app: legacy}}}}
---
apiVersion: isthmus.dev/v1
kind: ServiceSelector
metadata: {{name: db, namespace: shop}}
spec:
  selector: {{app: legacy}}
  accounts: []
  ports: [{{name: http, port: 80, targetPort: {port}, protocol: http}}]
"
    )
}

/// Makes a controller's calls: declares the endpoints of `db.shop`, then lists whether it has others.
async fn publish_slice(admin: &TestOperator, addresses: &[&str]) -> Vec<bool> {
    let declare = |address: &&str| DeclaredEndpoint {
        address: (*address).to_owned(),
        target: Some(DirectTarget {
            ports: [(80, 8080)].into(),
            ..DirectTarget::default()
        }),
        state: EndpointState::Ready.into(),
        ..DeclaredEndpoint::default()
    };
    let (service, cluster) = ("db.shop".to_owned(), "eu".to_owned());
    let list = ListDirectServicesRequest {
        cluster: cluster.clone(),
    };
    let (name, protocol) = ("http".to_owned(), "http".to_owned());
    let set = SetDirectEndpointsRequest {
        service,
        cluster,
        ports: vec![Port {
            name,
            number: 80,
            protocol,
        }],
        headless: false,
        endpoints: addresses.iter().map(declare).collect(),
    };
    let stored = admin.call_rpc(async |mut api| api.set_direct_endpoints(set).await);
    stored.await.unwrap();
    let listed = admin.call_rpc(async |mut api| api.list_direct_services(list).await);
    let listed = listed.await.unwrap();
    assert!(listed.is_writable);
    listed.services.iter().map(|row| row.has_other_endpoints).collect()
}

#[test]
fn workload_entry_is_called_in_plain_text_unless_strict() {
    require!(NetworkNamespace, Tool("ip"));
    run_in_netns(
        "workload_entries::workload_entry_is_called_in_plain_text_unless_strict",
        check_workload_entry,
    );
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn check_workload_entry() {
    run_ip_command("link set lo up");
    run_ip_command(&format!("address add {ADDRESS}/32 dev lo"));
    let world = TestFederation::start_registry("eu", 1).await;
    let region = world.region("eu");
    let run = |arguments: &[&str]| {
        let connection = region.cli_flags(0);
        let output = run_isthmus(arguments.iter().copied().chain(connection.iter().map(String::as_str)));
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let application = region.start_bare_application("db", ADDRESS.parse().unwrap()).await;
    let file = world.dir().join("db.yaml").display().to_string();
    fs::write(&file, render_entry_yaml(application.http.port())).unwrap();
    run(&["apply", "-f", &file]);

    let admin = region.connect_admin().await;
    let is_listed = async || admin.list_endpoints("db.shop").await.len() == 1;
    eventually("the entry is an endpoint before any proxy runs", is_listed).await;
    let shown = run(&["endpoints", "db.shop"]);
    assert!(shown.contains("no proxy, plain text"), "{shown}");
    assert_eq!(publish_slice(&admin, &["192.0.2.9"]).await, [true]);
    assert_eq!(admin.list_endpoints("db.shop").await.len(), 2);
    assert!(publish_slice(&admin, &[]).await.is_empty());
    let stored = admin.list_endpoints("db.shop").await;
    assert_eq!(stored.len(), 1, "the controller removes only its own endpoints");

    let node = region.first_node();
    node.part.kill().await;
    node.part.start().await;
    let admin = region.connect_admin().await;
    assert_eq!(admin.list_endpoints("db.shop").await, stored);
    let web = region.start_client_sidecar(TestSidecarSpec::new("web")).await;
    web.wait_until_served_by("db.shop", "the entry", |name| name == "db")
        .await;

    let strict = json!({
        "apiVersion": "security.istio.io/v1", "kind": "PeerAuthentication",
        "metadata": {"name": "default", "namespace": "shop"}, "spec": {"mtls": {"mode": "STRICT"}},
    });
    admin.apply_objects(&[strict]).await;
    let is_refused = async || {
        web.call_service("db.shop")
            .await
            .is_err_and(|error| error.starts_with("503"))
    };
    eventually("STRICT excludes the entry", is_refused).await;
    let requests = application.request_count();
    assert!(is_refused().await);
    assert_eq!(application.request_count(), requests);

    run(&["delete", "-f", &file]);
    let is_removed = async || admin.list_services().await.is_ok_and(|services| services.is_empty());
    eventually("the service goes with its entry", is_removed).await;
}

#[test]
fn exported_workload_entry_is_reachable_from_another_region_under_its_policies() {
    require!(NetworkNamespace, Tool("ip"));
    run_in_netns(
        "workload_entries::exported_workload_entry_is_reachable_from_another_region_under_its_policies",
        check_exported_entry,
    );
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn check_exported_entry() {
    run_ip_command("link set lo up");
    run_ip_command(&format!("address add {ADDRESS}/32 dev lo"));
    let world = TestFederation::start_peered(["eu", "us"]).await;
    let (eu, us) = (world.region("eu"), world.region("us"));
    let application = us.start_bare_application("db", ADDRESS.parse().unwrap()).await;
    let object = |api: &str, kind: &str, spec| json!({"apiVersion": api, "kind": kind, "metadata": {"name": "db", "namespace": "shop"}, "spec": spec});
    let labels = json!({"app": "legacy"});
    let ports = json!([{"name": "http", "port": 80, "targetPort": application.http.port()}]);
    let entry = json!({"address": ADDRESS, "labels": labels});
    let selector = json!({"selector": labels, "accounts": [], "ports": ports});
    let admin = us.connect_admin().await;
    let objects = [
        object("networking.istio.io/v1", "WorkloadEntry", entry),
        object("isthmus.dev/v1", "ServiceSelector", selector),
    ];
    admin.apply_objects(&objects).await;
    let is_alone = async || admin.list_endpoints("db.shop").await.len() == 1;
    eventually("the entry is an endpoint", is_alone).await;
    admin.export_service("db.shop", &[]).await;
    let shared = us.start_shared_proxy(SharedProxySpec {
        caller: "nobody",
        calls: "nothing.shop:80".to_owned(),
        serves: None,
    });
    let (_shared, web) = tokio::join!(shared, eu.start_client_sidecar(TestSidecarSpec::new("web")));
    web.wait_until_served_by("db.shop", "the entry", |name| name == "db")
        .await;

    let deny = json!({"selector": {"matchLabels": labels}, "action": "DENY", "rules": [{}]});
    let deny = object("security.istio.io/v1", "AuthorizationPolicy", deny);
    admin.apply_objects(&[deny]).await;
    let is_denied = async || {
        let called = web.call_service("db.shop").await;
        called.is_err_and(|error| error.starts_with("403"))
    };
    eventually("the shared proxy enforces the policy", is_denied).await;

    let strict = json!({"mtls": {"mode": "STRICT"}});
    let strict = object("security.istio.io/v1", "PeerAuthentication", strict);
    admin.apply_objects(&[strict]).await;
    let is_withdrawn = async || admin.list_endpoints("db.shop").await.len() == 1;
    eventually("STRICT withdraws the shared proxy's endpoint", is_withdrawn).await;
}
