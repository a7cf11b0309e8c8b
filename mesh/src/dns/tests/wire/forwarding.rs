//! Forwarding of names outside the mesh to upstream servers.

use super::*;

/// Starts an upstream that responds with `code`, and 192.0.2.7 on success. Each response is preceded by one with a
/// wrong ID.
async fn spawn_upstream(tasks: &TaskSupervisor, code: ResponseCode) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let stop = tasks.shutdown().clone();
    tasks.spawn("upstream", ExitPolicy::StopProcess, async move {
        let mut buffer = [0; 4096];
        loop {
            let (len, client) = tokio::select! {
                received = socket.recv_from(&mut buffer) => received.unwrap(),
                () = stop.triggered() => return,
            };
            let request = Message::from_vec(&buffer[..len]).unwrap();
            let mut response = Message::response(request.metadata.id.wrapping_add(1), OpCode::Query);
            response.add_queries(request.queries.iter().cloned());
            response.metadata.response_code = code;
            response.metadata.recursion_available = true;
            // The response with the wrong ID must be ignored.
            socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
            response.metadata.id = request.metadata.id;
            if code == ResponseCode::NoError {
                let data = RData::A(A("192.0.2.7".parse().unwrap()));
                response.add_answer(Record::from_rdata(request.queries[0].name().clone(), 60, data));
            }
            socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn non_mesh_queries_are_forwarded_to_the_first_working_upstream() {
    let helpers = TaskSupervisor::new(Shutdown::default());
    let broken = spawn_upstream(&helpers, ResponseCode::ServFail).await;
    let good = spawn_upstream(&helpers, ResponseCode::NoError).await;
    let settings = DnsConfig {
        upstreams: DnsUpstreams::Servers(vec![broken, good]),
        ..DnsConfig::default()
    };
    let server = start_test_dns_server(sample_view(), settings).await;
    let request = build_query("www.example.com.", RecordType::A);
    let response = server.query_udp(&request).await;
    assert_eq!(response.metadata.id, request.metadata.id);
    assert_eq!(response.answers[0].data.to_string(), "192.0.2.7");
    assert!(!response.metadata.authoritative && response.metadata.recursion_available);
    // Queries for mesh zones are never forwarded.
    let own = server
        .query_udp(&build_query("none.shop.svc.clusterset.local.", RecordType::A))
        .await;
    assert_eq!(own.metadata.response_code, ResponseCode::NXDomain);
    server.shutdown().await;
    helpers.shutdown().trigger();
    helpers.join(TEST_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn upstream_timeout_returns_servfail() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let settings = DnsConfig {
        upstreams: DnsUpstreams::Servers(vec![silent.local_addr().unwrap()]),
        upstream_timeout: Duration::from_millis(100),
        ..DnsConfig::default()
    };
    let server = start_test_dns_server(sample_view(), settings).await;
    let request = build_query("www.example.com.", RecordType::A);
    let response = server.query_udp(&request).await;
    assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(response.metadata.id, request.metadata.id);
    let over_tcp = server.query_tcp(&[request]).await.remove(0);
    assert_eq!(over_tcp.metadata.response_code, ResponseCode::ServFail);
    server.shutdown().await;
}

#[tokio::test]
async fn forwarded_requests_beyond_the_bound_are_dropped_and_counted() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let settings = DnsConfig {
        upstreams: DnsUpstreams::Servers(vec![silent.local_addr().unwrap()]),
        upstream_timeout: Duration::from_secs(30),
        in_flight_max: 1,
        ..DnsConfig::default()
    };
    let server = start_test_dns_server(sample_view(), settings).await;
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let request = build_query("www.example.com.", RecordType::A).to_vec().unwrap();
    for _ in 0..3 {
        socket.send_to(&request, server.address).await.unwrap();
    }
    // A response to a later query proves that the earlier ones were received.
    let own = server
        .query_udp(&build_query("pay.shop.svc.clusterset.local.", RecordType::A))
        .await;
    assert_eq!(own.answers.len(), 1);
    let rendered = server.metrics.render();
    assert!(rendered.contains("isthmus_dns_dropped_total 2"), "{rendered}");
    server.tasks.shutdown().trigger();
}

async fn start_captured_server(upstream: SocketAddr) -> TestDnsServer {
    let settings = DnsConfig {
        upstreams: DnsUpstreams::Servers(vec![upstream]),
        upstream_timeout: TEST_TIMEOUT,
        pods: Some(crate::model::PodAddresses::new("eu-1".parse().unwrap(), 7)),
        ..DnsConfig::default()
    };
    start_test_dns_server(sample_view(), settings).await
}

#[tokio::test]
async fn captured_requests_and_responses_pass_unchanged() {
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let server = start_captured_server(upstream.local_addr().unwrap()).await;
    let plain = build_query("www.example.com.", RecordType::A);
    let (mut chaos, mut status, mut none) = (plain.clone(), plain.clone(), with_edns(plain.clone(), 1232));
    chaos.queries[0].set_query_class(DNSClass::CH);
    status.metadata.op_code = OpCode::Status;
    none.queries.clear();
    let mut newer = with_edns(plain.clone(), 16_384);
    newer.edns.as_mut().unwrap().set_version(1);
    let unknown_type = build_query("www.example.com.", RecordType::Unknown(65_280));
    // The response is the request with these flags and this many more bytes, which no parser would accept as a record.
    for (why, request, flags, extra) in [
        ("SERVFAIL", &plain, [0x81, 0x82], 0),
        ("REFUSED", &plain, [0x81, 0x05], 0),
        ("truncated within a record", &plain, [0x83, 0x80], 5),
        ("AA, AD and CD", &unknown_type, [0x85, 0xb0], 40),
        ("large, with a newer EDNS", &newer, [0x81, 0x80], 9_000),
        ("another class", &chaos, [0x81, 0x80], 0),
        ("another operation", &status, [0x91, 0x04], 0),
        ("no question", &none, [0x81, 0x01], 0),
    ] {
        let request = request.to_vec().unwrap();
        let mut expected = [&request[..2], &flags, &request[4..], &vec![0xff; extra]].concat();
        expected[7] = u8::from(extra > 0);
        let respond = async {
            let mut query = [0; 512];
            let received = timeout(TEST_TIMEOUT, upstream.recv_from(&mut query)).await;
            let (len, from) = received.expect(why).unwrap();
            assert_eq!(query[2..len], request[2..], "{why}");
            upstream
                .send_to(&[&query[..2], &expected[2..]].concat(), from)
                .await
                .unwrap();
        };
        let (response, ()) = tokio::join!(server.exchange_udp_bytes(&request), respond);
        assert_eq!(response, expected, "{why}");
    }
    let transfer = server
        .query_udp(&build_query("clusterset.local.", RecordType::AXFR))
        .await;
    assert_eq!(
        transfer.metadata.response_code,
        ResponseCode::Refused,
        "mesh zones stay local"
    );
    server.shutdown().await;
}

#[tokio::test]
async fn captured_zone_transfer_passes_all_its_messages() {
    use crate::dns::forward::{read_tcp_message, write_tcp_message};

    let upstream = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = start_captured_server(upstream.local_addr().unwrap()).await;
    let exchange = async {
        let mut client = TcpStream::connect(server.address).await.unwrap();
        let request = build_query("example.com.", RecordType::AXFR).to_vec().unwrap();
        write_tcp_message(&mut client, &request).await.unwrap();
        let (mut primary, _) = upstream.accept().await.unwrap();
        assert_eq!(read_tcp_message(&mut primary).await.unwrap(), request);
        for part in 0..3 {
            write_tcp_message(&mut primary, &[part; 20]).await.unwrap();
            assert_eq!(read_tcp_message(&mut client).await.unwrap(), [part; 20]);
        }
        // The connection stays usable.
        let next = build_query("pay.shop.", RecordType::A).to_vec().unwrap();
        write_tcp_message(&mut client, &next).await.unwrap();
        Message::from_vec(&read_tcp_message(&mut client).await.unwrap()).unwrap()
    };
    assert_eq!(timeout(TEST_TIMEOUT, exchange).await.unwrap().answers.len(), 1);
    server.shutdown().await;
}
