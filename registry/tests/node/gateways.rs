//! Tests of what `why`, `status` and `apply` say about Gateways and the ingresses that serve them.

use mesh::edge::GatewaySelector;
use proto::{
    admin::v1::{self as admin, admin_client::AdminClient},
    registry::v1::{self as pb, agent_message},
};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::world::*;

/// Applies an object in `shop`, and returns its warnings.
async fn apply(operator: &mut AdminClient<Channel>, kind: &str, name: &str, spec: Value) -> String {
    let api = match kind {
        "AuthorizationPolicy" => "security.istio.io/v1",
        _ => "gateway.networking.k8s.io/v1",
    };
    let object =
        json!({"apiVersion": api, "kind": kind, "metadata": {"name": name, "namespace": "shop"}, "spec": spec});
    let request = admin::ApplyRequest {
        objects: vec![object.to_string()],
        ..admin::ApplyRequest::default()
    };
    let outcome = operator.apply(request).await.unwrap().into_inner().outcomes.remove(0);
    assert_eq!(outcome.change, "created", "{outcome:?}");
    outcome.findings.into_iter().map(|finding| finding.text).collect()
}

async fn attach(region: &TestRegistryRegion, account: &str, workload: pb::Workload) -> TestAgent {
    let token = region.create_join_token("shop", account, 1).await;
    let svid = region.svid_for_workload(&token, &workload.id).await.unwrap();
    let channel = region.channel_with_svid(svid).await;
    let mut agent = TestAgent::attach(channel, agent_message::Kind::Attach(workload))
        .await
        .unwrap();
    agent.next().await.unwrap();
    agent
}

/// Asks until the reply or the error contains `expected`, since the node's view follows its catalog.
async fn wait_for_explanation(operator: &mut AdminClient<Channel>, url: &str, expected: &str) -> String {
    let mut text = String::new();
    for _ in 0..300 {
        let request = admin::WhyRequest {
            source: "eu".into(),
            destination: url.into(),
            ..admin::WhyRequest::default()
        };
        text = match operator.why(request).await {
            Ok(reply) => format!("{:?}", reply.into_inner()),
            Err(status) => status.message().to_owned(),
        };
        if text.contains(expected) {
            return text;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    panic!("{url}: no {expected:?} in {text}");
}

async fn fetch_warnings(operator: &mut AdminClient<Channel>) -> String {
    let status = operator.get_status(admin::StatusRequest::default()).await.unwrap();
    status.into_inner().warnings.join("\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn why_status_and_apply_know_gateways_and_their_ingresses() {
    let region = TestRegistryRegion::start("[lease]\nttl = '60s'\n").await;
    let _pay = attach(&region, "pay", build_workload("pay-1")).await;
    let operator = &mut region.connect_as_operator().await;
    let listener = json!({"name": "web", "port": 80, "protocol": "HTTP", "hostname": "shop.example"});
    let gateway = json!({"gatewayClassName": "isthmus", "listeners": [listener]});
    apply(operator, "Gateway", "public", gateway).await;
    for (name, section) in [("stray", "typo"), ("pay", "web")] {
        let rule = json!({"matches": [{"path": {"value": "/pay"}}], "backendRefs": [{"name": name, "port": 80}]});
        let route = json!({"parentRefs": [{"name": "public", "sectionName": section}], "rules": [rule]});
        apply(operator, "HTTPRoute", name, route).await;
    }
    let rule = "Gateway shop/public, listener web: HTTPRoute shop/pay, rule 1";
    let text = wait_for_explanation(operator, "http://shop.example/pay", rule).await;
    let unserved = "no ingress serves Gateway shop/public";
    assert!(text.contains(unserved), "{text}");
    let warnings = fetch_warnings(operator).await;
    assert!(
        warnings.contains(unserved) && warnings.contains("shop/stray"),
        "{warnings}"
    );

    let selector = GatewaySelector::Gateway("shop".parse().unwrap(), "public".into());
    let labels = selector.registration_labels().into_iter();
    let ingress = pb::Workload {
        service_account: "public-isthmus".into(),
        services: Vec::new(),
        labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        ..build_workload("public-1")
    };
    let _ingress = attach(&region, "public-isthmus", ingress).await;
    assert!(!fetch_warnings(operator).await.contains(unserved));
    let rules = json!([{"to": [{"operation": {"paths": ["/pay/admin"]}}]}]);
    let labels = json!({"matchLabels": {mesh::edge::GATEWAY_NAME_LABEL: "public"}});
    let policy = json!({"selector": labels, "action": "DENY", "rules": rules});
    let warnings = apply(operator, "AuthorizationPolicy", "admin", policy).await;
    assert!(!warnings.contains("matches no workload"), "{warnings}");
    let target = json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "pubilc"});
    let rules = json!([{"from": [{"source": {"remoteIpBlocks": ["192.0.2.0/24"]}}]}]);
    let policy = json!({"targetRefs": [target], "rules": rules});
    let warnings = apply(operator, "AuthorizationPolicy", "typo", policy).await;
    assert_eq!(
        warnings,
        "Gateway shop/pubilc is not found; the policy applies once it is"
    );

    for (url, expected) in [
        ("http://shop.example/pay", "sa/public-isthmus"),
        ("http://shop.example/pay/admin", "the response is 403"),
        ("http://shop.example/pay/..%2Fother", "the response is 400"),
        ("http://shop.example/other", "the response is 404"),
        ("https://shop.example/pay", "there are http://shop.example:80"),
    ] {
        wait_for_explanation(operator, url, expected).await;
    }
    region.shutdown().await;
}

fn build_gateway(group: &str, spec: &Value) -> String {
    let metadata = json!({"name": "public", "namespace": "shop"});
    json!({"apiVersion": format!("{group}/v1"), "kind": "Gateway", "metadata": metadata, "spec": spec}).to_string()
}

fn build_own_gateway() -> String {
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    build_gateway(
        "gateway.networking.k8s.io",
        &json!({"gatewayClassName": "isthmus", "listeners": listeners}),
    )
}

fn build_put(objects: &[&str]) -> admin::ApplyRequest {
    admin::ApplyRequest {
        objects: objects.iter().map(|text| (*text).to_owned()).collect(),
        ..admin::ApplyRequest::default()
    }
}

fn build_removal(kind: &str, name: &str, exact_kinds: bool) -> admin::ApplyRequest {
    let name = admin::ObjectName {
        kind: kind.into(),
        namespace: "shop".into(),
        name: name.into(),
    };
    admin::ApplyRequest {
        removed: vec![name],
        exact_kinds,
        ..admin::ApplyRequest::default()
    }
}

/// Sends the requests to a new region, and checks the changes that each reports.
async fn check_changes(steps: Vec<(admin::ApplyRequest, &str)>) {
    let region = TestRegistryRegion::start("").await;
    let mut operator = region.connect_as_operator().await;
    for (request, expected) in steps {
        let outcomes = operator.apply(request.clone()).await.unwrap().into_inner().outcomes;
        let changes: Vec<_> = outcomes.iter().map(|outcome| outcome.change.as_str()).collect();
        assert_eq!(changes.join(" "), expected, "{request:?}");
        let has_error = outcomes
            .iter()
            .flat_map(|outcome| &outcome.findings)
            .any(|finding| finding.refused);
        assert_eq!(has_error, expected.contains("refused"), "{outcomes:?}");
    }
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_objects_for_an_ingress_are_rejected_only_where_one_is_used() {
    let (invalid, own) = (
        build_gateway("networking.istio.io", &json!({"servers": [{}]})),
        build_own_gateway(),
    );
    let namespace = r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "labels": {"a": "b"}}}"#;
    let synced = invalid.replace(
        r#""metadata":{"#,
        r#""metadata":{"labels":{"isthmus.dev/managed-by":"controller"},"#,
    );
    check_changes(vec![
        (build_put(&[&invalid, namespace, namespace]), "skipped created skipped"),
        (build_put(&[namespace]), "unchanged"),
        (build_removal("Namespace", "${NS}", true), "absent"),
        (build_put(&[&synced]), "refused"),
        (build_put(&[&invalid, &own]), "refused created"),
        (build_put(&[&own]), "created"),
        (build_put(&[&invalid]), "refused"),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_knows_one_kind_of_gateway_deletes_istios() {
    let istio = build_gateway("networking.istio.io", &json!({"selector": {"istio": "ingressgateway"}}));
    check_changes(vec![
        (build_put(&[&istio]), "created"),
        (build_removal("Gateway", "public", true), "absent"),
        (build_removal("Gateway", "public", false), "removed"),
        (build_put(&[&istio, &build_own_gateway()]), "created created"),
        (build_removal("Gateway", "public", false), "removed"),
        (build_removal("Gateway", "public", false), "absent"),
        (build_put(&[&istio]), "unchanged"),
    ])
    .await;
}
