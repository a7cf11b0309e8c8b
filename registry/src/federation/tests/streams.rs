use super::*;
use crate::federation::{PeerJoinError, join};

#[tokio::test]
async fn export_is_imported_updated_and_removed() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    us.join(&eu).await;
    eu.attach_workload("w1", &["pay.shop", "secret.shop"]);
    eu.commit_command(export_to("pay.shop", ExportAudience::Everybody));
    us.wait_for_endpoints("pay.shop", 1).await;
    eu.wait_until_connected(&us).await;
    us.wait_until_connected(&eu).await;
    eu.attach_workload("w2", &["pay.shop"]);
    us.wait_for_endpoints("pay.shop", 2).await;
    eu.commit_command(CatalogCommand::AttachGateway(Box::new(build_gateway_lease(
        "gw-eu", "eu",
    ))));
    us.wait_for_state("a gateway", |state| state.gateways().count() == 1)
        .await;
    assert!(us.hub.state().service(&parse_id("secret.shop")).is_none());
    let mut acknowledged = false;
    for _ in 0..1_000 {
        acknowledged = eu.federation.status(&us.name).acknowledged.0 > 0;
        if acknowledged {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(acknowledged, "acknowledged when committed");
    eu.commit_command(CatalogCommand::RemoveExport(parse_id("pay.shop")));
    us.wait_for_endpoints("pay.shop", 0).await;
    us.wait_for_state("no service", |state| state.service_count() == 0)
        .await;
    // Removing the peer immediately removes its remaining imports.
    us.commit_command(CatalogCommand::RemovePeer(parse_region("eu")));
    assert_eq!(us.hub.state().gateways().count(), 0);
}

#[tokio::test]
async fn imports_are_not_transitive() {
    let (ap, eu, us) = tokio::join!(
        FederatedTestRegion::start("ap"),
        FederatedTestRegion::start("eu"),
        FederatedTestRegion::start("us")
    );
    // `eu` peers with both others, which do not peer with each other.
    eu.join(&ap).await;
    eu.join(&us).await;
    for (region, worker) in [(&ap, "w-ap"), (&us, "w-us")] {
        region.attach_workload(worker, &["pay.shop"]);
        region.commit_command(export_to("pay.shop", ExportAudience::Everybody));
    }
    eu.commit_command(export_to("pay.shop", ExportAudience::Everybody));
    eu.wait_for_endpoints("pay.shop", 2).await;
    eu.attach_workload("w-eu", &["pay.shop"]);
    for far in [&ap, &us] {
        far.wait_for_endpoints("pay.shop", 2).await;
        let state = far.hub.state();
        let others = state
            .endpoints(&parse_id("pay.shop"))
            .filter(|e| e.locality.region != far.name);
        assert!(others.into_iter().all(|endpoint| endpoint.locality.region == eu.name));
        assert_eq!(state.service(&parse_id("pay.shop")).unwrap().origins.len(), 2);
    }
}

#[tokio::test]
async fn nothing_reaches_the_wire_that_was_not_exported_to_the_peer() {
    let (eu, ap) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("ap").await,
    );
    let us = FederatedTestRegion::start("us").await;
    // `eu` has no addresses for its peers, so it does not dial.
    link_regions_without_addresses(&eu, &ap);
    link_regions_without_addresses(&eu, &us);
    wait_for_trust(&eu, &ap).await;
    wait_for_trust(&ap, &eu).await;
    eu.attach_workload("w1", &["secret.shop", "open.shop"]);
    eu.commit_command(export_to("open.shop", ExportAudience::Everybody));
    eu.commit_command(export_to("secret.shop", build_export_audience(&["us"])));
    let mut wire = RawPeerStream::open(&ap, &eu, None).await.unwrap();
    let mut updates = vec![wire.next_update().await];
    eu.attach_workload("w2", &["secret.shop", "hidden.shop"]);
    eu.commit_command(CatalogCommand::RemoveExport(parse_id("secret.shop")));
    eu.commit_command(export_to("open.shop", build_export_audience(&["ap"])));
    let revision = eu.hub.latest_version().revision.0;
    updates.extend(wire.updates_until(revision).await);
    let dump = format!("{updates:?}");
    assert!(updates[0].full && dump.contains("open"));
    for name in ["secret", "hidden", "us.test"] {
        assert!(!dump.contains(name), "{name} in {dump}");
    }
}

#[tokio::test]
async fn reconnected_stream_resumes_from_cursor() {
    let (eu, ap) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("ap").await,
    );
    link_regions_without_addresses(&eu, &ap);
    wait_for_trust(&eu, &ap).await;
    wait_for_trust(&ap, &eu).await;
    eu.attach_workload("w1", &["pay.shop"]);
    eu.commit_command(export_to("pay.shop", ExportAudience::Everybody));
    let mut first = RawPeerStream::open(&ap, &eu, None).await.unwrap();
    let snapshot = first.next_update().await;
    assert!(snapshot.full && snapshot.upserts.len() >= 3);
    drop(first);
    eu.attach_workload("w2", &["pay.shop"]);
    let held: Cursor = snapshot.held.unwrap().into();
    let mut second = RawPeerStream::open(&ap, &eu, Some(held)).await.unwrap();
    let delta = second.next_update().await;
    assert!(!delta.full);
    let endpoint = ResourceKey::Endpoint(parse_id("pay.shop"), parse_id("ep-w2-pay-shop")).to_string();
    let keys: Vec<String> = delta
        .upserts
        .into_iter()
        .filter_map(|resource| CatalogResource::try_from(resource.kind?).ok())
        .map(|resource| resource.key().to_string())
        .collect();
    assert_eq!(keys, [endpoint]);
    // Updates from the peer are committed, then acknowledged.
    let mut theirs = pb::Update {
        region: "ap".into(),
        held: Some(pb::Held {
            incarnation: 7,
            revision: 3,
        }),
        full: true,
        ..pb::Update::default()
    };
    theirs.upserts =
        vec![CatalogResource::Service(crate::store::catalog::testing::build_service("far.shop", "ap")).into()];
    let kind = Some(Kind::Update(theirs));
    second.out.send(PeerMessage { kind }).await.unwrap();
    eu.wait_for_state("its service", |state| state.service(&parse_id("far.shop")).is_some())
        .await;
    assert_eq!(eu.hub.state().peer(&ap.name).unwrap().held.unwrap().revision.0, 3);
    // Imports survive a broken stream.
    drop(second);
    eu.wait_for_state("disconnected", |state| {
        state.region_statuses().all(|status| !status.connected)
    })
    .await;
    assert!(eu.hub.state().service(&parse_id("far.shop")).is_some());
}

#[tokio::test]
async fn wider_import_policy_fetches_filtered_services() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    us.join(&eu).await;
    us.commit_command(CatalogCommand::PutImportPolicy {
        peer: parse_region("eu"),
        policy: mesh::model::ImportPolicy::Services([parse_id("other.shop")].into()),
    });
    eu.attach_workload("w1", &["pay.shop"]);
    eu.commit_command(export_to("pay.shop", ExportAudience::Everybody));
    us.wait_for_state("a position", |state| state.peers().any(|peer| peer.held.is_some()))
        .await;
    us.commit_command(CatalogCommand::PutImportPolicy {
        peer: parse_region("eu"),
        policy: mesh::model::ImportPolicy::All,
    });
    us.wait_for_endpoints("pay.shop", 1).await;
}

#[tokio::test]
async fn follower_redirects_to_leader() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    link_regions_without_addresses(&eu, &us);
    wait_for_trust(&us, &eu).await;
    wait_for_trust(&eu, &us).await;
    eu.home.is_leader.store(false, Ordering::SeqCst);
    let refused = RawPeerStream::open(&us, &eu, None).await.err().unwrap();
    assert_eq!(refused.code(), tonic::Code::Unavailable, "no leader is known");
    *eu.home.leader_address.lock().unwrap() = Some("other.test:15016".into());
    let refused = RawPeerStream::open(&us, &eu, None).await.err().unwrap();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
    assert_eq!(refused.metadata().get("isthmus-leader").unwrap(), "other.test:15016");
}

#[tokio::test]
async fn peering_token_is_single_use_and_region_bound() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    let for_ap = eu.peering_token(Some(parse_region("ap")));
    let denied = us.federation.join(&for_ap).await.unwrap_err().to_string();
    assert!(denied.contains("for region ap only"), "{denied}");
    let token = eu.peering_token(None);
    us.federation.join(&token).await.unwrap();
    let denied = us.federation.join(&token).await.unwrap_err().to_string();
    assert!(denied.contains("already used"), "{denied}");
    let own = us.federation.join(&us.peering_token(None)).await.unwrap_err();
    assert!(matches!(own, PeerJoinError::Refused(_)), "{own}");
    // The server is verified against the token's trust anchors.
    let mut forged = eu.peering_token(None);
    forged.anchors = us.peering_token(None).anchors;
    let unreachable = us.federation.join(&forged).await.unwrap_err();
    assert!(
        matches!(unreachable, PeerJoinError::Unreachable { .. }),
        "{unreachable}"
    );
    // A token that is not for peering is rejected without being consumed.
    let secret = TokenSecret::generate().unwrap();
    eu.commit_command(CatalogCommand::PutToken(TokenRecord {
        digest: secret.digest(),
        grant: TokenGrant::Node,
        expires_at: clock::wall().plus(Duration::from_secs(60)),
        uses: 1,
    }));
    let node = JoinToken {
        secret,
        ..eu.peering_token(None)
    };
    let denied = us.federation.join(&node).await.unwrap_err().to_string();
    assert!(denied.contains("not for peering"), "{denied}");
    assert_eq!(
        eu.hub
            .state()
            .tokens()
            .filter(|token| token.grant == TokenGrant::Node)
            .count(),
        1
    );
}

#[tokio::test]
async fn unauthenticated_client_cannot_open_stream() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    let card = export::local_descriptor(&eu.hub.state(), Vec::new()).unwrap();
    us.commit_command(join::put_peer_command(&us.hub.state(), card));
    wait_for_trust(&us, &eu).await;
    let expect = ExpectedPeer::System(SystemRole::Registry, eu.identity.trust_domain());
    // A client without a certificate can connect, but the call is rejected.
    let credentials = ClientCredentials::from(eu.peering_token(None).bootstrap_trust().unwrap());
    let channel = dial_grpc(&eu.home.address, &credentials, &expect, ChannelTimeouts::default())
        .await
        .unwrap();
    let (_out, messages) = mpsc::channel(1);
    let mut client = FederationClient::new(channel);
    let refused = client.exchange(ReceiverStream::new(messages)).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unauthenticated);
    let request = AcceptRequest {
        secret: "guess".into(),
        card: Some(export::local_descriptor(&us.hub.state(), Vec::new()).unwrap().into()),
    };
    assert_eq!(
        client.accept(request).await.unwrap_err().code(),
        tonic::Code::InvalidArgument
    );
}

#[tokio::test]
async fn tenant_over_global_limit_is_capped_in_every_region() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    us.join(&eu).await;
    eu.commit_command(CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 100.0)));
    us.wait_for_state("the tenant", |state| state.tenants().count() == 1)
        .await;
    let until = mesh::runtime::clock::now() + test_support::TEST_TIMEOUT;
    loop {
        let charged = [&eu, &us].map(|region| {
            let report = QuotaUsageReport {
                limited: RateLimitKey::Tenant(parse_id("acme")),
                proxy: parse_id("web-1"),
                used: 9,
                refused: 0,
                over_ms: 100,
            };
            region.home.quota_coordinator.charge(&region.hub.state(), vec![report])
        });
        let caps = charged.map(|standings| standings[0].cap);
        if caps.iter().all(Option::is_some) {
            break;
        }
        assert!(
            mesh::runtime::clock::now() < until,
            "two regions send 90 of 100 requests a second each: {caps:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
