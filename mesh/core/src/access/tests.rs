//! Table-driven tests of authorization policies.

mod claims;
mod corpus;
mod escapes;
mod foreign;
mod ingress;
mod istio;
mod model;
mod services;
mod validation;

use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};

use super::*;
use crate::{
    model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, Namespace, ObjectId, RegionId, Timestamp},
    rules::{
        FindingSeverity as Finding,
        access::{AccessRequest, HttpAttributes, MtlsMode, NormalizedPath},
        parse_object,
    },
    spiffe::{SpiffeId, TrustDomain},
    view::View,
};

/// Builds a view of region `eu`. Earlier objects are older.
pub(crate) fn build_view(objects: &[Value]) -> View {
    let region = RegionId::parse("eu").expect("valid");
    let upserts = objects.iter().enumerate().map(|(at, body)| {
        let text = |path: &str| {
            body.pointer(path)
                .and_then(Value::as_str)
                .unwrap_or_default()
                .to_owned()
        };
        let namespace = Namespace::parse(&text("/metadata/namespace")).expect("valid");
        let id = ObjectId::new(&text("/kind"), namespace, &text("/metadata/name"), region.clone());
        CatalogResource::Object(ConfigObject {
            id: id.expect("valid"),
            body: body.to_string().into(),
            created_at: Timestamp(i64::try_from(at).expect("few")),
            generation: 1,
        })
    });
    View::default().with_update(CatalogUpdate {
        region: region.clone(),
        held: Cursor::default(),
        full: true,
        upserts: upserts.collect(),
        removed: Vec::new(),
        committed_at: None,
    })
}

pub(super) fn build_policy(namespace: &str, name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
        "metadata": {"name": name, "namespace": namespace}, "spec": spec,
    })
}

pub(crate) fn build_workload() -> PolicyWorkload {
    PolicyWorkload {
        namespace: Namespace::parse("shop").expect("valid"),
        labels: [("app", "pay")].into_iter().collect(),
        mesh: vec![TrustDomain::parse("eu").expect("valid")],
    }
}

pub(crate) fn build_headers(all: &[(&str, &str)]) -> HeaderMap {
    let one = |(name, value): &(&str, &str)| {
        (
            name.parse::<HeaderName>().expect("a name"),
            HeaderValue::from_bytes(value.as_bytes()).expect("a value"),
        )
    };
    let mut headers = HeaderMap::new();
    for (name, value) in all.iter().map(one) {
        headers.append(name, value);
    }
    headers
}

/// Whether the policies allow this request on port 8080.
fn is_allowed_by(objects: &[Value], caller: &str, method: &str, path: &str, with: &[(&str, &str)]) -> bool {
    let Some(access) = AccessPolicies::compile(&build_view(objects), &build_workload()) else {
        return true;
    };
    let id = SpiffeId::parse(caller).expect(caller);
    let (headers, path) = (build_headers(with), NormalizedPath::new(path));
    let host = headers
        .get("host")
        .and_then(|host| host.to_str().ok())
        .unwrap_or("pay.shop");
    let request = HttpAttributes {
        method,
        host,
        path: &path,
        headers: &headers,
        token: None,
    };
    let call = AccessRequest {
        caller: Some(&id),
        from: "10.0.0.1".parse().ok(),
        to: "127.0.0.1:8080".parse().ok(),
        request: Some(request),
        ..AccessRequest::default()
    };
    access.evaluate(&call).denial_reason().is_none()
}

const WEB: &str = "spiffe://eu/ns/shop/sa/web";
const ADMIN: &str = "spiffe://eu/ns/ops/sa/admin";
const FOREIGN: &str = "spiffe://us/ns/shop/sa/web";

#[test]
fn policies_combine_as_in_istio() {
    let allow = |rules: Value| build_policy("shop", "allow", json!({"rules": rules}));
    let web_gets = allow(json!([{
        "from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}],
        "to": [{"operation": {"methods": ["GET"], "paths": ["/pay"]}}],
    }]));
    let deny = build_policy(
        "istio-system",
        "deny",
        json!({"action": "DENY", "rules": [{"to": [{"operation": {"paths": ["/admin*"]}}]}]}),
    );
    let nothing = build_policy("shop", "nothing", json!({}));
    let everything = allow(json!([{}]));
    let elsewhere = build_policy("other", "nothing", json!({}));
    let unselected = build_policy("shop", "cart", json!({"selector": {"matchLabels": {"app": "cart"}}}));
    for (objects, caller, method, path, expected) in [
        (vec![], WEB, "GET", "/pay", true),
        (vec![&web_gets], WEB, "GET", "/pay", true),
        (vec![&web_gets], WEB, "POST", "/pay", false),
        (vec![&web_gets], WEB, "GET", "/pay/x", false),
        (vec![&web_gets], ADMIN, "GET", "/pay", false),
        (vec![&web_gets], FOREIGN, "GET", "/pay", false),
        (vec![&nothing], WEB, "GET", "/pay", false),
        (vec![&nothing, &web_gets], WEB, "GET", "/pay", true),
        (vec![&everything], FOREIGN, "GET", "/x", true),
        (vec![&everything, &deny], WEB, "GET", "/admin/x", false),
        (vec![&deny], WEB, "GET", "/pay", true),
        (vec![&elsewhere, &unselected], WEB, "GET", "/pay", true),
    ] {
        let objects: Vec<_> = objects.into_iter().cloned().collect();
        assert_eq!(
            is_allowed_by(&objects, caller, method, path, &[]),
            expected,
            "{caller} {method} {path} by {objects:?}"
        );
    }
}

#[test]
fn each_attribute_has_its_own_match_semantics() {
    for (rule, caller, with, expected) in [
        (
            json!({"from": [{"source": {"namespaces": ["sh*"]}}]}),
            FOREIGN,
            vec![],
            true,
        ),
        (
            json!({"from": [{"source": {"trustDomains": ["cluster.local"]}}]}),
            FOREIGN,
            vec![],
            false,
        ),
        (
            json!({"from": [{"source": {"trustDomains": ["us"]}}]}),
            FOREIGN,
            vec![],
            true,
        ),
        (
            json!({"from": [{"source": {"serviceAccounts": ["web"]}}]}),
            WEB,
            vec![],
            true,
        ),
        (
            json!({"from": [{"source": {"serviceAccounts": ["ops/web"]}}]}),
            WEB,
            vec![],
            false,
        ),
        (
            json!({"from": [{"source": {"principals": ["*"]}}]}),
            FOREIGN,
            vec![],
            true,
        ),
        (
            json!({"from": [{"source": {"principals": ["cluster.local/*"]}}]}),
            FOREIGN,
            vec![],
            false,
        ),
        (
            json!({"from": [{"source": {"principals": ["eu/ns/shop/sa/web"]}}]}),
            WEB,
            vec![],
            true,
        ),
        (
            json!({"from": [{"source": {"notNamespaces": ["ops"]}}]}),
            ADMIN,
            vec![],
            false,
        ),
        (
            json!({"from": [{"source": {"ipBlocks": ["10.0.0.0/8"]}}]}),
            WEB,
            vec![],
            true,
        ),
        (
            json!({"from": [{"source": {"remoteIpBlocks": ["10.0.0.0/8"]}}]}),
            WEB,
            vec![("x-forwarded-for", "10.0.0.1, 1.1.1.1")],
            false,
        ),
        (json!({"to": [{"operation": {"ports": ["8080"]}}]}), WEB, vec![], true),
        (json!({"to": [{"operation": {"ports": ["80"]}}]}), WEB, vec![], false),
        (
            json!({"to": [{"operation": {"hosts": ["pay.shop"]}}]}),
            WEB,
            vec![("host", "PAY.shop:80")],
            true,
        ),
        (
            json!({"to": [{"operation": {"notHosts": ["pay.shop"]}}]}),
            WEB,
            vec![("host", "PAY.shop.:80")],
            false,
        ),
        (
            json!({"when": [{"key": "request.headers[x-role]", "values": ["admin"]}]}),
            WEB,
            vec![("x-role", "admin")],
            true,
        ),
        (
            json!({"when": [{"key": "request.headers[x-role]", "values": ["admin"]}]}),
            WEB,
            vec![("x-role", "guest"), ("x-role", "admin")],
            false,
        ),
        (
            json!({"when": [{"key": "request.headers[x-role]", "notValues": ["guest"]}]}),
            WEB,
            vec![("x-role", "a"), ("x-role", "guest")],
            false,
        ),
        (
            json!({"when": [{"key": "request.headers[x-role]", "notValues": ["guest"]}]}),
            WEB,
            vec![],
            true,
        ),
        (
            json!({"when": [{"key": "request.auth.claims[a][b]", "values": ["c"]}]}),
            WEB,
            vec![],
            false,
        ),
    ] {
        let object = build_policy("shop", "allow", json!({"rules": [rule]}));
        assert_eq!(
            is_allowed_by(std::slice::from_ref(&object), caller, "GET", "/pay", &with),
            expected,
            "{caller} {with:?} by {object}"
        );
    }
}

/// Covers known path-based bypasses of other proxies.
#[test]
fn alternative_path_encodings_do_not_bypass_policy() {
    let deny = build_policy(
        "shop",
        "deny",
        json!({"action": "DENY", "rules": [{"to": [{"operation": {"paths": ["/admin*"]}}]}]}),
    );
    let allow = build_policy(
        "shop",
        "allow",
        json!({"rules": [{"to": [{"operation": {"paths": ["/pay/*"]}}]}]}),
    );
    let spare = build_policy(
        "shop",
        "spare",
        json!({"rules": [{"to": [{"operation": {"notPaths": ["/admin*"]}}]}]}),
    );
    for path in [
        "/admin",
        "//admin",
        "/./admin",
        "/x/../admin",
        "/%61dmin",
        "/x/%2e%2e/admin",
        "/x%2F..%2Fadmin",
        "/pay/..;/admin",
        "/;/admin",
        "\\admin",
        "/%5cadmin",
        "/pay/%2F..%2F..%2Fadmin",
    ] {
        for object in [&deny, &allow, &spare] {
            assert!(
                !is_allowed_by(std::slice::from_ref(object), WEB, "GET", path, &[]),
                "{path} by {object}"
            );
        }
    }
    for path in ["/pay/a%2Fb", "/pay/a//b", "/pay/x;v=1"] {
        for object in [&deny, &allow, &spare] {
            assert!(
                is_allowed_by(std::slice::from_ref(object), WEB, "GET", path, &[]),
                "{path} by {object}"
            );
        }
    }
}

#[test]
fn allow_must_match_every_path_interpretation() {
    for (allowed, path, expected) in [
        ("*.css", "/a.css", true),
        ("*.css", "/admin;.css", false),
        ("*.css", "/a%20b.css", true),
        ("*/health", "/admin/health;x/health", true),
        ("*/health", "/admin;/health", true),
        ("*/health", "/admin%3B/health", true),
        ("/users/{*}/avatar", "/users/a;v=1/avatar", true),
        ("/users/{*}/avatar", "/users/;x/avatar", false),
        ("/users/{*}/my%20avatar", "/users/a/my%20avatar", true),
        ("/a%20b/*", "/a%20b/c", true),
        ("/a%2Fb;v=1", "/a%2Fb;v=1", true),
    ] {
        let allow = build_policy(
            "shop",
            "allow",
            json!({"rules": [{"to": [{"operation": {"paths": [allowed]}}]}]}),
        );
        assert_eq!(
            is_allowed_by(&[allow], WEB, "GET", path, &[]),
            expected,
            "{path} by {allowed}"
        );
    }
}

/// Header names that differ only in `_` and `-` collide: WSGI servers read `x_role` as `x-role`.
#[test]
fn colliding_header_names_match_deny_but_not_allow() {
    let by = |action: &str, test: &str, value: &str| {
        let condition = json!({"key": "request.headers[x-role]", test: [value]});
        build_policy("shop", "p", json!({"action": action, "rules": [{"when": [condition]}]}))
    };
    for (object, name, expected) in [
        (by("DENY", "values", "*"), "x_role", false),
        (by("DENY", "values", "admin"), "X_Role", false),
        (by("DENY", "values", "*"), "x-roles", true),
        (by("DENY", "notValues", "admin"), "x_role", false),
        (by("DENY", "notValues", "admin"), "x-role", true),
        (by("ALLOW", "notValues", "admin"), "x_role", false),
        (by("ALLOW", "values", "admin"), "x_role", false),
        (by("ALLOW", "values", "admin"), "x-role", true),
    ] {
        let objects = std::slice::from_ref(&object);
        assert_eq!(
            is_allowed_by(objects, WEB, "GET", "/pay", &[(name, "admin")]),
            expected,
            "{name} by {object}"
        );
    }
}

#[test]
fn http_conditions_fail_closed_on_tcp() {
    let rules = json!([{"to": [{"operation": {"methods": ["POST"]}}]}]);
    let id = SpiffeId::parse(WEB).expect("valid");
    let judge = |spec: Value| {
        let access = AccessPolicies::compile(&build_view(&[build_policy("shop", "p", spec)]), &build_workload())
            .expect("one policy");
        access
            .evaluate(&AccessRequest {
                caller: Some(&id),
                ..AccessRequest::default()
            })
            .denial_reason()
            .is_none()
    };
    assert!(
        !judge(json!({"rules": rules})),
        "an ALLOW of requests allows no connection"
    );
    assert!(
        !judge(json!({"action": "DENY", "rules": rules})),
        "a DENY ignores its HTTP conditions"
    );
    assert!(judge(
        json!({"rules": [{"from": [{"source": {"namespaces": ["shop"]}}]}]})
    ));
}

#[test]
fn most_specific_peer_authentication_wins() {
    let object = |namespace: &str, name: &str, spec: Value| {
        let mut object = build_policy(namespace, name, spec);
        object["kind"] = "PeerAuthentication".into();
        object
    };
    let own = json!({"selector": {"matchLabels": {"app": "pay"}}, "mtls": {"mode": "UNSET"}, "portLevelMtls": {"8080": {"mode": "DISABLE"}}});
    let objects = [
        object("istio-system", "mesh", json!({"mtls": {"mode": "STRICT"}})),
        object("shop", "default", json!({"mtls": {"mode": "PERMISSIVE"}})),
        object("shop", "own", own.clone()),
        object(
            "shop",
            "late",
            json!({"selector": {"matchLabels": {"app": "pay"}}, "mtls": {"mode": "STRICT"}}),
        ),
    ];
    let mode = |count: usize, port| {
        let modes = EffectiveMtlsModes::compile(&build_view(&objects[..count]), &build_workload());
        modes.for_port(port).map(|(mode, _)| *mode)
    };
    assert_eq!(
        (mode(0, 80), mode(1, 80), mode(2, 80)),
        (None, Some(MtlsMode::Strict), Some(MtlsMode::Permissive))
    );
    assert_eq!(
        (mode(4, 8080), mode(4, 80)),
        (Some(MtlsMode::Disable), Some(MtlsMode::Permissive))
    );
    for bad in [
        json!({"portLevelMtls": {"80": {"mode": "STRICT"}}}),
        json!({"selector": {"matchLabels": {"app": "pay"}}, "portLevelMtls": {}}),
        json!({"selector": {"matchLabels": {"app": "pay"}}, "portLevelMtls": {"0": {"mode": "STRICT"}}}),
        json!({"mtls": {"mode": "MAYBE"}}),
    ] {
        assert!(parse_object(&object("shop", "bad", bad.clone())).0.is_none(), "{bad}");
    }
}

#[test]
fn dry_run_and_audit_policies_are_not_enforced() {
    let mut dry_run = build_policy(
        "shop",
        "tried",
        json!({"rules": [{"from": [{"source": {"namespaces": ["ops"]}}]}]}),
    );
    dry_run["metadata"]["annotations"] = json!({"istio.io/dry-run": "true"});
    let audit = build_policy("shop", "audit", json!({"action": "AUDIT", "rules": [{}]}));
    let access = AccessPolicies::compile(&build_view(&[dry_run, audit]), &build_workload()).expect("policies");
    let id = SpiffeId::parse(WEB).expect("valid");
    let call = AccessRequest {
        caller: Some(&id),
        ..AccessRequest::default()
    };
    assert_eq!(access.evaluate(&call), AccessDecision::Free);
    let notes = access.audit_notes(&call);
    assert!(
        matches!(
            &notes[..],
            [
                AuditNote::Audited(_),
                AuditNote::WouldRefuse(DecisionReason::Nobody(..))
            ]
        ),
        "{notes:?}"
    );
}
