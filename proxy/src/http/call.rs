//! The protocol-independent request type and the trait for request handlers.

use base64::{Engine, engine::general_purpose::STANDARD};
use h2::ext::Protocol;
use http::{HeaderValue, Method, Version, header::SEC_WEBSOCKET_KEY, request};
use mesh::route::outcome::RequestKind;

use super::{
    body::{BodyError, ReadBody, ResponseWriter},
    headers,
    original::OriginalHead,
};

/// HTTP/2 servers accept a header list of at least this size by default.
const HTTP2_HEADER_LIST_BYTES_SAFE: usize = 8 * 1024;
/// What HTTP/2 adds to the size of each header (RFC 9113, 6.5.2).
const HTTP2_HEADER_OVERHEAD_BYTES: usize = 32;

/// A request without its body.
#[derive(Debug)]
pub(crate) struct ProxyRequest {
    /// Method, URI and headers, with hop-by-hop headers removed.
    pub(crate) head: request::Parts,
    /// The requested upgrade protocol. If set, all bytes after the headers belong to that protocol.
    pub(crate) upgrade: Option<HeaderValue>,
    /// Whether errors must be sent as gRPC statuses.
    pub(crate) is_grpc: bool,
}

pub(crate) fn request_kind(head: &request::Parts) -> RequestKind {
    RequestKind::new(
        head.method.as_str(),
        head.uri.path_and_query().map_or("/", |it| it.as_str()),
    )
}

impl ProxyRequest {
    pub(crate) fn new(head: request::Parts, upgrade: Option<HeaderValue>) -> Self {
        // Without trailers, a gRPC status would be dropped and a truncated response would look complete.
        let has_trailers = head.version != Version::HTTP_10 && head.method != Method::CONNECT && upgrade.is_none();
        Self {
            is_grpc: has_trailers && headers::is_grpc(&head.headers),
            head,
            upgrade,
        }
    }

    pub(crate) fn kind(&self) -> RequestKind {
        request_kind(&self.head)
    }

    /// Converts an HTTP/2 request, where extended CONNECT (RFC 8441) may name an upgrade protocol.
    pub(crate) fn from_http2(mut head: request::Parts) -> Self {
        let protocol = head.extensions.remove::<Protocol>();
        if protocol
            .as_ref()
            .is_some_and(|it| it.as_str().eq_ignore_ascii_case("websocket"))
        {
            add_websocket_key(&mut head);
        }
        let upgrade = protocol.and_then(|protocol| HeaderValue::from_bytes(protocol.as_str().as_bytes()).ok());
        Self::new(head, upgrade)
    }

    /// Whether `error` means that this request's headers are too large. Some HTTP/2 servers close the connection instead of
    /// responding with 431, and every other endpoint would do the same.
    pub(crate) fn is_rejected_as_too_large(&self, error: &BodyError) -> bool {
        let target = self.head.uri.path_and_query().map_or(0, |path| path.as_str().len());
        let headers = self.head.headers.iter();
        let sizes = headers.map(|(name, value)| name.as_str().len() + value.len() + HTTP2_HEADER_OVERHEAD_BYTES);
        error.is_connection_rejected() && target + sizes.sum::<usize>() > HTTP2_HEADER_LIST_BYTES_SAFE
    }

    /// Whether the request asks for a tunnel of opaque bytes.
    pub(crate) fn is_tunnel(&self) -> bool {
        self.head.method == Method::CONNECT && self.upgrade.is_none()
    }
}

impl Drop for ProxyRequest {
    fn drop(&mut self) {
        OriginalHead::recycle(&mut self.head.extensions);
    }
}

/// How a response ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseOutcome {
    /// The client received the whole response.
    Complete,
    /// The response failed midway or the client canceled it. The stream must not appear to have ended cleanly.
    Aborted,
}

/// Handles the requests of one connection.
pub(crate) trait RequestHandler: Send + Sync + 'static {
    /// Handles one request and writes its response.
    fn handle(
        &self,
        call: ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> impl Future<Output = ResponseOutcome> + Send;
}

/// A WebSocket over HTTP/2 has no key (RFC 8441, 5), but an HTTP/1 server requires one. It is no secret.
fn add_websocket_key(head: &mut request::Parts) {
    if let Ok(key) = HeaderValue::try_from(STANDARD.encode(fastrand::u128(..).to_be_bytes())) {
        head.headers.entry(SEC_WEBSOCKET_KEY).or_insert(key);
    }
}
