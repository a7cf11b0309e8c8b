//! How exchanges end when a side does not wait for the other one: early answers, connections that close, clients that leave.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use h2::Reason;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::http::http2;
use crate::testing::{PATIENCE, World, raw};

/// What comes on a connection, up to its end. A reset is a failure.
async fn rest(stream: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut text = String::new();
    let read = tokio::time::timeout(PATIENCE, stream.read_to_string(&mut text)).await;
    read.unwrap().unwrap();
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_reads_the_answer_that_came_before_its_upload_was_over() {
    let mut world = World::new();
    let answer = "HTTP/1.1 413 Content Too Large\r\ncontent-length: 3\r\n\r\nno\n";
    let application = world.script(answer, 1).await;
    let _workload = world.workload("ep-1", "pay.shop", "eu", application);
    let caller = world.caller(World::settings());
    let mut stream = TcpStream::connect(caller.address()).await.unwrap();
    let head = "POST / HTTP/1.1\r\nHost: pay.shop\r\nContent-Length: 100000000\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    // It looks for the answer only when it has sent everything, as simple clients do.
    for _ in 0..1_000 {
        stream.write_all(&[0; 100_000]).await.unwrap();
    }
    let answer = rest(&mut stream).await;
    assert!(
        answer.starts_with("HTTP/1.1 413") && answer.ends_with("no\n"),
        "{answer}"
    );
    assert!(answer.contains("connection: close"), "{answer}");
    world.tasks.stop().order();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_early_answer_arrives_over_http2_too() {
    let mut world = World::new();
    let answer = "HTTP/1.1 413 Content Too Large\r\ncontent-length: 3\r\n\r\nno\n";
    let application = world.script(answer, 1).await;
    let _workload = world.workload("ep-1", "pay.shop", "eu", application);
    let caller = world.caller(World::settings());
    let body = Full::new(Bytes::from(vec![0; 10_000_000])).boxed();
    let post = Request::post("http://pay.shop/").body(body).unwrap();
    let answer = http2(caller.address()).await.send_request(post).await.unwrap();
    assert_eq!(answer.status(), 413);
    assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), "no\n");
    world.tasks.stop().order();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_ends_a_connection_only_where_it_must() {
    let mut world = World::new();
    let caller = world.caller(World::settings());
    let request = |head: &str| format!("POST / HTTP/1.1\r\nHost: nobody.shop\r\n{head}");
    let get = "GET / HTTP/1.1\r\nHost: nobody.shop\r\nConnection: close\r\n\r\n";
    let answers = raw(caller.address(), &(request("Content-Length: 3\r\n\r\nabc") + get)).await;
    assert_eq!(answers.matches("HTTP/1.1 404").count(), 2, "{answers}");
    // Whether the body still comes nobody knows.
    let held_back = request("Expect: 100-continue\r\nContent-Length: 3\r\n\r\n") + get;
    let answers = raw(caller.address(), &held_back).await;
    assert_eq!(answers.matches("HTTP/1.1 404").count(), 1, "{answers}");
    assert!(answers.contains("connection: close"), "{answers}");
    world.tasks.stop().order();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_its_server_has_not_begun_is_made_again() {
    let mut world = World::new();
    // It refuses the first call of all, as a server does that is closing the connection.
    let application = world
        .custom(|stream, requests| async move {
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
    let workload = world.workload("ep-1", "grpc.shop", "eu", application);
    let caller = world.caller(World::settings());
    let call = Request::post("http://grpc.shop/pay").body(Full::<Bytes>::from("once").boxed());
    let answer = http2(caller.address()).await.send_request(call.unwrap()).await.unwrap();
    assert_eq!(answer.status(), 200);
    assert_eq!(workload.application.requests.load(Ordering::Relaxed), 2);
    world.tasks.stop().order();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grpc_stream_whose_server_dies_ends_with_a_status() {
    let mut world = World::new();
    let application = world
        .custom(|stream, _| async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let (_, mut respond) = connection.accept().await.unwrap().unwrap();
            let mut body = respond.send_response(Response::new(()), false).unwrap();
            body.send_data(Bytes::from_static(b"half"), false).unwrap();
            // Long enough for that to go out.
            let _ = tokio::time::timeout(Duration::from_millis(200), connection.accept()).await;
        })
        .await;
    let _workload = world.workload("ep-1", "grpc.shop", "eu", application);
    let caller = world.caller(World::settings());
    let mut sender = http2(caller.address()).await;
    let call = |kind: &str| {
        let call = Request::post("http://grpc.shop/pay").header("content-type", kind);
        call.body(Full::<Bytes>::default().boxed()).unwrap()
    };
    let answer = sender.send_request(call("application/grpc")).await.unwrap();
    let body = answer.into_body().collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "14");
    assert_eq!(body.to_bytes(), "half");
    let answer = sender.send_request(call("text/plain")).await.unwrap();
    let error = answer
        .into_body()
        .collect()
        .await
        .expect_err("nobody may take it for whole");
    let error = std::error::Error::source(&error).and_then(|error| error.downcast_ref::<h2::Error>());
    assert_eq!(error.and_then(h2::Error::reason), Some(Reason::INTERNAL_ERROR));
    world.tasks.stop().order();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_leaves_in_the_middle_of_a_silent_answer_is_noticed() {
    let mut world = World::new();
    let (left, mut leaves) = tokio::sync::mpsc::channel(1);
    let application = world
        .custom(move |mut stream, _| {
            let left = left.clone();
            async move {
                let head = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: 1\n\n";
                stream.write_all(head).await.unwrap();
                // Until the proxy hangs up, in order or not.
                let _ = stream.read_to_end(&mut Vec::new()).await;
                left.send(()).await.unwrap();
            }
        })
        .await;
    let _workload = world.workload("ep-1", "pay.shop", "eu", application);
    let caller = world.caller(World::settings());
    let mut stream = TcpStream::connect(caller.address()).await.unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: pay.shop\r\n\r\n")
        .await
        .unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"data: 1\n\n\r\n") {
        answer.push(stream.read_u8().await.unwrap());
    }
    drop(stream);
    tokio::time::timeout(PATIENCE, leaves.recv())
        .await
        .expect("the application is told");
    world.tasks.stop().order();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_that_nobody_asked_for_is_a_502() {
    let mut world = World::new();
    let answer = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: x\r\n\r\nHTTP/1.1 200 OK\r\n\r\n";
    let application = world.script(answer, 1).await;
    let _workload = world.workload("ep-1", "pay.shop", "eu", application);
    let caller = world.caller(World::settings());
    let answer = raw(
        caller.address(),
        "POST / HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n\r\n",
    )
    .await;
    assert!(answer.starts_with("HTTP/1.1 502"), "{answer}");
    world.tasks.stop().order();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workload_that_goes_away_ends_connections_with_their_next_answer() {
    let mut world = World::new();
    let application = world.application("near").await;
    let workload = world.workload("ep-1", "pay.shop", "eu", application);
    world.publish();
    workload.inbound.leave();
    let get = "GET / HTTP/1.1\r\nHost: pay.shop\r\n\r\n";
    let answer = crate::testing::by_hand(&world, "web", &workload, mesh::identity::ALPN_HTTP1, get).await;
    assert!(
        answer.starts_with("HTTP/1.1 200") && answer.contains("connection: close"),
        "{answer}"
    );
    world.tasks.stop().order();
}
