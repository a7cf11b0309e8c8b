//! A minimal gateway for tests: reads the ClientHello and splices the connection to the endpoint named in the SNI.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use mesh::{
    identity::MeshSni,
    model::Endpoint,
    net::{
        hello::{HELLO_BYTES_MAX, HelloProgress, HelloReader},
        silence::drop_incoming_packets,
    },
    runtime::{ExitPolicy, Shutdown},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
};

use super::ProxyTestMesh;

pub(crate) struct SplicingGateway {
    pub(crate) address: SocketAddr,
    pub(crate) connections: Arc<AtomicU64>,
    pub(crate) endpoints: watch::Sender<Vec<Endpoint>>,
    stop: Shutdown,
    /// Set to make the open tunnels go dark. Each holds a receiver until it has.
    dark: watch::Sender<bool>,
}

impl SplicingGateway {
    pub(crate) fn stop(&self) {
        self.stop.trigger();
    }

    /// Makes the open tunnels drop every packet without closing.
    pub(crate) async fn go_dark(&self) {
        self.dark.send_replace(true);
        self.dark.closed().await;
    }
}

async fn splice_by_sni(mut client: TcpStream, endpoints: Vec<Endpoint>, mut dark: watch::Receiver<bool>) {
    let mut reader = HelloReader::new(HELLO_BYTES_MAX);
    let mut buffer = [0; 4096];
    let hello = loop {
        let read = client.read(&mut buffer).await.unwrap();
        if read == 0 {
            return;
        }
        if let HelloProgress::Done(hello) = reader.feed(&buffer[..read]).unwrap() {
            break hello;
        }
    };
    // This gateway fails every probe.
    let Ok(sni) = hello.server_name.parse::<MeshSni>() else {
        return;
    };
    let is_named = |endpoint: &&Endpoint| sni.subset.as_ref().is_none_or(|id| *id == endpoint.id);
    let Some(endpoint) = endpoints.iter().find(is_named) else {
        // The alert `unrecognized_name`.
        return client.write_all(&[21, 3, 3, 0, 2, 2, 112]).await.unwrap();
    };
    let Ok(mut upstream) = TcpStream::connect((endpoint.address, endpoint.inbound_port)).await else {
        return;
    };
    upstream.write_all(reader.bytes()).await.unwrap();
    tokio::select! {
        // Ignore connection errors; tests check the outcome at the client and the application.
        _ = tokio::io::copy_bidirectional(&mut client, &mut upstream) => return,
        Ok(()) = dark.changed() => {}
    }
    drop_incoming_packets(&client).unwrap();
    drop_incoming_packets(&upstream).unwrap();
    drop(dark);
    std::future::pending().await
}

impl ProxyTestMesh {
    /// Starts a gateway in front of these endpoints.
    pub(crate) async fn start_gateway(&self, endpoints: Vec<Endpoint>) -> SplicingGateway {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stop = self.tasks.shutdown().child();
        let gateway = SplicingGateway {
            address: listener.local_addr().unwrap(),
            connections: Arc::default(),
            endpoints: watch::Sender::new(endpoints),
            stop: stop.clone(),
            dark: watch::Sender::new(false),
        };
        let (dark, endpoints) = (gateway.dark.clone(), gateway.endpoints.subscribe());
        let (tasks, count) = (self.tasks.clone(), Arc::clone(&gateway.connections));
        self.tasks.spawn("splicer", ExitPolicy::Ignore, async move {
            loop {
                let stream = tokio::select! {
                    () = stop.triggered() => return,
                    accepted = listener.accept() => accepted.unwrap().0,
                };
                count.fetch_add(1, Ordering::Relaxed);
                let (stop, endpoints, dark) = (stop.clone(), endpoints.borrow().clone(), dark.subscribe());
                tasks.spawn("splice", ExitPolicy::Ignore, async move {
                    tokio::select! {
                        () = stop.triggered() => {}
                        () = splice_by_sni(stream, endpoints, dark) => {}
                    }
                });
            }
        });
        gateway
    }
}
