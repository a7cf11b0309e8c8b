//! Egress: what objects say of hosts outside the mesh: whether they may be called, where they are, and who begins TLS. Without such
//! objects every host may be, and is reached as it was asked for.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use arc_swap::ArcSwap;
use mesh::{
    model::View,
    net::{
        dial::dial,
        hello::{HELLO_BYTES_MAX, HelloReader, Progress},
    },
    ops::chain,
    route::{Client, Outsides},
    rules::{Asked, Tls},
    runtime::clock,
};
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{internet::CONNECT_TIMEOUT, refusal::Refusal};
use crate::roots;

/// Of a host with many endpoints, so many are tried.
const PLACES_MAX: usize = 3;
/// A connection says within this time whom it is for, or is judged by its address.
const HELLO_PATIENCE: Duration = Duration::from_secs(1);

/// What the newest view says.
#[derive(Default)]
pub(crate) struct Egress {
    outsides: ArcSwap<Outsides>,
    /// Guards what was read from files of roots, until the objects change.
    configs: Mutex<HashMap<Tls, Arc<ClientConfig>>>,
}

impl Egress {
    /// After objects have changed.
    pub(crate) fn update(&self, view: &View, client: &Client) {
        self.outsides.store(Arc::new(Outsides::compile(view, client)));
        self.configs().clear();
    }

    fn configs(&self) -> std::sync::MutexGuard<'_, HashMap<Tls, Arc<ClientConfig>>> {
        // A cache: a panic leaves nothing half done.
        self.configs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a host may be called.
    pub(crate) fn permit(&self, host: &str, port: u16) -> Result<(), Refusal> {
        let outsides = self.outsides.load();
        outsides
            .permit(host, port, clock::wall())
            .map_err(|by| Refusal::EgressDenied {
                target: format!("{host}:{port}"),
                by: by.to_string(),
            })
    }

    /// The same for a connection that the firewall led here: by its address, or by the name that its TLS asks for.
    pub(crate) async fn permit_captured(&self, near: &TcpStream, to: SocketAddr) -> Result<(), Refusal> {
        let by_address = self.permit(&to.ip().to_string(), to.port());
        if by_address.is_ok() {
            return by_address;
        }
        match server_name(near).await {
            Some(name) => self.permit(&name, to.port()),
            None => by_address,
        }
    }

    /// How long an answer may take.
    pub(crate) fn timeout(&self, asked: &Asked<'_>) -> Option<Duration> {
        self.outsides.load().timeout(asked)
    }

    /// Connects to a host, or says why not.
    pub(crate) async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, String> {
        let mut places = self.outsides.load().places(host, port);
        fastrand::shuffle(&mut places);
        let mut last = String::new();
        for (host, port) in places.into_iter().take(PLACES_MAX) {
            match dial(&format!("{host}:{port}"), CONNECT_TIMEOUT).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = chain(&error),
            }
        }
        Err(last)
    }

    /// The TLS that a rule has the proxy begin towards a host.
    pub(crate) fn encryption(&self, host: &str, port: u16) -> Result<Option<Encryption>, String> {
        let Some(tls) = self.outsides.load().tls(host, port) else {
            return Ok(None);
        };
        let name = tls.server_name.as_deref().unwrap_or(host).to_owned();
        let name = ServerName::try_from(name).map_err(|error| error.to_string())?;
        if let Some(config) = self.configs().get(&tls) {
            return Ok(Some(Encryption(Arc::clone(config), name)));
        }
        let config = Arc::new(config(&tls)?);
        self.configs().insert(tls, Arc::clone(&config));
        Ok(Some(Encryption(config, name)))
    }
}

/// How TLS is begun.
pub(crate) struct Encryption(Arc<ClientConfig>, ServerName<'static>);

impl Encryption {
    pub(crate) async fn begin(self, stream: TcpStream) -> Result<TlsStream<TcpStream>, String> {
        let begun = TlsConnector::from(self.0).connect(self.1, stream);
        let begun = tokio::time::timeout(CONNECT_TIMEOUT, begun).await;
        let begun = begun.map_err(|_| format!("no TLS handshake within {CONNECT_TIMEOUT:?}"))?;
        begun.map_err(|error| format!("TLS: {}", chain(&error)))
    }
}

fn config(tls: &Tls) -> Result<ClientConfig, String> {
    let builder = roots::trusting(tls.roots.as_deref())?;
    let mut config = match &tls.client {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let unreadable =
                |file: &str, error: &dyn std::error::Error| format!("cannot read {file}: {}", chain(error));
            let certificates = CertificateDer::pem_file_iter(&**certificate).and_then(Iterator::collect);
            let certificates = certificates.map_err(|error| unreadable(certificate, &error))?;
            let private = PrivateKeyDer::from_pem_file(&**key).map_err(|error| unreadable(key, &error))?;
            builder
                .with_client_auth_cert(certificates, private)
                .map_err(|error| error.to_string())?
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Looks at the first bytes of a client without taking them. None where they are no TLS with a name, or do not come: its server may be
/// the one that speaks first.
pub(super) async fn server_name(near: &TcpStream) -> Option<String> {
    let named = tokio::time::timeout(HELLO_PATIENCE, read_name(near)).await;
    named.ok().flatten()
}

async fn read_name(near: &TcpStream) -> Option<String> {
    let mut first = vec![0; HELLO_BYTES_MAX];
    let mut known = 0;
    loop {
        let length = near.peek(&mut first).await.ok().filter(|length| *length > 0)?;
        if length > known {
            known = length;
            // From the beginning each time: a hello seldom comes in more than two pieces.
            match HelloReader::new(HELLO_BYTES_MAX).feed(&first[..length]) {
                Ok(Progress::Done(hello)) => return Some(hello.server_name),
                Ok(Progress::NeedMore) => {}
                Err(_) => return None,
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
