use std::sync::Arc;

use proto::registry::v1::{
    Update, WatchRequest,
    watch_client::WatchClient,
    watch_server::{Watch, WatchServer},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use super::*;

/// A generous timeout, so that tests pass on busy machines.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A watch service whose streams never end. With the `large` metadata key it sends large messages and aborts the call
/// if the client stops reading.
struct EndlessWatchService {
    tasks: TaskSupervisor,
    cut: mpsc::Sender<()>,
}

#[tonic::async_trait]
impl Watch for EndlessWatchService {
    type SubscribeStream = ReceiverStream<Result<Update, Status>>;

    async fn subscribe(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let hangup = CallAbortHandle::from_request(&request);
        let large = request.metadata().contains_key("large");
        let (out, updates) = mpsc::channel(1);
        let cut = self.cut.clone();
        self.tasks.spawn("endless", ExitPolicy::Ignore, async move {
            loop {
                let update = Update {
                    region: if large { "x".repeat(1 << 20) } else { String::new() },
                    ..Update::default()
                };
                match tokio::time::timeout(Duration::from_millis(300), out.send(Ok(update))).await {
                    Err(_) => {
                        hangup.abort();
                        // The send fails if the test has already finished, which is harmless.
                        let _ = cut.send(()).await;
                        return;
                    }
                    Ok(Err(_)) => return,
                    Ok(Ok(())) => {}
                }
                if !large {
                    out.closed().await;
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(updates)))
    }
}

async fn start_endless_server(age: Duration) -> (TestCa, TestGrpcServer, Channel, mpsc::Receiver<()>) {
    let eu = TestCa::new("eu");
    let mut options = GrpcServerOptions::new("test", ClientAuth::Optional);
    options.age = age;
    let (cut, cuts) = mpsc::channel(8);
    let tasks = TaskSupervisor::default();
    let routes = Routes::new(WatchServer::new(EndlessWatchService { tasks, cut }))
        .add_service(CertificatesServer::new(EchoIdentityService));
    let server = start_server_with(eu.identity(REGISTRY, &[]), options, routes).await;
    let client = eu.identity("spiffe://eu/ns/shop/sa/cart", &[]);
    let channel = server.dial(client).await.unwrap();
    (eu, server, channel, cuts)
}

fn idle_request_stream() -> ReceiverStream<WatchRequest> {
    let (sender, requests) = mpsc::channel(1);
    // Leak the sender to keep the request stream open, so that only the server can end the call.
    std::mem::forget(sender);
    ReceiverStream::new(requests)
}

#[tokio::test]
async fn max_age_ends_streams_cleanly_and_client_reconnects() {
    let (_eu, server, channel, _cuts) = start_endless_server(Duration::from_secs(2)).await;
    let mut updates = WatchClient::new(channel.clone())
        .subscribe(idle_request_stream())
        .await
        .unwrap()
        .into_inner();
    assert!(updates.message().await.unwrap().is_some());
    let ended = tokio::time::timeout(TEST_TIMEOUT, updates.message())
        .await
        .expect("the stream ends at the maximum connection age");
    let status = ended.expect_err("the stream ends with a status");
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(crate::net::grpc::is_max_age_status(&status), "{status}");
    let outage = tonic::Status::unavailable("no leader");
    assert!(!crate::net::grpc::is_max_age_status(&outage));
    let only_one = || {
        server
            .metrics
            .render()
            .contains("isthmus_accepted_total{listener=\"test\"} 1\n")
    };
    let calls = async {
        // The stream may end before the connection closes, so keep calling until the client has reconnected.
        while only_one() {
            assert_eq!(
                call_echo_service(&channel, "").await.unwrap().len(),
                1,
                "no call is lost"
            );
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, calls)
        .await
        .expect("the channel finds a new connection");
}

#[tokio::test]
async fn aborting_unread_stream_keeps_connection_open() {
    let (_eu, _server, channel, mut cuts) = start_endless_server(TEST_TIMEOUT * 10).await;
    let mut request = Request::new(idle_request_stream());
    request.metadata_mut().insert("large", "1".parse().unwrap());
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut updates = client.subscribe(request).await.unwrap().into_inner();
    tokio::time::timeout(TEST_TIMEOUT, cuts.recv())
        .await
        .expect("the handler notices")
        .unwrap();
    let ended = async { while let Ok(Some(_)) = updates.message().await {} };
    tokio::time::timeout(TEST_TIMEOUT, ended)
        .await
        .expect("the aborted stream ends");
    assert_eq!(
        call_echo_service(&channel, "").await.unwrap().len(),
        1,
        "the connection stays open"
    );
}

struct RejectingInterceptor;

impl CallInterceptor for RejectingInterceptor {
    fn connection(&self, caller: &GrpcCaller) -> Result<AdmissionPermit, String> {
        if caller.id.as_ref().is_some_and(|id| id.path().ends_with("/loud")) {
            return Err("it is loud".into());
        }
        Ok(AdmissionPermit::default())
    }

    fn call(&self, _: &GrpcCaller, method: &str) -> Result<AdmissionPermit, Status> {
        if method.ends_with("/Issue") {
            return Ok(AdmissionPermit::default().with_request_bytes_max(1000));
        }
        Err(Status::permission_denied("not this one"))
    }
}

#[tokio::test]
async fn interceptor_rejects_connections_and_calls() {
    let eu = TestCa::new("eu");
    let mut options = GrpcServerOptions::new("test", ClientAuth::Optional);
    options.gate = Arc::new(RejectingInterceptor);
    let routes = Routes::new(CertificatesServer::new(EchoIdentityService));
    let server = start_server_with(eu.identity(REGISTRY, &[]), options, routes).await;
    let channel = server
        .dial(eu.identity("spiffe://eu/ns/shop/sa/cart", &[]))
        .await
        .unwrap();
    assert!(call_echo_service(&channel, "").await.is_ok());
    let status = call_echo_service(&channel, &"x".repeat(2000))
        .await
        .expect_err("too long");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    let status = WatchClient::new(channel)
        .subscribe(idle_request_stream())
        .await
        .expect_err("denied");
    assert_eq!(
        (status.code(), status.message()),
        (Code::PermissionDenied, "not this one")
    );
    let loud = server.dial(eu.identity("spiffe://eu/ns/shop/sa/loud", &[])).await;
    let is_rejected = match loud {
        Ok(channel) => call_echo_service(&channel, "").await.is_err(),
        Err(_) => true,
    };
    assert!(is_rejected, "its connection is closed");
    let metrics = server.metrics.render();
    assert!(
        metrics.contains("isthmus_connections_limited_total{listener=\"test\"}"),
        "{metrics}"
    );
}

#[tokio::test]
async fn handshake_rate_is_limited_per_source() {
    let eu = TestCa::new("eu");
    let mut options = GrpcServerOptions::new("test", ClientAuth::Optional);
    options.handshakes_per_source = 2;
    let routes = Routes::new(CertificatesServer::new(EchoIdentityService));
    let server = start_server_with(eu.identity(REGISTRY, &[]), options, routes).await;
    let address: std::net::SocketAddr = server.address.parse().unwrap();
    let mut flood = Vec::new();
    for _ in 0..50 {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
        flood.push(socket.connect(address).await);
    }
    let channel = server
        .dial(eu.identity("spiffe://eu/ns/shop/sa/cart", &[]))
        .await
        .unwrap();
    assert!(call_echo_service(&channel, "").await.is_ok());
    let metrics = server.metrics.render();
    assert!(
        metrics.contains("isthmus_handshakes_limited_total{listener=\"test\"} 4"),
        "of 50, four at once: {metrics}"
    );
}
