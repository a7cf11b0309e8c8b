//! Ordinary TLS from the shared proxy to an endpoint without a proxy. The inbound proxy gets one end of a loopback
//! connection, and the other end is relayed to the TLS connection. So the request path needs no second stream type.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use mesh::{
    net::dial::DialError,
    runtime::{ExitPolicy, TaskSupervisor},
    telemetry::UNLOGGED,
};
use tokio::net::{TcpListener, TcpStream};
use tracing::debug;

use super::plan::FrontedEndpoint;
use crate::{
    http::relay::{TcpTrafficCounters, relay_streams},
    inbound::{ApplicationDialer, InboundConfig},
    outbound::{DirectTlsConfigs, DirectUpstream},
};

struct TlsOriginator {
    /// By the application's port.
    upstreams: BTreeMap<u16, DirectUpstream>,
    configs: DirectTlsConfigs,
    connect_timeout: Duration,
    idle: Duration,
    tasks: TaskSupervisor,
}

/// Returns `None` if the endpoint is called in plain text.
pub(super) fn build_tls_dialer(
    FrontedEndpoint { endpoint, ports }: &FrontedEndpoint,
    settings: &InboundConfig,
    tasks: &TaskSupervisor,
) -> Option<ApplicationDialer> {
    endpoint.direct_target()?.tls.as_ref()?;
    let upstreams = ports.iter().filter_map(|(port, application)| {
        Some((
            *application,
            DirectUpstream::for_endpoint(endpoint, port.number, port.protocol)?,
        ))
    });
    let originator = Arc::new(TlsOriginator {
        upstreams: upstreams.collect(),
        configs: DirectTlsConfigs::default(),
        connect_timeout: settings.connect_timeout,
        idle: settings.tunnel_idle,
        tasks: tasks.clone(),
    });
    Some(ApplicationDialer(Arc::new(move |to| {
        Box::pin(Arc::clone(&originator).dial(to))
    })))
}

impl TlsOriginator {
    async fn dial(self: Arc<Self>, to: SocketAddr) -> Result<TcpStream, DialError> {
        let failed = |source| DialError::Connect {
            target: to.to_string(),
            source,
        };
        let upstream = self.upstreams.get(&to.port());
        let upstream = upstream.ok_or_else(|| failed(io::ErrorKind::AddrNotAvailable.into()))?;
        let tls = upstream.connect(&self.configs, self.connect_timeout).await?;
        let (near, far) = connect_loopback_pair().await.map_err(failed)?;
        let (idle, tasks) = (self.idle, &self.tasks);
        tasks.spawn_until_shutdown("shared-tls", ExitPolicy::Ignore, async move {
            // The inbound proxy counts the traffic.
            let ended = relay_streams(far, tls, idle, &TcpTrafficCounters::default(), &UNLOGGED).await;
            debug!(?ended, %to, "TLS connection ended");
        });
        Ok(near)
    }
}

/// Two connected sockets. No listener remains that others could use.
async fn connect_loopback_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let near = TcpStream::connect(listener.local_addr()?).await?;
    let (far, peer) = listener.accept().await?;
    if peer != near.local_addr()? {
        return Err(io::Error::other("another process connected to the TLS relay"));
    }
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

#[cfg(test)]
mod tests {
    use mesh::model::{DirectSource, DirectTarget, DirectTls, EndpointTransport, Port, Protocol};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::{
        shared::plan::tests::build_endpoint,
        testing::{ProxyTestMesh, TEST_TIMEOUT},
    };

    #[tokio::test]
    async fn tls_endpoint_is_verified_and_no_other_port_is_dialed() {
        let certified = rcgen::generate_simple_self_signed(["db.example.com".to_owned()]).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let roots = dir.path().join("ca.pem");
        std::fs::write(&roots, certified.cert.pem()).unwrap();
        let key = rustls_pki_types::PrivatePkcs8KeyDer::from(certified.signing_key.serialize_der());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.unwrap().with_no_client_auth();
        let config = builder.with_single_cert(vec![certified.cert.der().clone()], key.into());
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
        let echo = move |stream, _| {
            let accepting = acceptor.accept(stream);
            async move {
                let Ok(mut stream) = accepting.await else { return };
                let byte = stream.read_u8().await.unwrap();
                stream.write_u8(byte + 1).await.unwrap();
                let _ = stream.shutdown().await; // The client may have closed first.
            }
        };
        let world = ProxyTestMesh::new();
        let application = world.start_custom_application(echo).await;
        let to = application.address;
        let dial = |name: &str, to| {
            let mut endpoint = build_endpoint("127.0.0.1", DirectSource::WorkloadEntry);
            endpoint.transport = EndpointTransport::Direct(Arc::new(DirectTarget {
                ports: [(80, application.address.port())].into(),
                tls: Some(DirectTls::new(name, roots.to_str().unwrap()).unwrap()),
                source: DirectSource::WorkloadEntry,
            }));
            let ports = vec![(Port::for_selected("", 80, Protocol::Tcp), application.address.port())];
            let settings = InboundConfig {
                connect_timeout: TEST_TIMEOUT,
                ..InboundConfig::default()
            };
            let dialer = build_tls_dialer(&FrontedEndpoint { endpoint, ports }, &settings, &world.tasks);
            dialer.unwrap().0(to)
        };
        let mut stream = dial("db.example.com", to).await.unwrap();
        stream.write_u8(1).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 2);
        let error = dial("other.example.com", to).await.unwrap_err().to_string();
        assert!(error.contains("with TLS as other.example.com"), "{error}");
        let unlisted = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let refused = dial("db.example.com", unlisted.local_addr().unwrap()).await;
        assert!(
            matches!(refused, Err(DialError::Connect { source, .. }) if source.kind() == io::ErrorKind::AddrNotAvailable)
        );
        world.tasks.shutdown().trigger();
    }
}
