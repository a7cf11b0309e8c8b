//! The HTTP listener of Consul's and Eureka's APIs. Local programs may read and write, other hosts may read with the
//! token, and web pages may do nothing.

use std::{
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts, uri::Authority};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use mesh::{
    net::{
        http_client::send_http1,
        listen::{AcceptedConnection, BoundedAcceptor},
        pending_handshakes::HandshakeLimits,
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, clock, handover::HANDOVER},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, oneshot},
    time::timeout,
};

use super::{
    api::{ConsulApi, FIXED_INDEX, WriteRoute},
    blocking::QueryResult,
    error::{ApiError, ApiResult},
    eureka::{api::BodyFormat, request::EurekaRoute},
    query::{QueryParams, percent_decode},
};
use crate::client::read_limited_body;

/// Connections beyond those of blocking queries, so that heartbeats get through when these are at their limit.
const SPARE_CONNECTIONS: usize = 1024;
/// For connections from other hosts that have not sent the token yet.
const HANDSHAKE_LIMITS: HandshakeLimits = HandshakeLimits {
    total_max: SPARE_CONNECTIONS / 2,
    source_max: SPARE_CONNECTIONS / 4,
};
/// Longer than clients keep an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(330);
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const HEAD_BYTES_MAX: usize = 16 * 1024;
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Where a connection comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientLocation {
    Local,
    Remote,
}

/// What a request may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApiAccess {
    ReadOnly,
    ReadWrite,
}

impl ApiAccess {
    fn require_write(self) -> ApiResult<()> {
        match self {
            Self::ReadWrite => Ok(()),
            Self::ReadOnly => Err(ApiError::Forbidden(
                "the token allows only reading; register on localhost".to_owned(),
            )),
        }
    }
}

fn find_client_location(accepted: &AcceptedConnection) -> ClientLocation {
    // The inbound proxy uses other loopback addresses to stand for clients on other hosts.
    let peer = accepted.peer.ip().to_canonical();
    let is_to_loopback = accepted
        .stream
        .local_addr()
        .is_ok_and(|own| own.ip().to_canonical().is_loopback());
    match is_to_loopback && (peer == Ipv4Addr::LOCALHOST || peer == Ipv6Addr::LOCALHOST) {
        true => ClientLocation::Local,
        false => ClientLocation::Remote,
    }
}

pub(super) fn authorize(headers: &HeaderMap, location: ClientLocation, token: Option<&str>) -> ApiResult<ApiAccess> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let forbidden = |reason: &str| Err(ApiError::Forbidden(reason.to_owned()));
    if headers.contains_key(header::ORIGIN) {
        return forbidden("requests with an Origin header are refused, because they come from web pages");
    }
    // A page whose name was pointed at loopback sends that name.
    let names_loopback = text("host")
        .and_then(|host| host.parse::<Authority>().ok())
        .is_some_and(|authority| {
            let host = authority.host().trim_matches(['[', ']']);
            host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
        });
    if location == ClientLocation::Local && names_loopback {
        return Ok(ApiAccess::ReadWrite);
    }
    let given = text("x-consul-token").or_else(|| text("authorization")?.strip_prefix("Bearer "));
    match given.zip(token) {
        Some((given, token)) if is_same_secret(given, token) => Ok(ApiAccess::ReadOnly),
        _ => forbidden("connect to localhost, or send the token from consul.token_file in X-Consul-Token"),
    }
}

/// Takes the same time wherever the first difference is.
fn is_same_secret(one: &str, other: &str) -> bool {
    let difference = one
        .bytes()
        .zip(other.bytes())
        .fold(0_u8, |sum, (a, b)| std::hint::black_box(sum | (a ^ b)));
    one.len() == other.len() && difference == 0
}

pub(super) struct ApiListener {
    pub(super) api: Arc<ConsulApi>,
    pub(super) token: Option<String>,
    pub(super) metrics: MetricsRegistry,
}

impl ApiListener {
    /// Never returns.
    pub(super) async fn accept(self: Arc<Self>, listener: TcpListener, blocked_max: u16) {
        let (tasks, connections_max) = (&self.api.agent.tasks, usize::from(blocked_max) + SPARE_CONNECTIONS);
        let acceptor = BoundedAcceptor::new(listener, "consul", connections_max, &self.metrics);
        let mut acceptor = acceptor.with_handshake_limits(HANDSHAKE_LIMITS);
        loop {
            let mut accepted = acceptor.accept().await;
            let location = find_client_location(&accepted);
            if location == ClientLocation::Local {
                accepted.slot.mark_authenticated();
            }
            let serving = Arc::clone(&self).serve_connection(accepted, location);
            tasks.spawn_until_shutdown("consul-connection", ExitPolicy::Ignore, serving);
        }
    }

    async fn serve_connection(self: Arc<Self>, accepted: AcceptedConnection, location: ClientLocation) {
        let AcceptedConnection { stream, mut slot, .. } = accepted;
        let Ok(address) = stream.local_addr() else { return };
        let _client = HANDOVER.local_clients.guard();
        let authorized = Arc::new(Notify::new());
        let notify = Arc::clone(&authorized);
        let service = service_fn(move |request: Request<Incoming>| {
            let access = authorize(request.headers(), location, self.token.as_deref());
            if access.is_ok() {
                notify.notify_one();
            }
            let server = Arc::clone(&self);
            async move {
                let result = match access {
                    Ok(access) => Box::pin(server.respond(request, access, address)).await,
                    Err(error) => Err(error),
                };
                let mut response = result.unwrap_or_else(|error| server.build_response(Err(error)));
                if HANDOVER.replaced.is_triggered() {
                    response
                        .headers_mut()
                        .insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response)
            }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
        // Some clients look up `X-Consul-Index` with its case.
        builder.max_buf_size(HEAD_BYTES_MAX).title_case_headers(true);
        let mut serving = pin!(builder.serve_connection(TokioIo::new(stream), service));
        loop {
            tokio::select! {
                _ = serving.as_mut() => return,
                () = slot.evicted() => return,
                () = authorized.notified() => {}
            }
            slot.mark_authenticated();
        }
    }

    /// After a hot restart only the new process, at `address`, can register or open ports. So it gets the requests of
    /// local clients, also those in progress: all of them can be repeated.
    async fn respond(
        &self,
        request: Request<Incoming>,
        access: ApiAccess,
        address: SocketAddr,
    ) -> ApiResult<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        if access == ApiAccess::ReadOnly {
            return self.dispatch(&head, Bytes::new(), access).await;
        }
        let body = timeout(BODY_TIMEOUT, read_limited_body(body, BODY_BYTES_MAX)).await;
        let incomplete = || ApiError::invalid("request body", "is incomplete or larger than 64 KiB");
        let body = body.ok().flatten().ok_or_else(incomplete)?.to_bytes();

        tokio::select! {
            biased; // A change that ends after the handover has not reached the new process.
            () = HANDOVER.replaced.triggered() => {}
            result = self.dispatch(&head, body.clone(), access) => return result,
        }
        let forwarded = Box::pin(forward_request(Request::from_parts(head, Full::new(body)), address)).await;
        forwarded.map_err(|error| ApiError::Unavailable(format!("the proxy has restarted: {error}; try again")))
    }

    async fn dispatch(&self, head: &Parts, body: Bytes, access: ApiAccess) -> ApiResult<Response<Full<Bytes>>> {
        match head.uri.path().strip_prefix("/eureka/") {
            Some(path) => Box::pin(self.handle_eureka(path, head, body, access)).await,
            None => Ok(self.build_response(self.handle(head, body, access).await)),
        }
    }

    async fn handle(&self, head: &Parts, body: Bytes, access: ApiAccess) -> QueryResult {
        let route = percent_decode(head.uri.path().strip_prefix("/v1/").ok_or(ApiError::NotImplemented)?)?;
        let params = parse_params(head)?;
        let Some(write) = WriteRoute::parse(&route) else {
            if head.method != Method::GET {
                return Err(ApiError::NotImplemented);
            }
            return self.api.read(&route, &params, access == ApiAccess::ReadOnly).await;
        };
        access.require_write()?;
        if head.method != Method::PUT {
            return Err(ApiError::Method("PUT"));
        }
        let api = Arc::clone(&self.api);
        self.finish_write(async move { Box::pin(api.write(write, &params, &body)).await })
            .await?;
        Ok((FIXED_INDEX, Bytes::new()))
    }

    async fn handle_eureka(
        &self,
        path: &str,
        head: &Parts,
        body: Bytes,
        access: ApiAccess,
    ) -> ApiResult<Response<Full<Bytes>>> {
        let mut accepted = head.headers.get_all(header::ACCEPT).iter();
        let (format, content_type) = match accepted.any(|it| it.to_str().is_ok_and(|it| it.contains("json"))) {
            true => (BodyFormat::Json, "application/json"),
            false => (BodyFormat::Xml, "application/xml"),
        };
        let route = EurekaRoute::parse(head.method.as_str(), path, head.uri.query().unwrap_or_default())?;
        let result = match route {
            EurekaRoute::Read(read) => self.api.read_eureka(&read, format, access == ApiAccess::ReadOnly).await,
            EurekaRoute::Write(write) => {
                access.require_write()?;
                let api = Arc::clone(&self.api);
                let writing = async move { Box::pin(api.write_eureka(write, &body)).await };
                self.finish_write(writing).await.map(|()| Bytes::new())
            }
        };
        let (status, text) = match result {
            Ok(text) if head.method == Method::POST => (StatusCode::NO_CONTENT, text),
            // Clients would try to read a body as an instance, and fail instead of registering again.
            Err(ApiError::NotFound(..)) => (StatusCode::NOT_FOUND, Bytes::new()),
            other => (StatusCode::OK, other?),
        };
        Ok(self.count_response(status, content_type, text))
    }

    /// A task finishes the write even if the client disconnects.
    async fn finish_write(&self, write: impl Future<Output = ApiResult<()>> + Send + 'static) -> ApiResult<()> {
        let (tasks, (sender, written)) = (&self.api.agent.tasks, oneshot::channel());
        tasks.spawn_until_shutdown("consul-write", ExitPolicy::Ignore, async move {
            let _ = sender.send(write.await); // The client may be gone.
        });
        let stopping = |_| ApiError::Unavailable("the proxy is shutting down".to_owned());
        written.await.map_err(stopping)?
    }

    /// Builds a response of either API, and counts it.
    fn count_response(&self, status: StatusCode, content_type: &'static str, body: Bytes) -> Response<Full<Bytes>> {
        let help = "responses of the Consul API";
        self.metrics
            .counter("isthmus_consul_responses_total", help, &[("code", status.as_str())])
            .increment(1);
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        response
    }

    fn build_response(&self, result: QueryResult) -> Response<Full<Bytes>> {
        let (status, content_type, (index, body)) = match result {
            Ok(result) => (StatusCode::OK, "application/json", result),
            Err(error) => (
                error.status(),
                "text/plain; charset=utf-8",
                (FIXED_INDEX, Bytes::from(format!("{error}\n"))),
            ),
        };
        let contact = &self.api.contact;
        let age_ms = u64::try_from(contact.age(clock::wall()).unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        let has_leader = if contact.is_connected() { "true" } else { "false" };
        let mut response = self.count_response(status, content_type, body);
        let headers = response.headers_mut();
        headers.insert("x-consul-index", HeaderValue::from(index));
        headers.insert("x-consul-knownleader", HeaderValue::from_static(has_leader));
        headers.insert("x-consul-lastcontact", HeaderValue::from(age_ms));
        response
    }
}

async fn forward_request(request: Request<Full<Bytes>>, to: SocketAddr) -> std::io::Result<Response<Full<Bytes>>> {
    let read = |response: Response<Incoming>| async {
        let (head, body) = response.into_parts();
        hyper::Result::Ok(Response::from_parts(head, Full::new(body.collect().await?.to_bytes())))
    };
    let stream = TcpStream::connect(to).await?;
    send_http1(stream, request, read).await.map_err(std::io::Error::other)
}

fn parse_params(head: &Parts) -> ApiResult<QueryParams> {
    let mut params = QueryParams::parse(head.uri.query().unwrap_or_default())?;
    for (key, name) in [("ns", "x-consul-namespace"), ("partition", "x-consul-partition")] {
        if let Some(value) = head.headers.get(name) {
            params.add_default(key, &String::from_utf8_lossy(value.as_bytes()));
        }
    }
    for key in ["partition", "sameness-group"] {
        if params.get(key).is_some_and(|value| value != "default") {
            return Err(ApiError::invalid(key, "is not supported; select a region with dc"));
        }
    }
    Ok(params)
}
