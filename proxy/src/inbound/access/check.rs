//! Builds the request to an external authorization provider and reads its response, for Envoy's ext_authz over gRPC and
//! over HTTP, and for OPA. The caller sends it. No I/O.

use std::{collections::BTreeMap, net::IpAddr};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Version,
    header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE},
    request, response,
    uri::PathAndQuery,
};
use mesh::{
    identity::SpiffeId,
    rules::access::{ExtAuthzOptions, ExtAuthzProtocol},
    runtime::clock,
};
use prost::Message;
use thiserror::Error;

use super::{
    ConnectionAttributes, DenialResponse,
    changes::{ExtAuthzChanges, is_editable_header, matches_header_entry, matches_header_pattern, read_header_option},
    ext_authz::{
        AttributeContext, CheckRequest, CheckResponse, EnvoyAddress, ExtAuthzPeer, ExtAuthzRequestAttributes,
        HttpRequest, PATH, ProtoTimestamp, SocketAddress, TlsSession,
    },
    opa, request_host,
};
use crate::{
    client,
    http::{
        grpc,
        headers::{CDN_LOOP, REASON, REQUEST_ID},
    },
};

/// Maximum size of a provider's response: enough for a few headers and a login page.
pub(crate) const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The headers that a pattern does not send to an HTTP provider.
const SENT_ONLY_BY_NAME: [&str; 8] = [
    // A provider would take these for the proxy's description of the request.
    "forwarded",
    "x-forwarded-*",
    "x-original-*",
    "x-real-ip",
    // These change the status or the encoding of the provider's response.
    "accept-encoding",
    "expect",
    "if-*",
    "range",
];

/// Why a check has no decision.
#[derive(Debug, Error)]
pub(crate) enum CheckError {
    #[error("the request has no valid host and path")]
    InvalidRequest,
    #[error("provider returned {0}")]
    Status(String),
    #[error("response is not a valid envoy.service.auth.v3 message")]
    InvalidResponse,
    /// A request can cause this, so `failOpen` does not apply.
    #[error("OPA returned {0}")]
    OpaResponse(String),
}

#[derive(Debug, PartialEq)]
pub(crate) enum ExtAuthzDecision {
    /// Allow the request, with these changes.
    Allow(ExtAuthzChanges),
    /// Deny the request with the provider's status, headers and body.
    Deny(StatusCode, HeaderMap, String),
}

/// A request or connection that a provider must decide.
pub(crate) struct CheckedRequest<'a> {
    pub(crate) origin: &'a ConnectionAttributes,
    pub(crate) own_id: &'a SpiffeId,
    /// `None` for a TCP connection.
    pub(crate) head: Option<&'a request::Parts>,
    /// The whole body, if it has been read.
    pub(crate) body: Option<&'a Bytes>,
}

impl CheckedRequest<'_> {
    /// Fails if the provider would not see all that it must. `failOpen` does not apply to this, or a client could
    /// avoid the check.
    pub(crate) fn check_sendable(&self, options: &ExtAuthzOptions, policy: &str) -> Result<(), DenialResponse> {
        let fail = |error| Err(DenialResponse::provider_failed(&policy, error));
        let (is_http, bytes_max) = (options.protocol == ExtAuthzProtocol::Http, options.body_bytes_max);
        match (self.head, self.body) {
            (None, _) if is_http => fail("protocol HTTP cannot decide a TCP connection"),
            (Some(_), None) if bytes_max > 0 => fail("forwardBody works only at an ingress"),
            (_, Some(body)) if bytes_max > 0 && body.len() > bytes_max as usize => {
                Err(DenialResponse::body_too_large(bytes_max.into()))
            }
            (Some(_), _) if is_http && self.build_http_check(options).is_none() => {
                Err(DenialResponse::malformed_path())
            }
            (Some(head), _) if options.is_opa() => opa::check_parsable(head, self.forwarded_body(options)),
            _ => Ok(()),
        }
    }

    /// Builds the request to the provider at `address`, with an absolute URI. For HTTP, its host is the client's.
    pub(crate) fn build_check(&self, options: &ExtAuthzOptions, address: &str) -> Result<Request<Bytes>, CheckError> {
        let check = match options.protocol {
            ExtAuthzProtocol::Http => self.build_http_check(options),
            ExtAuthzProtocol::Grpc if options.is_opa() => {
                let check = Request::post(format!("http://{address}{}", options.path_prefix));
                let check = check.header(CONTENT_TYPE, "application/json");
                opa::encode_input(&self.build_message(options)).and_then(|input| check.body(Bytes::from(input)).ok())
            }
            ExtAuthzProtocol::Grpc => {
                let frame = grpc::encode_grpc_frame(&self.build_message(options).encode_to_vec());
                let check = Request::post(format!("http://{address}{PATH}")).body(frame);
                check.ok().map(client::with_grpc_headers)
            }
        };
        check.ok_or(CheckError::InvalidRequest)
    }

    fn forwarded_body(&self, options: &ExtAuthzOptions) -> Option<&Bytes> {
        self.body.filter(|_| options.body_bytes_max > 0)
    }

    fn build_http_check(&self, options: &ExtAuthzOptions) -> Option<Request<Bytes>> {
        let (head, body) = (self.head?, self.forwarded_body(options).cloned().unwrap_or_default());
        let target = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let target = Some(target).filter(|target| target.starts_with('/'))?;
        let uri = format!("http://{}{}{target}", request_host(head), options.path_prefix);
        let (length, has_body) = (body.len(), !body.is_empty());
        let mut check = Request::builder().method(&head.method).uri(uri).body(body).ok()?;
        // Only an ingress has verified the forwarding headers.
        let is_forwarding = |name: &HeaderName| {
            self.origin.ingress.is_some() && (name.as_str().starts_with("x-forwarded-") || *name == CDN_LOOP)
        };
        let is_fixed = |name: &HeaderName| {
            *name == AUTHORIZATION || *name == REQUEST_ID || *name == CONTENT_TYPE && has_body || is_forwarding(name)
        };
        let allowed = &options.request_headers;
        for (name, value) in &head.headers {
            let is_matched = matches_header_pattern(allowed, name)
                && !SENT_ONLY_BY_NAME.iter().any(|it| matches_header_entry(it, name));
            if is_fixed(name) || (is_matched || allowed.contains(name)) && is_editable_header(name) {
                check.headers_mut().append(name, value.clone());
            }
        }
        check.headers_mut().insert(CONTENT_LENGTH, length.into());
        Some(check)
    }

    fn build_message(&self, options: &ExtAuthzOptions) -> CheckRequest {
        let address = |ip: IpAddr, port: u16| EnvoyAddress {
            socket_address: Some(SocketAddress {
                address: ip.to_string(),
                port_value: port.into(),
            }),
        };
        let origin = self.origin;
        let (now, sni) = (clock::wall().0, origin.server_name.as_deref().map(str::to_owned));
        let request = self.head.map(|head| ExtAuthzRequestAttributes {
            time: Some(ProtoTimestamp {
                seconds: now / 1000,
                nanos: i32::try_from(now % 1000 * 1_000_000).unwrap_or(0),
            }),
            http: Some(self.build_http_attributes(head, options)),
        });
        let source = origin.ingress.map(|client| client.address).or(origin.from);
        CheckRequest {
            attributes: Some(AttributeContext {
                source: Some(ExtAuthzPeer {
                    address: source.map(|ip| address(ip, 0)),
                    principal: origin.caller.as_ref().map(ToString::to_string).unwrap_or_default(),
                }),
                destination: Some(ExtAuthzPeer {
                    address: Some(address(origin.to.ip(), origin.to.port())),
                    principal: self.own_id.to_string(),
                }),
                request,
                tls_session: sni.map(|sni| TlsSession { sni }),
            }),
        }
    }

    fn build_http_attributes(&self, head: &request::Parts, options: &ExtAuthzOptions) -> HttpRequest {
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let path = head.uri.path_and_query().map_or("/", PathAndQuery::as_str).to_owned();
        let (method, host) = (head.method.to_string(), request_host(head).to_owned());
        let is_https = self.origin.ingress.is_some_and(|client| client.is_https);
        let scheme = if is_https { "https" } else { "http" }.to_owned();
        let pseudo_headers = [
            (":method", &method),
            (":path", &path),
            (":authority", &host),
            (":scheme", &scheme),
        ];
        let mut headers = BTreeMap::from(pseudo_headers.map(|(name, value)| (name.to_owned(), value.clone())));
        let allowed = &options.request_headers;
        for name in head
            .headers
            .keys()
            .filter(|name| allowed.is_empty() || allowed.contains(name) || matches_header_pattern(allowed, name))
        {
            let all: Vec<_> = head.headers.get_all(name).iter().map(text).collect();
            let separator = if *name == http::header::COOKIE { "; " } else { "," };
            headers.insert(name.to_string(), all.join(separator));
        }
        let forwarded = self.forwarded_body(options);
        let (body, raw_body) = match String::from_utf8(forwarded.map(|body| body.to_vec()).unwrap_or_default()) {
            Ok(body) => (body, Vec::new()),
            // Providers that read only `body` must still see the text around the invalid bytes.
            Err(error) => (
                String::from_utf8_lossy(error.as_bytes()).into_owned(),
                error.into_bytes(),
            ),
        };
        let minor = if head.version >= Version::HTTP_2 { "" } else { ".0" };
        HttpRequest {
            id: head.headers.get(REQUEST_ID).map(text).unwrap_or_default(),
            protocol: format!("{:?}", head.version).replace(".0", minor),
            size: forwarded.and_then(|body| body.len().try_into().ok()).unwrap_or(-1),
            scheme,
            headers,
            method,
            path,
            host,
            body,
            raw_body,
        }
    }
}

/// Reads a provider's whole response.
pub(crate) fn read_check_response(
    options: &ExtAuthzOptions,
    head: &response::Parts,
    body: &[u8],
    trailers: &HeaderMap,
) -> Result<ExtAuthzDecision, CheckError> {
    let code = head.status.as_u16();
    if options.is_opa() {
        // OPA reports an error in a policy with 500. Higher codes come from a proxy in front of it.
        if code > 500 {
            return Err(CheckError::Status(format!("HTTP {code}")));
        }
        let decision = opa::read_decision(code, body).map(read_grpc_decision);
        return decision.map_err(|error| CheckError::OpaResponse(format!("{error} for {}", options.path_prefix)));
    }
    if options.protocol == ExtAuthzProtocol::Http {
        // A response with a reason comes from the provider's proxy.
        if code >= 500 || head.headers.contains_key(REASON) {
            return Err(CheckError::Status(format!("HTTP {code}")));
        }
        if code == 200 {
            let changes = ExtAuthzChanges::copy_headers(&head.headers, &options.response_headers);
            return Ok(ExtAuthzDecision::Allow(changes));
        }
        let kept = head.headers.iter().filter(|(name, _)| is_editable_header(name));
        let headers = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
        // Another successful status must not look like the application's.
        let status = if code < 300 { StatusCode::FORBIDDEN } else { head.status };
        return Ok(ExtAuthzDecision::Deny(
            status,
            headers,
            String::from_utf8_lossy(body).into_owned(),
        ));
    }
    let status = trailers.get(grpc::STATUS).or(head.headers.get(grpc::STATUS));
    if code != 200 || status.is_none_or(|status| status != "0") {
        return Err(CheckError::Status(format!("HTTP {code}, gRPC {status:?}")));
    }
    // Skip the gRPC frame header: a zero compression flag and a 4-byte length.
    let message = body.get(5..).filter(|_| body[0] == 0);
    let response = message.and_then(|message| CheckResponse::decode(message).ok());
    Ok(read_grpc_decision(response.ok_or(CheckError::InvalidResponse)?))
}

fn read_grpc_decision(response: CheckResponse) -> ExtAuthzDecision {
    if response.status.as_ref().is_none_or(|status| status.code == 0) {
        return ExtAuthzDecision::Allow(ExtAuthzChanges::read(response.ok.unwrap_or_default()));
    }
    let denied = response.denied.unwrap_or_default();
    let code = denied.status.and_then(|status| u16::try_from(status.code).ok());
    let status = code.filter(|code| *code >= 200).and_then(|code| code.try_into().ok());
    // `HeaderMap` collects repeated names as several values.
    let headers = denied.headers.into_iter().filter_map(read_header_option).collect();
    ExtAuthzDecision::Deny(status.unwrap_or(StatusCode::FORBIDDEN), headers, denied.body)
}

#[cfg(test)]
mod tests {
    use mesh::rules::access::IngressClient;

    use super::*;

    fn build_options(protocol: ExtAuthzProtocol, body_bytes_max: u32) -> ExtAuthzOptions {
        ExtAuthzOptions {
            protocol,
            path_prefix: Box::from(if protocol == ExtAuthzProtocol::Http {
                "/check"
            } else {
                ""
            }),
            request_headers: vec![http::header::COOKIE],
            response_headers: ["x-user", "x-role"].map(HeaderName::from_static).to_vec(),
            body_bytes_max,
        }
    }

    fn build_head() -> request::Parts {
        let request = Request::post("https://shop.example/pay?x=1").header("cookie", "s=1");
        let request = request.header("x-role", "admin").header("authorization", "Basic x");
        request.body(()).unwrap().into_parts().0
    }

    fn with_request<T>(body: Option<&'static str>, inspect: impl FnOnce(&CheckedRequest<'_>) -> T) -> T {
        let origin = ConnectionAttributes {
            is_foreign: false,
            caller: None,
            from: "10.0.0.1".parse().ok(),
            to: "10.0.0.2:443".parse().unwrap(),
            service_port: 443,
            server_name: None,
            ingress: Some(IngressClient {
                address: "192.0.2.7".parse().unwrap(),
                is_https: true,
            }),
        };
        inspect(&CheckedRequest {
            origin: &origin,
            own_id: &SpiffeId::parse("spiffe://eu/ns/shop/sa/public-isthmus").unwrap(),
            head: Some(&build_head()),
            body: body.map(Bytes::from).as_ref(),
        })
    }

    #[test]
    fn grpc_check_has_the_client_the_scheme_and_the_body() {
        let message = with_request(Some("{}"), |it| {
            it.build_message(&build_options(ExtAuthzProtocol::Grpc, 8))
        });
        let attributes = message.attributes.unwrap();
        let source = attributes.source.unwrap().address.unwrap().socket_address.unwrap();
        let http = attributes.request.unwrap().http.unwrap();
        assert_eq!(
            (&*source.address, &*http.scheme, &*http.body, http.size),
            ("192.0.2.7", "https", "{}", 2)
        );
        assert!(http.headers.contains_key("cookie") && !http.headers.contains_key("x-role"));
    }

    #[test]
    fn http_check_copies_the_request_under_the_prefix() {
        for (bytes_max, body) in [(8, "{}"), (0, "")] {
            let options = build_options(ExtAuthzProtocol::Http, bytes_max);
            let check = with_request(Some("{}"), |it| it.build_check(&options, "login:80")).unwrap();
            assert_eq!(
                format!("{} {}", check.method(), check.uri()),
                "POST http://shop.example/check/pay?x=1"
            );
            let names: Vec<_> = check.headers().keys().map(HeaderName::as_str).collect();
            assert_eq!(names, ["cookie", "authorization", "content-length"]);
            assert_eq!(check.body(), body);
        }
    }

    #[test]
    fn body_that_a_provider_cannot_see_is_refused() {
        let options = build_options(ExtAuthzProtocol::Grpc, 2);
        let status = |body| {
            let refusal = with_request(body, |it| it.check_sendable(&options, "waf")).err();
            refusal.map(|refusal| refusal.into_response(false).0.status.as_u16())
        };
        assert_eq!(
            [Some("{}"), Some("{ }"), None].map(status),
            [None, Some(413), Some(403)]
        );
    }

    #[test]
    fn http_provider_allows_only_with_200_and_owns_its_headers() {
        let decide = |status: u16| {
            let response = http::Response::builder()
                .status(status)
                .header("x-user", "ann")
                .header("x-other", "1");
            let head = response.body(()).unwrap().into_parts().0;
            read_check_response(&build_options(ExtAuthzProtocol::Http, 0), &head, b"", &HeaderMap::new())
        };
        let Ok(ExtAuthzDecision::Allow(changes)) = decide(200) else {
            panic!("200 allows");
        };
        let mut head = build_head();
        head.headers.insert("x_user", HeaderValue::from_static("root"));
        changes.apply(&mut head);
        assert!(!head.headers.contains_key("x_user"));
        assert_eq!(head.headers["x-user"], "ann");
        assert!(!head.headers.contains_key("x-role") && !head.headers.contains_key("x-other"));
        assert!(matches!(decide(302), Ok(ExtAuthzDecision::Deny(StatusCode::FOUND, ..))));
        assert!(matches!(
            decide(204),
            Ok(ExtAuthzDecision::Deny(StatusCode::FORBIDDEN, ..))
        ));
        assert!(decide(503).is_err());
    }

    #[test]
    fn grpc_check_joins_split_cookies_by_semicolons() {
        let (mut head, options) = (build_head(), build_options(ExtAuthzProtocol::Grpc, 0));
        head.headers.append("cookie", HeaderValue::from_static("t=2"));
        let attributes = with_request(None, |it| it.build_http_attributes(&head, &options));
        assert_eq!(attributes.headers["cookie"], "s=1; t=2");
    }

    #[test]
    fn patterns_choose_the_headers_of_a_check() {
        for (pattern, expected) in [
            ("*", [true, true]),
            ("x-*", [false, true]),
            ("*kie", [true, false]),
            ("cookie*", [true, false]),
            ("cookies*", [false, false]),
            ("c*e", [false, false]),
        ] {
            let mut options = build_options(ExtAuthzProtocol::Http, 0);
            options.request_headers = vec![pattern.parse().unwrap()];
            let http = with_request(None, |it| it.build_http_check(&options)).unwrap();
            let grpc = with_request(None, |it| it.build_http_attributes(&build_head(), &options));
            let names = ["cookie", "x-role"];
            assert_eq!(
                names.map(|name| http.headers().contains_key(name)),
                expected,
                "{pattern}"
            );
            assert_eq!(names.map(|name| grpc.headers.contains_key(name)), expected, "{pattern}");
        }
    }

    #[test]
    fn response_pattern_removes_the_clients_headers_but_not_the_proxys() {
        let build = |names: &[&'static str]| -> HeaderMap {
            let names = names.iter().copied().map(HeaderName::from_static);
            names.map(|name| (name, HeaderValue::from_static("1"))).collect()
        };
        for (pattern, expected) in [
            ("x-*", "cookie x-forwarded-client-cert x-request-id x-user"),
            ("*", "cookie x-forwarded-client-cert x-request-id x-user x_role"),
        ] {
            let mut head = build_head();
            head.headers = build(&["cookie", "x-forwarded-client-cert", "x-request-id", "x_role"]);
            let response = build(&["x-user", "content-type"]);
            ExtAuthzChanges::copy_headers(&response, &[pattern.parse().unwrap()]).apply(&mut head);
            let mut names: Vec<_> = head.headers.keys().map(HeaderName::as_str).collect();
            names.sort_unstable();
            assert_eq!(names.join(" "), expected);
        }
    }

    #[test]
    fn opa_check_has_the_shape_of_the_envoy_plugins_input() {
        let mut options = build_options(ExtAuthzProtocol::Grpc, 0);
        options.path_prefix = "/v1/data/a/allow".into();
        let check = with_request(None, |it| it.build_check(&options, "opa:8181")).unwrap();
        assert_eq!(check.uri().to_string(), "http://opa:8181/v1/data/a/allow");
        let body: serde_json::Value = serde_json::from_slice(check.body()).unwrap();
        let input = &body["input"];
        let source = serde_json::json!({"address": {"socketAddress": {"address": "192.0.2.7", "portValue": 0}}});
        assert_eq!(input["attributes"]["source"], source);
        assert_eq!(input["attributes"]["request"]["http"]["method"], "POST");
        assert_eq!(input["parsed_path"][0], "pay");
        assert_eq!(input["parsed_query"]["x"][0], "1");
    }

    #[test]
    fn response_pattern_keeps_the_certificate_and_the_trace() {
        for (pattern, name) in [("client-*", "client-cert"), ("x-*", "x-b3-traceid")] {
            let mut head = build_head();
            head.headers.insert(name, HeaderValue::from_static("1"));
            ExtAuthzChanges::copy_headers(&HeaderMap::new(), &[pattern.parse().unwrap()]).apply(&mut head);
            assert!(head.headers.contains_key(name), "{name}");
        }
    }

    #[test]
    fn forwarding_and_conditional_headers_are_sent_only_by_name() {
        for name in ["x-forwarded-uri", "x-original-url", "x_real_ip", "range", "if-match"] {
            let (mut head, mut options) = (build_head(), build_options(ExtAuthzProtocol::Http, 0));
            head.headers.insert(name, HeaderValue::from_static("1"));
            for entry in ["*", name] {
                options.request_headers = vec![entry.parse().unwrap()];
                let check = with_request(None, |it| {
                    let mut origin = it.origin.clone();
                    origin.ingress = None;
                    let request = CheckedRequest {
                        origin: &origin,
                        own_id: it.own_id,
                        head: Some(&head),
                        body: None,
                    };
                    request.build_http_check(&options).unwrap()
                });
                assert_eq!(check.headers().contains_key(name), entry == name, "{name}");
            }
        }
    }
}
