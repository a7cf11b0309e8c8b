//! Determines a request's client and rewrites the headers that describe it. Only a trusted peer's are believed.
//! Deterministic, no I/O.

use std::net::{IpAddr, SocketAddr};

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderName, HeaderValue};
use mesh::rules::access::IngressClient;

use super::{config::EdgeConfig, connection::EdgeConnection};
use crate::http::headers::{self, CDN_LOOP, REQUEST_ID, has_confusable_prefix};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// The client's verified certificate (RFC 9440).
const CLIENT_CERTIFICATE: HeaderName = HeaderName::from_static("client-cert");
/// A longer request ID is replaced, since error responses and logs repeat it.
const REQUEST_ID_BYTES_MAX: usize = 128;
/// The entry of every ingress in `cdn-loop`.
const LOOP_ENTRY: &str = "isthmus";
/// Leaves room for a chain of ingresses. Retries and mirrors multiply a looping request at each pass.
const PASSES_MAX: usize = 5;

/// The headers that only the mesh may set. One that ends with a hyphen is a prefix.
const MESH_HEADERS: [&str; 4] = [
    "x-isthmus-",
    "x-forwarded-client-cert",
    "client-cert",
    "client-cert-chain",
];
/// The headers that a trusted peer may set too. Trace context is among them because it decides sampling.
const PROXY_HEADERS: [&str; 9] = [
    "x-forwarded-",
    "x-envoy-",
    "x-b3-",
    "x-real-ip",
    "x-request-id",
    "forwarded",
    "traceparent",
    "tracestate",
    "b3",
];

/// What is the same for all requests of a connection.
pub(super) struct ForwardingHeaders {
    /// The connection's own client, which is a proxy if it is trusted.
    peer: IngressClient,
    is_trusted: bool,
    address: HeaderValue,
    certificate: Option<HeaderValue>,
}

impl ForwardingHeaders {
    pub(super) fn new(connection: &EdgeConnection, config: &EdgeConfig) -> Self {
        let address = connection.client.ip();
        let certificate = connection.client_certificate.as_ref();
        Self {
            peer: IngressClient {
                address,
                is_https: connection.is_tls,
            },
            is_trusted: config.is_trusted(address),
            address: format_address(address),
            certificate: certificate.and_then(|der| format!(":{}:", STANDARD.encode(der)).try_into().ok()),
        }
    }

    /// Replaces the forwarding headers. Returns the client and the request ID, which is made from `random` if needed.
    pub(super) fn rewrite(
        &self,
        headers: &mut HeaderMap,
        config: &EdgeConfig,
        random: u128,
    ) -> (IngressClient, HeaderValue) {
        headers::remove_matching_headers(headers, |name| is_forbidden(name.as_str(), self.is_trusted));
        let (mut client, mut id) = (self.peer, None);
        if self.is_trusted {
            client.address = find_client_address(headers, client.address, config);
            client.is_https = match list_entries(headers, &FORWARDED_PROTO).next_back() {
                Some(scheme) => scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss"),
                None => client.is_https,
            };
            let is_plain = |id: &&HeaderValue| id.len() <= REQUEST_ID_BYTES_MAX && id.to_str().is_ok();
            id = headers.get(REQUEST_ID).filter(is_plain).cloned();
        }
        let address = match client.address == self.peer.address {
            true => self.address.clone(),
            false => format_address(client.address),
        };
        let scheme = if client.is_https { "https" } else { "http" };
        let id = id.unwrap_or_else(|| headers::format_request_id(random));
        headers.insert(FORWARDED_FOR, address);
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme));
        headers.insert(REQUEST_ID, id.clone());
        if let Some(certificate) = &self.certificate {
            headers.insert(CLIENT_CERTIFICATE, certificate.clone());
        }
        (client, id)
    }

    /// Sets `x-forwarded-host`, unless a trusted peer has. Call it after [`Self::rewrite`].
    pub(super) fn set_host(&self, headers: &mut HeaderMap, authority: &str) {
        if !(self.is_trusted && headers.contains_key(FORWARDED_HOST))
            && let Ok(host) = HeaderValue::from_bytes(authority.as_bytes())
        {
            headers.insert(FORWARDED_HOST, host);
        }
    }
}

/// Records that a request passes an ingress. Returns `false` if it is looping. The mesh's hop count cannot tell: it is not
/// sent to backends without a proxy, and a stranger who could set it would make calls fail deep inside the mesh.
pub(super) fn record_ingress_pass(headers: &mut HeaderMap) -> bool {
    let had_entries = headers.append(CDN_LOOP, HeaderValue::from_static(LOOP_ENTRY));
    let is_own = |entry: &&[u8]| *entry == LOOP_ENTRY.as_bytes();
    !had_entries || list_entries(headers, &CDN_LOOP).filter(is_own).count() <= PASSES_MAX
}

fn format_address(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).expect("an IP address is visible ASCII")
}

/// Whether a header must be removed. Look-alike spellings always are, since a load balancer passes them through.
fn is_forbidden(name: &str, is_trusted: bool) -> bool {
    let resembles = |own: &&str| (own.ends_with('-') || name.len() == own.len()) && has_confusable_prefix(name, own);
    let is_well_spelled = || name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    MESH_HEADERS.iter().any(resembles) || PROXY_HEADERS.iter().any(resembles) && !(is_trusted && is_well_spelled())
}

fn list_entries<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii))
}

/// Reads `x-forwarded-for` from the right for as long as its writer is trusted. A malformed entry ends the list.
fn find_client_address(headers: &HeaderMap, peer: IpAddr, config: &EdgeConfig) -> IpAddr {
    let parse = |entry: &[u8]| {
        let text = std::str::from_utf8(entry).ok()?;
        let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
        let bare = text.trim_matches(['[', ']']);
        Some(bare.parse::<IpAddr>().ok().or_else(with_port)?.to_canonical())
    };
    let mut client = peer;
    for address in list_entries(headers, &FORWARDED_FOR).rev().map_while(parse) {
        if !config.is_trusted(client) {
            break;
        }
        client = address;
    }
    client
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rewrites a plaintext request from `peer`. 10.0.0.0/8 is trusted.
    fn rewrite(peer: &str, sent: &[(&'static str, &'static str)]) -> HeaderMap {
        let config = EdgeConfig {
            trusted_ranges: vec!["10.0.0.0/8".parse().unwrap()],
            ..EdgeConfig::default()
        };
        let peer = SocketAddr::new(peer.parse().unwrap(), 40_000);
        let connection = EdgeConnection {
            port: 80,
            local: "10.0.0.2:80".parse().unwrap(),
            client: peer,
            is_tls: false,
            server_name: None,
            listener: None,
            client_certificate: None,
            caller: None,
        };
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.append(*name, HeaderValue::from_static(value));
        }
        let forwarding = ForwardingHeaders::new(&connection, &config);
        forwarding.rewrite(&mut headers, &config, 0);
        forwarding.set_host(&mut headers, "shop.example");
        headers
    }

    #[test]
    fn client_is_the_last_address_that_is_not_trusted() {
        for (peer, lines, client) in [
            ("192.0.2.7", &["198.51.100.1"][..], "192.0.2.7"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("10.0.0.1", &["198.51.100.1, 192.0.2.7, 10.0.0.9"], "192.0.2.7"),
            ("10.0.0.1", &["10.0.0.8, 192.0.2.7", "10.0.0.9"], "192.0.2.7"),
            ("10.0.0.1", &["192.0.2.7, unknown, 10.0.0.9"], "10.0.0.9"),
            ("10.0.0.1", &["[2001:db8::1]:443"], "2001:db8::1"),
            ("10.0.0.1", &["::ffff:192.0.2.7"], "192.0.2.7"),
        ] {
            let sent: Vec<_> = lines.iter().map(|line| ("x-forwarded-for", *line)).collect();
            let headers = rewrite(peer, &sent);
            assert_eq!(
                Vec::from_iter(headers.get_all(FORWARDED_FOR)),
                [client],
                "{peer} {lines:?}"
            );
        }
    }

    #[test]
    fn forwarding_headers_count_only_from_trusted_peers() {
        let of_proxy = [
            ("x-forwarded-proto", "https"),
            ("x-forwarded-host", "other.example"),
            ("x-request-id", "chosen"),
            ("x-real-ip", "198.51.100.1"),
            ("x-envoy-original-path", "/"),
            ("b3", "1"),
        ];
        let of_nobody = [
            ("x_forwarded_for", "198.51.100.1"),
            ("x-isthmus-spillover", "1"),
            ("x-forwarded-client-cert", "URI=spiffe://eu/ns/shop/sa/admin"),
            ("client_cert", ":AA==:"),
        ];
        let sent = [&of_proxy[..], &of_nobody, &[("b3-like", "kept")]].concat();
        let (trusted, other) = (rewrite("10.0.0.1", &sent), rewrite("192.0.2.7", &sent));
        for (name, value) in of_proxy {
            assert_eq!(trusted[name], value);
            assert!(other.get(name).is_none_or(|kept| kept != value), "{name}");
        }
        for (name, _) in of_nobody {
            assert!(!trusted.contains_key(name) && !other.contains_key(name), "{name}");
        }
        assert_eq!(other["x-forwarded-host"], "shop.example");
        assert_eq!(other["b3-like"], "kept");
    }

    #[test]
    fn only_passes_through_an_ingress_count_as_a_loop() {
        let mut headers = rewrite("192.0.2.7", &[("cdn-loop", "cdn.example; v=1, isthmus, other")]);
        let passes = (0..100).take_while(|_| record_ingress_pass(&mut headers));
        assert_eq!(passes.count(), PASSES_MAX - 1);
    }

    #[test]
    fn websocket_schemes_count_as_their_http_schemes() {
        for (sent, scheme) in [("wss", "https"), ("ws", "http")] {
            assert_eq!(
                rewrite("10.0.0.1", &[("x-forwarded-proto", sent)])[FORWARDED_PROTO],
                scheme
            );
        }
    }
}
