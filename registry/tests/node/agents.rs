//! Workload agent tests over real sockets: one token use registers one workload, and an unverified lease recovers.

use mesh::{
    identity::{KeyRequest, Svid},
    model::EndpointState,
};
use proto::{
    admin::v1::RevokeRequest,
    registry::v1::{self as pb, agent_message, certificates_client::CertificatesClient},
};
use registry::catalog::{CatalogCommand, LeaseHolderId};
use tonic::{Code, Status};

use super::world::*;

/// Attaches as the given workload and waits for the first reply.
pub(super) async fn attach_workload(
    region: &TestRegistryRegion,
    svid: &Svid,
    workload: &str,
) -> Result<TestAgent, Status> {
    let first = agent_message::Kind::Attach(build_workload(workload));
    let mut agent = TestAgent::attach(region.channel_with_svid(svid.clone()).await, first).await?;
    agent.next().await?;
    Ok(agent)
}

/// Renews a certificate, authenticating with the current one.
pub(super) async fn renew_certificate(
    region: &TestRegistryRegion,
    svid: &Svid,
    workload: &str,
) -> Result<Svid, Status> {
    let key = KeyRequest::generate().unwrap();
    let request = pb::IssueRequest {
        csr: key.der().to_vec().into(),
        join_token: String::new(),
        workload_id: workload.into(),
        pod: String::new(),
    };
    let mut client = CertificatesClient::new(region.channel_with_svid(svid.clone()).await);
    let reply = client.issue(request).await?.into_inner();
    Ok(key
        .complete(reply.chain.iter().map(|der| der.to_vec()).collect())
        .unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_join_takes_one_use_and_admits_no_other_key_or_workload() {
    let region = TestRegistryRegion::start("").await;
    let token = region.create_join_token("shop", "pay", 2).await;
    let [first, second, third] = std::array::from_fn(|_| KeyRequest::generate().unwrap());
    for (workload, key) in [
        ("pay-1", &first),
        ("pay-1", &first),
        ("pay-2", &second),
        ("pay-2", &second),
    ] {
        let svid = region.svid_for_key(&token, workload, key).await.unwrap();
        assert_eq!(svid.name(), Some(workload));
    }
    for (workload, key) in [("pay-1", &third), ("pay-3", &first)] {
        let refused = region.svid_for_key(&token, workload, key).await.map(drop).unwrap_err();
        assert!(refused.message().contains("already used"), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_warns_of_a_token_only_while_it_has_uses() {
    let region = TestRegistryRegion::start("").await;
    let token = region.create_join_token("shop", "pay", 2).await;
    for (workload, has_uses) in [("pay-1", true), ("pay-2", false)] {
        let svid = region.svid_for_workload(&token, workload).await.unwrap();
        let _agent = attach_workload(&region, &svid, workload).await.unwrap();
        let request = RevokeRequest {
            kind: "workload".to_owned(),
            name: workload.to_owned(),
            force: true,
            ..RevokeRequest::default()
        };
        let reply = region.connect_as_operator().await.revoke(request).await.unwrap();
        let notes = reply.into_inner().notes.concat();
        assert_eq!(
            notes.contains("a join token that is still valid"),
            has_uses,
            "{workload}: {notes}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_attaches_only_its_own_workload() {
    let region = TestRegistryRegion::start("").await;
    let svid = region
        .svid_for_workload(&region.create_join_token("shop", "pay", 1).await, "pay-1")
        .await
        .unwrap();
    assert_eq!(svid.name(), Some("pay-1"));
    let _pay = attach_workload(&region, &svid, "pay-1").await.unwrap();
    for at in 2..=4 {
        let refused = attach_workload(&region, &svid, &format!("pay-{at}"))
            .await
            .map(drop)
            .expect_err("the certificate names another workload");
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
        assert!(refused.message().contains("belongs to workload pay-1"), "{refused}");
    }
    // The lease of pay-1 is not renewed, so it may have ended by now.
    assert!(region.running.replica().state().workloads().count() <= 1);

    // Renewal cannot change the certificate's workload.
    for asked in ["pay-1", ""] {
        assert_eq!(
            renew_certificate(&region, &svid, asked).await.unwrap().name(),
            Some("pay-1")
        );
    }
    let refused = renew_certificate(&region, &svid, "pay-2")
        .await
        .expect_err("another workload's name");
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_without_workload_name_cannot_attach() {
    let region = TestRegistryRegion::start("").await;
    let token = region.create_join_token("shop", "pay", 2).await;
    let old = region.svid_for_workload(&token, "").await.unwrap();
    assert_eq!(old.name(), None);
    let refused = attach_workload(&region, &old, "pay-9")
        .await
        .map(drop)
        .expect_err("not known");
    assert!(refused.message().contains("names no workload"), "{refused}");
    let refused = renew_certificate(&region, &old, "pay-9").await.expect_err("not known");
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");

    let named = region.svid_for_workload(&token, "pay-1").await.unwrap();
    let _pay = attach_workload(&region, &named, "pay-1").await.unwrap();
    let refused = attach_workload(&region, &old, "pay-1")
        .await
        .map(drop)
        .expect_err("another workload's name");
    assert!(refused.message().contains("names no workload"), "{refused}");
    assert!(
        renew_certificate(&region, &old, "pay-1").await.is_err(),
        "renewal cannot claim the name either"
    );
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoint_weight_above_the_limit_is_rejected() {
    let region = TestRegistryRegion::start("").await;
    let svid = region
        .svid_for_workload(&region.create_join_token("shop", "pay", 1).await, "pay-1")
        .await
        .unwrap();
    let heavy = || pb::Workload {
        weight: 200,
        ..build_workload("pay-1")
    };
    let attach = async || {
        let first = agent_message::Kind::Attach(heavy());
        let mut agent = TestAgent::attach(region.channel_with_svid(svid.clone()).await, first).await?;
        agent.next().await.map(drop)
    };
    let refused = attach().await.expect_err("heavier than allowed");
    let command = "isthmus accounts set shop/pay --weight-max 200";
    assert!(refused.message().contains(command), "{refused}");
    let allow = CatalogCommand::SetAccount {
        account: "shop/pay".parse().unwrap(),
        services: [].into(),
        weight_max: 200,
    };
    region.running.replica().propose(allow).await.unwrap();
    attach().await.unwrap();
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unverified_lease_recovers_on_heartbeat() {
    const COUNT: usize = 20;
    let region = TestRegistryRegion::start("").await;
    let token = region.create_join_token("shop", "pay", COUNT as u32).await;
    let mut agents = Vec::new();
    for at in 0..COUNT {
        let id = format!("pay-{at}");
        let channel = region
            .channel_with_svid(region.svid_for_workload(&token, &id).await.unwrap())
            .await;
        let first = agent_message::Kind::Attach(build_workload(&id));
        let mut agent = TestAgent::attach(channel, first).await.unwrap();
        agent.next().await.unwrap();
        agents.push(agent);
    }
    // Simulate the leader expiring the leases of a partitioned node whose agent streams are still open.
    let replica = region.running.replica();
    let state = replica.state();
    let lapses = state.workloads().map(|(id, hold)| {
        replica.propose(CatalogCommand::Lapse {
            lessee: LeaseHolderId::Workload(id.clone()),
            epoch: hold.epoch,
        })
    });
    let lapses = futures_util::future::join_all(lapses).await;
    assert!(lapses.iter().all(Result::is_ok));
    let unverified = replica.state().unverified_count();
    assert!(unverified > COUNT / 2, "{unverified} of {COUNT}");

    for agent in &mut agents {
        // The first few lease expirations may have taken effect; those proxies are told to register again.
        let _ = agent
            .send_and_receive(agent_message::Kind::Heartbeat(pb::Heartbeat::default()))
            .await;
    }
    let state = replica.state();
    assert_eq!(
        (state.unverified_count(), state.all_endpoints().count()),
        (0, unverified)
    );
    let ready = |endpoint: &&std::sync::Arc<mesh::model::Endpoint>| endpoint.state == EndpointState::Ready;
    assert_eq!(
        state.all_endpoints().filter(ready).count(),
        unverified,
        "endpoints keep their previous state"
    );
    region.shutdown().await;
}
