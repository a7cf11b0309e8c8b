//! Open TCP connections at an ingress, while their routes change.

use std::{io, net::SocketAddr};

use mesh::runtime::{ExitPolicy, TaskSupervisor};
use serde_json::{Value, json};
use tests::{TestFederation, eventually};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::fixture::{GATEWAY_API, TestIngress, build_object};

async fn start_echo_server(tasks: &TaskSupervisor) -> SocketAddr {
    let (listener, connections) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), tasks.clone());
    let address = listener.local_addr().unwrap();
    tasks.spawn("echo", ExitPolicy::Ignore, async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            connections.spawn("connection", ExitPolicy::Ignore, async move {
                let (mut read, mut write) = stream.split();
                // The ingress resets the connections that it ends.
                let _ = tokio::io::copy(&mut read, &mut write).await;
            });
        }
    });
    address
}

async fn echo(stream: &mut TcpStream) -> io::Result<u8> {
    stream.write_u8(7).await?;
    stream.read_u8().await
}

async fn connect(to: SocketAddr) -> TcpStream {
    let mut connected = None;
    eventually("the backend answers", async || {
        let stream = connected.insert(TcpStream::connect(to).await?);
        echo(stream).await.map(drop)
    })
    .await;
    connected.unwrap()
}

fn build_route(name: &str, listener: &str, weights: [u32; 2]) -> Value {
    let backend = |name: &str, weight: u32| json!({"name": name, "namespace": "data", "port": 80, "weight": weight});
    let rule = json!({"backendRefs": [backend("db", weights[0]), backend("next", weights[1])]});
    let spec = json!({"parentRefs": [{"name": "public", "sectionName": listener}], "rules": [rule]});
    build_object(GATEWAY_API, "TCPRoute", name, &spec)
}

fn build_grant(service: &str) -> Value {
    let from = json!({"group": "gateway.networking.k8s.io", "kind": "TCPRoute", "namespace": "shop"});
    let spec = json!({"from": [from], "to": [{"group": "", "kind": "Service", "name": service}]});
    build_object(GATEWAY_API, "ReferenceGrant", "data/shop", &spec)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_ends_with_its_route_or_grant_but_not_with_its_weight() {
    let world = TestFederation::start_registry("eu", 1).await;
    let mut ingress = TestIngress::start(world.region("eu")).await;
    let server = start_echo_server(&ingress.tasks).await;
    ingress.start_backend("db.data", "tcp", server).await;
    ingress
        .apply(&[build_grant("db"), build_route("shop/a", "tcp-0", [1, 0])])
        .await;
    let mut kept = connect(ingress.tcp[0]).await;
    ingress.apply(&[build_route("shop/a", "tcp-0", [0, 1])]).await;

    // Each round takes one interval between checks, so `kept` is checked too.
    for _ in 0..2 {
        ingress.apply(&[build_route("shop/b", "tcp-1", [1, 0])]).await;
        let mut other = connect(ingress.tcp[1]).await;
        ingress.apply(&[build_route("shop/b", "gone", [1, 0])]).await;
        eventually("it ends with its route", async || echo(&mut other).await.is_err()).await;
        assert_eq!(echo(&mut kept).await.unwrap(), 7);
    }
    ingress.apply(&[build_grant("next")]).await;
    eventually("it ends with its grant", async || echo(&mut kept).await.is_err()).await;
}
