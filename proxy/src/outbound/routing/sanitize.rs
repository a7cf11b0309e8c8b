//! Validates an outbound request against its target's protocol and prepares it for forwarding: HTTP/2 form, an absolute
//! URI and no proxy-only headers. Deterministic, no I/O.

use http::{
    HeaderMap, HeaderName, Version,
    header::HOST,
    request,
    uri::{Authority, Scheme},
};
use mesh::route::RouteTarget;

use super::request_target::make_uri_absolute;
use crate::{
    http::{
        call::ProxyRequest,
        headers::{self, CLIENT_CERT, GUEST, REASON, REQUEST_ID, RETRY, SPILLOVER, SUSPECT, UPGRADE_AFTER_BODY},
    },
    outbound::local_reply::OutboundError,
};

/// Headers that an application may not set.
static PROXY_HEADERS: [HeaderName; 7] = [
    CLIENT_CERT,
    GUEST,
    REASON,
    RETRY,
    SPILLOVER,
    SUSPECT,
    UPGRADE_AFTER_BODY,
];

/// Validates the request and rewrites its headers for forwarding.
pub(crate) fn prepare_request(
    call: &mut ProxyRequest,
    authority: Authority,
    target: &RouteTarget,
) -> Result<(), OutboundError> {
    let (service, port) = (&target.service, target.port);
    let is_http = target.protocol.is_http();
    if call.is_tunnel() == is_http {
        let advice = match is_http {
            // Opaque bytes to an HTTP port could forge the client identity header.
            true => "speaks HTTP; send it requests instead of opening a tunnel with CONNECT",
            false => "is opaque TCP; open a tunnel with CONNECT, or give it a listener with [[upstream]]",
        };
        return Err(OutboundError::WrongProtocol(format!("{service}:{port} {advice}")));
    }
    rewrite_for_forwarding(&mut call.head, authority)
}

/// An ID that the application set is kept.
pub(crate) fn ensure_request_id(fields: &mut HeaderMap, random: u128) {
    if headers::find_header(fields, &REQUEST_ID).is_none() {
        fields.insert(REQUEST_ID, headers::format_request_id(random));
    }
}

/// Rewrites the head of a request, whatever its target.
pub(crate) fn rewrite_for_forwarding(head: &mut request::Parts, authority: Authority) -> Result<(), OutboundError> {
    if !headers::increment_hop_count(&mut head.headers) {
        return Err(OutboundError::Loop);
    }
    head.headers.remove(HOST);
    headers::remove_matching_headers(&mut head.headers, |name| PROXY_HEADERS.contains(name));
    make_uri_absolute(head, Scheme::HTTP, authority).map_err(OutboundError::bad_request)?;
    head.version = Version::HTTP_2;
    Ok(())
}
