//! Fetches JWKS, OpenID discovery documents and SPIFFE bundles, with limits on size, time and redirects. Refuses link-local addresses,
//! where cloud metadata services hand out credentials. A forward proxy resolves names itself, but carries only verified HTTPS.

mod redirect;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::Full;
use rustls::{CertificateError, ClientConfig, pki_types::ServerName};
use thiserror::Error;
use tokio_rustls::TlsConnector;

use super::{
    dial::{DialError, connect_any_address},
    forward_proxy::{ForwardProxy, dial_mesh_or_proxy},
    http_client::{self, USER_AGENT, is_link_local},
    roots::system_tls_config,
    service_dialer::{ByteStream, ServiceDialer},
};
use crate::{identity::CertVerifyError, model::ObjectId, ops::format_error_chain};

/// Maximum size of a fetched document. A JWKS with certificates has tens of kilobytes.
const BYTES_MAX: usize = 4 << 20;
/// Maximum redirects for one document.
const REDIRECTS_MAX: usize = 10;

#[derive(Debug, Error)]
pub enum FetchError {
    #[error("{0} is not a valid HTTP URL")]
    Address(String),
    #[error("cannot resolve {0}")]
    Resolve(String, #[source] io::Error),
    #[error("{0} resolves to a link-local address, which is not allowed")]
    LinkLocal(String),
    #[error("the guardrail {1} does not allow {0}; add the host to it")]
    Denied(String, Box<ObjectId>),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("{0}")]
    NoRoots(String),
    #[error("TLS failed")]
    Tls(#[source] io::Error),
    #[error("server certificate rejected")]
    Svid(#[source] CertVerifyError),
    #[error("HTTP failed")]
    Http(#[from] hyper::Error),
    #[error("server returned {0}")]
    Status(StatusCode),
    #[error("server returned a redirect without a valid HTTP URL in Location")]
    InvalidRedirect,
    #[error("server redirects from HTTPS to {0}, which is not encrypted; serve the keys over HTTPS")]
    InsecureRedirect(String),
    #[error("more than {REDIRECTS_MAX} redirects; configure the final URL")]
    TooManyRedirects,
    #[error("response is truncated or larger than {BYTES_MAX} bytes")]
    Body,
    #[error("no response within {0:?}")]
    TimedOut(Duration),
}

impl FetchError {
    /// The cause of a failed request for `url`, and its fix. `ca_setting` names the roots that verify the server.
    #[doc(hidden)]
    #[must_use]
    pub fn explain(&self, url: &str, ca_setting: &str) -> String {
        let cause = format_error_chain(self);
        let is_proxied = |url: Uri| matches!(ForwardProxy::from_environment(&url), Ok(Some(_)));
        match self {
            Self::Tls(error) if is_untrusted_ca(error) => {
                format!("{cause}; the server's CA is not trusted, so add it to {ca_setting}")
            }
            Self::TimedOut(_) if url.parse::<Uri>().is_ok_and(is_proxied) => {
                format!("{cause}; check the proxy in HTTPS_PROXY, its scheme, and that it reaches this host")
            }
            _ => cause,
        }
    }
}

fn is_untrusted_ca(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|it| it.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(fault)) = error else {
        return false;
    };
    match fault {
        // The signature is bad if a trusted CA has the same name but another key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => true,
        // A self-signed certificate from `openssl req -x509`.
        CertificateError::Other(other) => {
            other.0.downcast_ref::<webpki::Error>() == Some(&webpki::Error::CaUsedAsEndEntity)
        }
        _ => false,
    }
}

/// The result of one request.
enum FetchResponse {
    Document(Bytes),
    Redirect(Uri),
}

/// Fetches a document by URL. `timeout` includes all redirects. Without `tls`, the system's roots verify servers.
pub async fn fetch_document_with_tls(
    address: &str,
    timeout: Duration,
    tls: Option<Arc<ClientConfig>>,
) -> Result<Bytes, FetchError> {
    fetch_checked_document(address, timeout, tls, &|_| Ok(())).await
}

/// Refuses a URL before its host is resolved.
pub type UrlCheck<'a> = &'a (dyn Fn(&Uri) -> Result<(), FetchError> + Sync);

/// Like [`fetch_document_with_tls`], but `address` and the target of each redirect must pass `check`.
pub async fn fetch_checked_document(
    address: &str,
    timeout: Duration,
    tls: Option<Arc<ClientConfig>>,
    check: UrlCheck<'_>,
) -> Result<Bytes, FetchError> {
    fetch_document_through(&ServiceDialer::default(), address, timeout, tls, check).await
}

/// Like [`fetch_checked_document`], also from services in the mesh.
pub async fn fetch_document_through(
    dialer: &ServiceDialer,
    address: &str,
    timeout: Duration,
    tls: Option<Arc<ClientConfig>>,
    check: UrlCheck<'_>,
) -> Result<Bytes, FetchError> {
    let fetch = follow_redirects(dialer, address, timeout, tls, check, pick_allowed_addresses);
    let fetched = tokio::time::timeout(timeout, fetch).await;
    fetched.unwrap_or(Err(FetchError::TimedOut(timeout)))
}

/// `pick_address` chooses among the addresses of each host, or refuses them.
async fn follow_redirects(
    dialer: &ServiceDialer,
    address: &str,
    timeout: Duration,
    tls: Option<Arc<ClientConfig>>,
    check: UrlCheck<'_>,
    pick_address: impl Fn(&str, Vec<SocketAddr>) -> Result<Vec<SocketAddr>, FetchError>,
) -> Result<Bytes, FetchError> {
    let mut uri: Uri = address.parse().map_err(|_| FetchError::Address(address.to_owned()))?;
    for _ in 0..=REDIRECTS_MAX {
        check(&uri)?;
        match send_get_request(&uri, connect(dialer, &uri, timeout, tls.clone(), &pick_address).await?).await? {
            FetchResponse::Document(document) => return Ok(document),
            FetchResponse::Redirect(target) => uri = target,
        }
    }
    Err(FetchError::TooManyRedirects)
}

/// Sends a request with an absolute URL, and returns the response's status and body. Follows no redirect, so that
/// credentials go to no other server.
pub async fn send_request(
    request: Request<String>,
    timeout: Duration,
    tls: Option<Arc<ClientConfig>>,
) -> Result<(StatusCode, Bytes), FetchError> {
    let uri = request.uri().clone();
    let mut request = http_client::with_origin_form(request.map(Full::from));
    request.headers_mut().insert(header::USER_AGENT, USER_AGENT.clone());
    let exchange = async {
        let stream = connect(&ServiceDialer::default(), &uri, timeout, tls, &pick_allowed_addresses).await?;
        http_client::send_http1(stream, request, |response| async {
            let status = response.status();
            let body = http_client::read_limited_body(response.into_body(), BYTES_MAX).await;
            Ok::<_, FetchError>((status, body.ok_or(FetchError::Body)?.to_bytes()))
        })
        .await
    };
    let sent = tokio::time::timeout(timeout, exchange).await;
    sent.unwrap_or(Err(FetchError::TimedOut(timeout)))
}

async fn connect(
    dialer: &ServiceDialer,
    uri: &Uri,
    timeout: Duration,
    tls: Option<Arc<ClientConfig>>,
    pick_address: &impl Fn(&str, Vec<SocketAddr>) -> Result<Vec<SocketAddr>, FetchError>,
) -> Result<Box<dyn ByteStream>, FetchError> {
    let host = uri.host().ok_or_else(|| FetchError::Address(uri.to_string()))?;
    let host = host.trim_matches(['[', ']']);
    let target = format!("{host}:{}", http_client::port_or_default(uri));
    let stream = match dial_mesh_or_proxy(dialer, uri).await? {
        Some(stream) => stream,
        None => {
            let found = tokio::net::lookup_host((host, http_client::port_or_default(uri))).await;
            let found = found.map_err(|source| FetchError::Resolve(host.to_owned(), source))?;
            // Dial the checked addresses, so that a second lookup cannot bypass the check.
            let addresses = pick_address(host, found.collect())?;
            let connected = tokio::time::timeout(timeout, connect_any_address(addresses)).await;
            let connected = connected.map_err(|_| FetchError::TimedOut(timeout))?;
            Box::new(connected.map_err(|source| DialError::Connect { target, source })?)
        }
    };
    if !http_client::is_https(uri) {
        return Ok(stream);
    }
    let name = ServerName::try_from(host.to_owned()).map_err(|_| FetchError::Address(uri.to_string()))?;
    let connector = TlsConnector::from(tls.map_or_else(system_tls_config, Ok).map_err(FetchError::NoRoots)?);
    Ok(Box::new(
        connector.connect(name, stream).await.map_err(describe_tls_error)?,
    ))
}

fn describe_tls_error(error: io::Error) -> FetchError {
    let rejected = CertVerifyError::from_io_error(&error).cloned();
    rejected.map_or(FetchError::Tls(error), FetchError::Svid)
}

async fn send_get_request(uri: &Uri, stream: Box<dyn ByteStream>) -> Result<FetchResponse, FetchError> {
    let host = uri.authority().map_or("", |authority| authority.as_str());
    let request = Request::get(uri.path_and_query().map_or("/", |target| target.as_str()))
        .header(header::HOST, host)
        .header(header::USER_AGENT, &USER_AGENT)
        .header(header::ACCEPT, "application/json")
        .body(Full::default());
    let request = request.map_err(|_| FetchError::Address(uri.to_string()))?;
    http_client::send_http1(stream, request, |response| async {
        if matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
            let location = response.headers().get(header::LOCATION);
            let location = location.and_then(|location| location.to_str().ok());
            let target = redirect::resolve_redirect(uri, location.ok_or(FetchError::InvalidRedirect)?)?;
            return Ok(FetchResponse::Redirect(target));
        }
        if response.status() != StatusCode::OK {
            return Err(FetchError::Status(response.status()));
        }
        let body = http_client::read_limited_body(response.into_body(), BYTES_MAX).await;
        Ok(FetchResponse::Document(body.ok_or(FetchError::Body)?.to_bytes()))
    })
    .await
}

fn pick_allowed_addresses(host: &str, mut addresses: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, FetchError> {
    addresses.retain(|address| !is_link_local(address.ip()));
    if addresses.is_empty() {
        return Err(FetchError::LinkLocal(host.to_owned()));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::net::TcpListener;

    use super::*;
    use crate::{
        admin::serve_admin,
        runtime::{ExitPolicy, TaskSupervisor},
    };

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Starts a server that responds to each path with the status and `Location` that `respond` returns, and with the
    /// path as the body. Returns its address and the number of its requests.
    async fn start_server(
        tasks: &TaskSupervisor,
        respond: impl Fn(&str) -> (u16, String) + Clone + Send + Sync + 'static,
    ) -> (SocketAddr, Arc<AtomicU64>) {
        let requests = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&requests);
        let routes = axum::Router::new().fallback(move |uri: Uri| {
            counter.fetch_add(1, Ordering::Relaxed);
            let (status, location) = respond(uri.path());
            std::future::ready((
                StatusCode::from_u16(status).unwrap(),
                [(header::LOCATION, location)],
                uri.path().to_owned(),
            ))
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tasks.spawn(
            "server",
            ExitPolicy::Ignore,
            serve_admin(listener, routes, tasks.shutdown().clone()),
        );
        (address, requests)
    }

    #[tokio::test]
    async fn redirects_are_followed_up_to_a_limit() {
        let tasks = TaskSupervisor::default();
        let count_down = |path: &str| match path[1..].parse::<usize>().unwrap() {
            0 => (200, String::new()),
            left => ([301, 302, 303, 307, 308][left % 5], format!("/{}", left - 1)),
        };
        let (server, requests) = start_server(&tasks, count_down).await;
        let document = fetch_document_with_tls(&format!("http://{server}/{REDIRECTS_MAX}"), TIMEOUT, None).await;
        assert_eq!(document.unwrap(), "/0");
        assert_eq!(requests.swap(0, Ordering::Relaxed), 11);
        let endless = fetch_document_with_tls(&format!("http://{server}/1000"), TIMEOUT, None).await;
        assert!(matches!(endless, Err(FetchError::TooManyRedirects)), "{endless:?}");
        assert_eq!(requests.load(Ordering::Relaxed), 11);
        tasks.shutdown().trigger();
    }

    #[tokio::test]
    async fn redirect_cannot_reach_a_refused_address() {
        let tasks = TaskSupervisor::default();
        let (target, requests) = start_server(&tasks, |_| (200, String::new())).await;
        let (issuer, _) = start_server(&tasks, move |_| (302, format!("http://{target}/moved"))).await;
        let url = format!("http://{issuer}/keys");
        let refuse_target = |host: &str, mut addresses: Vec<SocketAddr>| {
            addresses.retain(|address| *address != target);
            pick_allowed_addresses(host, addresses)
        };
        let refused = follow_redirects(
            &ServiceDialer::default(),
            &url,
            TIMEOUT,
            None,
            &|_| Ok(()),
            refuse_target,
        )
        .await;
        assert!(matches!(refused, Err(FetchError::LinkLocal(_))), "{refused:?}");
        let only_issuer = |url: &Uri| match url.port_u16() == Some(issuer.port()) {
            true => Ok(()),
            false => Err(FetchError::Address(url.to_string())),
        };
        let refused = fetch_checked_document(&url, TIMEOUT, None, &only_issuer).await;
        assert!(matches!(refused, Err(FetchError::Address(url)) if url.ends_with("/moved")));
        assert_eq!(requests.load(Ordering::Relaxed), 0);
        assert_eq!(fetch_document_with_tls(&url, TIMEOUT, None).await.unwrap(), "/moved");
        tasks.shutdown().trigger();
    }

    #[tokio::test]
    async fn next_address_is_tried_if_the_first_is_down() {
        let tasks = TaskSupervisor::default();
        let (server, _) = start_server(&tasks, |_| (200, String::new())).await;
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let both =
            |host: &str, _: Vec<SocketAddr>| pick_allowed_addresses(host, vec![closed.local_addr().unwrap(), server]);
        let document = follow_redirects(
            &ServiceDialer::default(),
            &format!("http://{server}/keys"),
            TIMEOUT,
            None,
            &|_| Ok(()),
            both,
        )
        .await;
        assert_eq!(document.unwrap(), "/keys");
        tasks.shutdown().trigger();
    }

    #[test]
    fn ca_setting_is_named_only_if_it_would_help() {
        let self_signed = rustls::OtherError(Arc::new(webpki::Error::CaUsedAsEndEntity));
        for (fault, is_named) in [
            (CertificateError::UnknownIssuer, true),
            (CertificateError::Other(self_signed), true),
            (CertificateError::Expired, false),
            (CertificateError::NotValidForName, false),
        ] {
            let error = FetchError::Tls(io::Error::other(rustls::Error::InvalidCertificate(fault)));
            let text = error.explain("https://id.test", "ca_file");
            assert_eq!(text.contains("ca_file"), is_named, "{text}");
        }
    }

    #[test]
    fn link_local_addresses_are_never_chosen() {
        let allowed: SocketAddr = "127.0.0.1:80".parse().unwrap();
        for address in ["169.254.169.254", "fe80::1", "::ffff:169.254.1.1", "fd00:ec2::254"] {
            let address = SocketAddr::new(address.parse().unwrap(), 80);
            let alone = pick_allowed_addresses("issuer", vec![address]);
            assert!(matches!(alone, Err(FetchError::LinkLocal(_))), "{address}: {alone:?}");
            assert_eq!(
                pick_allowed_addresses("issuer", vec![address, allowed]).unwrap(),
                [allowed]
            );
        }
    }
}
