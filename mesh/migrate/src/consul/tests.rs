mod external;
mod gateway_model;
mod instances;
mod model;

use crate::{
    DefaultPolicy,
    testing::{CALL, Call, Converted, convert, yaml},
};

fn build_crd(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "---\n{{apiVersion: consul.hashicorp.com/v1alpha1, kind: {kind}, metadata: {{name: {name}}}, spec: {spec}}}\n"
    )
}

fn build_service(namespace: &str, name: &str) -> String {
    let metadata = format!("{{name: {name}, namespace: {namespace}}}");
    format!("---\n{{apiVersion: v1, kind: Service, metadata: {metadata}, spec: {{selector: {{app: {name}}}}}}}\n")
}

fn build_ext_authz(service: &str, proxy: &str, target: &str) -> String {
    let arguments = format!("{{proxyType: {proxy}, config: {{grpcService: {{target: {target}}}}}}}");
    build_crd(
        "ServiceDefaults",
        service,
        &format!("{{envoyExtensions: [{{name: builtin/ext-authz, arguments: {arguments}}}]}}"),
    )
}

fn convert_sources(sources: &str, more: &str, default: DefaultPolicy) -> Converted {
    let spec = format!("{{destination: {{name: pay}}, sources: {sources}}}");
    convert(&(build_crd("ServiceIntentions", "pay", &spec) + more), Some(default))
}

#[test]
fn discovery_chain_is_flattened() {
    let converted = convert(
        r#"
Kind: service-router
Name: pay
ModifyIndex: 7
Routes:
- Match: {HTTP: {PathPrefix: /old/, Header: [{Name: X-Client, Suffix: .app}]}}
  Destination: {Service: legacy, PrefixRewrite: /, NumRetries: 2, RetryOnStatusCodes: [503]}
---
{Kind: service-splitter, Name: pay, Splits: [{Weight: 75}, {Weight: 25, Service: next}]}
---
{Kind: service-splitter, Name: next, Splits: [{Weight: 90}, {Weight: 10, Service: legacy}]}
---
{Kind: service-resolver, Name: legacy, Redirect: {Service: pay, ServiceSubset: v1}}
---
Kind: service-resolver
Name: pay
DefaultSubset: v2
RequestTimeout: 3s
Subsets: {v1: {Filter: Service.Meta.version == 1}, v2: {Filter: 'Service.Meta.version == "2"'}}
Failover: {"*": {Targets: [{Peer: us}, {Datacenter: ap}]}}
---
{Kind: ingress-gateway, Name: edge, Listeners: [{Port: 80, Protocol: http, Services: [{Name: pay, Hosts: [pay.example.com]}]}]}
"#,
        None,
    );
    converted.assert_no_errors();
    let expected = yaml(
        r"
hosts: [&pay pay.shop.svc.cluster.local]
http:
- match: [{uri: {prefix: /old/}, headers: {x-client: {regex: '.*\.app'}}}]
  rewrite: {uri: /}
  retries: {attempts: 2, retryOn: '503'}
  timeout: 3s
  route: [{destination: {host: *pay, subset: v1}}]
- timeout: 3s
  route:
  - {destination: {host: *pay, subset: v2}, weight: 7500}
  - {destination: {host: next.shop.svc.cluster.local}, weight: 2250}
  - {destination: {host: *pay, subset: v1}, weight: 250}
",
    );
    assert_eq!(*converted.spec("VirtualService", "pay"), expected);
    assert_eq!(
        converted.spec("VirtualService", "edge.ingress")["http"][1]["route"],
        expected["http"][1]["route"]
    );
    assert_eq!(
        converted.spec("DestinationRule", "pay")["subsets"][1],
        yaml("{name: v2, labels: {version: '2'}}")
    );
    assert_eq!(
        *converted.spec("FailoverPolicy", "pay"),
        yaml("{service: pay, order: [us, ap]}")
    );
}

#[test]
fn what_has_no_equivalent_is_an_error_and_writes_nothing() {
    let resolver = |name: &str, spec: &str| build_crd("ServiceResolver", name, spec);
    let export = |to: &str| {
        build_crd(
            "ExportedServices",
            "default",
            &format!("{{services: [{{name: pay, consumers: [{to}]}}]}}"),
        )
    };
    for (input, finding) in [
        (
            [
                resolver("a", "{redirect: {service: b}}"),
                resolver("b", "{redirect: {service: a}}"),
            ]
            .concat(),
            "loop",
        ),
        (
            resolver(
                "a",
                "{subsets: {x: {filter: Service.Meta.v == 1 or Service.Meta.v == 2}}}",
            ),
            "joined by",
        ),
        (export("{samenessGroup: gone}"), "is not in the input"),
        (export("{peer: all}"), "region name"),
        (
            build_crd(
                "ProxyDefaults",
                "a",
                "{mutualTLSMode: strict, envoyExtensions: [{name: builtin/lua}]}",
            ),
            "may deny",
        ),
    ] {
        let converted = convert(&input, None);
        converted.assert_finding(finding);
        assert!(converted.migration.objects.is_empty(), "{input}");
    }
    assert_eq!(
        *convert(&export("{peer: us}"), None).spec("ServiceExport", "pay"),
        yaml("to: [us]")
    );
}

#[test]
fn denial_holds_wherever_the_caller_runs_and_needs_the_labels_of_the_destination() {
    let sources = "[{name: web, action: deny}]";
    let converted = convert_sources(sources, &build_service("shop", "pay"), DefaultPolicy::Allow);
    let allowed = ["shop/web", "blog/web", "", "shop/cart"].map(|from| converted.allows(Call { from, ..CALL }));
    assert_eq!(allowed, [false, false, false, true]);
    assert!(
        convert_sources(sources, "", DefaultPolicy::Allow)
            .migration
            .objects
            .is_empty()
    );
}

#[test]
fn shared_account_or_unknown_field_grants_nothing() {
    let pod = |name| format!("---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{}}}}\n");
    for (sources, pods, expected) in [
        ("[{name: web, action: allow}]", pod("web"), true),
        ("[{name: web, action: allow}]", ["web", "cart"].map(pod).concat(), false),
        ("[{name: web, action: allow, unless: x}]", pod("web"), false),
        (
            "[{name: web, permissions: [{action: allow, http: {pathGlob: /a}}]}]",
            pod("web"),
            false,
        ),
    ] {
        let converted = convert_sources(sources, &pods, DefaultPolicy::Deny);
        assert_eq!(
            converted.allows(Call {
                from: "shop/default",
                ..CALL
            }),
            expected,
            "{sources} {pods}"
        );
    }
}

#[test]
fn required_token_becomes_a_condition() {
    let provider = build_crd(
        "JWTProvider",
        "sso",
        "{issuer: sso, jsonWebKeySet: {remote: {uri: 'https://sso.example/keys'}}}",
    );
    let sources = "[{name: web, permissions: [{action: allow, http: {pathPrefix: /}, \
                   jwt: {providers: [{name: sso, verifyClaims: [{path: [a, b], value: admin}]}]}}]}]";
    let converted = convert_sources(sources, &provider, DefaultPolicy::Deny);
    converted.assert_no_errors();
    converted.assert_finding("clockSkewSeconds: is always 60");
    assert!(!converted.allows(CALL));
    assert_eq!(
        converted.spec("RequestAuthentication", "pay")["jwtRules"][0]["issuer"],
        "sso"
    );
    let expected = yaml("{key: 'request.auth.claims[a][b]', values: [admin]}");
    assert_eq!(
        converted.spec("AuthorizationPolicy", "pay")["rules"][0]["when"][1],
        expected
    );
}

#[test]
fn extension_that_may_deny_closes_only_its_service() {
    let defaults = build_crd(
        "ServiceDefaults",
        "pay",
        "{envoyExtensions: [{name: builtin/ext-authz}]}",
    );
    let more = [defaults, build_service("shop", "pay")].concat();
    assert!(!convert(&more, None).allows(CALL));
    for default in [DefaultPolicy::Allow, DefaultPolicy::Deny] {
        let converted = convert_sources("[{name: web, action: allow}]", &more, default);
        assert!(!converted.allows(CALL));
        assert_eq!(
            converted.allows(Call { labels: &[], ..CALL }),
            default == DefaultPolicy::Allow
        );
    }
}

#[test]
fn ext_authz_of_a_sidecar_becomes_a_custom_policy() {
    let input =
        build_ext_authz("pay", "connect-proxy", "{uri: 'localhost:9191', timeout: 2s}") + &build_service("shop", "pay");
    let converted = convert(&input, None);
    converted.assert_no_errors();
    let provider = "{address: 'localhost:9191', timeout: 2s, protocol: GRPC, grpc: {}}";
    assert_eq!(
        *converted.spec("ExternalAuthorization", "pay-ext-authz"),
        yaml(provider)
    );
    let policy = "{selector: {matchLabels: {app: pay}}, action: CUSTOM, provider: {name: pay-ext-authz}, rules: [{}]}";
    assert_eq!(*converted.spec("AuthorizationPolicy", "pay-ext-authz"), yaml(policy));
}

#[test]
fn api_gateway_routes_lose_their_references_to_consul() {
    let objects = "---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec: {gatewayClassName: consul, listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: pay}
spec:
  parentRefs: [{name: edge}]
  rules:
  - filters: [{type: ExtensionRef, extensionRef: {kind: RouteTimeoutFilter, name: short}}]
    backendRefs: &pay [{group: consul.hashicorp.com, kind: MeshService, name: alias, port: 80}]
  - matches: [{path: {value: /admin}}]
    filters: [{type: ExtensionRef, extensionRef: {kind: RouteAuthFilter, name: sso}}]
    backendRefs: *pay
";
    let input = [
        build_crd("MeshService", "alias", "{name: pay}"),
        build_crd("RouteTimeoutFilter", "short", "{requestTimeout: 2s}"),
    ]
    .concat()
        + objects;
    let converted = convert(&input, None);
    let expected = "
rules:
- {timeouts: {request: 2s}, backendRefs: [{group: '', kind: Service, name: pay, namespace: shop, port: 80}]}
- matches: [{path: {value: /admin}}]";
    assert_eq!(converted.spec("HTTPRoute", "pay")["rules"], yaml(expected)["rules"]);
    assert_eq!(converted.spec("Gateway", "edge")["gatewayClassName"], "isthmus");
    let registration = build_crd("Registration", "alias", "{service: {name: alias}}");
    convert(
        &(input.replace("kind: MeshService, name", "name") + &registration),
        None,
    )
    .assert_finding("spec.rules[0]: is not converted, because alias.shop");
    let guarded = convert(
        &[
            input,
            build_crd("GatewayPolicy", "sso", "{targetRef: {name: edge}, unknown: 1}"),
        ]
        .concat(),
        None,
    );
    assert!(guarded.migration.objects.iter().all(|it| it["kind"] != "Gateway"));
}

#[test]
fn only_the_first_matching_rate_limit_counts_a_request() {
    let spec = "{rateLimits: {instanceLevel: {requestsPerSecond: 2, routes: [{pathExact: /a, requestsPerSecond: 3}, \
                {pathPrefix: /a, requestsPerSecond: 1, requestsMaxBurst: 4}, {pathRegex: /.b, requestsPerSecond: 5}]}}}";
    let converted = convert(&build_crd("ServiceDefaults", "pay", spec), None);
    converted.assert_no_errors();
    let bursts = ["GET /", "GET /a", "GET /ab", "GET /bb"].map(|request| converted.limits(Call { request, ..CALL }));
    assert_eq!(bursts, [[2], [3], [4], [5]]);
}

#[test]
fn redirect_to_a_region_cannot_be_combined_with_a_local_destination() {
    let redirect = build_crd("ServiceResolver", "pay", "{redirect: {service: far, peer: us}}");
    convert(&redirect, None).assert_no_errors();
    let splitter = build_crd(
        "ServiceSplitter",
        "pay",
        "{splits: [{weight: 50}, {weight: 50, service: next}]}",
    );
    convert(&(redirect + &splitter), None).assert_finding("error: spec.splits[1]: also goes to the region");
}

#[test]
fn failover_to_another_service_or_subset_becomes_a_fallback() {
    let spec = "{failover: {'*': {targets: [{peer: us}, {serviceSubset: old}, {service: sorry}]}}}";
    let converted = convert(&build_crd("ServiceResolver", "pay", spec), Some(DefaultPolicy::Allow));
    let policy = converted.spec("FailoverPolicy", "pay");
    assert_eq!(policy["order"], yaml("[us]"));
    assert_eq!(policy["fallback"][0]["subset"], "old");
    assert!(policy["fallback"][1]["service"].as_str().unwrap().starts_with("sorry."));
}
