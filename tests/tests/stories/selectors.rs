//! As in Kubernetes, a workload's labels can determine its services. They change at runtime, and only for the accounts
//! that the selector allows.

use serde_json::{Value, json};
use tests::{TestFederation, TestSidecarSpec, eventually};

fn build_service_selector(port: u16, accounts: &[&str]) -> Value {
    json!({
        "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector", "metadata": {"name": "shop-front", "namespace": "shop"},
        "spec": {
            "selector": {"app": "pay"}, "accounts": accounts,
            "ports": [{"name": "http", "port": port, "targetPort": "web"}],
        },
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn selectors_change_a_running_workloads_services() {
    let world = TestFederation::start_unpeered(["eu"]).await;
    let region = world.region("eu");
    let (pay, cart) = (
        TestSidecarSpec::new("pay-1").with_selector_labels(),
        TestSidecarSpec::new("cart-1").with_selector_labels(),
    );
    let (pay, cart) = (
        region.start_client_sidecar(pay).await,
        region.start_client_sidecar(cart).await,
    );
    let web = region.start_client_sidecar(TestSidecarSpec::new("web-1")).await;
    let admin = region.connect_admin().await;
    assert!(web.call_service("shop-front.shop").await.is_err(), "nobody serves it");

    assert_eq!(
        admin.apply_objects(&[build_service_selector(80, &["pay"])]).await.0,
        ["created"]
    );
    eventually("pay serves it", async || {
        web.call_service("shop-front.shop").await.map(drop)
    })
    .await;
    assert_eq!(web.call_service("shop-front.shop").await.as_ref(), Ok(&pay.id));
    admin.apply_objects(&[build_service_selector(8080, &["pay"])]).await;
    eventually("on another port", async || {
        web.call_service("shop-front.shop:8080").await.map(drop)
    })
    .await;
    assert_eq!(
        admin.list_endpoints("shop-front.shop").await.len(),
        1,
        "cart has other labels"
    );

    // The workload's labels match the selector, but its service account is not among those that the selector allows.
    admin.apply_objects(&[build_service_selector(8080, &["cart"])]).await;
    eventually("pay is no longer an endpoint", async || {
        let endpoints = admin.list_endpoints("shop-front.shop").await;
        if endpoints.is_empty() {
            Ok(())
        } else {
            Err(format!("{endpoints:?}"))
        }
    })
    .await;
    drop((pay, cart));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_follow_their_endpoint_slices_and_live_labels() {
    let world = TestFederation::start_registry("eu", 1).await;
    let region = world.region("eu");
    let admin = region.connect_admin().await;
    let selectors = ["primary", "replica"].map(|role| {
        let mut selector = build_service_selector(80, &["db"]);
        (selector["metadata"]["name"], selector["spec"]["selector"]) = (json!(role), json!({"role": role}));
        selector
    });
    admin.apply_objects(&selectors).await;
    let pod = |name, role| TestSidecarSpec::new(name).in_pod().with_label("role", role);
    let first = region.start_client_sidecar(pod("db-1", "primary")).await;
    let second = region.start_client_sidecar(pod("db-2", "replica")).await;
    let web = region.start_client_sidecar(TestSidecarSpec::new("web-1")).await;
    let wait_for_response = async |host: &str, expected: Option<&str>| {
        eventually(&format!("only {expected:?} serves {host}"), async || {
            for _ in 0..10 {
                let response = web.call_service(host).await;
                if response.as_deref().ok() != expected {
                    return Err(format!("{response:?}"));
                }
            }
            Ok(())
        })
        .await;
    };
    // Until the registry knows the pods, the configured labels decide.
    wait_for_response("primary.shop", Some(first.id.as_str())).await;

    region.pods.set_role(&first, "db", "replica", true);
    region.pods.set_role(&second, "db", "primary", true);
    wait_for_response("primary.shop", Some(second.id.as_str())).await;
    wait_for_response("replica.shop", Some(first.id.as_str())).await;

    // The application still responds, but an unready pod is not even the last resort.
    region.pods.set_role(&second, "db", "primary", false);
    wait_for_response("primary.shop", None).await;
    region.pods.set_role(&second, "db", "primary", true);
    wait_for_response("primary.shop", Some(second.id.as_str())).await;

    let deny_replicas = json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": {"name": "deny", "namespace": "shop"},
        "spec": {"selector": {"matchLabels": {"role": "replica"}}, "action": "DENY", "rules": [{}]},
    });
    admin.apply_objects(&[deny_replicas]).await;
    wait_for_response("replica.shop", None).await;
    wait_for_response("primary.shop", Some(second.id.as_str())).await;
}
