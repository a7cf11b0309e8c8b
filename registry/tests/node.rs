//! End-to-end tests of a registry node with real sockets and disk, used by an agent and an operator.

#![expect(clippy::unwrap_used, clippy::panic, reason = "tests panic on unexpected results")]

#[path = "node/agents.rs"]
mod agents;
#[path = "node/full.rs"]
mod full;
#[path = "node/gateways.rs"]
mod gateways;
#[path = "node/limits.rs"]
mod limits;
#[path = "node/operated.rs"]
mod operated;
#[path = "node/pods.rs"]
mod pods;
#[path = "node/policies.rs"]
mod policies;
#[path = "node/teams.rs"]
mod teams;
#[path = "node/world.rs"]
mod world;

use mesh::{
    identity::{JoinToken, TokenKind},
    model::RegionId,
    runtime::Shutdown,
};
use proto::{
    admin::v1::{self as admin, admin_client::AdminClient},
    registry::v1::{self as pb, agent_message, agent_reply},
};
use registry::{
    NodeJoinCredential,
    raft::storage::{DatabaseTable, SledEngine, StorageEngine, WriteBatch},
};
use tonic::Code;
use world::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workload_gets_certificate_registers_and_detaches() {
    let region = TestRegistryRegion::start("").await;
    let token = region.create_join_token("shop", "pay", 1).await;
    let svid = region.redeem_join_token(&token).await.unwrap();
    assert_eq!(svid.id().as_str(), "spiffe://eu/ns/shop/sa/pay");
    let again = region.redeem_join_token(&token).await.expect_err("one use");
    assert_eq!(again.code(), Code::Unauthenticated, "{again}");

    let channel = region.channel_with_svid(svid).await;
    let mut agent = TestAgent::attach(channel.clone(), agent_message::Kind::Attach(build_workload("pay-1")))
        .await
        .unwrap();
    let agent_reply::Kind::Attached(attached) = agent.next().await.unwrap() else {
        panic!("not attached")
    };
    assert_eq!((attached.endpoint_ids.len(), attached.lease_ttl_ms), (1, 10_000));

    let mut operator = region.connect_as_operator().await;
    let listed = fetch_endpoints(&mut operator).await.unwrap();
    assert_eq!(listed[0].id, attached.endpoint_ids[0]);
    let services = operator
        .list_services(admin::ListServicesRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert!(services.position.unwrap().linearizable);
    assert_eq!((services.services[0].endpoints, services.services[0].ready), (1, 1));

    let draining = pb::StateChange {
        state: pb::EndpointState::Draining.into(),
    };
    agent
        .send_and_receive(agent_message::Kind::State(draining))
        .await
        .unwrap();
    assert_eq!(
        fetch_endpoints(&mut operator).await.unwrap()[0].state(),
        pb::EndpointState::Draining
    );
    agent
        .send_and_receive(agent_message::Kind::Heartbeat(pb::Heartbeat::default()))
        .await
        .unwrap();

    // Reattaching on a new stream keeps the endpoint and aborts the old stream.
    let mut newer = TestAgent::attach(channel, agent_message::Kind::Attach(build_workload("pay-1")))
        .await
        .unwrap();
    let agent_reply::Kind::Attached(kept) = newer.next().await.unwrap() else {
        panic!("not attached")
    };
    assert_eq!(kept.endpoint_ids, attached.endpoint_ids);
    let stale = agent
        .send_and_receive(agent_message::Kind::Heartbeat(pb::Heartbeat::default()))
        .await
        .expect_err("the lease moved to the new stream");
    assert_eq!(stale.code(), Code::Aborted);

    newer
        .send_and_receive(agent_message::Kind::Detach(pb::Detach {}))
        .await
        .unwrap();
    assert!(fetch_endpoints(&mut operator).await.unwrap().is_empty(), "gone at once");
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_expires_without_heartbeats_and_state_survives_restart() {
    let region = TestRegistryRegion::start("[lease]\nttl = '1s'\ngrace = '0s'\n").await;
    let svid = region
        .redeem_join_token(&region.create_join_token("shop", "pay", 1).await)
        .await
        .unwrap();
    let mut agent = TestAgent::attach(
        region.channel_with_svid(svid).await,
        agent_message::Kind::Attach(build_workload("pay-1")),
    )
    .await
    .unwrap();
    agent.next().await.unwrap();
    let mut operator = region.connect_as_operator().await;
    assert_eq!(fetch_endpoints(&mut operator).await.unwrap().len(), 1);
    // Without heartbeats, the stream is closed and the endpoint removed.
    assert_eq!(agent.next().await.expect_err("silent").code(), Code::DeadlineExceeded);
    eventually("the endpoint is gone", async || {
        fetch_endpoints(&mut operator).await?.is_empty().then_some(())
    })
    .await;

    let tenant = pb::Tenant {
        id: "acme".into(),
        namespaces: vec!["shop".into()],
        ..pb::Tenant::default()
    };
    operator
        .put_tenant(admin::PutTenantRequest { tenant: Some(tenant) })
        .await
        .unwrap();
    let (dir, config) = region.shutdown().await;
    let stop = Shutdown::default();
    let running = Box::pin(registry::start(config.clone(), None, stop.clone()))
        .await
        .unwrap();
    running.ready.wait().await;
    assert_eq!(running.replica().state().tenants().count(), 1);
    stop.trigger();
    running.wait_until_stopped().await.unwrap();
    drop(dir);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_api_rejects_non_operators() {
    let region = TestRegistryRegion::start("").await;
    let workload = region
        .redeem_join_token(&region.create_join_token("shop", "pay", 1).await)
        .await
        .unwrap();
    let gateway = region
        .redeem_join_token(&region.create_join_token("isthmus-system", "gateway", 1).await)
        .await
        .unwrap();
    let bootstrap = JoinToken::decode(&region.create_join_token("shop", "pay", 1).await, TokenKind::Workload).unwrap();
    for (channel, code) in [
        (region.channel_with_svid(workload).await, Code::PermissionDenied),
        (region.channel_with_svid(gateway).await, Code::PermissionDenied),
        (
            region.channel(bootstrap.bootstrap_trust().unwrap()).await,
            Code::Unauthenticated,
        ),
    ] {
        let mut client = AdminClient::new(channel);
        macro_rules! refused {
            ($($method:ident($message:expr)),* $(,)?) => {$(
                let status = client.$method($message).await.map(drop).expect_err(stringify!($method));
                assert_eq!(status.code(), code, "{}: {status}", stringify!($method));
            )*};
        }
        refused!(
            get_status(admin::StatusRequest::default()),
            list_services(admin::ListServicesRequest::default()),
            put_tenant(admin::PutTenantRequest::default()),
            remove_tenant(admin::RemoveTenantRequest::default()),
            put_export(admin::Export::default()),
            remove_export(admin::RemoveExportRequest::default()),
            put_import_policy(admin::ImportPolicy::default()),
            create_token(admin::CreateTokenRequest::default()),
            create_peer_token(admin::CreatePeerTokenRequest::default()),
            create_node_token(admin::CreateNodeTokenRequest::default()),
            join_peer(admin::JoinPeerRequest::default()),
            remove_peer(admin::RemovePeerRequest::default()),
            repair_peer(admin::RepairPeerRequest::default()),
            rotate_authority(admin::RotateAuthorityRequest {}),
            get_authority(admin::ReadOptions::default()),
            remove_node(admin::RemoveNodeRequest::default()),
            start_drill(admin::StartDrillRequest::default()),
            renew_drill(admin::RenewDrillRequest::default()),
            end_drill(admin::EndDrillRequest::default()),
            release_unverified(admin::ReleaseUnverifiedRequest {}),
            save_snapshot(admin::SaveSnapshotRequest::default()),
            list_accounts(admin::ReadOptions::default()),
            set_account(admin::SetAccountRequest::default()),
            remove_account(admin::RemoveAccountRequest::default()),
            add_operator(admin::AddOperatorRequest::default()),
        );
    }
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_serves_health_metrics_and_read_api() {
    let region = TestRegistryRegion::start("").await;
    assert_eq!(region.http_get("/healthz").await, (200, "ok\n".into()));
    assert_eq!(region.http_get("/readyz").await, (200, "ready\n".into()));
    let (code, metrics) = region.http_get("/metrics").await;
    assert!(code == 200 && metrics.contains("isthmus_raft_is_leader 1"), "{metrics}");
    let (_, status) = region.http_get("/v1/status").await;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!(status["position"]["region"], "eu");
    assert_eq!(status["nodes"][0]["leader"], true);
    for path in [
        "/v1/services",
        "/v1/health",
        "/v1/tenants",
        "/v1/exports",
        "/v1/peers",
        "/v1/drills?local=true",
        "/v1/drill-runs",
    ] {
        let (code, body) = region.http_get(path).await;
        assert_eq!(code, 200, "{path}: {body}");
    }
    let (code, body) = region.http_get("/v1/services/no.where/endpoints").await;
    assert!(code == 404 && body.contains("no.where"), "{body}");
    let (code, body) = region.http_get("/v1/resolve?name=no.where").await;
    assert!(code == 200 && body.contains("NXDOMAIN"), "{body}");
    assert_eq!(region.http_get("/v1/why?source=eu&destination=no.where").await.0, 404);
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_join_by_token_and_a_foreign_token_is_refused() {
    let region = TestRegistryRegion::start("").await;
    let mut operator = region.connect_as_operator().await;
    let dir = tempfile::tempdir().unwrap();
    let stop = Shutdown::default();
    let mut others = Vec::new();
    for name in ["two", "three"] {
        let token = operator
            .create_node_token(admin::CreateNodeTokenRequest { ttl_seconds: 60 })
            .await
            .unwrap();
        let config = build_config(&dir.path().join(name), "");
        let join = Some(NodeJoinCredential::Token(token.into_inner().token));
        others.push(Box::pin(registry::start(config, join, stop.clone())).await.unwrap());
    }
    let status = eventually("three voters", async || {
        let status = operator
            .get_status(admin::StatusRequest::default())
            .await
            .ok()?
            .into_inner();
        (status.nodes.iter().filter(|node| node.voter).count() == 3).then_some(status)
    })
    .await;
    let ids: Vec<_> = status.nodes.iter().map(|node| node.id).collect();
    assert_eq!(ids, [1, 2, 3]);
    for other in &others {
        tokio::time::timeout(test_support::TEST_TIMEOUT, other.ready.wait())
            .await
            .unwrap();
        assert_eq!(other.replica().state().region().map(RegionId::as_str), Some("eu"));
    }
    let workload = region.create_join_token("shop", "pay", 1).await;
    let refused = Box::pin(registry::start(
        build_config(&dir.path().join("four"), ""),
        Some(NodeJoinCredential::Token(workload)),
        stop.clone(),
    ))
    .await;
    assert!(
        matches!(refused.err(), Some(registry::RegistryNodeError::Token(_))),
        "a workload token cannot add a node"
    );
    stop.trigger();
    for other in others {
        other.wait_until_stopped().await.unwrap();
    }
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exported_service_reaches_peered_region() {
    let (eu, us) = (
        TestRegistryRegion::start_named("eu", "").await,
        TestRegistryRegion::start_named("us", "").await,
    );
    let svid = eu
        .redeem_join_token(&eu.create_join_token("shop", "pay", 1).await)
        .await
        .unwrap();
    let mut agent = TestAgent::attach(
        eu.channel_with_svid(svid).await,
        agent_message::Kind::Attach(build_workload("pay-1")),
    )
    .await
    .unwrap();
    agent.next().await.unwrap();
    let (mut here, mut there) = (eu.connect_as_operator().await, us.connect_as_operator().await);
    let token = here
        .create_peer_token(admin::CreatePeerTokenRequest::default())
        .await
        .unwrap()
        .into_inner()
        .token;
    let peer = there
        .join_peer(admin::JoinPeerRequest { token })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(peer.region, "eu");
    eventually("both see the other connected", async || {
        let ours = here
            .list_peers(admin::ReadOptions::default())
            .await
            .ok()?
            .into_inner()
            .peers;
        let theirs = there
            .list_peers(admin::ReadOptions::default())
            .await
            .ok()?
            .into_inner()
            .peers;
        (ours.first()?.connected && theirs.first()?.connected).then_some(())
    })
    .await;
    assert!(fetch_endpoints(&mut there).await.is_none(), "nothing was exported");
    let export = admin::Export {
        service: "pay.shop".into(),
        to_all: true,
        ..admin::Export::default()
    };
    here.put_export(export).await.unwrap();
    let imported = eventually("the export arrives", async || {
        fetch_endpoints(&mut there)
            .await
            .filter(|endpoints| !endpoints.is_empty())
    })
    .await;
    assert_eq!((imported.len(), imported[0].region.as_str()), (1, "eu"));
    drop(agent);
    eu.shutdown().await;
    us.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_data_format_is_rejected_with_advice() {
    let (dir, config) = TestRegistryRegion::start("").await.shutdown().await;
    let path = config.data_dir.join("raft/db");
    for (format, expected) in [
        (
            9_u32,
            "has data format 9, but this binary supports 2; use the newer version that wrote it",
        ),
        (1, "has data format 1, but this binary supports only 2; save a snapshot"),
    ] {
        let engine = SledEngine::open(&path).unwrap();
        let mut writes = WriteBatch::default();
        writes.put(b"format".to_vec(), format.to_be_bytes().to_vec());
        engine.write(DatabaseTable::Meta, writes).unwrap();
        engine.sync().unwrap();
        drop(engine);
        let error = Box::pin(registry::start(config.clone(), None, Shutdown::default())).await;
        let error = error.err().expect("it is refused");
        let message = std::error::Error::source(&error).unwrap().to_string();
        assert!(message.contains(expected), "{message}");
    }
    drop(dir);
}
