//! Federation failures and recovery: diverged imports, certificate and root rotation, and peers that move, are restored
//! or are removed.

use super::*;
use crate::federation::PeerJoinError;
use crate::{
    identity::authority::rotate::RotationTiming,
    node::lifecycle::{CaRotationTask, NodeDataDir},
    store::catalog::{CatalogState, DivergenceSubject, RotateStep, RotationStage},
};

impl FederatedTestRegion {
    /// Modifies the catalog without a command, as a bug or disk corruption would.
    fn corrupt_catalog(&self, change: impl FnOnce(&mut CatalogState)) {
        let mut world = self.home.world.lock().unwrap();
        change(&mut world.state);
        self.hub.publish(PublishedEntry {
            state: Arc::new(world.state.clone()),
            revision: mesh::model::Revision(world.revision),
            at: Timestamp(world.at),
            changes: Vec::new(),
            reset: false,
        });
    }

    fn has_diverged_imports(&self, peer: &Self) -> bool {
        has_divergence(&self.hub.state(), peer)
    }

    /// Gains or loses leadership, which starts or ends the streams.
    fn set_leader(&self, leads: bool) {
        self.home.is_leader.store(leads, Ordering::SeqCst);
        self.home.leader.send_replace(Some(NodeId(1)));
    }

    /// Replaces the node's certificate with one from the current CA.
    fn renew_certificate(&self) {
        let (state, now) = (self.hub.state(), clock::wall());
        let domain = state.trust_domain().unwrap();
        let authority = IssuingCa::from_record(state.authority().unwrap(), domain).unwrap();
        let request = KeyRequest::generate().unwrap();
        let chain = authority.issue(
            request.der(),
            &system::registry_id(domain),
            Duration::from_secs(3600),
            now,
        );
        self.identity
            .replace_svid(request.complete(chain.unwrap()).unwrap())
            .unwrap();
    }

    async fn wait_until_disconnected(&self, peer: &Self) {
        let is_down = |state: &CatalogState| {
            let mut statuses = state.region_statuses();
            statuses.any(|status| status.region == peer.name && !status.connected)
        };
        self.wait_for_state("disconnected", is_down).await;
    }
}

fn has_divergence(state: &CatalogState, peer: &FederatedTestRegion) -> bool {
    state.finding(&DivergenceSubject::Peer(peer.name.clone())).is_some()
}

/// Two peered regions, where `us` has imported `pay.shop` with one endpoint from `eu`.
async fn start_peered_regions() -> (FederatedTestRegion, FederatedTestRegion) {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    us.join(&eu).await;
    eu.attach_workload("w1", &["pay.shop"]);
    eu.commit_command(export_to("pay.shop", ExportAudience::Everybody));
    us.wait_for_endpoints("pay.shop", 1).await;
    (eu, us)
}

#[tokio::test]
async fn diverged_import_is_reported_and_repaired() {
    let (eu, us) = start_peered_regions().await;
    // Wait long enough for several digest comparisons.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!us.has_diverged_imports(&eu));
    us.corrupt_catalog(|state| state.corrupt_endpoint("pay.shop", "ep-w1-pay-shop"));
    us.wait_for_state("a finding", |state| has_divergence(state, &eu)).await;
    let found = us
        .hub
        .state()
        .finding(&DivergenceSubject::Peer(eu.name.clone()))
        .unwrap()
        .parts
        .clone();
    assert_eq!(crate::federation::part_names(&found), "endpoints");
    assert_eq!(us.hub.state().all_endpoints().count(), 1, "what is there stays in use");
    us.commit_command(CatalogCommand::RepairPeer(eu.name.clone()));
    us.wait_for_state("no finding", |state| {
        let weight = state.all_endpoints().next().map(|endpoint| endpoint.weight);
        !has_divergence(state, &eu) && weight == Some(100)
    })
    .await;
}

#[tokio::test]
async fn digest_covers_only_imported_services() {
    let (eu, us) = start_peered_regions().await;
    eu.attach_workload("w2", &["cart.shop"]);
    eu.commit_command(export_to("cart.shop", build_export_audience(&["us"])));
    us.wait_for_endpoints("cart.shop", 1).await;
    us.commit_command(CatalogCommand::PutImportPolicy {
        peer: parse_region("eu"),
        policy: mesh::model::ImportPolicy::Services([parse_id("cart.shop")].into()),
    });
    us.wait_for_endpoints("pay.shop", 0).await;
    us.wait_for_state("a position", |state| state.peers().any(|peer| peer.held.is_some()))
        .await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!us.has_diverged_imports(&eu) && !eu.has_diverged_imports(&us));
    us.corrupt_catalog(|state| state.corrupt_endpoint("cart.shop", "ep-w2-cart-shop"));
    us.wait_for_state("a finding", |state| has_divergence(state, &eu)).await;
}

#[tokio::test]
async fn certificate_renewal_works_connected_and_disconnected() {
    let (eu, us) = start_peered_regions().await;
    us.wait_until_connected(&eu).await;
    eu.renew_certificate();
    us.renew_certificate();
    eu.attach_workload("w2", &["pay.shop"]);
    us.wait_for_endpoints("pay.shop", 2).await;
    assert!(us.federation.status(&eu.name).connected, "a renewal cuts nothing");
    eu.set_leader(false);
    us.wait_until_disconnected(&eu).await;
    eu.renew_certificate();
    eu.attach_workload("w3", &["pay.shop"]);
    eu.set_leader(true);
    us.wait_for_endpoints("pay.shop", 3).await;
}

#[tokio::test]
async fn root_rotation_does_not_interrupt_federation() {
    let (eu, us) = start_peered_regions().await;
    us.wait_until_connected(&eu).await;
    let directory = tempfile::tempdir().unwrap();
    let home: Arc<dyn LocalRegion> = eu.home.clone();
    let pace = RotationTiming {
        published_min: Duration::ZERO,
        certificate_max: Duration::from_secs(1),
        ..RotationTiming::default()
    };
    let disk = NodeDataDir::new(directory.path());
    let (hub, federation) = (Arc::clone(&eu.hub), eu.federation.clone());
    let mut rotator = CaRotationTask {
        home,
        hub,
        federation,
        disk,
        clock: WallClock::system(),
        timing: pace,
        is_external_ca: false,
        last_logged: None,
        root_due_since: None,
    };
    let stage = || eu.hub.state().rotation().map(|rotation| rotation.stage);
    rotator.tick().await.unwrap();
    assert_eq!(stage(), None, "nothing to do");
    let in_eleven_years = rotator.clock.wall().plus(Duration::from_secs(11 * 365 * 86_400));
    rotator.clock = WallClock::simulated(mesh::runtime::clock::now(), in_eleven_years);
    rotator.tick().await.unwrap();
    assert_eq!(stage(), None, "a root that has only just become due stays");
    rotator.clock = WallClock::system();
    let old = eu.hub.state().authority().unwrap().clone();
    eu.commit_command(CatalogCommand::Rotate(Box::new(RotateStep::Order)));
    rotator.tick().await.unwrap();
    assert_eq!(stage(), Some(RotationStage::Made));
    // The peer is disconnected when the new anchor is published, so the rotation waits for it.
    us.set_leader(false);
    eu.wait_until_disconnected(&us).await;
    rotator.tick().await.unwrap();
    assert!(
        matches!(stage(), Some(RotationStage::Published { .. })),
        "{:?}",
        stage()
    );
    for _ in 0..3 {
        rotator.tick().await.unwrap();
    }
    assert!(
        matches!(stage(), Some(RotationStage::Published { .. })),
        "{:?}",
        stage()
    );
    assert_eq!(*eu.hub.state().authority().unwrap(), old, "the old root issues");
    us.set_leader(true);
    us.wait_for_state("both anchors", |state| {
        state.bundles().any(|bundle| bundle.anchors().len() == 2)
    })
    .await;
    eu.home.has_unreachable_node.store(true, Ordering::SeqCst);
    let known = crate::node::lifecycle::read_rotation_snapshot(&eu.hub.state(), &eu.federation, &*eu.home).unwrap();
    let action = crate::node::lifecycle::next_rotation_action(&known, WallClock::system().wall(), pace);
    assert!(
        matches!(action, crate::identity::authority::rotate::RotationAction::WaitFor(it) if it[0].as_str() == "eu")
    );
    eu.home.has_unreachable_node.store(false, Ordering::SeqCst);
    for _ in 0..500 {
        rotator.tick().await.unwrap();
        if matches!(stage(), Some(RotationStage::Signing { .. })) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(matches!(stage(), Some(RotationStage::Signing { .. })), "{:?}", stage());
    let late = RawPeerStream::identity_from_ca(&eu, &old);
    eu.renew_certificate();
    // The existing stream stays open, and a new one under the new root is trusted.
    eu.attach_workload("w2", &["pay.shop"]);
    us.wait_for_endpoints("pay.shop", 2).await;
    eu.set_leader(false);
    us.wait_until_disconnected(&eu).await;
    eu.set_leader(true);
    eu.attach_workload("w3", &["pay.shop"]);
    us.wait_for_endpoints("pay.shop", 3).await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    rotator.tick().await.unwrap();
    assert_eq!(stage(), None, "the old root is withdrawn");
    us.wait_for_state("one anchor", |state| {
        state.bundles().all(|bundle| bundle.anchors().len() == 1)
    })
    .await;
    us.wait_until_connected(&eu).await;
    rotator.tick().await.unwrap();
    assert!(directory.path().join("root-key.pem").exists() && !directory.path().join("root-next-key.pem").exists());
    // Certificates from the old root are no longer trusted.
    let expect = ExpectedPeer::System(SystemRole::Registry, us.identity.trust_domain());
    let dialled = dial_grpc(
        &us.home.address,
        &ClientCredentials::from(late),
        &expect,
        ChannelTimeouts::default(),
    )
    .await;
    let refused = match dialled {
        Err(_) => true,
        Ok(channel) => {
            let (_out, messages) = mpsc::channel(1);
            FederationClient::new(channel)
                .exchange(ReceiverStream::new(messages))
                .await
                .is_err()
        }
    };
    assert!(refused);
}

impl RawPeerStream {
    /// A registry identity issued by the given, possibly retired, CA.
    fn identity_from_ca(
        region: &FederatedTestRegion,
        record: &crate::store::catalog::AuthorityRecord,
    ) -> LocalIdentity {
        let (state, now) = (region.hub.state(), clock::wall());
        let domain = state.trust_domain().unwrap();
        let authority = IssuingCa::from_record(record, domain).unwrap();
        let request = KeyRequest::generate().unwrap();
        let chain = authority.issue(
            request.der(),
            &system::registry_id(domain),
            Duration::from_secs(3600),
            now,
        );
        let svid = request.complete(chain.unwrap()).unwrap();
        LocalIdentity::new(svid, state.bundles().cloned()).unwrap()
    }
}

#[tokio::test]
async fn peer_announces_its_new_addresses() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    // Only `us` has a working address for its peer, as a DNS name that is resolved on each dial.
    let port = eu.home.address.rsplit_once(':').unwrap().1;
    for (here, there, address) in [
        (&eu, &us, "127.0.0.1:1".to_owned()),
        (&us, &eu, format!("localhost:{port}")),
    ] {
        let card = export::local_descriptor(&there.hub.state(), vec![address]).unwrap();
        here.commit_command(super::super::join::put_peer_command(&here.hub.state(), card));
    }
    eu.wait_until_connected(&us).await;
    for (here, there) in [(&eu, &us), (&us, &eu)] {
        let newest = std::slice::from_ref(&there.home.address);
        let knows = |state: &CatalogState| {
            state
                .peer(&there.name)
                .is_some_and(|peer| peer.record.addresses == newest)
        };
        here.wait_for_state("the newest card", knows).await;
    }
    // Address changes are also sent on an open stream.
    *eu.home.more_addresses.lock().unwrap() = vec!["eu-2.test:15016".to_owned()];
    us.wait_for_state("the address of the new node", |state| {
        let addresses = state.peer(&eu.name).map(|peer| peer.record.addresses.clone());
        addresses == Some(vec![eu.home.address.clone(), "eu-2.test:15016".to_owned()])
    })
    .await;
}

#[tokio::test]
async fn removed_peer_loses_imports_and_cannot_reconnect() {
    let (eu, us) = start_peered_regions().await;
    eu.commit_command(CatalogCommand::AttachGateway(Box::new(build_gateway_lease(
        "gw-eu", "eu",
    ))));
    eu.commit_command(CatalogCommand::PutTenant(crate::store::catalog::testing::build_tenant(
        "acme",
        &["shop"],
        "eu",
        9.0,
    )));
    us.wait_for_state("gateway and tenant", |state| {
        state.gateways().count() + state.tenants().count() == 2
    })
    .await;
    us.commit_command(CatalogCommand::RemovePeer(eu.name.clone()));
    let state = us.hub.state();
    assert_eq!(state.service_count() + state.all_endpoints().count(), 0);
    assert_eq!(
        state.gateways().count() + state.tenants().count() + state.region_statuses().count(),
        0
    );
    assert!(
        state.bundles().all(|bundle| *bundle.region() == us.name),
        "its certificates are trusted no longer"
    );
    let domain = eu.identity.trust_domain();
    let mut changed = us.identity.changed();
    let gone = changed.wait_for(|_| us.identity.bundle(&domain).is_none());
    tokio::time::timeout(test_support::TEST_TIMEOUT, gone)
        .await
        .unwrap()
        .unwrap();
    assert!(
        RawPeerStream::try_open(&eu, &us).await.is_err(),
        "its stream is refused"
    );
    eu.wait_until_disconnected(&us).await;
    assert!(!eu.federation.status(&us.name).last_error.is_empty());
}

impl RawPeerStream {
    /// Like `open`, but does not panic if the connection is refused.
    async fn try_open(who: &FederatedTestRegion, to: &FederatedTestRegion) -> Result<(), String> {
        let expect = ExpectedPeer::System(SystemRole::Registry, to.identity.trust_domain());
        let credentials = ClientCredentials::from(who.identity.clone());
        let channel = dial_grpc(&to.home.address, &credentials, &expect, ChannelTimeouts::default()).await;
        let (_out, messages) = mpsc::channel(8);
        let mut client = FederationClient::new(channel.map_err(|error| error.to_string())?);
        let answer = client.exchange(ReceiverStream::new(messages)).await;
        answer.map(drop).map_err(|status| status.to_string())
    }
}

#[tokio::test]
async fn restored_peer_is_reimported() {
    let (eu, us) = start_peered_regions().await;
    let snapshot = eu.hub.state();
    eu.attach_workload("w2", &["pay.shop"]);
    us.wait_for_endpoints("pay.shop", 2).await;
    eu.set_leader(false);
    us.wait_until_disconnected(&eu).await;
    // Simulate a restore from backup: an older catalog with a new incarnation, whose revisions start over.
    {
        let mut world = eu.home.world.lock().unwrap();
        world.state = snapshot.with_incarnation(mesh::model::Incarnation(8));
        world.revision = 3;
    }
    let mut applied = Vec::new();
    eu.corrupt_catalog(|state| applied.push(state.incarnation()));
    assert_eq!(
        us.hub.state().all_endpoints().count(),
        2,
        "imports survive a disconnect"
    );
    eu.set_leader(true);
    us.wait_for_endpoints("pay.shop", 1).await;
    let peer = us.hub.state().peer(&eu.name).unwrap().clone();
    assert_eq!(peer.held.unwrap().incarnation.0, 8);
    assert_eq!(peer.record.incarnation.0, 8);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!us.has_diverged_imports(&eu));
}

#[tokio::test]
async fn both_regions_report_a_conflict_and_keep_their_own_definition() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    us.join(&eu).await;
    for (region, number, protocol, at) in [
        (&eu, 80, mesh::model::Protocol::Http, 900),
        (&us, 80, mesh::model::Protocol::Tcp, 700),
    ] {
        let mut lease = build_workload_lease("w", &["pay.shop"]);
        lease.id = parse_id(&format!("w-{}", region.name));
        lease.identity = parse_id(&format!("spiffe://{}.test/ns/shop/sa/pay", region.name));
        lease.cluster = parse_id(&format!("{}-1", region.name));
        lease.services[0].endpoint = parse_id(&format!("ep-{}", region.name));
        lease.services[0].ports = vec![crate::store::catalog::testing::build_port("", number, protocol)];
        if region.name == us.name {
            lease.services[0]
                .ports
                .push(crate::store::catalog::testing::build_port("", 90, protocol));
        }
        region.commit_command(CatalogCommand::AttachWorkload(Arc::new(lease)));
        region.commit_command(CatalogCommand::PutExport(mesh::model::Export {
            service: parse_id("pay.shop"),
            to: ExportAudience::Everybody,
            created_at: Timestamp(at),
        }));
    }
    for (region, own, conflict) in [
        (&eu, mesh::model::Protocol::Http, "eu has 80/http"),
        (&us, mesh::model::Protocol::Tcp, "eu has port 80/http"),
    ] {
        region
            .wait_for_state("both origins", |state| state.conflicts().count() == 1)
            .await;
        let service = region.hub.state().service(&parse_id("pay.shop")).unwrap();
        let ports: Vec<_> = service.ports.iter().map(|port| (port.number, port.protocol)).collect();
        let tcp = mesh::model::Protocol::Tcp;
        assert_eq!(
            ports,
            [(80, own), (90, tcp)],
            "{}: the local definition wins, ports are united",
            region.name
        );
        assert_eq!(service.origins, [us.name.clone(), eu.name.clone()]);
        assert!(service.conflict.contains(conflict), "{}", service.conflict);
    }
}

#[tokio::test]
async fn expired_token_is_rejected_by_both_sides() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    let mut late = eu.peering_token(None);
    late.expires_at = Timestamp(1);
    let refused = us.federation.join(&late).await.unwrap_err();
    assert!(matches!(refused, PeerJoinError::Token(_)), "{refused}");
    // With a slow clock the joining side accepts the token, but the issuer still rejects it.
    let mut token = eu.peering_token(None);
    token.secret = TokenSecret::generate().unwrap();
    eu.commit_command(CatalogCommand::PutToken(TokenRecord {
        digest: token.secret.digest(),
        grant: TokenGrant::Peer { for_region: None },
        expires_at: Timestamp(clock::wall().0 - 1),
        uses: 1,
    }));
    let denied = us.federation.join(&token).await.unwrap_err().to_string();
    assert!(denied.contains("expired"), "{denied}");
    assert_eq!(eu.hub.state().peers().count() + us.hub.state().peers().count(), 0);
}

#[tokio::test]
async fn simultaneous_dials_leave_one_stream() {
    let (eu, us) = (
        FederatedTestRegion::start("eu").await,
        FederatedTestRegion::start("us").await,
    );
    for (here, there) in [(&eu, &us), (&us, &eu)] {
        let card = export::local_descriptor(&there.hub.state(), vec![there.home.address.clone()]).unwrap();
        here.commit_command(super::super::join::put_peer_command(&here.hub.state(), card));
    }
    for (region, worker) in [(&eu, "w-eu"), (&us, "w-us")] {
        region.attach_workload(worker, &["pay.shop"]);
        region.commit_command(export_to("pay.shop", ExportAudience::Everybody));
    }
    for region in [&eu, &us] {
        region.wait_for_endpoints("pay.shop", 2).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    for (here, there) in [(&eu, &us), (&us, &eu)] {
        assert!(here.federation.status(&there.name).connected);
        assert!(!here.has_diverged_imports(there));
    }
}
