//! Every rule has the same effect through `http_proxy`, an upstream's listener and capture. Captured connections get their original
//! destination from the test instead of the firewall.

mod egress_gateway;
mod outside;
mod pod_addresses;
mod resets;
mod service_entries;
mod services;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use mesh::{model::CatalogResource, runtime::ExitPolicy};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::traffic_policy::build_test_object;
use crate::{
    outbound::{OutboundConfig, OutboundProxy, UpstreamListenerConfig, accept},
    testing::{ProxyTestMesh, TEST_TIMEOUT},
};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// How traffic enters the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProxyEntryPoint {
    HttpProxy,
    /// A tunnel through `http_proxy`.
    Connect,
    Upstream,
    /// A captured connection, with the address that the application connected to.
    Capture(IpAddr),
}

/// An application that calls one port of one host.
struct EntryPointClient {
    proxy: OutboundProxy,
    host: &'static str,
    port: u16,
}

impl EntryPointClient {
    /// Starts a client proxy. It gets an upstream listener for the host if the host name is valid in `[[upstream]]`.
    fn start(world: &mut ProxyTestMesh, host: &'static str, port: u16) -> Self {
        let upstream = host.parse().ok().map(|service| UpstreamListenerConfig {
            listen: (LOOPBACK, 0).into(),
            service,
            port,
            region: None,
        });
        let proxy = world.start_client_proxy(OutboundConfig {
            upstreams: upstream.into_iter().collect(),
            connect_timeout: TEST_TIMEOUT,
            ..ProxyTestMesh::outbound_config()
        });
        Self { proxy, host, port }
    }

    /// Connects to the host. Fails with the proxy's response if it refuses the tunnel.
    async fn connect(&self, entry: ProxyEntryPoint) -> Result<TcpStream, String> {
        let address = match entry {
            ProxyEntryPoint::HttpProxy | ProxyEntryPoint::Connect => self.proxy.address(),
            ProxyEntryPoint::Upstream => self.proxy.upstreams()[0].0,
            ProxyEntryPoint::Capture(address) => self.listen_as_captured(SocketAddr::new(address, self.port)).await,
        };
        let mut stream = TcpStream::connect(address).await.unwrap();
        if entry == ProxyEntryPoint::Connect {
            let request = format!("CONNECT {0}:{1} HTTP/1.1\r\nHost: {0}\r\n\r\n", self.host, self.port);
            stream.write_all(request.as_bytes()).await.unwrap();
            let head = read_head(&mut stream).await;
            if !head.starts_with("HTTP/1.1 200") {
                return Err(head);
            }
        }
        Ok(stream)
    }

    /// Returns an address whose next connection is served as if it had been captured on its way to `to`.
    async fn listen_as_captured(&self, to: SocketAddr) -> SocketAddr {
        let listener = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
        let (address, worker) = (listener.local_addr().unwrap(), Arc::clone(&self.proxy.workers[0]));
        self.proxy
            .shared
            .tasks
            .spawn("captured", ExitPolicy::Ignore, async move {
                let (stream, _) = listener.accept().await.unwrap();
                accept::listener::serve_outbound_connection(worker, stream, None, Some(to)).await;
            });
        address
    }

    fn request(&self, entry: ProxyEntryPoint, path: &str, headers: &str) -> String {
        let authority = format!("{}:{}", self.host, self.port);
        let prefix = match entry {
            ProxyEntryPoint::HttpProxy => format!("http://{authority}"),
            _ => String::new(),
        };
        format!("GET {prefix}{path} HTTP/1.1\r\nHost: {authority}\r\n{headers}\r\n")
    }

    /// Sends a GET and returns the whole response.
    async fn get(&self, entry: ProxyEntryPoint, path: &str, headers: &str) -> String {
        let mut stream = match self.connect(entry).await {
            Ok(stream) => stream,
            Err(response) => return response,
        };
        let request = self.request(entry, path, &format!("{headers}Connection: close\r\n"));
        stream.write_all(request.as_bytes()).await.unwrap();
        read_until_closed(&mut stream).await
    }

    /// Sends a GET through each entry point, and expects the same status and text in all responses.
    async fn assert_responses(
        &self,
        entries: &[ProxyEntryPoint],
        (path, headers): (&str, &str),
        (status, text): (u16, &str),
    ) {
        for entry in entries {
            let response = self.get(*entry, path, headers).await;
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(text),
                "{path} through {entry:?}: expected {status} with {text:?}, got {response:?}"
            );
        }
    }
}

fn build_istio_object(kind: &str, spec: &Value) -> CatalogResource {
    build_test_object(kind, "networking.istio.io", &json!({}), spec)
}

/// Reads up to the empty line that ends the headers, or to the end of the stream.
async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_u8()).await;
        let Ok(byte) = read.unwrap() else { break };
        head.push(byte);
    }
    String::from_utf8_lossy(&head).into_owned()
}

/// Reads until the stream ends or is reset.
async fn read_until_closed(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut bytes = Vec::new();
    let _ = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut bytes))
        .await
        .unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Accepts connections and never responds.
async fn start_silent_server(world: &ProxyTestMesh) -> crate::testing::TestApplication {
    let serve = |mut stream: TcpStream, _| async move {
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    };
    world.start_custom_application(serve).await
}
