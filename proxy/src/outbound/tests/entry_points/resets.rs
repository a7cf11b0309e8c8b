//! Each application sees how the other one ended the connection, through every way of entering the proxy.

use std::io::ErrorKind;

use mesh::net::listen::reset_on_close;
use tokio::{sync::mpsc, time::timeout};

use super::*;
use crate::testing::TestApplication;

const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";
const RESET: Result<String, ErrorKind> = Err(ErrorKind::ConnectionReset);

/// An application whose connections the test serves itself.
struct ManualServer {
    application: TestApplication,
    accepted: mpsc::Receiver<TcpStream>,
}

impl ManualServer {
    async fn start(world: &ProxyTestMesh) -> Self {
        let (sender, accepted) = mpsc::channel(16);
        let application = world.start_custom_application(move |stream, _| {
            let sender = sender.clone();
            async move {
                // The proxy's liveness check sends nothing.
                if let Ok(1..) = stream.peek(&mut [0]).await {
                    drop(sender.send(stream).await);
                }
            }
        });
        let application = application.await;
        Self { application, accepted }
    }

    async fn accept(&mut self) -> TcpStream {
        timeout(TEST_TIMEOUT, self.accepted.recv()).await.unwrap().unwrap()
    }

    /// Returns the client's and the server's end of a connection that has carried data in each direction.
    async fn connect(&mut self, client: &EntryPointClient, entry: ProxyEntryPoint, upgrades: bool) -> [TcpStream; 2] {
        let mut near = client.connect(entry).await.unwrap();
        let first = if upgrades {
            client.request(entry, "/", UPGRADE)
        } else {
            "\0\r\n\r\n".to_owned()
        };
        near.write_all(first.as_bytes()).await.unwrap();
        let mut far = self.accept().await;
        read_head(&mut far).await;
        let response = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n");
        far.write_all(response.as_bytes()).await.unwrap();
        assert!(read_head(&mut near).await.starts_with("HTTP/1.1 101"), "{entry:?}");
        [near, far]
    }

    /// Checks a reset and a half-close by each end.
    async fn assert_endings(&mut self, client: &EntryPointClient, entry: ProxyEntryPoint, upgrades: bool) {
        for ending_side in [0, 1] {
            let case = format!(
                "{} through {entry:?}, upgrade {upgrades}, side {ending_side}",
                client.host
            );
            let mut ends = self.connect(client, entry, upgrades).await;
            ends.swap(0, ending_side);
            let [ending, mut other] = ends;
            reset_on_close(&ending);
            drop(ending);
            assert_eq!(read_rest(&mut other).await, RESET, "{case}");

            let mut ends = self.connect(client, entry, upgrades).await;
            ends.swap(0, ending_side);
            let [mut ending, mut other] = ends;
            ending.write_all(b"question").await.unwrap();
            ending.shutdown().await.unwrap();
            assert_eq!(read_rest(&mut other).await.as_deref(), Ok("question"), "{case}");
            let answer = "a".repeat(300_000);
            let respond = async {
                other.write_all(answer.as_bytes()).await.unwrap();
                drop(other);
            };
            let (received, ()) = tokio::join!(read_rest(&mut ending), respond);
            assert_eq!(received.map(|text| text.len()), Ok(answer.len()), "{case}");
        }
    }
}

async fn read_rest(stream: &mut TcpStream) -> Result<String, ErrorKind> {
    let mut text = String::new();
    let read = timeout(TEST_TIMEOUT, stream.read_to_string(&mut text)).await.unwrap();
    read.map(|_| text).map_err(|error| error.kind())
}

#[tokio::test(flavor = "multi_thread")]
async fn resets_and_half_closes_reach_the_other_application() {
    use ProxyEntryPoint::{Capture, Connect, HttpProxy, Upstream};
    let mut world = ProxyTestMesh::new();
    let mut server = ManualServer::start(&world).await;
    let _db = world.start_workload("ep-1", "db.shop", "eu", server.application.clone());
    let _pay = world.start_workload("ep-2", "pay.shop", "eu", server.application.clone());
    let outside_port = server.application.address.port();
    for (host, port, entries, upgrades) in [
        ("db.shop", 5432, &[Connect, Upstream][..], false),
        ("pay.shop", 80, &[HttpProxy, Connect, Upstream], true),
        ("127.0.0.1", outside_port, &[Connect, Capture(LOOPBACK)], false),
        ("127.0.0.1", outside_port, &[HttpProxy], true),
    ] {
        let client = EntryPointClient::start(&mut world, host, port);
        for entry in entries {
            server.assert_endings(&client, *entry, upgrades).await;
        }
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn death_of_a_gateway_resets_both_applications() {
    let mut world = ProxyTestMesh::new();
    let mut server = ManualServer::start(&world).await;
    let db = world.start_workload("ep-1", "db.shop", "us", server.application.clone());
    let pay = world.start_workload("ep-2", "pay.shop", "us", server.application.clone());
    let gateway = world
        .start_gateway(vec![db.endpoint.clone(), pay.endpoint.clone()])
        .await;
    world.add_gateway("gw-us", "us", gateway.address);
    let mut ends = Vec::new();
    for (host, port, upgrades) in [("db.shop", 5432, false), ("pay.shop", 80, true)] {
        let client = EntryPointClient::start(&mut world, host, port);
        for entry in [ProxyEntryPoint::Connect, ProxyEntryPoint::Upstream] {
            ends.extend(server.connect(&client, entry, upgrades).await);
        }
    }
    // Closes its sockets with a FIN, as the kernel does for a killed process.
    gateway.stop();
    for (at, end) in ends.iter_mut().enumerate() {
        assert_eq!(read_rest(end).await, RESET, "end {at}");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_response_resets_a_client_that_reads_until_the_close() {
    let mut world = ProxyTestMesh::new();
    let mut server = ManualServer::start(&world).await;
    let _pay = world.start_workload("ep-1", "pay.shop", "eu", server.application.clone());
    let client = EntryPointClient::start(&mut world, "pay.shop", 80);
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n";
    let close_delimited = "HTTP/1.0 200 OK\r\n\r\nhalf";
    for entry in [ProxyEntryPoint::Upstream, ProxyEntryPoint::Connect] {
        for (content_type, response, is_reset, is_complete) in [
            ("text/plain", chunked, false, false),
            ("application/grpc", chunked, false, false),
            ("text/plain", close_delimited, true, false),
            ("text/plain", close_delimited, false, true),
        ] {
            let mut near = client.connect(entry).await.unwrap();
            let request = format!("GET / HTTP/1.0\r\nHost: pay.shop\r\nContent-Type: {content_type}\r\n\r\n");
            near.write_all(request.as_bytes()).await.unwrap();
            let mut far = server.accept().await;
            read_head(&mut far).await;
            far.write_all(response.as_bytes()).await.unwrap();
            assert!(read_head(&mut near).await.contains(" 200 "));
            if is_reset {
                reset_on_close(&far);
            }
            drop(far);
            let expected = if is_complete { Ok("half".to_owned()) } else { RESET };
            assert_eq!(
                read_rest(&mut near).await,
                expected,
                "{entry:?}, {content_type}, {response:?}"
            );
        }
    }
    world.tasks.shutdown().trigger();
}
