mod versions;

use http::HeaderMap;
use serde_json::{Value, json};

use super::*;
use crate::{
    access::{AccessPolicies, EffectiveMtlsModes, PolicyWorkload},
    model::{CatalogResource, CatalogUpdate, Cursor, ObjectId, Revision, Timestamp},
    rules::{
        ParsedObject,
        access::{AccessRequest, DescriptorLimit, HttpAttributes, JwksSource, MtlsMode, NormalizedPath},
    },
    spiffe::SpiffeId,
    view::View,
};

const SECURITY: &str = "security.istio.io/v1";
const NETWORKING: &str = "networking.istio.io/v1";
const ISTHMUS_API: &str = "isthmus.dev/v1";

fn build_body(api: &str, kind: &str, spec: Value) -> Value {
    json!({"apiVersion": api, "kind": kind, "metadata": {"name": "a", "namespace": "shop"}, "spec": spec})
}

fn build_policy(spec: Value) -> Value {
    build_body(SECURITY, "AuthorizationPolicy", spec)
}

fn add_metadata(mut body: Value, key: &str, value: &str) -> Value {
    body["metadata"][key] = value.into();
    body
}

fn build_object(body: &Value) -> ConfigObject {
    let text = |pointer| body.pointer(pointer).and_then(Value::as_str).unwrap();
    let namespace = text("/metadata/namespace").parse().unwrap();
    ConfigObject {
        id: ObjectId::new(text("/kind"), namespace, text("/metadata/name"), "eu".parse().unwrap()).unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(1),
        generation: 1,
    }
}

fn build_update(revision: u64, full: bool, upserts: Vec<CatalogResource>) -> CatalogUpdate {
    CatalogUpdate {
        region: "eu".parse().unwrap(),
        held: Cursor {
            revision: Revision(revision),
            ..Cursor::default()
        },
        full,
        upserts,
        removed: Vec::new(),
        committed_at: None,
    }
}

fn build_resources(bodies: &[Value]) -> Vec<CatalogResource> {
    bodies
        .iter()
        .map(|body| CatalogResource::Object(build_object(body)))
        .collect()
}

fn build_view(bodies: &[Value]) -> View {
    View::default().with_update(build_update(1, true, build_resources(bodies)))
}

fn build_workload(app: &str) -> PolicyWorkload {
    PolicyWorkload {
        namespace: "shop".parse().unwrap(),
        labels: [("app", app)].into_iter().collect(),
        mesh: vec!["eu".parse().unwrap()],
    }
}

fn with_access_request<T>(account: &str, path: &str, judge: impl FnOnce(&AccessRequest<'_>) -> T) -> T {
    let caller = SpiffeId::parse(&format!("spiffe://eu/ns/shop/sa/{account}")).unwrap();
    judge(&AccessRequest {
        caller: Some(&caller),
        from: "10.0.0.1".parse().ok(),
        request: Some(HttpAttributes {
            method: "GET",
            host: "pay",
            path: &NormalizedPath::new(path),
            headers: &HeaderMap::new(),
            token: None,
        }),
        ..AccessRequest::default()
    })
}

/// Returns one letter per test request: `y` allowed, `n` denied, `?` left to an external provider. The requests are web
/// to /pay, web to /admin and cart to /pay on `app=pay`, then web to /pay on `app=other`.
fn summarize_decisions(view: &View) -> String {
    let calls = [
        ("pay", "web", "/pay"),
        ("pay", "web", "/admin"),
        ("pay", "cart", "/pay"),
        ("other", "web", "/pay"),
    ];
    let verdict = |(app, account, path)| {
        let access = AccessPolicies::compile(view, &build_workload(app)).unwrap_or_default();
        with_access_request(account, path, |call| match access.evaluate(call).denial_reason() {
            Some(_) => 'n',
            None if access.providers(call).is_empty() => 'y',
            None => '?',
        })
    };
    calls.into_iter().map(verdict).collect()
}

#[test]
fn an_unreadable_condition_matches_in_a_deny_and_not_in_an_allow() {
    let pay = json!({"matchLabels": {"app": "pay"}});
    let web = json!({"source": {"serviceAccounts": ["web"]}});
    let admin = json!([{"operation": {"paths": ["/admin"]}}]);
    let of = |action: &str, rules: Value| json!({"selector": pay, "action": action, "rules": rules});
    let source = |action: &str, source: Value| of(action, json!([{"from": [{"source": source}]}]));
    let cases = [
        (of("DENY", json!([{"to": admin, "future": 1}])), "ynyy"),
        (
            of(
                "DENY",
                json!([{"to": admin, "when": [{"key": "future", "values": ["a"]}]}]),
            ),
            "ynyy",
        ),
        (
            of("DENY", json!([{"to": admin, "from": [{"source": {"future": ["a"]}}]}])),
            "ynyy",
        ),
        (
            of(
                "DENY",
                json!([{"to": [{"operation": {"paths": ["/admin"], "future": ["a"]}}]}]),
            ),
            "ynyy",
        ),
        (of("DENY", json!([{"from": [web], "to": "all"}])), "nnyy"),
        (of("DENY", json!([7])), "nnny"),
        (of("DENY", json!("all")), "nnny"),
        (source("DENY", json!({"ipBlocks": ["11.0.0.0/8", "bad"]})), "nnny"),
        (source("DENY", json!({"notServiceAccounts": ["web", "c*"]})), "yyny"),
        (of("ALLOW", json!([{"from": [web], "future": 1}])), "nnny"),
        (of("ALLOW", json!([{"future": 1}, {"from": [web]}])), "yyny"),
        (
            of("ALLOW", json!([{"from": [{"source": {"future": ["a"]}}, web]}])),
            "yyny",
        ),
        (
            of("ALLOW", json!([{"when": [{"key": "future", "notValues": ["a"]}]}])),
            "nnny",
        ),
        (of("ALLOW", json!([{"from": []}])), "nnny"),
        (source("ALLOW", json!({"serviceAccounts": ["web", "c*"]})), "yyny"),
        (source("ALLOW", json!({"notServiceAccounts": ["web", "c*"]})), "nnny"),
        (source("ALLOW", json!({"namespaces": []})), "nnny"),
        (of("AUDIT", json!([{"future": 1}])), "yyyy"),
        (of("REJECT", json!([{"to": admin}])), "nnny"),
        (of("CUSTOM", json!([{"to": admin}])), "ynyy"),
        (
            json!({"selector": pay, "action": "CUSTOM", "provider": {"name": "opa"}, "rules": [{"to": admin, "from": [web]}]}),
            "y?yy",
        ),
        (
            json!({"selector": pay, "action": "DENY", "rules": [{"to": admin}], "future": 1}),
            "ynyy",
        ),
        (json!({"selector": pay, "rules": [{}], "future": 1}), "nnny"),
        (
            json!({"selector": pay, "acton": "DENY", "rules": [{"to": admin}]}),
            "nnny",
        ),
        (
            json!({"selector": {"matchLabels": {"app": "pay", "v": 1}}, "rules": [{}]}),
            "nnny",
        ),
        (json!({"selector": "pay", "rules": [{}]}), "nnnn"),
        (
            json!({"selector": "pay", "action": "DENY", "rules": [{"to": admin}]}),
            "ynyy",
        ),
        (
            json!({"targetRefs": [{"kind": "Service", "name": "pay.shop"}], "rules": [{}]}),
            "nnnn",
        ),
        (
            json!({"targetRefs": [{"kind": "Gateway", "name": "public", "sectionName": "web"}], "rules": [{}]}),
            "yyyy",
        ),
        (json!(7), "nnnn"),
    ];
    for (spec, expected) in cases {
        let written = build_policy(spec);
        let stored = build_view(std::slice::from_ref(&written));
        assert_eq!(summarize_decisions(&stored), expected, "{written}");
        let unreadable = stored.objects().next().unwrap().unreadable().unwrap();
        // The substitute that the Kubernetes controller stores has the same effect and the same reported status.
        let form = fail_closed_object(&written, &crate::rules::parse_object(&written).1);
        assert_eq!(
            form.is_none(),
            unreadable.fallback == UnreadableFallback::Ignored,
            "{written}"
        );
        if let Some(form) = form {
            assert!(crate::rules::parse_object(&form).0.is_some(), "{form}");
            let substituted = build_view(&[form]);
            assert_eq!(summarize_decisions(&substituted), expected, "{written}");
            assert_eq!(substituted.objects().next().unwrap().unreadable(), Some(unreadable));
        }
    }
}

#[test]
fn unreadable_allow_does_not_affect_other_policies() {
    let web = build_policy(json!({"rules": [{"from": [{"source": {"serviceAccounts": ["web"]}}]}]}));
    let bad = add_metadata(build_policy(json!({"rules": [{}], "future": 1})), "name", "b");
    assert_eq!(summarize_decisions(&build_view(&[web, bad])), "yyny");
    let mut dry = build_policy(json!({"action": "REJECT"}));
    for value in ["true", "True", "1"] {
        dry["metadata"]["annotations"][DRY_RUN] = value.into();
        assert_eq!(summarize_decisions(&build_view(&[dry.clone()])), "yyyy", "{value}");
    }
}

#[test]
fn unparsable_security_object_denies_all_it_may_select() {
    let selected = json!({"selector": {"matchLabels": {"app": "pay"}}});
    assert_eq!(
        summarize_decisions(&build_view(&[build_body(SECURITY, "FuturePolicy", selected.clone())])),
        "nnny"
    );
    assert_eq!(
        summarize_decisions(&build_view(&[build_body(NETWORKING, "FutureRoute", selected)])),
        "yyyy"
    );
    for (namespace, expected) in [("shop", "nnnn"), ("other", "yyyy"), ("istio-system", "nnnn")] {
        let mut broken = build_object(&add_metadata(build_policy(json!({})), "namespace", namespace));
        broken.body = "{".into();
        let view = View::default().with_update(build_update(1, true, vec![CatalogResource::Object(broken)]));
        assert_eq!(summarize_decisions(&view), expected, "{namespace}");
    }
}

#[test]
fn oversized_policy_fails_closed() {
    let blocks = vec!["10.0.0.0/8"; BODY_BYTES_MAX / 10];
    for action in ["ALLOW", "DENY"] {
        let rules = json!([{"from": [{"source": {"ipBlocks": blocks}}]}]);
        let large =
            build_policy(json!({"selector": {"matchLabels": {"app": "pay"}}, "action": action, "rules": rules}));
        let form = fail_closed_object(&large, &[build_object_error("is too large")]).unwrap();
        assert_eq!(
            (
                form["spec"]["action"].as_str(),
                summarize_decisions(&build_view(std::slice::from_ref(&form))).as_str()
            ),
            (Some(action), "nnny")
        );
    }
}

#[test]
fn an_unreadable_peer_authentication_is_strict() {
    let of = |spec| build_body(SECURITY, "PeerAuthentication", spec);
    let pay = json!({"matchLabels": {"app": "pay"}});
    let (strict, lax) = (json!({"mode": "STRICT"}), json!({"mode": "PERMISSIVE"}));
    let older = add_metadata(of(json!({ "mtls": lax })), "name", "0");
    // Each case lists the expected result for ports 80 and 8080 of `app=pay`, and port 80 of `app=other`.
    for (spec, expected) in [
        (
            json!({"selector": pay, "mtls": {"mode": "STRIKT"}}),
            [true, true, false],
        ),
        (
            json!({"selector": pay, "mtls": lax, "future": true}),
            [true, true, false],
        ),
        (
            json!({"selector": pay, "portLevelMtls": {"8080": {"mode": 1}}}),
            [false, true, false],
        ),
        (
            json!({"selector": pay, "mtls": {"mode": 1}, "portLevelMtls": {"8080": lax}}),
            [true, false, false],
        ),
        (
            json!({"selector": pay, "mtls": lax, "portLevelMtls": {"http": strict}}),
            [true, true, false],
        ),
        (json!({"selector": "pay", "mtls": strict}), [true, true, true]),
        (json!({"selector": "pay", "mtls": lax}), [false, false, false]),
    ] {
        let view = build_view(&[older.clone(), of(spec.clone())]);
        let is_strict = |(app, port)| {
            let modes = EffectiveMtlsModes::compile(&view, &build_workload(app));
            modes.for_port(port).is_some_and(|(mode, _)| *mode == MtlsMode::Strict)
        };
        assert_eq!(
            [("pay", 80), ("pay", 8080), ("other", 80)].map(is_strict),
            expected,
            "{spec}"
        );
    }
}

#[test]
fn an_unreadable_token_rule_accepts_no_token() {
    let good = json!({"issuer": "a", "jwksUri": "https://a.example"});
    let bad = json!({"issuer": "b", "jwksUri": "https://b.example", "fromCookies": ["id"], "future": 1});
    let view = build_view(&[build_body(
        SECURITY,
        "RequestAuthentication",
        json!({"jwtRules": [good, bad]}),
    )]);
    let access = AccessPolicies::compile(&view, &build_workload("pay")).unwrap();
    let [first, second] = access.issuers() else {
        panic!("{access:?}")
    };
    assert_eq!(first.keys, JwksSource::At("https://a.example".into()));
    assert!(matches!(&second.keys, JwksSource::Given(set) if set.contains("unreadable")));
    assert_eq!(
        second.places,
        [crate::rules::access::TokenLocation::Cookie("id".into())]
    );
}

#[test]
fn unreadable_provider_does_not_fall_back_to_root_namespace() {
    let ask = build_policy(json!({"action": "CUSTOM", "provider": {"name": "a"}, "rules": [{}]}));
    let provider = |spec| build_body(ISTHMUS_API, "ExternalAuthorization", spec);
    let root = add_metadata(
        provider(json!({"address": "root:1", "failOpen": true})),
        "namespace",
        "istio-system",
    );
    for (spec, expected) in [
        (json!({"address": "opa:1", "failOpen": true, "future": 1}), None),
        (
            json!({"address": "opa:1", "failOpen": "yes"}),
            Some(("opa:1".into(), false)),
        ),
    ] {
        let access = AccessPolicies::compile(
            &build_view(&[ask.clone(), root.clone(), provider(spec)]),
            &build_workload("pay"),
        )
        .unwrap();
        let found = with_access_request("web", "/", |call| access.providers(call)[0].0.cloned());
        assert_eq!(found.map(|provider| (provider.address, provider.fails_open)), expected);
    }
}

#[test]
fn unparsable_request_limit_fails_closed() {
    let bursts = |object: Value, path: &str| {
        let access = AccessPolicies::compile(&build_view(&[object]), &build_workload("pay")).unwrap_or_default();
        let mut bursts = Vec::new();
        let note = |_: (&_, &_), _: &str, limit: DescriptorLimit| bursts.push(limit.quota().burst.to_string());
        with_access_request("web", path, |call| access.for_each_limit(call, note));
        bursts.join(",")
    };
    let five = json!({"unit": "second", "requests_per_unit": 5});
    let limit = |descriptor: Value| build_body(ISTHMUS_API, "RequestLimit", json!({ "descriptors": [descriptor] }));
    assert_eq!(
        bursts(limit(json!({"key": "caller", "rate_limit": five, "future": 1})), "/"),
        "5"
    );
    assert_eq!(
        bursts(limit(json!({"key": "no key", "value": "a", "rate_limit": five})), "/"),
        "5"
    );
    for (burst, expected) in [(json!(2), "2"), (json!("two"), "5")] {
        let rate = json!({"unit": "second", "requests_per_unit": 5, "burst": burst});
        let object = limit(json!({"key": "caller", "rate_limit": rate, "future": 1}));
        assert_eq!(bursts(object, "/"), expected);
    }
    for (dry_run, expected) in [(json!(true), true), (json!("maybe"), false)] {
        let mut object = limit(json!({"key": "caller", "rate_limit": "five"}));
        object["spec"]["dryRun"] = dry_run;
        let access = AccessPolicies::compile(&build_view(&[object]), &build_workload("pay")).expect("a limit");
        let mut modes = Vec::new();
        with_access_request("web", "/", |call| {
            access.for_each_limit(call, |(_, limits), _, _| modes.push(limits.is_dry));
        });
        assert_eq!(modes, [expected]);
    }
    let no_rate = limit(json!({"key": "path", "value": "/admin", "rate_limit": "five"}));
    assert_eq!([bursts(no_rate.clone(), "/admin"), bursts(no_rate, "/pay")], ["0", ""]);

    let filter = |bucket: Value| {
        let all = json!({"default_value": {"numerator": 100}});
        let config =
            json!({"@type": "a.LocalRateLimit", "token_bucket": bucket, "filter_enabled": all, "filter_enforced": all});
        let patch = json!({"applyTo": "HTTP_FILTER", "patch": {"value": {"typed_config": config}}, "future": 1});
        build_body(NETWORKING, "EnvoyFilter", json!({ "configPatches": [patch] }))
    };
    assert_eq!(
        bursts(filter(json!({"max_tokens": 5, "fill_interval": "1s"})), "/"),
        "5"
    );
    assert_eq!(
        bursts(filter(json!({"max_tokens": "five", "fill_interval": "1s"})), "/"),
        "1"
    );
}

#[test]
fn an_unreadable_egress_policy_denies() {
    for (spec, allowed) in [
        (
            json!({"default": "deny", "allow": ["a.example.com", "http://b"], "openUntil": "soon"}),
            1,
        ),
        (json!({"default": "block", "allow": ["a.example.com"]}), 1),
        (json!({"default": "allow", "deny": ["a.example.com"]}), 0),
    ] {
        let Spec::Egress(egress) =
            ParsedObject::parse(build_object(&build_body(ISTHMUS_API, "EgressPolicy", spec.clone()))).rule
        else {
            panic!("{spec}")
        };
        assert_eq!(
            (egress.denies, egress.allowed.len(), egress.open_until),
            (true, allowed, None),
            "{spec}"
        );
    }
}

#[test]
fn an_unreadable_destination_rule_does_not_fall_back_to_plain_text() {
    let simple = json!({"mode": "SIMPLE"});
    let secret = json!({"mode": "MUTUAL", "futureCredential": "client"});
    let host = "api.example.com";
    // Each case says whether TLS on port 80 stays usable, or trusts no server at all.
    for (spec, is_usable) in [
        (
            json!({"host": host, "trafficPolicy": {"tls": simple, "future": 1}}),
            true,
        ),
        (json!({"host": host, "trafficPolicy": {"tls": secret}}), false),
        (
            json!({"host": host, "trafficPolicy": {"portLevelSettings": [{"port": {"number": 80}, "tls": secret}]}}),
            false,
        ),
        (
            json!({"host": host, "trafficPolicy": {"portLevelSettings": [{"port": 80, "tls": simple}]}}),
            false,
        ),
        (json!({"host": host, "tls": simple}), false),
    ] {
        let plain = ParsedObject::parse(build_object(&build_body(
            NETWORKING,
            "DestinationRule",
            json!({ "host": host }),
        )));
        let ruling = ParsedObject::parse_replacement(
            build_object(&build_body(NETWORKING, "DestinationRule", spec.clone())),
            Some(&plain),
        );
        let policies = &ruling.rule.destination_rule().unwrap().policies;
        let tls = policies.merge_over(&crate::rules::TrafficPolicy::default(), 80).tls;
        assert_eq!(tls.map(|tls| tls.roots.is_none()), Some(is_usable), "{spec}");
    }
}
