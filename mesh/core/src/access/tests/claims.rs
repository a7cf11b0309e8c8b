//! Tests of conditions on JWT claims.

use http::HeaderMap;
use serde_json::{Map, Value, json};

use super::{build_policy, build_view, build_workload};
use crate::{
    access::AccessPolicies,
    rules::access::{AccessRequest, HttpAttributes, JwtClaims, NormalizedPath},
};

/// Whether a token with `claim` passes a policy whose `list`, `values` or `notValues`, holds `value`.
fn is_allowed(action: &str, list: &str, value: &str, claim: &Value) -> bool {
    let rule = json!({"when": [{"key": "request.auth.claims[c]", list: [value]}]});
    let policy = build_policy("shop", "claims", json!({"action": action, "rules": [rule]}));
    let access = AccessPolicies::compile(&build_view(&[policy]), &build_workload()).expect("a policy applies");
    let token = JwtClaims::new(Map::from_iter([("c".to_owned(), claim.clone())]));
    let (headers, path) = (HeaderMap::new(), NormalizedPath::new("/"));
    let request = HttpAttributes {
        method: "GET",
        host: "pay.shop",
        path: &path,
        headers: &headers,
        token: Some(&token),
    };
    let call = AccessRequest {
        request: Some(request),
        ..AccessRequest::default()
    };
    access.evaluate(&call).denial_reason().is_none()
}

#[test]
fn booleans_and_numbers_match_their_text() {
    for (value, claim, matches) in [
        ("true", json!("true"), true),
        ("true", json!(true), true),
        ("true", json!(false), false),
        ("3", json!(3), true),
        ("3", json!(["2", 3]), true),
        ("3", json!({"n": 3}), false),
    ] {
        assert_eq!(is_allowed("ALLOW", "values", value, &claim), matches, "{claim}");
        assert_eq!(is_allowed("DENY", "notValues", value, &claim), matches, "{claim}");
        assert_eq!(is_allowed("DENY", "values", value, &claim), !matches, "{claim}");
        assert_eq!(is_allowed("ALLOW", "notValues", value, &claim), !matches, "{claim}");
    }
}
