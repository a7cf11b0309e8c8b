//! RequestAuthentication validation cases modeled on Istio's tests. Results match Istio's, except for waypoints, which
//! are unsupported.

use serde_json::{Value, json};

use crate::rules::testing::{assert_finding, build_test_object, collect_findings};

fn build_request_authentication(rule: Value) -> Value {
    build_test_object(
        "security.istio.io/v1",
        "RequestAuthentication",
        &json!({ "jwtRules": [rule] }),
    )
}

#[test]
fn full_request_authentication_is_accepted() {
    let mut full = build_request_authentication(json!({
        "issuer": "example.com", "jwksUri": "https://example.com/keys", "forwardOriginalToken": true, "fromCookies": ["foo"],
        "fromHeaders": [{"name": "foo", "prefix": "baz"}], "outputClaimToHeaders": [{"claim": "abc", "header": "def"}],
        "timeout": "5s", "outputPayloadToHeader": "header", "spaceDelimitedClaims": ["scopes", "a.b"], "presence": "REQUIRED",
    }));
    assert_eq!(collect_findings(&full), [""; 0]);
    full["spec"]["targetRefs"] = json!([{"group": "", "kind": "Service", "name": "foo"}]);
    assert_eq!(collect_findings(&full), [""; 0]);
    full["spec"]["targetRefs"][0]["kind"] = json!("ServiceEntry");
    assert_finding(&full, "refused", "spec.targetRefs", "selector.matchLabels");
}

#[test]
fn invalid_jwt_rules_name_the_field() {
    for (rule, path, fix) in [
        (json!({"audiences": ["a"]}), "", "neither issuer nor jwksUri"),
        (json!({"issuer": "example"}), ".issuer", "set jwksUri or jwks"),
        (json!({"jwksUri": "hTPp\\blah"}), ".jwksUri", "not an HTTP(S) URL"),
        (json!({"jwks": "{}"}), ".jwks", "JWK set"),
        (
            json!({"jwks": "{\"keys\": [1]}", "jwksUri": "https://a"}),
            ".jwksUri",
            "choose one",
        ),
        (
            json!({"jwksUri": "https://a", "audiences": [""]}),
            ".audiences[0]",
            "empty",
        ),
        (
            json!({"jwksUri": "https://a", "fromHeaders": [{"prefix": "baz"}]}),
            ".fromHeaders[0].name",
            "valid header name",
        ),
        (
            json!({"jwksUri": "https://a", "fromParams": [""]}),
            ".fromParams[0]",
            "empty",
        ),
        (
            json!({"jwksUri": "https://a", "fromCookies": [""]}),
            ".fromCookies[0]",
            "empty",
        ),
        (
            json!({"jwksUri": "https://a", "outputClaimToHeaders": [null]}),
            ".outputClaimToHeaders[0]",
            "null",
        ),
        (
            json!({"jwksUri": "https://a", "outputClaimToHeaders": [{"claim": "", "header": "h"}]}),
            ".outputClaimToHeaders[0].claim",
            "missing",
        ),
        (
            json!({"jwksUri": "https://a", "outputClaimToHeaders": [{"claim": "x", "header": ":authority"}]}),
            ".outputClaimToHeaders[0].header",
            "valid header name",
        ),
        (
            json!({"jwksUri": "https://a", "outputPayloadToHeader": "x-forwarded-client-cert"}),
            ".outputPayloadToHeader",
            "may not write",
        ),
        (
            json!({"jwksUri": "https://a", "timeout": "apple"}),
            ".timeout",
            "duration",
        ),
        (
            json!({"jwksUri": "https://a", "spaceDelimitedClaims": [""]}),
            ".spaceDelimitedClaims[0]",
            "empty",
        ),
        (
            json!({"jwksUri": "https://a", "presence": "MANDATORY"}),
            ".presence",
            "not one of",
        ),
    ] {
        assert_finding(
            &build_request_authentication(rule),
            "refused",
            &format!("spec.jwtRules[0]{path}"),
            fix,
        );
    }
}
