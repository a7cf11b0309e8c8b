//! The attributes of a request or connection that policies match on. Deterministic, no I/O.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use http::HeaderMap;
use serde_json::{Map, Value};

use super::NormalizedPath;
use crate::spiffe::SpiffeId;

/// A request or connection to authorize. Unknown attributes are `None` and match no positive condition.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccessRequest<'a> {
    /// The client's identity, from a verified certificate.
    pub caller: Option<&'a SpiffeId>,
    /// Whether the client is in a trust domain outside the mesh, where a path says nothing about our namespaces.
    pub is_foreign: bool,
    /// The source IP. For clients in other clusters, this is the gateway's address.
    pub from: Option<IpAddr>,
    /// The destination: the address on which the application listens.
    pub to: Option<SocketAddr>,
    /// The port of the service that the client called.
    pub service_port: Option<u16>,
    pub server_name: Option<&'a str>,
    /// `None` at a sidecar.
    pub ingress: Option<IngressClient>,
    /// The HTTP attributes. `None` on opaque TCP ports.
    pub request: Option<HttpAttributes<'a>>,
    /// How to evaluate conditions on unspecified attributes.
    pub unsaid: UnspecifiedMode,
}

impl AccessRequest<'_> {
    /// Returns a copy that evaluates unspecified attributes differently.
    pub(crate) fn with_unspecified(&self, unsaid: UnspecifiedMode) -> Self {
        Self { unsaid, ..*self }
    }
}

/// A client of an ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IngressClient {
    /// The client's address, after the PROXY protocol and the `x-forwarded-for` of trusted peers.
    pub address: IpAddr,
    pub is_https: bool,
}

impl IngressClient {
    /// What rate limits count the client by: its IPv4 address, or its IPv6 /64, since one host can use all of that.
    #[must_use]
    pub fn rate_limit_key(self) -> String {
        match self.address.to_canonical() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("{}/64", Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
        }
    }
}

/// How to treat missing attributes. In live traffic they are absent; in a hypothetical query they may just be
/// unspecified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnspecifiedMode {
    /// Treat a missing attribute as not sent, as in live traffic.
    #[default]
    Absent,
    /// Assume the best case: conditions of ALLOW rules match, and others do not.
    For,
    /// Assume the worst case: conditions of ALLOW rules do not match, and others do.
    Against,
}

impl UnspecifiedMode {
    /// Returns the assumed result of a condition on an unspecified attribute, or `None` for `Absent`.
    pub(super) fn assumed_match(self, grants: bool) -> Option<bool> {
        match self {
            Self::Absent => None,
            Self::For => Some(grants),
            Self::Against => Some(!grants),
        }
    }
}

/// The HTTP attributes of an `AccessRequest`.
#[derive(Clone, Copy, Debug)]
pub struct HttpAttributes<'a> {
    pub method: &'a str,
    /// Host or authority, with its port.
    pub host: &'a str,
    /// The path, without the query.
    pub path: &'a NormalizedPath<'a>,
    pub headers: &'a HeaderMap,
    /// The claims of a verified JWT.
    pub token: Option<&'a JwtClaims>,
}

/// The claims of a verified JWT.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JwtClaims {
    claims: Map<String, Value>,
    /// Key paths of additional claims that are space-delimited lists.
    space_delimited: Vec<Box<[Box<str>]>>,
}

/// Claims that are always space-delimited lists.
const SPACE_DELIMITED_CLAIMS: [&str; 2] = ["scope", "permission"];

impl JwtClaims {
    /// Wraps claims that have already been verified.
    #[must_use]
    pub fn new(claims: Map<String, Value>) -> Self {
        Self {
            claims,
            ..Self::default()
        }
    }

    /// Treats these additional claims as space-delimited lists.
    #[must_use]
    pub fn with_space_delimited(mut self, space_delimited: &[Box<[Box<str>]>]) -> Self {
        self.space_delimited = space_delimited.to_vec();
        self
    }

    /// Returns the request principal, `<issuer>/<subject>`.
    #[must_use]
    pub fn principal(&self) -> Option<String> {
        Some(format!("{}/{}", self.string_claim("iss")?, self.string_claim("sub")?))
    }

    /// Whether the `aud` claim contains `audience`, and only strings.
    #[must_use]
    pub fn has_audience(&self, audience: &str) -> bool {
        let keys = ["aud".into()];
        let is_valid = claim_items(self.nested_claim(&keys)).iter().all(Value::is_string);
        is_valid && self.has_string(&keys, |one| trim_audience(one) == trim_audience(audience))
    }

    /// Looks up a nested claim by its key path.
    #[must_use]
    pub fn nested_claim(&self, keys: &[Box<str>]) -> Option<&Value> {
        let (first, rest) = keys.split_first()?;
        rest.iter()
            .try_fold(self.claims.get(&**first)?, |value, key| value.get(&**key))
    }

    pub(super) fn subject(&self) -> Option<&str> {
        self.string_claim("sub")
    }

    fn string_claim(&self, key: &str) -> Option<&str> {
        self.claims.get(key)?.as_str()
    }

    fn is_space_delimited(&self, keys: &[Box<str>]) -> bool {
        matches!(keys, [key] if SPACE_DELIMITED_CLAIMS.contains(&&**key))
            || self.space_delimited.iter().any(|path| **path == *keys)
    }

    /// Whether a nested claim is, or lists, a string that `matches` accepts.
    pub(in crate::rules) fn has_string(&self, keys: &[Box<str>], matches: impl Fn(&str) -> bool) -> bool {
        match self.nested_claim(keys) {
            Some(Value::String(text)) if self.is_space_delimited(keys) => {
                text.split(' ').filter(|word| !word.is_empty()).any(matches)
            }
            claim => claim_items(claim).iter().filter_map(Value::as_str).any(matches),
        }
    }

    /// Whether a nested claim is, or lists, a boolean or number whose text `matches` accepts.
    pub(in crate::rules) fn has_boolean_or_number(&self, keys: &[Box<str>], matches: impl Fn(&str) -> bool) -> bool {
        let mut items = claim_items(self.nested_claim(keys)).iter();
        items.any(|item| (item.is_boolean() || item.is_number()) && matches(&item.to_string()))
    }
}

/// Returns the items of a list, or any other claim as a single item.
fn claim_items(claim: Option<&Value>) -> &[Value] {
    match claim {
        Some(Value::Array(items)) => items,
        Some(value) => std::slice::from_ref(value),
        None => &[],
    }
}

/// As in Envoy, `https://api.test/` and `api.test` are the same audience.
fn trim_audience(audience: &str) -> &str {
    let rest = audience
        .strip_prefix("https://")
        .or_else(|| audience.strip_prefix("http://"))
        .unwrap_or(audience);
    rest.strip_suffix('/').unwrap_or(rest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn audience_is_a_string_or_a_list_of_strings() {
        for (audience, is_accepted) in [
            (json!("7"), true),
            (json!("https://7/"), true),
            (json!("7//"), false),
            (json!("ftp://7"), false),
            (json!(["pay", "7"]), true),
            (json!("pay 7"), false),
            (json!(7), false),
            (json!([8, "7"]), false),
        ] {
            let claims = JwtClaims::new(Map::from_iter([("aud".to_owned(), audience)]));
            assert_eq!(claims.has_audience("7"), is_accepted, "{claims:?}");
        }
    }
}
