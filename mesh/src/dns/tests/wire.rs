mod forwarding;
mod in_pod;

use std::{net::SocketAddr, time::Duration};

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{DNSClass, Name, RData, Record, RecordType, rdata::A},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::*;
use crate::{
    dns::{DnsConfig, DnsUpstreams, start_dns_server},
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor},
    subscribe::{EndpointLoader, RegistryConnectivity, ViewPublisher, WatchInterest, demand},
};

const TEST_TIMEOUT: Duration = test_support::TEST_TIMEOUT;

struct TestDnsServer {
    address: SocketAddr,
    tasks: TaskSupervisor,
    metrics: MetricsRegistry,
    publisher: ViewPublisher,
}

async fn start_test_dns_server(view: View, settings: DnsConfig) -> TestDnsServer {
    start_dns_server_on("127.0.0.1:0".parse().unwrap(), view, settings).await
}

async fn start_dns_server_on(listen: SocketAddr, view: View, settings: DnsConfig) -> TestDnsServer {
    let (publisher, views) = ViewPublisher::new(view);
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let serving = start_dns_server(settings, listen, views, build_locality("eu", "eu-a"), &tasks, &metrics)
        .await
        .unwrap();
    TestDnsServer {
        address: serving.address,
        tasks,
        metrics,
        publisher,
    }
}

fn build_query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

impl TestDnsServer {
    async fn exchange_udp_bytes(&self, request: &[u8]) -> Vec<u8> {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(self.address).await.unwrap();
        socket.send(request).await.unwrap();
        let mut buffer = vec![0; 65_535];
        let len = timeout(TEST_TIMEOUT, socket.recv(&mut buffer))
            .await
            .expect("an answer")
            .unwrap();
        buffer.truncate(len);
        buffer
    }

    async fn query_udp(&self, request: &Message) -> Message {
        Message::from_vec(&self.exchange_udp_bytes(&request.to_vec().unwrap()).await).unwrap()
    }

    async fn query_tcp(&self, requests: &[Message]) -> Vec<Message> {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let mut answers = Vec::new();
        for request in requests {
            let bytes = request.to_vec().unwrap();
            stream.write_u16(bytes.len() as u16).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
            let len = timeout(TEST_TIMEOUT, stream.read_u16())
                .await
                .expect("an answer")
                .unwrap();
            let mut response = vec![0; usize::from(len)];
            stream.read_exact(&mut response).await.unwrap();
            answers.push(Message::from_vec(&response).unwrap());
        }
        answers
    }

    async fn shutdown(self) {
        self.tasks.shutdown().trigger();
        self.tasks.join(TEST_TIMEOUT).await.unwrap();
    }
}

fn with_edns(mut message: Message, payload: u16) -> Message {
    let mut edns = Edns::new();
    edns.set_max_payload(payload);
    message.set_edns(edns);
    message
}

#[tokio::test]
async fn listener_on_all_addresses_responds_from_the_one_that_was_asked() {
    for listen in ["0.0.0.0:0", "[::]:0"] {
        let mut server = start_dns_server_on(listen.parse().unwrap(), sample_view(), DnsConfig::default()).await;
        server.address.set_ip([127, 0, 0, 9].into());
        let request = build_query("pay.shop.svc.clusterset.local.", RecordType::A);
        assert!(!server.query_udp(&request).await.answers.is_empty(), "{listen}");
        server.shutdown().await;
    }
}

#[tokio::test]
async fn udp_and_tcp_responses_are_authoritative() {
    let server = start_test_dns_server(sample_view(), DnsConfig::default()).await;
    let request = build_query("PAY.shop.svc.clusterset.local.", RecordType::A);
    let over_udp = server.query_udp(&request).await;
    let over_tcp = server.query_tcp(&[request.clone(), request.clone()]).await;
    for response in over_tcp.iter().chain([&over_udp]) {
        assert_eq!(response.metadata.id, request.metadata.id);
        assert!(response.metadata.authoritative && response.metadata.recursion_desired);
        assert!(!response.metadata.truncation && !response.metadata.recursion_available);
        assert_eq!(response.answers.len(), 1);
        assert_eq!(response.answers[0].ttl, 5);
        assert_eq!(response.queries, request.queries, "the case is kept");
    }
    let rendered = server.metrics.render();
    assert!(
        rendered.contains("isthmus_dns_answers_total{code=\"NOERROR\"} 3"),
        "{rendered}"
    );
    server.shutdown().await;
}

#[tokio::test]
async fn nxdomain_and_nodata_include_soa() {
    let server = start_test_dns_server(sample_view(), DnsConfig::default()).await;
    for (name, kind, code) in [
        ("none.shop.svc.clusterset.local.", RecordType::A, ResponseCode::NXDomain),
        ("pay.shop.svc.clusterset.local.", RecordType::TXT, ResponseCode::NoError),
        ("mars.region.isthmus.", RecordType::A, ResponseCode::NXDomain),
    ] {
        let response = server.query_udp(&build_query(name, kind)).await;
        assert_eq!(response.metadata.response_code, code, "{name}");
        assert!(response.answers.is_empty() && response.metadata.authoritative);
        let [soa] = response.authorities.as_slice() else {
            panic!("{name}: {response:?}")
        };
        assert_eq!((soa.record_type(), soa.ttl), (RecordType::SOA, 5));
    }
    server.shutdown().await;
}

#[tokio::test]
async fn new_view_takes_effect_immediately() {
    let server = start_test_dns_server(View::default(), DnsConfig::default()).await;
    let request = build_query("pay.shop.svc.clusterset.local.", RecordType::A);
    let response = server.query_udp(&request).await;
    assert_eq!(
        response.metadata.response_code,
        ResponseCode::ServFail,
        "must not return NXDOMAIN before the first view"
    );
    server.publisher.publish(sample_view());
    assert_eq!(server.query_udp(&request).await.answers.len(), 1);
    server.shutdown().await;
}

/// Twelve endpoints on two ports: 24 SRV records of about 80 bytes.
fn build_large_view() -> View {
    let endpoints = (1..=12).map(|n| {
        let id = format!("db-{n}");
        let mut endpoint = build_test_endpoint("db.shop", &id, "eu", &format!("10.0.0.{n}"), EndpointState::Ready);
        endpoint.hostname = format!("a-rather-long-name-of-a-host-{n}");
        CatalogResource::from(endpoint)
    });
    let services = [CatalogResource::Service(build_test_service(
        "db.shop",
        true,
        &[("pg", 5432), ("metrics", 9187)],
    ))];
    build_test_view(services.into_iter().chain(endpoints).collect())
}

#[tokio::test]
async fn oversized_response_is_truncated_over_udp_and_complete_over_tcp() {
    let server = start_test_dns_server(build_large_view(), DnsConfig::default()).await;
    let all = build_query("db.shop.svc.clusterset.local.", RecordType::SRV);
    for (request, limit) in [
        (all.clone(), 512),
        (with_edns(all.clone(), 100), 512),
        (with_edns(all.clone(), 1000), 1000),
    ] {
        let bytes = server.exchange_udp_bytes(&request.to_vec().unwrap()).await;
        let response = Message::from_vec(&bytes).unwrap();
        assert!(
            response.metadata.truncation && bytes.len() <= limit,
            "{limit}: {}",
            bytes.len()
        );
        assert_eq!(response.edns.is_some(), request.edns.is_some());
    }
    let large = server.query_udp(&with_edns(all.clone(), 65_535)).await;
    assert_eq!((large.metadata.truncation, large.answers.len()), (false, 24));
    let whole = server.query_tcp(&[all]).await.remove(0);
    assert!(!whole.metadata.truncation);
    assert_eq!((whole.answers.len(), whole.additionals.len()), (24, 12));
    server.shutdown().await;
}

#[tokio::test]
async fn records_beyond_the_size_limit_leave_a_stable_subset() {
    let endpoints = (0..1500).map(|n| {
        let address = format!("10.0.{}.{}", n / 250, n % 250);
        build_test_endpoint("db.shop", &format!("db-{n}"), "eu", &address, EndpointState::Ready).into()
    });
    let service = CatalogResource::Service(build_test_service("db.shop", true, &[("pg", 5432)]));
    let view = build_test_view(endpoints.chain([service]).collect());
    let server = start_test_dns_server(view, DnsConfig::default()).await;
    let query = |kind| build_query("db.shop.svc.clusterset.local.", kind);
    let records = |response: &Message| -> std::collections::BTreeSet<_> {
        response.answers.iter().map(ToString::to_string).collect()
    };

    for (request, count, is_truncated) in [
        (query(RecordType::A), 29, true),
        (with_edns(query(RecordType::A), 512), 28, false),
        (with_edns(query(RecordType::A), 1232), 73, true),
        (with_edns(query(RecordType::SRV), 512), 7, true),
    ] {
        let (first, second) = (server.query_udp(&request).await, server.query_udp(&request).await);
        assert_eq!((first.answers.len(), first.metadata.truncation), (count, is_truncated));
        assert_eq!(records(&first), records(&second));
    }

    let over_tcp = server
        .query_tcp(&[query(RecordType::SRV), query(RecordType::SRV)])
        .await;
    assert!(over_tcp[0].answers.len() > 700 && !over_tcp[0].metadata.truncation);
    assert_eq!(records(&over_tcp[0]), records(&over_tcp[1]));
    server.shutdown().await;
}

#[tokio::test]
async fn additional_records_are_dropped_before_truncating() {
    let server = start_test_dns_server(build_large_view(), DnsConfig::default()).await;
    let one_port = with_edns(
        build_query("_pg._tcp.db.shop.svc.clusterset.local.", RecordType::SRV),
        1232,
    );
    let response = server.query_udp(&one_port).await;
    assert!(!response.metadata.truncation);
    assert_eq!((response.answers.len(), response.additionals.len()), (12, 0));
    server.shutdown().await;
}

#[tokio::test]
async fn short_endpoint_list_fits_in_udp_without_edns() {
    let server = start_test_dns_server(build_large_view(), DnsConfig::default()).await;
    let response = server
        .query_udp(&build_query("db.shop.svc.clusterset.local.", RecordType::A))
        .await;
    assert!(!response.metadata.truncation);
    assert_eq!(response.answers.len(), 12);
    server.shutdown().await;
}

#[tokio::test]
async fn unsupported_queries_are_rejected_and_server_keeps_serving() {
    let server = start_test_dns_server(sample_view(), DnsConfig::default()).await;
    let good = build_query("pay.shop.svc.clusterset.local.", RecordType::A);
    let mut chaos = good.clone();
    chaos.queries[0].set_query_class(DNSClass::CH);
    let mut update = good.clone();
    update.metadata.op_code = OpCode::Status;
    let mut two = good.clone();
    two.add_query(good.queries[0].clone());
    let mut none = good.clone();
    none.queries.clear();
    let mut newer = with_edns(good.clone(), 1232);
    newer.edns.as_mut().unwrap().set_version(1);
    for (name, request, code) in [
        ("other class", chaos, ResponseCode::Refused),
        ("other operation", update, ResponseCode::NotImp),
        ("two questions", two, ResponseCode::FormErr),
        ("no question", none, ResponseCode::FormErr),
        ("newer EDNS", newer, ResponseCode::BADVERS),
        (
            "transfer",
            build_query("clusterset.local.", RecordType::AXFR),
            ResponseCode::Refused,
        ),
        (
            "outside, no upstream",
            build_query("example.com.", RecordType::A),
            ResponseCode::Refused,
        ),
    ] {
        let answer = server.query_udp(&request).await;
        // Compare the numeric code, because BADVERS and BADSIG have the same value.
        let got = u16::from(answer.metadata.response_code);
        assert_eq!(got, u16::from(code), "{name}");
        assert_eq!(answer.metadata.id, request.metadata.id, "{name}");
    }
    // A truncated message gets FORMERR. Non-queries get no response, so the first one received is for the valid query.
    let whole = good.to_vec().unwrap();
    let answer = Message::from_vec(&server.exchange_udp_bytes(&whole[..whole.len() - 3]).await).unwrap();
    assert_eq!(answer.metadata.response_code, ResponseCode::FormErr);
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut response = good.clone();
    response.metadata.message_type = MessageType::Response;
    for silent in [vec![], vec![1, 2, 3], response.to_vec().unwrap()] {
        socket.send_to(&silent, server.address).await.unwrap();
    }
    socket.send_to(&whole, server.address).await.unwrap();
    let mut buffer = [0; 512];
    let len = timeout(TEST_TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(Message::from_vec(&buffer[..len]).unwrap().answers.len(), 1);
    server.shutdown().await;
}

#[tokio::test]
async fn an_idle_connection_is_closed() {
    let settings = DnsConfig {
        idle: Duration::from_millis(100),
        ..DnsConfig::default()
    };
    let server = start_test_dns_server(sample_view(), settings).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(&[0]).await.unwrap();
    let read = timeout(TEST_TIMEOUT, stream.read(&mut [0; 8]))
        .await
        .expect("closed in time");
    assert!(matches!(read, Ok(0) | Err(_)));
    server.shutdown().await;
}

#[tokio::test]
async fn a_captured_application_resolves_the_static_hosts_of_service_entries() {
    use crate::{
        model::{CatalogResource, CatalogUpdate, ConfigObject, ObjectId, Timestamp},
        route::{ClientAttributes, EgressRoutes},
    };
    let body = r#"{"apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry", "metadata": {"name": "api", "namespace": "shop"},
        "spec": {"hosts": ["api.vendor.test"], "resolution": "STATIC", "endpoints": [{"address": "192.0.2.1"}]}}"#;
    let view = sample_view();
    let region = view.region().unwrap().clone();
    let entry = ConfigObject {
        id: ObjectId::new("ServiceEntry", "shop".parse().unwrap(), "api", region.clone()).unwrap(),
        body: body.into(),
        created_at: Timestamp(1),
        generation: 1,
    };
    let view = view.with_update(CatalogUpdate {
        region,
        held: view.cursor(),
        full: false,
        upserts: vec![CatalogResource::Object(entry)],
        removed: Vec::new(),
        committed_at: None,
    });
    let addresses = EgressRoutes::compile(&view, &ClientAttributes::default()).virtual_addresses("api.vendor.test");
    let settings = DnsConfig {
        captured: Some(ClientAttributes::default().into()),
        ..DnsConfig::default()
    };
    let server = start_test_dns_server(view, settings).await;
    for (kind, address) in [RecordType::A, RecordType::AAAA].into_iter().zip(addresses.unwrap()) {
        let response = server.query_udp(&build_query("API.vendor.test.", kind)).await;
        assert_eq!(response.answers[0].data.to_string(), address.to_string());
    }
    let other = server.query_udp(&build_query("www.vendor.test.", RecordType::A)).await;
    assert_eq!(other.metadata.response_code, ResponseCode::Refused);
    server.shutdown().await;
}

#[tokio::test]
async fn bind_error_includes_address() {
    let server = start_test_dns_server(sample_view(), DnsConfig::default()).await;
    let (_publisher, views) = ViewPublisher::new(View::default());
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let again = start_dns_server(
        DnsConfig::default(),
        server.address,
        views,
        build_locality("eu", "eu-a"),
        &tasks,
        &metrics,
    );
    let error = again.await.expect_err("taken").to_string();
    assert!(error.contains(&server.address.to_string()), "{error}");
    server.shutdown().await;
}

#[tokio::test]
async fn first_query_subscribes_to_endpoints_and_waits_for_them() {
    use crate::model::EndpointCoverage;
    use std::sync::Arc;
    let headless = |view: &View| {
        let mut services = view.services();
        let found = services.find(|(_, entry)| entry.service.as_ref().is_some_and(|it| it.headless));
        found.unwrap().0.clone()
    };
    let service = headless(&sample_view());
    let (publisher, views) = ViewPublisher::new(sample_view().with_coverage(EndpointCoverage::Of(Arc::default())));
    let (sender, mut interest) = tokio::sync::watch::channel(WatchInterest::on_demand(Default::default()));
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let contact = Arc::new(RegistryConnectivity::new(None));
    contact.set_connected(true);
    let settings = demand::EndpointLoaderConfig {
        wait: Duration::from_secs(2),
        ..demand::EndpointLoaderConfig::default()
    };
    let demand = EndpointLoader::new(settings, Default::default(), views, sender, contact, &metrics);
    let listen = "127.0.0.1:0".parse().unwrap();
    let serving = start_dns_server(
        DnsConfig::default(),
        listen,
        demand,
        build_locality("eu", "eu-a"),
        &tasks,
        &metrics,
    );
    let server = TestDnsServer {
        address: serving.await.unwrap().address,
        tasks,
        metrics,
        publisher,
    };
    let asked = build_query(&format!("{service}.svc.clusterset.local."), RecordType::A);
    let response = server.query_udp(&asked).await;
    assert_eq!(
        response.metadata.response_code,
        ResponseCode::ServFail,
        "endpoints that are not loaded must not cause NXDOMAIN"
    );
    let (response, ()) = tokio::join!(server.query_udp(&asked), async {
        timeout(TEST_TIMEOUT, interest.wait_for(|it| it.services.contains(&service)))
            .await
            .unwrap()
            .unwrap();
        server.publisher.publish(sample_view());
    });
    assert_eq!(response.metadata.response_code, ResponseCode::NoError);
    assert!(!response.answers.is_empty());
    let [response] = server.query_tcp(&[asked]).await.try_into().unwrap();
    assert!(!response.answers.is_empty());
}
