//! Which names the cluster's DNS answers for a pod, and which the mesh does.

use std::sync::Arc;

use serde_json::json;

use super::*;
use crate::{
    dns::name_owner::{DnsNameOwner, find_name_owner},
    model::{ConfigObject, EndpointCoverage, IpFamilies, ObjectId, PodAddresses},
    route::ClientAttributes,
};

/// What the upstream returns for the names that it has.
const UPSTREAM_ADDRESS: &str = "10.96.0.7";

/// Starts an upstream with one IPv4 address for each of `names`. All other names are NXDOMAIN.
async fn spawn_cluster_dns(tasks: &TaskSupervisor, names: Vec<String>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (address, stop) = (socket.local_addr().unwrap(), tasks.shutdown().clone());
    tasks.spawn("cluster-dns", ExitPolicy::Ignore, async move {
        let mut buffer = [0; 512];
        while let Some(Ok((len, client))) = stop.run_until_triggered(socket.recv_from(&mut buffer)).await {
            let request = Message::from_vec(&buffer[..len]).unwrap();
            let (query, mut response) = (
                &request.queries[0],
                Message::response(request.metadata.id, OpCode::Query),
            );
            response.add_query(query.clone());
            if !names.contains(&query.name().to_ascii()) {
                response.metadata.response_code = ResponseCode::NXDomain;
            } else if query.query_type() == RecordType::A {
                let data = RData::A(A(UPSTREAM_ADDRESS.parse().unwrap()));
                response.add_answer(Record::from_rdata(query.name().clone(), 30, data));
            }
            socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
        }
    });
    address
}

/// The ServiceSelector of a Service in the client's cluster, whose pods have these accounts.
fn build_selector(name: &str, headless: bool, accounts: &[&str]) -> CatalogResource {
    let mut spec = json!({"selector": {"app": name}, "accounts": accounts, "ports": [{"port": 80}]});
    match headless {
        true => spec["headless"] = true.into(),
        false => (spec["cluster"], spec["clusterIPs"]) = ("eu-1".into(), json!([UPSTREAM_ADDRESS])),
    }
    let metadata = json!({"name": name, "namespace": "shop"});
    let body = json!({"apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector", "metadata": metadata, "spec": spec});
    CatalogResource::Object(ConfigObject {
        id: ObjectId::new("ServiceSelector", "shop".parse().unwrap(), name, "eu".parse().unwrap()).unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(1),
        generation: 1,
    })
}

fn build_cluster_view() -> View {
    let mut resources = vec![
        build_selector("pay", false, &["pay"]),
        build_selector("db", true, &["db"]),
        build_selector("down", true, &["down"]),
        build_selector("wide", true, &["wide"]),
        build_selector("unmeshed", false, &["unmeshed"]),
        build_selector("unmeshed-db", true, &["unmeshed"]),
        build_selector("placeholder", false, &[]),
    ];
    for (name, headless, origins) in [
        ("pay.shop", false, "eu us"),
        ("db.shop", true, "eu"),
        ("down.shop", true, "eu us"),
        ("wide.shop", true, "eu"),
        ("unmeshed.shop", false, "us"),
        ("unmeshed-db.shop", true, "us"),
        ("placeholder.shop", false, "us"),
        ("external-name.shop", false, "us"),
        ("remote.shop", false, "us"),
        ("example.com", true, "us"),
    ] {
        let mut service = build_test_service(name, headless, &[("http", 80)]);
        service.origins = origins.split(' ').map(|region| region.parse().unwrap()).collect();
        resources.push(CatalogResource::Service(service));
    }
    for (service, hostname, cluster) in [
        ("db.shop", "db-0", "eu-1"),
        ("down.shop", "down-0", "us-1"),
        ("wide.shop", "wide-0", "eu-2"),
        ("unmeshed-db.shop", "node-0", "us-1"),
        ("example.com", "www", "us-1"),
        ("example.com", "only-here", "us-1"),
    ] {
        let mut endpoint = build_test_endpoint(service, hostname, &cluster[..2], "10.0.0.1", EndpointState::Ready);
        (endpoint.hostname, endpoint.cluster) = (hostname.to_owned(), cluster.parse().unwrap());
        resources.push(endpoint.into());
    }
    build_test_view(resources)
}

fn pod_addresses(families: IpFamilies) -> PodAddresses {
    PodAddresses::new("eu-1".parse().unwrap(), 7).in_pod(families)
}

/// Appends the cluster's domain to a name in the namespace `shop`.
fn qualify(name: &str) -> String {
    match name.ends_with('.') {
        true => name.to_owned(),
        false => format!("{name}.shop.svc.cluster.local."),
    }
}

/// Asserts who answers each query in a pod: `upstream`, `mesh`, `NODATA` or `NXDOMAIN`.
async fn assert_answers(view: View, families: IpFamilies, upstream_names: &str, cases: &[(&str, RecordType, &str)]) {
    let helpers = TaskSupervisor::new(Shutdown::default());
    let upstream = spawn_cluster_dns(&helpers, upstream_names.split(' ').map(qualify).collect()).await;
    let settings = DnsConfig {
        upstreams: DnsUpstreams::Servers(vec![upstream]),
        pods: Some(pod_addresses(families)),
        captured: Some(ClientAttributes::default().into()),
        ..DnsConfig::default()
    };
    let server = start_test_dns_server(view, settings).await;
    for (name, kind, expected) in cases {
        let response = server.query_udp(&build_query(&qualify(name), *kind)).await;
        let answered = match response.answers.first() {
            Some(record) if record.data.to_string() == UPSTREAM_ADDRESS => "upstream",
            Some(_) => "mesh",
            None if response.metadata.response_code == ResponseCode::NoError => "NODATA",
            None => "NXDOMAIN",
        };
        assert_eq!(answered, *expected, "{name} {kind}");
    }
    server.shutdown().await;
    helpers.shutdown().trigger();
}

#[tokio::test]
async fn own_services_keep_the_answers_of_the_cluster_dns() {
    let cases = [
        ("pay", RecordType::A, "upstream"),
        ("pay", RecordType::AAAA, "NODATA"),
        ("db", RecordType::A, "upstream"),
        ("db-0.db", RecordType::A, "upstream"),
        ("not-ready.db", RecordType::A, "upstream"),
        ("none.db", RecordType::A, "NXDOMAIN"),
        ("pay.shop.svc.clusterset.local.", RecordType::A, "mesh"),
    ];
    assert_answers(
        build_cluster_view(),
        IpFamilies::Both,
        "pay db db-0.db not-ready.db",
        &cases,
    )
    .await;
}

#[tokio::test]
async fn mesh_answers_for_what_the_cluster_lacks() {
    let cases = ["remote", "placeholder", "down", "wide", "pay"].map(|name| (name, RecordType::A, "mesh"));
    assert_answers(build_cluster_view(), IpFamilies::Both, "placeholder wide", &cases).await;
}

#[tokio::test]
async fn peer_export_does_not_shadow_a_service_outside_the_mesh() {
    let cases = [
        ("unmeshed", RecordType::A, "upstream"),
        ("external-name", RecordType::A, "upstream"),
        ("unmeshed.shop.", RecordType::A, "NXDOMAIN"),
        ("node-0.unmeshed-db", RecordType::A, "NXDOMAIN"),
        ("unmeshed.shop.svc.clusterset.local.", RecordType::A, "mesh"),
    ];
    assert_answers(build_cluster_view(), IpFamilies::Both, "unmeshed external-name", &cases).await;
}

#[tokio::test]
async fn headless_service_named_like_a_domain_leaves_its_subdomains_alone() {
    let cases = [
        ("www.example.com.", RecordType::A, "upstream"),
        ("only-here.example.com.", RecordType::A, "mesh"),
        ("www.example.com.svc.", RecordType::A, "mesh"),
    ];
    assert_answers(build_cluster_view(), IpFamilies::Both, "www.example.com.", &cases).await;
}

#[tokio::test]
async fn local_and_outside_names_resolve_without_the_registry() {
    let view = build_cluster_view().with_coverage(EndpointCoverage::Of(Arc::default()));
    let cases = ["pay", "db", "db-0.db", "api.example.com."].map(|name| (name, RecordType::A, "upstream"));
    assert_answers(view, IpFamilies::Both, "pay db db-0.db api.example.com.", &cases).await;
}

#[tokio::test]
async fn pod_gets_virtual_addresses_only_in_its_own_families() {
    for (families, ipv4, ipv6) in [
        (IpFamilies::Ipv4, "mesh", "NODATA"),
        (IpFamilies::Ipv6, "NODATA", "mesh"),
    ] {
        let names = ["remote", "pay.shop.", "down.shop.svc.clusterset.local."];
        let cases = names.map(|name| [(name, RecordType::A, ipv4), (name, RecordType::AAAA, ipv6)]);
        assert_answers(build_cluster_view(), families, "pay", cases.as_flattened()).await;
    }
}

#[test]
fn machines_outside_kubernetes_ask_the_mesh_first() {
    let (view, from) = (build_cluster_view(), build_locality("eu", "eu-a"));
    let (pods, own) = (PodAddresses::new("eu-1".parse().unwrap(), 7), "shop".parse().unwrap());
    let context = crate::dns::QueryContext {
        pods: Some(&pods),
        ..super::super::names::query_context(&from)
    };
    for name in ["pay", "unmeshed", "remote", "db-0.db", "db-0.db.shop."] {
        let owner = find_name_owner(&view, context, Some(&own), &qualify(name).parse().unwrap());
        assert_eq!(owner, DnsNameOwner::Mesh, "{name}");
    }
}
