//! Large input through the admin API, and the lifetime of operators' certificates.

use std::time::Duration;

use mesh::{
    identity::{KeyRequest, Svid, SystemRole},
    limits::{ADMIN_RESPONSE_BYTES_MAX, APPLY_OBJECTS_MAX},
    net::grpc::MESSAGE_BYTES_MAX,
    runtime::{Shutdown, clock},
};
use prost::Message;
use proto::{
    admin::v1::{self as admin, admin_client::AdminClient},
    registry::v1::{self as pb, agent_message, certificates_client::CertificatesClient},
};
use registry::authority::IssuingCa;
use serde_json::{Value, json};
use test_support::TEST_TIMEOUT;
use tonic::{Code, Status, transport::Channel};

use crate::world::*;

fn build_policy(name: &str, source: &Value) -> String {
    let spec = json!({"rules": [{"from": [{"source": source}]}]});
    let metadata = json!({"name": name, "namespace": "shop"});
    json!({"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": metadata, "spec": spec})
        .to_string()
}

fn build_sized_policy(name: &str, bytes: usize) -> String {
    build_policy(name, &json!({"requestPrincipals": ["x".repeat(bytes)]}))
}

fn build_tenant(namespaces: usize) -> String {
    let namespaces: Vec<_> = (0..namespaces).map(|at| format!("n{at:035}")).collect();
    json!({"apiVersion": "isthmus.dev/v1", "kind": "Tenant", "metadata": {"name": "acme"}, "spec": {"namespaces": namespaces}})
        .to_string()
}

/// Applies objects and returns the rejection reasons.
async fn apply_objects(operator: &mut AdminClient<Channel>, objects: Vec<String>) -> Result<Vec<String>, Status> {
    let request = admin::ApplyRequest {
        objects,
        ..admin::ApplyRequest::default()
    };
    let outcomes = operator.apply(request).await?.into_inner().outcomes;
    let findings = outcomes.into_iter().flat_map(|outcome| outcome.findings);
    Ok(findings.filter(|one| one.refused).map(|one| one.text).collect())
}

/// Applies new, valid objects. An unoptimized build on a busy machine can take longer than a proposal waits; the state
/// then tells the outcome.
async fn apply_large_input(region: &TestRegistryRegion, operator: &mut AdminClient<Channel>, objects: Vec<String>) {
    let count = || region.running.replica().state().objects().count();
    let (count_before, began) = (count(), clock::now());
    let status = match apply_objects(operator, objects).await {
        Ok(refused) => return assert_eq!(refused, [""; 0]),
        Err(status) => status,
    };
    let is_slow = cfg!(debug_assertions) && began.elapsed() >= Duration::from_secs(5);
    assert!(is_slow && status.code() == Code::DeadlineExceeded, "{status}");
    let until = clock::now() + TEST_TIMEOUT;
    while count() == count_before {
        assert!(clock::now() < until, "never applied: {status}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_input_is_applied_whole_and_survives_a_restart() {
    let region = TestRegistryRegion::start("").await;
    let mut operator = region.connect_as_operator().await;
    let blocks: Vec<_> = (0..4_500)
        .map(|at| format!("10.{}.{}.128/25", at / 250, at % 250))
        .collect();
    let small = (0..5_000).map(|at| build_policy(&format!("p{at}"), &json!({"namespaces": ["web"]})));
    let objects = small.chain([
        build_policy("blocks", &json!({"ipBlocks": blocks})),
        build_tenant(4_000),
    ]);
    apply_large_input(&region, &mut operator, objects.collect()).await;
    let before = region.running.replica().state();
    assert_eq!((before.objects().count(), before.tenants().count()), (5_001, 1));

    let (_folder, config) = region.shutdown().await;
    let stop = Shutdown::default();
    let running = Box::pin(registry::start(config, None, stop.clone())).await.unwrap();
    let after = running.replica().state();
    assert!(after.objects().eq(before.objects()) && after.tenants().eq(before.tenants()));
    stop.trigger();
    running.wait_until_stopped().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_input_is_rejected_naming_the_limit_and_changes_nothing() {
    let region = TestRegistryRegion::start("").await;
    let mut operator = region.connect_as_operator().await;
    let good = build_sized_policy("good", 1);
    for (large, limit) in [
        (build_sized_policy("large", 1 << 20), "`object-size`"),
        (build_tenant(4_097), "`tenant-namespaces`"),
    ] {
        let refused = apply_objects(&mut operator, vec![good.clone(), large]).await.unwrap();
        assert!(refused.concat().contains(limit), "{refused:?}");
    }
    for (objects, limit) in [
        (vec![good; APPLY_OBJECTS_MAX + 1], "`objects-per-apply`"),
        (vec![build_sized_policy("large", 1_000_000); 9], "`apply-size`"),
    ] {
        let status = apply_objects(&mut operator, objects).await.unwrap_err();
        assert!(status.message().contains(limit), "{status}");
    }
    assert_eq!(region.running.replica().state().objects().count(), 0);
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_are_complete_at_large_sizes() {
    let region = TestRegistryRegion::start("").await;
    let mut operator = region
        .connect_as_operator()
        .await
        .max_decoding_message_size(ADMIN_RESPONSE_BYTES_MAX);
    for part in 0..8 {
        let objects = (0..50).map(|at| build_sized_policy(&format!("p{part}-{at}"), 50_000));
        apply_large_input(&region, &mut operator, objects.collect()).await;
    }
    let list = operator.list_objects(admin::ListObjectsRequest::default()).await;
    let list = list.unwrap().into_inner();
    assert_eq!(list.objects.len(), 400);
    assert!(list.encoded_len() > MESSAGE_BYTES_MAX);

    let svid = region
        .redeem_join_token(&region.create_join_token("shop", "pay", 1).await)
        .await
        .unwrap();
    let first = agent_message::Kind::Attach(build_workload("pay-1"));
    let mut agent = TestAgent::attach(region.channel_with_svid(svid).await, first)
        .await
        .unwrap();
    agent.next().await.unwrap();
    let all = admin::ListEndpointsRequest {
        read: None,
        service: "*".into(),
    };
    let all = operator.list_endpoints(all).await.unwrap().into_inner().endpoints;
    assert_eq!((all.len(), Some(all)), (1, fetch_endpoints(&mut operator).await));
    drop(agent);
    region.shutdown().await;
}

/// Issues a certificate for the operator `alice`, valid for an hour.
fn issue_alice_svid(region: &TestRegistryRegion, role: SystemRole) -> Svid {
    let (state, domain) = (region.running.replica().state(), &region.config.trust_domain);
    let authority = IssuingCa::from_record(state.authority().unwrap(), domain).unwrap();
    let (key, hour) = (KeyRequest::generate().unwrap(), Duration::from_secs(3600));
    let chain = authority.issue_named(key.der(), &role.id(domain), Some("alice"), hour, clock::wall());
    key.complete(chain.unwrap()).unwrap()
}

fn svid_from_reply(key: KeyRequest, reply: &pb::IssueReply) -> Svid {
    key.complete(reply.chain.iter().map(|der| der.to_vec()).collect())
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_does_not_extend_an_operators_certificate() {
    let region = TestRegistryRegion::start("").await;
    for role in [
        SystemRole::OperatorRead,
        SystemRole::OperatorOperate,
        SystemRole::Operator,
    ] {
        let (original, key) = (issue_alice_svid(&region, role), KeyRequest::generate().unwrap());
        let request = pb::IssueRequest {
            csr: key.der().to_vec().into(),
            ..pb::IssueRequest::default()
        };
        let mut client = CertificatesClient::new(region.channel_with_svid(original.clone()).await);
        let reply = client.issue(request).await.unwrap().into_inner();
        assert_eq!(
            svid_from_reply(key, &reply).not_after(),
            original.not_after(),
            "{role:?}"
        );
        assert_eq!(reply.not_after_ms, original.not_after().0);
    }
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrators_cannot_give_themselves_a_longer_certificate() {
    let region = TestRegistryRegion::start("").await;
    let original = issue_alice_svid(&region, SystemRole::Operator);
    let mut as_alice = AdminClient::new(region.channel_with_svid(original.clone()).await);
    let add = async |client: &mut AdminClient<Channel>| {
        let key = KeyRequest::generate().unwrap();
        let request = admin::AddOperatorRequest {
            name: "alice".into(),
            role: "administer".into(),
            csr: key.der().to_vec().into(),
        };
        svid_from_reply(key, &client.add_operator(request).await.unwrap().into_inner()).not_after()
    };
    assert_eq!(add(&mut as_alice).await, original.not_after());
    let from_node = add(&mut region.connect_as_operator().await).await;
    assert!(from_node.since(original.not_after()) > Duration::from_secs(29 * 24 * 3600));

    let (namespace, account) = SystemRole::Operator.id(&region.config.trust_domain).workload().unwrap();
    let token = admin::CreateTokenRequest {
        namespace: namespace.to_string(),
        service_account: account.to_string(),
        ..admin::CreateTokenRequest::default()
    };
    assert_eq!(
        as_alice.create_token(token).await.unwrap_err().code(),
        Code::InvalidArgument
    );
    region.shutdown().await;
}
