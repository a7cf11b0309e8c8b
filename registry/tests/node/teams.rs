//! Tests of operators that are limited to a tenant. Two tenants, shop and bank, have the same services and objects.

use std::collections::BTreeSet;

use futures_util::future::LocalBoxFuture;
use mesh::{
    identity::{KeyRequest, TrustBundle},
    model::{ForeignTrustDomain, Revision, Timestamp},
};
use proto::{
    admin::v1::{self as admin, admin_client::AdminClient},
    registry::v1::{self as pb, agent_message::Kind},
};
use registry::catalog::{BundleEndpoint, CatalogCommand, TrustDomainRecord};
use serde_json::{Value, json};
use tonic::{Code, Status, transport::Channel};

use self::Expectation::{Filtered, Named};
use crate::world::*;

type Client = AdminClient<Channel>;
type PendingReply = LocalBoxFuture<'static, Result<String, Status>>;

/// The admin methods that a tenant's operator may never call.
const REFUSED: &str = "Diagnose SetDirectEndpoints ListDirectServices Resolve PutTenant RemoveTenant PutImportPolicy \
    CreateToken CreatePeerToken CreateNodeToken JoinPeer RemovePeer RepairPeer RotateAuthority GetAuthority RemoveNode \
    RequestAuthority CancelSigning ImportAuthority ReaddressNodes PromoteRegistry ReadmitMachines \
    StartDrill Evacuate ReleaseUnverified SaveSnapshot SetAccount RemoveAccount AddOperator TakeVisits ListEndpointLoad \
    GetDrillTraffic GetPodWatchStatus GetPublicDns AddTrustDomain RemoveTrustDomain Revoke UndoRevocation \
    ListRevocations GetRevocationGaps";

enum Expectation {
    /// The request names a tenant's resource: refused for bank, and successful for shop.
    Named,
    /// The response shows shop, and shows bank only to an administrator.
    Filtered,
}

struct MethodRow {
    method: &'static str,
    expectation: Expectation,
    /// Returns the whole response as text.
    call: fn(Client, &Team) -> PendingReply,
}

/// A message with the given fields, and defaults for the others.
macro_rules! message {
    ($type:ty $(, $field:ident: $value:expr)*) => {{
        let change = |_message: &mut $type| { $(_message.$field = $value;)* };
        let mut message = <$type>::default();
        change(&mut message);
        message
    }};
}

macro_rules! rows {
    ($($expectation:ident $method:ident($team:pat => $($request:tt)*))*) => {
        vec![$(MethodRow {
            method: stringify!($method),
            expectation: $expectation,
            call: |mut client, $team| {
                let request = message!($($request)*);
                Box::pin(async move { client.$method(request).await.map(|reply| format!("{:?}", reply.get_ref())) })
            },
        }),*]
    };
}

fn list_rows() -> Vec<MethodRow> {
    rows! {
        Filtered get_status(_ => admin::StatusRequest)
        Filtered list_peers(_ => admin::ReadOptions)
        Filtered list_tenants(_ => admin::ReadOptions)
        Filtered list_trust_domains(_ => admin::ReadOptions)
        Filtered list_accounts(_ => admin::ReadOptions)
        Filtered list_services(_ => admin::ListServicesRequest)
        Filtered list_endpoints(_ => admin::ListEndpointsRequest, service: "*".into())
        Filtered list_exports(_ => admin::ReadOptions)
        Filtered list_objects(_ => admin::ListObjectsRequest)
        Filtered list_objects(_ => admin::ListObjectsRequest, history: true)
        Filtered list_drills(_ => admin::ReadOptions)
        Filtered list_drill_runs(_ => admin::ListDrillRunsRequest)
        Filtered list_events(_ => admin::ListEventsRequest)
        Filtered list_objectives(_ => admin::ListObjectivesRequest, whole_region: true)
        Filtered get_service_health(_ => admin::ServiceHealthRequest)
        Filtered get_traffic(_ => admin::TrafficRequest, within_ms: 600_000, whole_region: true, visitors: true)
        Filtered get_traffic(_ => admin::TrafficRequest, within_ms: 600_000, course: true)
        Named list_services(team => admin::ListServicesRequest, namespace: team.name.into())
        Named list_endpoints(team => admin::ListEndpointsRequest, service: team.service())
        Named list_objects(team => admin::ListObjectsRequest, namespace: team.name.into())
        Named list_events(team => admin::ListEventsRequest, service: team.service())
        Named get_service_health(team => admin::ServiceHealthRequest, service: team.service())
        Named get_traffic(team => admin::TrafficRequest, service: team.service())
        Named tap_requests(team => admin::TapRequest, tap: Some(team.tap()), whole_region: true)
        Named tap_peers(team => admin::TapRequest, tap: Some(team.tap()))
        Named why(team => admin::WhyRequest, source: "eu".into(), destination: team.service())
        Named why(team => admin::WhyRequest, source: format!("{}-pay", team.name), destination: "pay.shop:80".into())
        Named what_if(team => admin::WhatIfRequest, scope: Some(team.endpoints()))
        Named get_drill_run(team => admin::GetDrillRunRequest, id: team.drill.clone())
        Named renew_drill(team => admin::RenewDrillRequest, id: team.drill.clone())
        Named report_drill_command(team => admin::DrillCommandResult, id: team.drill.clone())
        Named end_drill(team => admin::EndDrillRequest, id: team.drill.clone())
        Named run_drill(team => admin::RunDrillRequest, spec: Some(team.fault()))
        Named remove_export(team => admin::RemoveExportRequest, service: team.service())
        Named put_export(team => admin::Export, service: team.service(), to_all: true)
        Named set_export(team => admin::SetExportRequest, export: Some(team.export()), replace: true)
        Named apply(team => admin::ApplyRequest, removed: vec![name_object("ServiceLevelObjective", team.name)])
        Named apply(team => admin::ApplyRequest, objects: vec![team.objective()], dry_run: true)
        Named apply(team => admin::ApplyRequest, objects: vec![team.objective()])
        Named apply_change(team => admin::ApplyChangeRequest,
            change: Some(admin::ApplyRequest { objects: vec![team.objective()], ..Default::default() }))
        Named apply_change(team => admin::ApplyChangeRequest,
            set: Some(admin::ApplySetChange { name: format!("{}/a", team.name), rollback: true, ..Default::default() }))
        Named set_maintenance(team => admin::SetMaintenanceRequest, id: format!("{}-pay", team.name))
        Named remove_service(team => admin::RemoveServiceRequest, service: format!("retired.{}", team.name))
    }
}

/// A tenant whose service `pay` has traffic, an export, an objective and a running drill.
struct Team {
    name: &'static str,
    drill: String,
    _agent: TestAgent,
}

impl Team {
    async fn create(region: &TestRegistryRegion, name: &'static str) -> Self {
        set_tenant(region, name, &[name]).await;
        let retired = attach_workload(region, name, "retired").await;
        let detach = message!(pb::AgentMessage, kind: Some(Kind::Detach(pb::Detach {})));
        retired.out.send(detach).await.unwrap();
        let service: mesh::model::ServiceName = format!("retired.{name}").parse().unwrap();
        let count_endpoints = || region.running.replica().state().endpoints(&service).count();
        eventually("the workload has left", async || (count_endpoints() == 0).then_some(())).await;

        let mut agent = attach_workload(region, name, "pay").await;
        let traffic = pb::Traffic {
            service: format!("pay.{name}"),
            region: "eu".into(),
            classes: vec![1],
            counts: vec![9],
            failed: [("500".to_owned(), 1)].into(),
            ..Default::default()
        };
        let heartbeat = message!(pb::Heartbeat, traffic: vec![traffic]);
        agent.send_and_receive(Kind::Heartbeat(heartbeat)).await.unwrap();

        let mut team = Self {
            name,
            drill: String::new(),
            _agent: agent,
        };
        let mut client = region.connect_as_operator().await;
        client.put_export(team.export()).await.unwrap();
        client
            .apply(message!(admin::ApplyRequest, objects: vec![team.objective()]))
            .await
            .unwrap();
        let mut spec = team.fault();
        spec.guards.get_or_insert_default().disabled = true;
        let run = client
            .run_drill(message!(admin::RunDrillRequest, spec: Some(spec)))
            .await;
        team.drill = run.unwrap().into_inner().id;
        team
    }

    fn service(&self) -> String {
        format!("pay.{}", self.name)
    }

    fn export(&self) -> admin::Export {
        message!(admin::Export, service: self.service(), to_all: true)
    }

    fn tap(&self) -> pb::Tap {
        message!(pb::Tap, id: 1, service: self.service())
    }

    fn endpoints(&self) -> admin::EndpointScope {
        message!(admin::EndpointScope, region: "eu".into(), service: self.service())
    }

    fn fault(&self) -> admin::DrillSpec {
        let fault = message!(admin::FaultInjection, service: self.service(), delay_ms: 1);
        message!(admin::DrillSpec, fault: Some(fault))
    }

    fn objective(&self) -> String {
        build_object(
            "isthmus.dev/v1",
            "ServiceLevelObjective",
            self.name,
            &json!({"successRate": 99}),
        )
    }
}

fn build_object(version: &str, kind: &str, namespace: &str, spec: &Value) -> String {
    let metadata = json!({"name": "pay", "namespace": namespace});
    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}).to_string()
}

fn name_object(kind: &str, namespace: &str) -> admin::ObjectName {
    message!(admin::ObjectName, kind: kind.into(), namespace: namespace.into(), name: "pay".into())
}

async fn attach_workload(region: &TestRegistryRegion, namespace: &str, service: &str) -> TestAgent {
    let mut workload = build_workload(&format!("{namespace}-{service}"));
    (workload.namespace, workload.service_account) = (namespace.into(), service.into());
    workload.services[0].name = service.into();
    let token = region.create_join_token(namespace, service, 1).await;
    let svid = region.svid_for_workload(&token, &workload.id).await.unwrap();
    let channel = region.channel_with_svid(svid).await;
    let mut agent = TestAgent::attach(channel, Kind::Attach(workload)).await.unwrap();
    agent.next().await.unwrap();
    agent
}

async fn set_tenant(region: &TestRegistryRegion, id: &str, namespaces: &[&str]) {
    let namespaces: Vec<String> = namespaces.iter().map(ToString::to_string).collect();
    let tenant = message!(pb::Tenant, id: id.into(), namespaces: namespaces, quota: Some(pb::Quota::default()));
    let request = message!(admin::PutTenantRequest, tenant: Some(tenant));
    region.connect_as_operator().await.put_tenant(request).await.unwrap();
}

/// Stores a foreign trust domain directly, so that it needs no bundle endpoint.
async fn trust_partner(region: &TestRegistryRegion, services: &[String]) {
    let bundle = TrustBundle::new("partner.test".parse().unwrap(), "eu".parse().unwrap(), 1, Vec::new()).unwrap();
    let may_call = services.iter().map(|name| name.parse().unwrap()).collect();
    let record = TrustDomainRecord {
        domain: ForeignTrustDomain { bundle, may_call },
        endpoint: BundleEndpoint {
            url: String::new(),
            spiffe_id: None,
            web_roots: Vec::new(),
        },
        fetched_at: Timestamp(0),
        attempted_at: Timestamp(0),
        error: String::new(),
        revision: Revision(0),
    };
    let command = CatalogCommand::PutTrustDomain(record.into());
    region.running.replica().propose(command).await.unwrap();
}

pub(super) async fn add_operator(region: &TestRegistryRegion, role: &str) -> Result<Channel, Status> {
    let key = KeyRequest::generate().unwrap();
    let csr = key.der().to_vec();
    let request = message!(admin::AddOperatorRequest, name: "alice".into(), role: role.into(), csr: csr.into());
    let reply = region.connect_as_operator().await.add_operator(request).await?;
    let svid = key.complete(reply.get_ref().chain.iter().map(|der| der.to_vec()).collect());
    Ok(region.channel_with_svid(svid.unwrap()).await)
}

async fn start_peered_regions() -> (TestRegistryRegion, TestRegistryRegion) {
    let eu = Box::pin(TestRegistryRegion::start("[lease]\nttl = '60s'\n")).await;
    let us = Box::pin(TestRegistryRegion::start_named("us", "")).await;
    let request = message!(admin::CreatePeerTokenRequest, ttl_seconds: 600);
    let token = us.connect_as_operator().await.create_peer_token(request).await;
    let request = admin::JoinPeerRequest {
        token: token.unwrap().into_inner().token,
    };
    eu.connect_as_operator().await.join_peer(request).await.unwrap();
    (eu, us)
}

async fn call_with_empty_request(channel: &Channel, path: &str) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    client
        .unary(tonic::Request::new(()), path.parse().unwrap(), codec)
        .await
        .map(drop)
}

async fn list_namespace(channel: &Channel, namespace: &str) -> Result<(), Status> {
    let request = message!(admin::ListServicesRequest, namespace: namespace.into());
    Client::new(channel.clone()).list_services(request).await.map(drop)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, what: &str) {
    let status = result.expect_err(what);
    assert_eq!(status.code(), Code::PermissionDenied, "{what}: {status}");
    assert!(status.message().contains("tenant shop"), "{what}: {status}");
}

#[test]
fn every_admin_method_has_a_row() {
    let normalize = |name: &str| name.replace('_', "").to_lowercase();
    let names = list_rows().into_iter().map(|row| row.method);
    let listed: BTreeSet<_> = names.chain(REFUSED.split(' ')).map(normalize).collect();
    for method in proto::METHODS.iter().filter(|path| path.starts_with("/isthmus.admin.")) {
        let name = method.rsplit('/').next().unwrap();
        assert!(
            listed.contains(&normalize(name)),
            "add {name} to REFUSED or to list_rows"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_admin_method_keeps_tenants_apart() {
    let (eu, us) = Box::pin(start_peered_regions()).await;
    let shop = Box::pin(Team::create(&eu, "shop")).await;
    let bank = Box::pin(Team::create(&eu, "bank")).await;
    let mut administrator = eu.connect_as_operator().await;
    let import = message!(admin::ImportPolicy, peer: "us".into(), services: vec![shop.service(), bank.service()]);
    administrator.put_import_policy(import).await.unwrap();
    trust_partner(&eu, &[shop.service(), bank.service()]).await;
    let channel = add_operator(&eu, "operate:shop").await.unwrap();

    for name in REFUSED.split(' ') {
        assert_refused(
            call_with_empty_request(&channel, &format!("/isthmus.admin.v1.Admin/{name}")).await,
            name,
        );
    }
    // These include watching the catalog and renewing the certificate.
    for path in proto::METHODS
        .iter()
        .filter(|path| path.starts_with("/isthmus.registry.") && !path.ends_with("/GetQuorum"))
    {
        assert_refused(call_with_empty_request(&channel, path).await, path);
    }
    for MethodRow {
        method,
        expectation,
        call,
    } in list_rows()
    {
        match expectation {
            Named => assert_refused(call(Client::new(channel.clone()), &bank).await, method),
            Filtered => {
                let shows_bank = async || call(administrator.clone(), &bank).await.unwrap().find("bank");
                eventually(method, shows_bank).await;
            }
        }
        let reply = call(Client::new(channel.clone()), &shop).await.expect(method);
        assert!(
            !reply.contains("bank") && !reply.contains(&bank.drill),
            "{method}: {reply}"
        );
        assert!(
            matches!(expectation, Named) || reply.contains("shop"),
            "{method}: {reply}"
        );
    }
    let evacuation = message!(admin::EvacuateRequest, region: "eu".into(), force: true);
    administrator.evacuate(evacuation).await.unwrap();
    let status = Client::new(channel).get_status(admin::StatusRequest::default()).await;
    assert!(format!("{status:?}").contains("region eu is evacuated"), "{status:?}");

    let reader = add_operator(&eu, "read:shop").await.unwrap();
    list_namespace(&reader, "shop").await.unwrap();
    assert_refused(Client::new(reader).put_export(shop.export()).await, "the role read");
    eu.shutdown().await;
    us.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_follows_the_tenant_but_a_peer_cannot_widen_it() {
    let (eu, us) = Box::pin(start_peered_regions()).await;
    assert_eq!(add_operator(&eu, "read:shop").await.unwrap_err().code(), Code::NotFound);
    set_tenant(&eu, "shop", &["shop", "cart"]).await;
    assert_eq!(
        add_operator(&eu, "administer:shop").await.unwrap_err().code(),
        Code::InvalidArgument
    );
    let at_home = add_operator(&eu, "read:shop").await.unwrap();
    let at_peer = eventually("us has the tenant", async || add_operator(&us, "read:shop").await.ok()).await;
    list_namespace(&at_peer, "cart").await.unwrap();

    set_tenant(&eu, "shop", &["shop", "blog"]).await;
    assert_refused(list_namespace(&at_home, "cart").await, "a lost namespace");
    list_namespace(&at_home, "blog").await.unwrap();
    eventually("us has the change", async || {
        list_namespace(&at_peer, "cart").await.err()
    })
    .await;
    assert_refused(list_namespace(&at_peer, "blog").await, "a namespace that a peer added");

    let removal = admin::RemoveTenantRequest { id: "shop".into() };
    eu.connect_as_operator().await.remove_tenant(removal).await.unwrap();
    assert_refused(list_namespace(&at_home, "").await, "a removed tenant");
    eu.shutdown().await;
    us.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_that_other_tenants_use_cannot_be_replaced_or_removed() {
    let region = TestRegistryRegion::start("").await;
    set_tenant(&region, "shop", &["shop"]).await;
    let export_to = |clients: &str| {
        let spec = json!({"hosts": ["api.example.com"], "exportTo": [clients]});
        let entry = build_object("networking.istio.io/v1", "ServiceEntry", "shop", &spec);
        message!(admin::ApplyRequest, objects: vec![entry])
    };
    let mut client = Client::new(add_operator(&region, "operate:shop").await.unwrap());
    assert_eq!(
        client.apply(export_to(".")).await.unwrap().get_ref().outcomes[0].change,
        "created"
    );
    region.connect_as_operator().await.apply(export_to("*")).await.unwrap();
    assert_refused(client.apply(export_to(".")).await, "a replacement");
    for kind in ["ServiceEntry", "tenant", "ObjectExpiry", "RolloutState"] {
        let removal = message!(admin::ApplyRequest, removed: vec![name_object(kind, "shop")]);
        assert_refused(client.apply(removal).await, kind);
    }
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn private_rule_can_be_removed_after_another_tenant_takes_its_host() {
    let region = TestRegistryRegion::start("").await;
    set_tenant(&region, "shop", &["shop"]).await;
    let mut client = Client::new(add_operator(&region, "operate:shop").await.unwrap());
    let spec = json!({"host": "pay.bank", "exportTo": ["."]});
    let rule = build_object("networking.istio.io/v1", "DestinationRule", "shop", &spec);
    client
        .apply(message!(admin::ApplyRequest, objects: vec![rule]))
        .await
        .unwrap();
    set_tenant(&region, "bank", &["bank"]).await;
    let removal = message!(admin::ApplyRequest, removed: vec![name_object("DestinationRule", "shop")]);
    assert_eq!(
        client.apply(removal).await.unwrap().get_ref().outcomes[0].change,
        "removed"
    );
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_attaches_only_to_a_listener_that_is_reserved_for_the_tenant() {
    let region = TestRegistryRegion::start("").await;
    set_tenant(&region, "shop", &["shop", "cart"]).await;
    let mut client = Client::new(add_operator(&region, "operate:shop").await.unwrap());
    let build_request = |kind: &str, namespace: &str, spec: Value| {
        let object = build_object("gateway.networking.k8s.io/v1", kind, namespace, &spec);
        message!(admin::ApplyRequest, objects: vec![object])
    };
    let select = |operator: &str, names: [&str; 2]| {
        let term = json!({"key": "kubernetes.io/metadata.name", "operator": operator, "values": names});
        json!({"from": "Selector", "selector": {"matchExpressions": [term]}})
    };
    for (namespaces, section, is_allowed) in [
        (json!({"from": "All"}), Some("web"), false),
        (select("In", ["shop", "bank"]), Some("web"), false),
        (select("NotIn", ["shop", "cart"]), Some("web"), false),
        (select("In", ["shop", "cart"]), None, false),
        (select("In", ["shop", "cart"]), Some("other"), false),
        (select("In", ["shop", "cart"]), Some("web"), true),
    ] {
        let listener =
            json!({"name": "web", "port": 80, "protocol": "HTTP", "allowedRoutes": {"namespaces": namespaces}});
        let gateway = build_request(
            "Gateway",
            "edge",
            json!({"gatewayClassName": "isthmus", "listeners": [listener]}),
        );
        region.connect_as_operator().await.apply(gateway).await.unwrap();
        let mut parent = json!({"name": "pay", "namespace": "edge"});
        if let Some(section) = section {
            parent["sectionName"] = section.into();
        }
        let result = client
            .apply(build_request("HTTPRoute", "shop", json!({"parentRefs": [parent]})))
            .await;
        match is_allowed {
            true => assert_eq!(result.unwrap().get_ref().outcomes[0].change, "created"),
            false => assert_refused(result, &format!("{namespaces} {section:?}")),
        }
    }
    // The tenant can follow its listener to a new name.
    let routes = json!({"namespaces": select("In", ["shop", "cart"])});
    let listener = json!({"name": "new", "port": 80, "protocol": "HTTP", "allowedRoutes": routes});
    let gateway = build_request(
        "Gateway",
        "edge",
        json!({"gatewayClassName": "isthmus", "listeners": [listener]}),
    );
    region.connect_as_operator().await.apply(gateway).await.unwrap();
    let route = json!({"parentRefs": [{"name": "pay", "namespace": "edge", "sectionName": "new"}]});
    client.apply(build_request("HTTPRoute", "shop", route)).await.unwrap();
    region.shutdown().await;
}
