//! Tunnels this process's own requests through the proxy in `HTTPS_PROXY` or in a kubeconfig, by kubectl's rules.
//! `http_proxy` is never read: in a mesh it names the sidecar, which can be this process.

use std::{env, io, net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{HeaderMap, Request, Response, Uri, header};
use hyper::body::{Body, Incoming};
use hyper_util::{
    client::{
        legacy::{
            Client,
            connect::{
                Connected, Connection,
                proxy::{SocksV5, Tunnel},
            },
        },
        proxy::matcher::{Intercept, Matcher},
    },
    rt::{TokioExecutor, TokioIo},
};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio_rustls::TlsConnector;
use tower::{BoxError, Service, service_fn, util::BoxCloneService};

use super::{
    dial::{DialError, dial_tcp},
    http_client::{USER_AGENT, is_https, is_link_local, port_or_default},
    roots::system_tls_config,
    service_dialer::{ByteStream, ClientProtocol, ServiceDialer},
};
use crate::{ops::format_error_chain, rules::IpRange};

/// As in kubectl. Most callers have a shorter deadline.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const SOCKS_PORT: u16 = 1080;

type Stream = Box<dyn ByteStream>;

/// Connects to a service in the mesh, or else through the environment's proxy. `None` if `to` must be dialed directly.
pub(crate) async fn dial_mesh_or_proxy(dialer: &ServiceDialer, to: &Uri) -> Result<Option<Stream>, DialError> {
    if let Some(stream) = dialer
        .dial_in_mesh(&format_target(to), ClientProtocol::for_uri(to))
        .await
    {
        return Ok(Some(stream));
    }
    match ForwardProxy::from_environment(to)? {
        Some(proxy) => proxy.connect(to).await.map(Some),
        None => Ok(None),
    }
}

/// An HTTP, HTTPS or SOCKS5 proxy. Errors never show its credentials.
#[derive(Clone)]
pub struct ForwardProxy(Arc<Intercept>);

impl ForwardProxy {
    /// The proxy that `HTTPS_PROXY` and `NO_PROXY` choose for `target`.
    pub fn from_environment(target: &Uri) -> Result<Option<Self>, DialError> {
        let is_proxied = needs_proxy(target, &read_variable("NO_PROXY").unwrap_or_default());
        let url = read_variable("HTTPS_PROXY").filter(|_| is_proxied);
        url.map(|url| Self::parse("HTTPS_PROXY", &url)).transpose()
    }

    /// Parses the value of `setting`. The default scheme is `http`.
    pub fn parse(setting: &str, url: &str) -> Result<Self, DialError> {
        let proxy = parse_proxy_url(url).ok_or_else(|| DialError::Connect {
            target: format!("the proxy in {setting}"),
            source: io::Error::other(
                "invalid URL; write http://HOST:PORT, https://HOST:PORT or socks5://HOST:PORT, and percent-encode \
                 the user and password",
            ),
        })?;
        Ok(Self(Arc::new(proxy)))
    }

    /// Opens a tunnel to the host and port of `to`. The proxy resolves the name.
    async fn connect(&self, to: &Uri) -> Result<Stream, DialError> {
        let target = format_target(to);
        let tunnel = match target.parse::<Uri>() {
            Ok(target) => {
                let opened = tokio::time::timeout(CONNECT_TIMEOUT, self.open_tunnel(target)).await;
                opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            }
            Err(error) => Err(io::Error::other(error)),
        };
        tunnel.map(TokioIo::into_inner).map_err(|source| DialError::Connect {
            target: format!("{target} through the proxy {}", format_proxy_address(self.0.uri())),
            source: io::Error::other(format!(
                "{}; check the proxy's scheme and password, and that it allows this host and port",
                format_error_chain(&source)
            )),
        })
    }

    /// A client that pools its tunnels. It verifies HTTPS servers as `server_name`, and waits `timeout` for response
    /// headers.
    pub fn into_http_client<B>(
        self,
        tls: Arc<ClientConfig>,
        server_name: String,
        timeout: Duration,
    ) -> BoxCloneService<Request<B>, Response<Incoming>, BoxError>
    where
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<BoxError>,
    {
        let connector = service_fn(move |to: Uri| {
            let (proxy, tls, server_name) = (self.clone(), Arc::clone(&tls), server_name.clone());
            let connect = async move {
                let mut stream = proxy.connect(&to).await.map_err(io::Error::other)?;
                if is_https(&to) {
                    stream = start_tls(stream, tls, &server_name).await?;
                }
                io::Result::Ok(TokioIo::new(stream))
            };
            connect.boxed()
        });
        let client: Client<_, B> = Client::builder(TokioExecutor::new()).build(connector);

        BoxCloneService::new(service_fn(move |request: Request<B>| {
            let response = tokio::time::timeout(timeout, client.request(request));
            async move { Ok::<_, BoxError>(response.await??) }
        }))
    }

    fn open_tunnel(&self, target: Uri) -> BoxFuture<'static, io::Result<TokioIo<Stream>>> {
        let (proxy, dial) = (self.0.uri().clone(), service_fn(|proxy: Uri| dial_proxy(proxy).boxed()));
        if is_socks(&proxy) {
            let mut socks = SocksV5::new(proxy, dial);
            if let Some((user, password)) = self.0.raw_auth() {
                socks = socks.with_auth(user.to_owned(), password.to_owned());
            }
            return socks.call(target).map_err(io::Error::other).boxed();
        }

        let mut headers = HeaderMap::new();
        headers.insert(header::USER_AGENT, USER_AGENT.clone());
        if let Some(credentials) = self.0.basic_auth() {
            headers.insert(header::PROXY_AUTHORIZATION, credentials.clone());
        }
        let mut tunnel = Tunnel::new(proxy, dial).with_headers(headers);
        tunnel.call(target).map_err(io::Error::other).boxed()
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

fn format_target(to: &Uri) -> String {
    format!("{}:{}", to.host().unwrap_or_default(), port_or_default(to))
}

fn is_socks(proxy: &Uri) -> bool {
    matches!(proxy.scheme_str(), Some("socks5" | "socks5h"))
}

/// Credentials end at the last `@`, as in kubectl. `Matcher` alone would take a part of them for the host.
fn parse_proxy_url(url: &str) -> Option<Intercept> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let scheme = scheme.to_ascii_lowercase();
    let (credentials, address) = rest.split_at(rest.rfind('@').unwrap_or(0));
    if credentials.contains(['/', '?', '#']) || !matches!(scheme.as_str(), "http" | "https" | "socks5" | "socks5h") {
        return None;
    }

    let url = format!("{scheme}://{}{address}", credentials.replace('@', "%40"));
    let matcher = Matcher::builder().all(url.as_str()).build_strict().ok()?;
    matcher.intercept(&Uri::from_static("https://any"))
}

fn format_proxy_address(proxy: &Uri) -> String {
    let port = match proxy.port_u16() {
        None if is_socks(proxy) => SOCKS_PORT,
        _ => port_or_default(proxy),
    };
    format!("{}:{port}", proxy.host().unwrap_or_default())
}

async fn dial_proxy(proxy: Uri) -> io::Result<TokioIo<Stream>> {
    let stream = dial_tcp(&format_proxy_address(&proxy), CONNECT_TIMEOUT).await;
    let mut stream: Stream = Box::new(stream.map_err(io::Error::other)?);
    if is_https(&proxy) {
        let tls = system_tls_config().map_err(io::Error::other)?;
        stream = start_tls(stream, tls, proxy.host().unwrap_or_default()).await?;
    }
    Ok(TokioIo::new(stream))
}

async fn start_tls(stream: Stream, tls: Arc<ClientConfig>, host: &str) -> io::Result<Stream> {
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(tls).connect(name, stream).await?))
}

#[expect(
    clippy::disallowed_methods,
    reason = "like its CA certificates, the proxy is a setting of the machine"
)]
fn read_variable(name: &str) -> Option<String> {
    let read = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    read(name).or_else(|| read(&name.to_ascii_lowercase()))
}

/// Loopback and link-local addresses are never proxied, because they would mean the proxy's own machine.
fn needs_proxy(target: &Uri, no_proxy: &str) -> bool {
    let host = target.host().unwrap_or_default();
    let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
    let address = host.parse::<IpAddr>().ok();
    let is_local =
        host == "localhost" || address.is_some_and(|it| it.to_canonical().is_loopback() || is_link_local(it));

    let is_host = |pattern: &str| match (address, pattern.trim_start_matches('*')) {
        (_, "") => pattern == "*",
        (Some(address), _) => pattern.parse::<IpRange>().is_ok_and(|range| range.contains(address)),
        (None, suffix) if suffix.starts_with('.') => host.ends_with(suffix),
        (None, _) => host == pattern || host.ends_with(&format!(".{pattern}")),
    };
    let port = format!(":{}", port_or_default(target));
    let is_excluded = no_proxy.to_ascii_lowercase().split(',').map(str::trim).any(|entry| {
        let without_port = entry.strip_suffix(port.as_str());
        is_host(entry) || without_port.is_some_and(|it| is_host(it.trim_matches(['[', ']'])))
    });
    is_https(target) && !is_local && !is_excluded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_proxy_is_named_with_a_fix() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let proxy = ForwardProxy::parse("proxy-url", &address).unwrap();

        let error = proxy
            .connect(&Uri::from_static("https://id.test"))
            .await
            .map(drop)
            .unwrap_err();
        let text = format_error_chain(&error);
        assert!(text.contains(&format!("through the proxy {address}")), "{text}");
        assert!(text.contains("check the proxy's scheme"), "{text}");
    }

    #[test]
    fn only_remote_https_hosts_outside_no_proxy_are_proxied() {
        for (url, no_proxy, expected) in [
            ("https://id.corp.test", "", true),
            ("http://id.corp.test", "", false),
            ("https://LOCALHOST", "", false),
            ("https://[::ffff:127.0.0.2]", "", false),
            ("https://[fe80::1]", "", false),
            ("https://id.corp.test", ",<local>, CORP.test ,", false),
            ("https://id.corp.test", "orp.test,corp.test:80,:443", true),
            ("https://id.corp.test", "*.corp.test:443", false),
            ("https://corp.test", ".corp.test", true),
            ("https://192.0.2.1", "a,*", false),
            ("https://192.0.2.1", "192.0.2.0/24", false),
            ("https://192.0.2.1", "2.1", true),
            ("https://[2001:db8::443]", "2001:db8::443", false),
            ("https://[2001:db8::1]:6443", "[2001:db8::1]:6443", false),
        ] {
            assert_eq!(
                needs_proxy(&url.parse().unwrap(), no_proxy),
                expected,
                "{url} {no_proxy}"
            );
        }
    }

    #[test]
    fn invalid_url_names_the_setting_but_not_the_password() {
        for url in [
            "ftp://ann:secret@proxy",
            "socks4://proxy",
            "http://ann:1/secret@proxy",
            "http://secret?@proxy",
            "http://secret#@proxy",
            "ann:secret://a@proxy",
            "http://ann:top secret@proxy",
        ] {
            let error = ForwardProxy::parse("proxy-url", url).map(drop).unwrap_err();
            let text = format_error_chain(&error);
            assert!(text.contains("proxy-url") && !text.contains("secret"), "{text}");
        }
    }

    #[test]
    fn credentials_end_at_the_last_at_sign_and_stay_out_of_the_address() {
        for (url, credentials, address) in [
            (
                "socks5://ann@corp.test:a@b%2F@proxy",
                Some(("ann@corp.test", "a@b/")),
                "proxy:1080",
            ),
            ("proxy:3128/", None, "proxy:3128"),
            ("http://ann:secret", None, "ann:80"),
        ] {
            let proxy = parse_proxy_url(url).unwrap();
            assert_eq!(proxy.raw_auth(), credentials);
            assert_eq!(format_proxy_address(proxy.uri()), address);
        }
    }
}
