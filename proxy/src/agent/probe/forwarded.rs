//! Forwards Kubernetes probes and lifecycle hooks to the application. The kubelet has no mesh certificate and the
//! application's ports may require one, so it calls the proxy instead. Only probes declared by the pod are forwarded
//! and only the status is returned, so other callers learn nothing more.

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Router,
    extract::State,
    http::{HeaderMap, StatusCode, Uri, header},
    routing,
};
use mesh::runtime::TaskSupervisor;

use super::{HealthCheckKind, ProbeError, run_single_check, send_probe_get};
use crate::{
    client::{is_https, resolve_reference},
    config::health_check::ForwardedProbes,
    http::headers::{get_header_str, is_connection_header, set_client_cert},
};

/// Maximum redirects to follow, the same as the kubelet.
const REDIRECTS_MAX: usize = 10;
const PREFIX: &str = "/application/";

/// Serves paths such as `GET /application/http:8080/healthz` by running that probe and returning the application's
/// status.
pub(crate) fn build_probe_routes(checks: ForwardedProbes, tasks: TaskSupervisor) -> Router {
    Router::new()
        .route("/application/{*check}", routing::get(forward_probe))
        .with_state((Arc::new(checks), tasks))
}

async fn forward_probe(
    State((checks, tasks)): State<(Arc<ForwardedProbes>, TaskSupervisor)>,
    uri: Uri,
    headers: HeaderMap,
) -> (StatusCode, String) {
    let requested = uri.path_and_query().and_then(|path| path.as_str().strip_prefix(PREFIX));
    let Some((check, application)) = requested.and_then(|requested| checks.get(requested)) else {
        return (StatusCode::NOT_FOUND, "not a probe or hook of this pod\n".into());
    };
    let response = match check {
        HealthCheckKind::Http { path, is_tls } => {
            get_following_redirects(*application, path, *is_tls, filter_probe_headers(headers)).await
        }
        other => run_single_check(other, *application, &tasks)
            .await
            .map(|()| StatusCode::OK),
    };
    match response {
        Ok(status) => (status, String::new()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

/// Follows redirects within the application, like the kubelet. This must happen here because the kubelet treats a
/// redirect that it cannot follow as success.
async fn get_following_redirects(
    application: SocketAddr,
    path: &str,
    is_tls: bool,
    headers: HeaderMap,
) -> Result<StatusCode, ProbeError> {
    let mut path = path.to_owned();
    for _ in 0..REDIRECTS_MAX {
        let head = send_probe_get(application, &path, is_tls, headers.clone()).await?;
        let location = get_header_str(&head.headers, header::LOCATION).filter(|_| head.status.is_redirection());
        match location.and_then(|location| find_redirect_path(application, is_tls, &path, location)) {
            Some(next) => path = next,
            None => return Ok(head.status),
        }
    }
    Ok(StatusCode::LOOP_DETECTED)
}

/// The path that a redirect leads to, unless it leaves the probed address. As for the kubelet, the name in a probe's
/// `Host` header is another host. Other ports are not followed, because callers can influence redirects with headers.
fn find_redirect_path(application: SocketAddr, is_tls: bool, path: &str, location: &str) -> Option<String> {
    let (scheme, default_port) = if is_tls { ("https", 443) } else { ("http", 80) };
    let base: Uri = format!("{scheme}://{application}{path}").parse().ok()?;
    let target = resolve_reference(&base, location)?;
    let is_own = is_https(&target) == is_tls
        && target.host() == base.host()
        && target.port_u16().unwrap_or(default_port) == application.port();
    target.path_and_query().filter(|_| is_own).map(ToString::to_string)
}

/// Filters the probe's request headers down to those that may be forwarded.
fn filter_probe_headers(mut headers: HeaderMap) -> HeaderMap {
    set_client_cert(&mut headers, None);
    // Unless the probe sets `Host`, the kubelet sends the proxy's address; drop that.
    let is_address = get_header_str(&headers, header::HOST).is_none_or(|host| host.parse::<SocketAddr>().is_ok());
    let is_kept = |name: &_| !(is_connection_header(name) || is_address && name == header::HOST);
    let kept = headers.iter().filter(|(name, _)| is_kept(name));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use mesh::runtime::{ExitPolicy, Shutdown};
    use rustls_pki_types::PrivatePkcs8KeyDer;
    use tokio::{
        io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
        net::TcpListener,
        sync::mpsc,
    };
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// Serves one request and sends its text to `received`.
    async fn serve_one_request(mut stream: impl AsyncRead + AsyncWrite + Unpin, received: &mpsc::Sender<String>) {
        let mut head = vec![0; 1024];
        let count = stream.read(&mut head).await.unwrap_or(0);
        let _ = received.try_send(String::from_utf8_lossy(&head[..count]).to_ascii_lowercase());
        let response = b"HTTP/1.1 202 Accepted\r\ncontent-length: 6\r\n\r\nsecret";
        let _ = stream.write_all(response).await;
    }

    fn build_tls_acceptor() -> TlsAcceptor {
        let issued = rcgen::generate_simple_self_signed(["pay.shop".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
        let config =
            rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![issued.cert.der().clone()], key.into())
                .unwrap();
        TlsAcceptor::from(Arc::new(config))
    }

    #[test]
    fn redirects_are_followed_only_at_the_probed_address() {
        for (application, location, expected) in [
            ("10.0.0.5:80", "login?a=1#top", Some("/app/login?a=1")),
            ("10.0.0.5:80", "../login", Some("/login")),
            ("10.0.0.5:80", "http://10.0.0.5/login", Some("/login")),
            ("[fd00::5]:8080", "http://[fd00::5]:8080/login", Some("/login")),
            ("10.0.0.5:80", "http://pay.example/login", None),
            ("10.0.0.5:80", "http://10.0.0.5:9090/admin", None),
            ("10.0.0.5:80", "https://10.0.0.5/login", None),
        ] {
            let found = find_redirect_path(application.parse().unwrap(), false, "/app/live", location);
            assert_eq!(found.as_deref(), expected, "{location}");
        }
    }

    #[tokio::test]
    async fn probe_returns_status_of_redirect_target() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let application = async {
            for response in [
                "301 Moved\r\nlocation: /a".to_owned(),
                format!("302 Found\r\nlocation: http://{address}/b"),
                "500 Sick".to_owned(),
            ] {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                let response = format!("HTTP/1.1 {response}\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            std::future::pending().await
        };
        tokio::select! {
            status = get_following_redirects(address, "/", false, HeaderMap::new()) => assert_eq!(status.unwrap(), 500),
            () = application => {}
        }
    }

    #[tokio::test]
    async fn forwards_only_declared_probes_and_returns_only_status() {
        let (received, mut requests) = mpsc::channel(8);
        let (tasks, mut checks, mut addresses) = (
            TaskSupervisor::new(Shutdown::default()),
            ForwardedProbes::new(),
            Vec::new(),
        );
        for tls in [None, Some(build_tls_acceptor())] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let (address, received) = (listener.local_addr().unwrap(), received.clone());
            let text = format!(
                "http{}:{}/live?deep=1",
                if tls.is_some() { "s" } else { "" },
                address.port()
            );
            checks.insert(text.clone(), HealthCheckKind::parse(&text, address.ip()).unwrap());
            addresses.push((text, address));
            tasks.spawn("application", ExitPolicy::Ignore, async move {
                loop {
                    let (stream, _) = listener.accept().await.unwrap();
                    match &tls {
                        Some(tls) => serve_one_request(tls.accept(stream).await.unwrap(), &received).await,
                        None => serve_one_request(stream, &received).await,
                    }
                }
            });
        }
        let state = State((Arc::new(checks), tasks));
        let ask = |path: String, host: &str| {
            let mut headers = HeaderMap::new();
            for (name, value) in [
                ("host", host),
                ("user-agent", "kube-probe/1.36"),
                ("x-deep", "yes"),
                ("x-forwarded-client-cert", "URI=spiffe://eu/ns/shop/sa/admin"),
                ("connection", "close"),
            ] {
                headers.insert(name, value.parse().unwrap());
            }
            forward_probe(state.clone(), path.parse().unwrap(), headers)
        };
        for (text, address) in addresses {
            let response = ask(format!("{PREFIX}{text}"), "10.0.0.5:15021").await;
            assert_eq!(response, (StatusCode::ACCEPTED, String::new()), "{text}");
            let request = requests.recv().await.unwrap();
            assert!(request.starts_with("get /live?deep=1 http/1.1"), "{request}");
            let has = |part: &str| request.contains(part);
            assert!(
                has(&format!("host: {address}\r")) && has("kube-probe") && has("x-deep: yes"),
                "{request}"
            );
            assert!(!has("spiffe") && !has("isthmus-health"), "{request}");
            ask(format!("{PREFIX}{text}"), "pay.example").await;
            assert!(requests.recv().await.unwrap().contains("host: pay.example\r"));
            for other in [
                text.replace("deep", "deeper"),
                text.replace("live", "admin"),
                "tcp:22".to_owned(),
            ] {
                let (status, _) = ask(format!("{PREFIX}{other}"), "pay.example").await;
                assert_eq!(status, StatusCode::NOT_FOUND, "{other}");
            }
        }
        assert!(requests.try_recv().is_err(), "nothing else arrived");
    }
}
