//! Tests of the warnings about policies that cannot be parsed or that match no workload.

use proto::{
    admin::v1::{self as admin, admin_client::AdminClient},
    registry::v1::{self as pb, agent_message},
};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::world::*;

fn build_policy(name: &str, app: &str) -> Value {
    json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": {"name": name, "namespace": "shop"},
        "spec": {"selector": {"matchLabels": {"app": app}}, "rules": [{}]},
    })
}

async fn apply_object(operator: &mut AdminClient<Channel>, object: &Value) -> admin::ObjectOutcome {
    let request = admin::ApplyRequest {
        objects: vec![object.to_string()],
        ..admin::ApplyRequest::default()
    };
    operator.apply(request).await.unwrap().into_inner().outcomes.remove(0)
}

/// Polls the node's diagnostic facts until they satisfy `is_expected`.
async fn wait_for_diagnosis(
    operator: &mut AdminClient<Channel>,
    is_expected: fn(&admin::NodeFacts) -> bool,
) -> admin::NodeFacts {
    for _ in 0..100 {
        let facts = operator.diagnose(admin::DiagnoseRequest {}).await.unwrap().into_inner();
        if is_expected(&facts) {
            return facts;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    panic!("the node does not report it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_policies_and_unmatched_selectors_are_reported() {
    let region = TestRegistryRegion::start("[lease]\nttl = '60s'\n").await;
    let svid = region
        .redeem_join_token(&region.create_join_token("shop", "pay", 1).await)
        .await
        .unwrap();
    let mut pay = build_workload("pay-1");
    pay.labels.insert("app".into(), "pay".into());
    let attach = agent_message::Kind::Attach(pay);
    let mut agent = TestAgent::attach(region.channel_with_svid(svid).await, attach)
        .await
        .unwrap();
    agent.next().await.unwrap();
    let mut operator = region.connect_as_operator().await;

    let warnings = apply_object(&mut operator, &build_policy("typo", "pya")).await.findings;
    assert!(warnings[0].text.contains("matches no workload") && !warnings[0].refused);
    let mut rejected = build_policy("rejected", "pay");
    rejected["spec"]["future"] = 1.into();
    let form = mesh::rules::access::unreadable::fail_closed_object(&rejected, &mesh::rules::parse_object(&rejected).1);
    assert_eq!(apply_object(&mut operator, &form.unwrap()).await.change, "created");
    let heartbeat = pb::Heartbeat {
        unreadable: vec![pb::UnreadableObject {
            object: "AuthorizationPolicy shop/newer".into(),
            reason: "spec.future: unknown field".into(),
            fallback: "partial".into(),
            proxies: Vec::new(),
        }],
        ..pb::Heartbeat::default()
    };
    agent
        .send_and_receive(agent_message::Kind::Heartbeat(heartbeat))
        .await
        .unwrap();

    let facts = wait_for_diagnosis(&mut operator, |facts| facts.unreadable.len() == 2).await;
    let [unmatched] = &facts.unmatched_selectors[..] else {
        panic!("{facts:?}")
    };
    assert!(
        unmatched.contains("shop/typo") && unmatched.contains("app=pya"),
        "{unmatched}"
    );
    let status = operator.get_status(admin::StatusRequest::default()).await.unwrap();
    let warnings = status.into_inner().warnings.join("\n");
    for part in [
        "shop/rejected cannot be read (spec.future",
        "shop/newer cannot be read by the proxies of pay-1",
    ] {
        assert!(warnings.contains(part), "{warnings}");
    }
    let empty = agent_message::Kind::Heartbeat(pb::Heartbeat::default());
    agent.send_and_receive(empty).await.unwrap();
    wait_for_diagnosis(&mut operator, |facts| facts.unreadable.len() == 1).await;
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_keeps_its_creation_timestamp_after_an_update() {
    let region = TestRegistryRegion::start("").await;
    let mut operator = region.connect_as_operator().await;
    let mut exported = build_policy("a", "pay");
    exported["metadata"]["creationTimestamp"] = "2025-01-01T00:00:00Z".into();
    assert_eq!(apply_object(&mut operator, &exported).await.change, "created");
    assert_eq!(
        apply_object(&mut operator, &build_policy("a", "pay")).await.change,
        "unchanged"
    );
    assert_eq!(
        apply_object(&mut operator, &build_policy("a", "cart")).await.change,
        "changed"
    );
    let stored = region.running.replica().state().objects().next().unwrap();
    assert_eq!(
        mesh::rules::ParsedObject::parse(stored).creation_order().0.0,
        1_735_689_600_000
    );
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_that_denies_failover_clients_is_reported_until_the_peer_is_the_same_mesh() {
    let eu = TestRegistryRegion::start_named("eu", "[lease]\nttl = '60s'\n").await;
    let us = TestRegistryRegion::start_named("us", "").await;
    let svid = eu
        .redeem_join_token(&eu.create_join_token("shop", "pay", 1).await)
        .await
        .unwrap();
    let attach = agent_message::Kind::Attach(build_workload("pay-1"));
    let mut agent = TestAgent::attach(eu.channel_with_svid(svid).await, attach)
        .await
        .unwrap();
    agent.next().await.unwrap();
    let mut operator = eu.connect_as_operator().await;
    let token = operator
        .create_peer_token(admin::CreatePeerTokenRequest::default())
        .await;
    let token = token.unwrap().into_inner().token;
    us.connect_as_operator()
        .await
        .join_peer(admin::JoinPeerRequest { token })
        .await
        .unwrap();
    let mut policy = build_policy("clients", "pay");
    policy["spec"] = json!({"rules": [{"from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}]}]});
    assert_eq!(apply_object(&mut operator, &policy).await.findings, []);

    let export = admin::Export {
        service: "pay.shop".into(),
        to_all: true,
        ..admin::Export::default()
    };
    operator.put_export(export.clone()).await.unwrap();
    let facts = wait_for_diagnosis(&mut operator, |facts| !facts.failover_denials.is_empty()).await;
    assert!(facts.failover_denials[0].starts_with("AuthorizationPolicy shop/clients denies the clients of us"));
    let warnings = operator.put_export(export).await.unwrap().into_inner().warnings;
    assert_eq!(warnings, facts.failover_denials);
    let findings = apply_object(&mut operator, &policy).await.findings;
    assert!(findings[0].text.contains("isthmus peer same-mesh us") && !findings[0].refused);

    let mut deny = policy.clone();
    deny["spec"]["action"] = "DENY".into();
    let findings = apply_object(&mut operator, &deny).await.findings;
    assert!(findings[0].text.starts_with("does not stop the clients of us") && !findings[0].refused);
    let facts = wait_for_diagnosis(&mut operator, |facts| !facts.deny_bypasses.is_empty()).await;
    assert!(facts.deny_bypasses[0].starts_with("AuthorizationPolicy shop/clients does not stop"));
    assert!(!facts.peers[0].same_mesh);

    let peers = vec!["us".parse().unwrap()];
    let same_mesh = mesh::rules::access::SameMeshSpec { peers }.to_object("peer-us");
    assert_eq!(apply_object(&mut operator, &same_mesh).await.change, "created");
    assert_eq!(apply_object(&mut operator, &policy).await.findings, []);
    wait_for_diagnosis(&mut operator, |facts| facts.failover_denials.is_empty()).await;
    wait_for_diagnosis(&mut operator, |facts| {
        facts.peers[0].same_mesh && facts.deny_bypasses.is_empty()
    })
    .await;
    drop(agent);
    eu.shutdown().await;
    us.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnosis_names_failover_policy_fields_that_are_wrong() {
    let eu = TestRegistryRegion::start_named("eu", "[lease]\nttl = '60s'\n").await;
    let mut operator = eu.connect_as_operator().await;
    let policy = json!({
        "apiVersion": "isthmus.dev/v1", "kind": "FailoverPolicy", "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"allowedRegions": ["ue"]},
    });
    assert_eq!(apply_object(&mut operator, &policy).await.change, "created");
    let facts = wait_for_diagnosis(&mut operator, |facts| !facts.unknown_regions.is_empty()).await;
    let field = "FailoverPolicy shop/pay: spec.allowedRegions";
    assert!(facts.unknown_regions[0].starts_with(&format!("{field}: ue is not this region or a peer")));

    let token = eu.create_join_token("shop", "pay", 1).await;
    let svid = eu.redeem_join_token(&token).await.unwrap();
    let attach = agent_message::Kind::Attach(build_workload("pay-1"));
    let mut agent = TestAgent::attach(eu.channel_with_svid(svid).await, attach)
        .await
        .unwrap();
    agent.next().await.unwrap();
    let facts = wait_for_diagnosis(&mut operator, |facts| !facts.excluded_services.is_empty()).await;
    assert!(facts.excluded_services[0].starts_with(&format!("{field}: excludes eu, so no region")));
    drop(agent);
    eu.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unexport_of_an_existing_service_suggests_no_other() {
    let eu = TestRegistryRegion::start("").await;
    let token = eu.create_join_token("shop", "pay", 1).await;
    let channel = eu.channel_with_svid(eu.redeem_join_token(&token).await.unwrap()).await;
    let attach = agent_message::Kind::Attach(build_workload("pay-1"));
    let mut agent = TestAgent::attach(channel, attach).await.unwrap();
    agent.next().await.unwrap();
    let mut operator = eu.connect_as_operator().await;
    let export = admin::SetExportRequest {
        export: Some(admin::Export {
            service: "day.shop".into(),
            to_all: true,
            ..admin::Export::default()
        }),
        force: true,
        ..admin::SetExportRequest::default()
    };
    operator.set_export(export).await.unwrap();
    for (service, is_typo) in [("pay.shop", false), ("dai.shop", true)] {
        let request = admin::RemoveExportRequest {
            service: service.into(),
            ..admin::RemoveExportRequest::default()
        };
        let error = operator.remove_export(request).await.unwrap_err();
        assert_eq!(error.message().contains("did you mean"), is_typo, "{error}");
    }
    eu.shutdown().await;
}
