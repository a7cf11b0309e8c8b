//! Checks the head of an inbound request before policies and the application see it.

use http::{
    HeaderValue, Method, StatusCode, Version,
    header::{HOST, UPGRADE},
};

use super::delivery_error::DeliveryError;
use crate::http::{call::ProxyRequest, headers};

/// Validates the request and sets the client identity header.
pub(super) fn validate_request(
    call: &mut ProxyRequest,
    client_cert: Option<&HeaderValue>,
) -> Result<(), DeliveryError> {
    if call.is_tunnel() {
        return Err(DeliveryError::BadRequest("CONNECT is not allowed on an HTTP port"));
    }
    if let Some(offered) = &call.upgrade {
        // A client that bypasses the outbound proxy can offer any protocol.
        let text = "upgrading to this protocol is not allowed";
        let protocol = headers::select_upgrade_protocol(offered)
            .ok_or(DeliveryError::NoUpgrade(StatusCode::NOT_IMPLEMENTED, text))?;
        // Restore the `Upgrade` header so that policies and external authorization providers see it. The HTTP/1
        // writer emits its own.
        call.head.headers.insert(UPGRADE, protocol.clone());
        call.upgrade = Some(protocol);
        // HTTP/2 asks for an upgrade with CONNECT, and no client upgrades with HEAD.
        if matches!(call.head.method, Method::CONNECT | Method::HEAD) {
            call.head.method = Method::GET;
        }
    }
    let head = &mut call.head;
    let mut hosts = head.headers.get_all(HOST).iter();
    let host = hosts.next();
    let has_host = host.is_some();
    if hosts.next().is_some() || !has_host && head.version == Version::HTTP_11 {
        return Err(DeliveryError::BadRequest("a request needs exactly one Host header"));
    }
    // Policies and the application must see the same host.
    let host = host.map_or(&b""[..], HeaderValue::as_bytes);
    let host = head.uri.authority().map_or(host, |named| named.as_str().as_bytes());
    if !headers::is_valid_host(host) {
        return Err(DeliveryError::BadRequest("malformed host; write name or name:port"));
    }
    headers::set_client_cert(&mut head.headers, client_cert);
    match (head.uri.authority(), has_host) {
        (Some(_), true) => head.headers.remove(HOST),
        (None, false) => head.headers.insert(HOST, HeaderValue::from_static("")),
        _ => None,
    };
    Ok(())
}
