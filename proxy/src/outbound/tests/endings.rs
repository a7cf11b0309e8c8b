//! Tests of exchanges that end early: early responses, closed connections and client disconnects.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use h2::Reason;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::http::connect_http2;
use crate::testing::{ProxyTestMesh, TEST_TIMEOUT, send_raw_request};

/// Reads to the end of the stream. Panics on a reset.
async fn read_remaining(stream: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut text = String::new();
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut text)).await;
    read.unwrap().unwrap();
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn early_response_reaches_client_that_is_still_uploading() {
    let mut world = ProxyTestMesh::new();
    let response = "HTTP/1.1 413 Content Too Large\r\ncontent-length: 3\r\n\r\nno\n";
    let application = world.start_scripted_application(response, 1).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let mut stream = TcpStream::connect(caller.address()).await.unwrap();
    let head = "POST / HTTP/1.1\r\nHost: pay.shop\r\nContent-Length: 100000000\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    // Like a simple client, send everything before reading the response.
    for _ in 0..1_000 {
        stream.write_all(&[0; 100_000]).await.unwrap();
    }
    let response = read_remaining(&mut stream).await;
    assert!(
        response.starts_with("HTTP/1.1 413") && response.ends_with("no\n"),
        "{response}"
    );
    assert!(response.contains("connection: close"), "{response}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn early_response_reaches_http2_client() {
    let mut world = ProxyTestMesh::new();
    let response = "HTTP/1.1 413 Content Too Large\r\ncontent-length: 3\r\n\r\nno\n";
    let application = world.start_scripted_application(response, 1).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let body = Full::new(Bytes::from(vec![0; 10_000_000])).boxed();
    let post = Request::post("http://pay.shop/").body(body).unwrap();
    let response = connect_http2(caller.address()).await.send_request(post).await.unwrap();
    assert_eq!(response.status(), 413);
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "no\n");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn local_reply_closes_connection_only_if_framing_is_unknown() {
    let mut world = ProxyTestMesh::new();
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let request = |head: &str| format!("POST / HTTP/1.1\r\nHost: nobody.shop\r\n{head}");
    let get = "GET / HTTP/1.1\r\nHost: nobody.shop\r\nConnection: close\r\n\r\n";
    let responses = send_raw_request(caller.address(), &(request("Content-Length: 3\r\n\r\nabc") + get)).await;
    assert_eq!(responses.matches("HTTP/1.1 404").count(), 2, "{responses}");
    // The proxy cannot know whether the body will still be sent.
    let held_back = request("Expect: 100-continue\r\nContent-Length: 3\r\n\r\n") + get;
    let responses = send_raw_request(caller.address(), &held_back).await;
    assert_eq!(responses.matches("HTTP/1.1 404").count(), 1, "{responses}");
    assert!(responses.contains("connection: close"), "{responses}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_stream_is_retried() {
    let mut world = ProxyTestMesh::new();
    // Refuse the first stream, like a server that is closing the connection.
    let application = world
        .start_custom_application(|stream, requests| async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                if requests.fetch_add(1, Ordering::Relaxed) == 0 {
                    respond.send_reset(Reason::REFUSED_STREAM);
                } else {
                    respond.send_response(Response::new(()), true).unwrap();
                }
            }
        })
        .await;
    let workload = world.start_workload("ep-1", "grpc.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let call = Request::post("http://grpc.shop/pay").body(Full::<Bytes>::from("once").boxed());
    let response = connect_http2(caller.address())
        .await
        .send_request(call.unwrap())
        .await
        .unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(workload.application.requests.load(Ordering::Relaxed), 2);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_stream_ends_with_status_when_server_dies() {
    let mut world = ProxyTestMesh::new();
    let application = world
        .start_custom_application(|stream, _| async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let (_, mut respond) = connection.accept().await.unwrap().unwrap();
            let mut body = respond.send_response(Response::new(()), false).unwrap();
            body.send_data(Bytes::from_static(b"half"), false).unwrap();
            // Drive the connection long enough to flush the data.
            let _ = tokio::time::timeout(Duration::from_millis(200), connection.accept()).await;
        })
        .await;
    let _workload = world.start_workload("ep-1", "grpc.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let mut sender = connect_http2(caller.address()).await;
    let call = |kind: &str| {
        let call = Request::post("http://grpc.shop/pay").header("content-type", kind);
        call.body(Full::<Bytes>::default().boxed()).unwrap()
    };
    let response = sender.send_request(call("application/grpc")).await.unwrap();
    let body = response.into_body().collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "14");
    assert_eq!(body.to_bytes(), "half");
    let response = sender.send_request(call("text/plain")).await.unwrap();
    let error = response
        .into_body()
        .collect()
        .await
        .expect_err("a truncated body must not look complete");
    let error = std::error::Error::source(&error).and_then(|error| error.downcast_ref::<h2::Error>());
    assert_eq!(error.and_then(h2::Error::reason), Some(Reason::INTERNAL_ERROR));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_code_reaches_the_client_unless_it_implies_success_or_a_retry() {
    let mut world = ProxyTestMesh::new();
    let application = world
        .start_custom_application(|stream, _| async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let mut handlers = tokio::task::JoinSet::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let code: u32 = request.uri().path()[1..].parse().unwrap();
                let mut body = respond.send_response(Response::new(()), false).unwrap();
                handlers.spawn(async move {
                    // The client sends data once it has the response headers.
                    let mut upload = request.into_body();
                    upload.data().await;
                    body.send_reset(code.into());
                });
            }
        })
        .await;
    let _workload = world.start_workload("ep-1", "grpc.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let stream = TcpStream::connect(caller.address()).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(connection);
    for (kind, sent, expected) in [
        ("application/grpc", Reason::CANCEL, Reason::CANCEL),
        ("application/grpc", Reason::INTERNAL_ERROR, Reason::INTERNAL_ERROR),
        ("text/plain", Reason::ENHANCE_YOUR_CALM, Reason::ENHANCE_YOUR_CALM),
        ("application/grpc", Reason::REFUSED_STREAM, Reason::INTERNAL_ERROR),
        ("text/plain", Reason::NO_ERROR, Reason::INTERNAL_ERROR),
    ] {
        let call = Request::post(format!("http://grpc.shop/{}", u32::from(sent))).header("content-type", kind);
        sender = sender.ready().await.unwrap();
        let (response, mut upload) = sender.send_request(call.body(()).unwrap(), false).unwrap();
        let mut body = response.await.unwrap().into_body();
        upload.send_data(Bytes::from_static(b"go"), false).unwrap();
        let ended = tokio::time::timeout(TEST_TIMEOUT, body.data()).await.unwrap();
        assert_eq!(ended.unwrap().unwrap_err().reason(), Some(expected), "{kind} {sent:?}");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_disconnect_during_idle_response_is_propagated() {
    let mut world = ProxyTestMesh::new();
    let (left, mut leaves) = tokio::sync::mpsc::channel(1);
    let application = world
        .start_custom_application(move |mut stream, _| {
            let left = left.clone();
            async move {
                let head = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: 1\n\n";
                stream.write_all(head).await.unwrap();
                // Wait until the proxy closes or resets the connection.
                let _ = stream.read_to_end(&mut Vec::new()).await;
                left.send(()).await.unwrap();
            }
        })
        .await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let mut stream = TcpStream::connect(caller.address()).await.unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: pay.shop\r\n\r\n")
        .await
        .unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"data: 1\n\n\r\n") {
        response.push(stream.read_u8().await.unwrap());
    }
    drop(stream);
    tokio::time::timeout(TEST_TIMEOUT, leaves.recv())
        .await
        .expect("the application sees the disconnect");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn unrequested_upgrade_returns_502() {
    let mut world = ProxyTestMesh::new();
    let response =
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: x\r\n\r\nHTTP/1.1 200 OK\r\n\r\n";
    let application = world.start_scripted_application(response, 1).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let response = send_raw_request(
        caller.address(),
        "POST / HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n\r\n",
    )
    .await;
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_workload_closes_connections_after_next_response() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    world.publish_catalog_view();
    workload.inbound.set_draining(true);
    let get = "GET / HTTP/1.1\r\nHost: pay.shop\r\n\r\n";
    let response = crate::testing::send_raw_inbound(&world, "web", &workload, mesh::identity::ALPN_HTTP1, get).await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("connection: close"),
        "{response}"
    );
    world.tasks.shutdown().trigger();
}
