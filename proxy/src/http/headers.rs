//! Header handling: headers that only proxies may set, hop-by-hop headers and allowed upgrade protocols.
//! Deterministic, no I/O.

use http::{
    HeaderMap, HeaderName, HeaderValue, StatusCode,
    header::{
        AUTHORIZATION, AsHeaderName, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, COOKIE,
        EXPECT, HOST, SET_COOKIE, TRAILER, TRANSFER_ENCODING, UPGRADE,
    },
    response,
};
use mesh::{
    quota::gate::Fallback,
    traffic::{Reason, RequestResult},
};

/// Maximum number of headers in a message.
pub(crate) const HEADERS_MAX: usize = 1_000;

/// The client's identity. Only the server-side proxy sets it.
pub(crate) const CLIENT_CERT: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
/// The request ID. A value set by the application is preserved.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The W3C trace context.
pub(crate) const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The number of Isthmus proxies that the request has passed through.
pub(crate) const HOPS: HeaderName = HeaderName::from_static("x-isthmus-hops");
/// Has an entry for each ingress that a request has passed (RFC 8586).
pub(crate) const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");
/// The client's proxy will send this request elsewhere if the server's proxy returns it unprocessed.
pub(crate) const SPILLOVER: HeaderName = HeaderName::from_static("x-isthmus-spillover");
/// The request is made for a client in another region, so it yields to those of this one.
pub(crate) const GUEST: HeaderName = HeaderName::from_static("x-isthmus-guest");
/// The client's proxy has sent this request before, so the server's proxy must not repeat it too.
pub(crate) const RETRY: HeaderName = HeaderName::from_static("x-isthmus-retry");
/// The endpoint has not served this client for a while, so its proxy returns the request if the application is frozen.
pub(crate) const SUSPECT: HeaderName = HeaderName::from_static("x-isthmus-suspect");
/// The request matched a route with personal data. Tells the server's proxy, which does not match routes.
pub(crate) const PERSONAL_DATA: HeaderName = HeaderName::from_static("x-isthmus-personal-data");
/// The protocol that a request with a body asks to upgrade to. Earlier releases ignore it, and so decline the upgrade.
pub(crate) const UPGRADE_AFTER_BODY: HeaderName = HeaderName::from_static("x-isthmus-upgrade");
/// Why a proxy generated the response itself. Stripped from application responses.
pub(crate) const REASON: HeaderName = HeaderName::from_static("x-isthmus-reason");
/// An error response whose cause lies further down a chain of services, where a proxy has already given up retrying.
pub(crate) const GAVE_UP: HeaderName = HeaderName::from_static("x-isthmus-gave-up");
/// The application closed its connection without reading the request, which is then unlikely to have crashed it.
pub(crate) const UNREAD: HeaderName = HeaderName::from_static("x-isthmus-unread");

/// The gRPC status, found in the trailers or in the headers of a trailers-only response.
pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
/// Estimated memory that a parsed header takes besides its name and value.
pub(crate) const HEADER_OVERHEAD_BYTES: usize = 100;
/// A request with more hops is considered to be looping.
const HOPS_MAX: u32 = 16;

/// Parses a header name. Those that proxies add to every request need no allocation.
pub(crate) fn parse_header_name(name: &[u8]) -> Option<HeaderName> {
    match name {
        b"x-request-id" => Some(REQUEST_ID),
        b"x-isthmus-hops" => Some(HOPS),
        b"x-isthmus-spillover" => Some(SPILLOVER),
        _ => HeaderName::from_bytes(name).ok(),
    }
}

/// Like [`HeaderMap::get`], for a name that is not a standard one. Hashing such a name costs more than comparing it
/// with the few headers of a message.
#[inline]
pub(crate) fn find_header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a HeaderValue> {
    headers.iter().find(|(other, _)| *other == name).map(|(_, value)| value)
}

/// Like [`HeaderMap::remove`], for a name that is usually absent. Returns whether it was present.
#[inline]
pub(crate) fn remove_rare_header(headers: &mut HeaderMap, name: &HeaderName) -> bool {
    headers.keys().any(|other| other == name) && headers.remove(name).is_some()
}

/// The value of the [`SPILLOVER`] header. Earlier releases take any value for [`Fallback::Healthy`].
pub(crate) fn spillover_value(fallback: Fallback) -> HeaderValue {
    match fallback {
        Fallback::Nearby => HeaderValue::from_static("nearby"),
        Fallback::Degraded => HeaderValue::from_static("degraded"),
        Fallback::Healthy | Fallback::None => HeaderValue::from_static("1"),
    }
}

/// Parses the [`SPILLOVER`] header. In a response, [`Fallback::Nearby`] means that the endpoint is not overloaded.
pub(crate) fn read_fallback(headers: &HeaderMap) -> Fallback {
    match find_header(headers, &SPILLOVER).map(HeaderValue::as_bytes) {
        Some(b"nearby") => Fallback::Nearby,
        Some(b"degraded") => Fallback::Degraded,
        Some(_) => Fallback::Healthy,
        None => Fallback::None,
    }
}

/// The value of the [`REASON`] header.
pub(crate) fn reason_value(reason: Reason) -> HeaderValue {
    HeaderValue::from_static(reason.code())
}

/// Parses `grpc-status` from headers or trailers.
pub(crate) fn parse_grpc_status(headers: &HeaderMap) -> Option<u8> {
    find_header(headers, &GRPC_STATUS)?.to_str().ok()?.parse().ok()
}

/// Classifies a response by its headers. The gRPC status of one that has messages follows in its trailers.
#[inline]
pub(crate) fn read_result(head: &response::Parts, is_grpc: bool) -> RequestResult {
    RequestResult {
        status: head.status.as_u16(),
        grpc: is_grpc.then(|| parse_grpc_status(&head.headers)).flatten(),
        reason: find_header(&head.headers, &REASON).map(|code| Reason::from_code(code.as_bytes())),
    }
}

/// Whether an application could read `name` as starting with `other`. CGI, WSGI and PHP treat all non-alphanumeric
/// characters as equal.
pub(crate) fn has_confusable_prefix(name: &str, other: &str) -> bool {
    let same = |(a, b): (u8, u8)| a == b || !a.is_ascii_alphanumeric() && !b.is_ascii_alphanumeric();
    name.len() >= other.len() && name.bytes().zip(other.bytes()).all(same)
}

/// Sets `x-forwarded-client-cert` to the client's identity, if known. Removes any client-supplied value, including
/// look-alike spellings.
pub(crate) fn set_client_cert(headers: &mut HeaderMap, identity: Option<&HeaderValue>) {
    let own = CLIENT_CERT;
    let looks_like_own = |name: &str, own: &str| name.len() == own.len() && has_confusable_prefix(name, own);
    remove_matching_headers(headers, |name| looks_like_own(name.as_str(), own.as_str()));
    if let Some(identity) = identity {
        headers.insert(own, identity.clone());
    }
}

/// Removes every header whose name matches.
pub(crate) fn remove_matching_headers(headers: &mut HeaderMap, matches: impl Fn(&HeaderName) -> bool) {
    let found: Vec<_> = headers.keys().filter(|name| matches(name)).cloned().collect();
    for name in found {
        headers.remove(name);
    }
}

/// Returns the first value of a header, if it is visible ASCII.
pub(crate) fn get_header_str(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Whether a `Host` value is unambiguous: empty, or a name with an optional port.
pub(crate) fn is_valid_host(host: &[u8]) -> bool {
    let until = |text: &[u8], end| text.iter().position(|byte| *byte == end);
    // Alphanumeric userinfo (`user@`) is allowed, since policies match only on the host after it.
    let (user, host) = host.split_at(until(host, b'@').map_or(0, |at| at + 1));
    let is_plain = user.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'@');
    let (name, port) = match host.strip_prefix(b"[") {
        Some(address) => match until(address, b']') {
            Some(end) => (&address[..end], &address[end + 1..]),
            None => return false,
        },
        None => host.split_at(until(host, b':').unwrap_or(host.len())),
    };
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~:".contains(byte);
    let is_port = |port: &[u8]| port.iter().all(u8::is_ascii_digit);
    is_plain && name.iter().all(is_allowed) && (port.is_empty() || port.strip_prefix(b":").is_some_and(is_port))
}

/// Returns the value of the cookie `name`. Browsers send other cookies in any encoding.
pub(crate) fn find_cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes);
    let pairs = lines
        .flat_map(|line| line.split(|byte| *byte == b';'))
        .flat_map(str::from_utf8);
    let mut pairs = pairs.filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// Whether a field may be a trailer. Framing, routing and authentication fields may not (RFC 9110, 6.5.1).
fn is_allowed_trailer(name: &HeaderName) -> bool {
    const FORBIDDEN: [HeaderName; 10] = [
        EXPECT,
        CONTENT_ENCODING,
        CONTENT_RANGE,
        CONTENT_TYPE,
        HOST,
        TRAILER,
        AUTHORIZATION,
        COOKIE,
        SET_COOKIE,
        REASON,
    ];
    !is_connection_header(name) && !FORBIDDEN.contains(name) && !has_confusable_prefix(name.as_str(), "x-forwarded")
}

/// Removes fields that are not allowed in trailers.
pub(crate) fn sanitize_trailers(mut trailers: HeaderMap) -> HeaderMap {
    remove_matching_headers(&mut trailers, |name| !is_allowed_trailer(name));
    trailers
}

/// Whether a header is connection-specific. These control message framing, so only the connection's own writer may emit
/// them.
pub(crate) fn is_connection_header(name: &HeaderName) -> bool {
    matches!(*name, CONNECTION | CONTENT_LENGTH | TRANSFER_ENCODING | UPGRADE) || is_legacy_connection_header(name)
}

/// Whether a header is one of the connection-specific ones that HTTP/1.0 clients send.
pub(crate) fn is_legacy_connection_header(name: &HeaderName) -> bool {
    static NAMES: [HeaderName; 2] = [KEEP_ALIVE, PROXY_CONNECTION];
    NAMES.contains(name)
}

/// Whether another response follows this status: any 1xx except 101, after which the protocol changes.
pub(crate) fn is_interim_status(status: StatusCode) -> bool {
    status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS
}

/// Picks the first acceptable protocol from an `Upgrade` header. HTTP and TLS upgrades are ignored, because the
/// application would then receive requests without a verified client identity.
pub(crate) fn select_upgrade_protocol(offered: &HeaderValue) -> Option<HeaderValue> {
    let is_taken = |protocol: &&[u8]| {
        // Reject characters that an application might trim or split on, which could hide a forbidden name.
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/.-_".contains(byte);
        let begins = |name: &str| {
            let begin = protocol.get(..name.len());
            begin.is_some_and(|begin| begin.eq_ignore_ascii_case(name.as_bytes()))
        };
        protocol.iter().all(is_plain) && !["h2", "h3", "http", "tls"].into_iter().any(begins)
    };
    let protocol = split_header_tokens(offered.as_bytes()).find(is_taken)?;
    HeaderValue::from_bytes(protocol).ok()
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Increments the hop count. Returns `false` if the request is looping.
pub(crate) fn increment_hop_count(headers: &mut HeaderMap) -> bool {
    let Some(hops) = find_header(headers, &HOPS) else {
        headers.insert(HOPS, HeaderValue::from_static("1"));
        return true;
    };
    let hops: u32 = hops.to_str().map_or(0, |hops| hops.parse().unwrap_or(0));
    headers.insert(HOPS, HeaderValue::from(hops.saturating_add(1)));
    hops < HOPS_MAX
}

/// Formats `random` as a version 4 UUID, like Envoy's request IDs.
pub(crate) fn format_request_id(random: u128) -> HeaderValue {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    /// Where the two digits of each byte go, between the hyphens.
    const POSITIONS: [usize; 16] = [0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34];
    let random = random & !(0xf << 76) & !(0x3 << 62) | 0x4 << 76 | 0x2 << 62;
    let mut text = [b'-'; 36];
    for (byte, at) in random.to_be_bytes().into_iter().zip(POSITIONS) {
        text[at] = DIGITS[usize::from(byte >> 4)];
        text[at + 1] = DIGITS[usize::from(byte & 0xf)];
    }
    HeaderValue::from_bytes(&text).unwrap_or_else(|_| HeaderValue::from_static(""))
}

/// Splits a comma-separated header value into trimmed, non-empty tokens.
pub(crate) fn split_header_tokens(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    list.split(|byte| *byte == b',')
        .map(<[u8]>::trim_ascii)
        .filter(|token| !token.is_empty())
}

pub(crate) fn parse_content_length(headers: &HeaderMap) -> Option<u64> {
    parse_decimal(headers.get(CONTENT_LENGTH)?.as_bytes())
}

/// A plain decimal number: no sign, no spaces.
pub(super) fn parse_decimal(text: &[u8]) -> Option<u64> {
    if text.is_empty() || text.len() > 19 {
        return None;
    }
    text.iter().try_fold(0_u64, |number, digit| {
        let digit = digit.is_ascii_digit().then(|| u64::from(digit - b'0'))?;
        number.checked_mul(10)?.checked_add(digit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_supplied_identity_headers_are_removed() {
        let mut headers = HeaderMap::new();
        for name in [
            "x-forwarded-client-cert",
            "x_forwarded_client_cert",
            "x-forwarded_client-cert",
            "x.forwarded.client~cert",
            "x-forwarded-for",
        ] {
            headers.append(
                HeaderName::from_static(name),
                HeaderValue::from_static("URI=spiffe://eu/root"),
            );
            headers.append(HeaderName::from_static(name), HeaderValue::from_static("again"));
        }
        set_client_cert(&mut headers, Some(&HeaderValue::from_static("URI=spiffe://eu/web")));
        assert_eq!(headers.len(), 3, "{headers:?}");
        let written: Vec<_> = headers.get_all(CLIENT_CERT).iter().collect();
        assert_eq!(written, ["URI=spiffe://eu/web"]);
        for (name, is_allowed) in [
            ("grpc-status", true),
            ("x-sum", true),
            ("host", false),
            ("expect", false),
            ("connection", false),
            ("x.forwarded.for", false),
            ("x_forwarded_client_cert", false),
        ] {
            assert_eq!(is_allowed_trailer(&HeaderName::from_static(name)), is_allowed, "{name}");
        }
    }

    #[test]
    fn ambiguous_host_values_are_rejected() {
        for host in ["", "pay", "internal.shop:80", "a_b.shop.", "[fd00::1]:80", "u@pay"] {
            assert!(is_valid_host(host.as_bytes()), "{host}");
        }
        for host in [
            "a:80:80", "a:x", "a:80/", "a/", "a b", "a:80@b", "a,b", "[::1", "[::1]x", "fd00::1",
        ] {
            assert!(!is_valid_host(host.as_bytes()), "{host}");
        }
    }

    #[test]
    fn upgrades_to_http_or_tls_are_ignored() {
        for (offered, taken) in [
            ("websocket", Some("websocket")),
            ("TLS/1.2", None),
            ("h2c", None),
            ("HTTP/2.0", None),
            ("H2C, spdy/3.1", Some("spdy/3.1")),
            ("", None),
            ("h2c-14", None),
            ("foo;h2c, x h2c", None),
        ] {
            let taken_now = select_upgrade_protocol(&HeaderValue::from_static(offered));
            assert_eq!(
                taken_now.as_ref().map(HeaderValue::as_bytes),
                taken.map(str::as_bytes),
                "{offered}"
            );
        }
    }

    #[test]
    fn hop_count_detects_loop() {
        let mut map = HeaderMap::new();
        let hops = (0..100).take_while(|_| increment_hop_count(&mut map)).count();
        assert_eq!(hops, HOPS_MAX as usize);
    }

    #[test]
    fn request_ids_are_random_uuids() {
        assert_eq!(format_request_id(u128::MAX), "ffffffff-ffff-4fff-bfff-ffffffffffff");
        assert_eq!(
            format_request_id(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef),
            "01234567-89ab-4def-8123-456789abcdef"
        );
    }

    #[test]
    fn cookie_is_found_beside_cookies_in_other_encodings() {
        let line = HeaderValue::from_bytes(b"city=Z\xc3\xbcrich; id=7; old=Z\xfcrich").unwrap();
        let headers = HeaderMap::from_iter([(COOKIE, line)]);
        assert_eq!(
            ["id", "city"].map(|name| find_cookie(&headers, name)),
            [Some("7"), Some("Zürich")]
        );
    }
}
