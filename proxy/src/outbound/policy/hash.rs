//! Consistent hashing: computes the hash key of a request, and creates the affinity cookie if the policy asks for one.

use std::net::IpAddr;

use http::HeaderValue;
use mesh::{route::rendezvous, rules::ConsistentHashKey};

use crate::http::{call::ProxyRequest, headers};

/// A request's consistent hashing key.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AffinityKey {
    pub(crate) hash: Option<u64>,
    /// A new affinity cookie to set on the response.
    pub(crate) cookie: Option<Box<HeaderValue>>,
}

/// Computes a request's consistent hashing key. When hashing by source IP, uses `caller` for a client on another host,
/// and the precomputed hash `own` for this proxy's own workload.
pub(crate) fn compute_affinity_key(
    by: &ConsistentHashKey,
    call: &ProxyRequest,
    caller: Option<IpAddr>,
    own: u64,
) -> AffinityKey {
    let hash = |text: &str| rendezvous::stable_hash(text.as_bytes());
    let (headers, mut cookie) = (&call.head.headers, None);
    let hash = match by {
        ConsistentHashKey::Header(name) => headers.get(name).map(|value| rendezvous::stable_hash(value.as_bytes())),
        ConsistentHashKey::Query(name) => find_query_parameter(call.head.uri.query(), name).map(hash),
        ConsistentHashKey::Source => Some(caller.map_or(own, |caller| hash(&caller.to_string()))),
        ConsistentHashKey::Cookie { name, path, ttl } => headers::find_cookie(headers, name).map(hash).or_else(|| {
            let (ttl, value) = ((*ttl)?, format!("{:016x}", fastrand::u64(..)));
            let mut text = format!("{name}={value}");
            text.extend((!path.is_empty()).then(|| format!("; Path={path}")));
            text.extend((!ttl.is_zero()).then(|| format!("; Max-Age={}", ttl.as_secs().max(1))));
            cookie = HeaderValue::from_bytes((text + "; HttpOnly").as_bytes())
                .ok()
                .map(Box::new);
            Some(hash(&value))
        }),
    };
    AffinityKey { hash, cookie }
}

fn find_query_parameter<'a>(query: Option<&'a str>, name: &str) -> Option<&'a str> {
    let mut pairs = query?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::{HeaderName, Request};

    use super::*;

    fn build_test_request(uri: &str, cookie: &str) -> ProxyRequest {
        let request = Request::get(uri).header("x-user", "ada").header("cookie", cookie);
        ProxyRequest::new(request.body(()).unwrap().into_parts().0, None)
    }

    #[test]
    fn hash_key_comes_from_configured_source() {
        let call = build_test_request("/a?user=ada&x=1", "a=b; user=ada");
        let ada = Some(rendezvous::stable_hash(b"ada"));
        let header = ConsistentHashKey::Header(HeaderName::from_static("x-user"));
        let cookie = |name: &str, ttl| ConsistentHashKey::Cookie {
            name: name.into(),
            path: "/shop".into(),
            ttl,
        };
        for (by, expected) in [
            (header, ada),
            (ConsistentHashKey::Header(HeaderName::from_static("x-none")), None),
            (ConsistentHashKey::Query("user".into()), ada),
            (ConsistentHashKey::Query("none".into()), None),
            (cookie("user", None), ada),
            (cookie("none", None), None),
            (ConsistentHashKey::Source, Some(7)),
        ] {
            let read = compute_affinity_key(&by, &call, None, 7);
            assert_eq!((read.hash, read.cookie), (expected, None), "{by:?}");
        }
        let far = compute_affinity_key(&ConsistentHashKey::Source, &call, Some([10, 0, 0, 1].into()), 7);
        assert_eq!(far.hash, Some(rendezvous::stable_hash(b"10.0.0.1")));
    }

    #[test]
    fn generated_cookie_hashes_to_same_key() {
        let by = ConsistentHashKey::Cookie {
            name: "user".into(),
            path: "/café".into(),
            ttl: Some(Duration::from_secs(60)),
        };
        let first = compute_affinity_key(&by, &build_test_request("/", "a=b"), None, 0);
        let made = first.cookie.unwrap();
        let made = str::from_utf8(made.as_bytes()).unwrap();
        assert!(made.ends_with("; Path=/café; Max-Age=60; HttpOnly"), "{made}");
        let second = compute_affinity_key(&by, &build_test_request("/", made.split(';').next().unwrap()), None, 0);
        assert_eq!((second.hash, second.cookie), (first.hash, None));
    }
}
