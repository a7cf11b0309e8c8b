use super::{GATEWAY_API, POLICY_GROUP};
use crate::{
    DefaultPolicy, MigrateOptions,
    testing::{CALL, Call, convert, convert_with, deployment, object, pay_deployment, pay_service, yaml},
};

const ALLOW: Option<DefaultPolicy> = Some(DefaultPolicy::Allow);
const WEB: &str = "{kind: ServiceAccount, name: web}";

pub(super) fn policy(kind: &str, name: &str, spec: &str) -> String {
    object(POLICY_GROUP, kind, name, spec)
}

fn reference(kind: &str, name: &str) -> String {
    format!("{{group: {POLICY_GROUP}, kind: {kind}, name: {name}}}")
}

pub(super) fn authorize(kind: &str, name: &str, clients: &str) -> String {
    let spec = format!(
        "targetRef: {}, requiredAuthenticationRefs: [{clients}]",
        reference(kind, name)
    );
    policy("AuthorizationPolicy", name, &spec)
}

pub(super) fn route(name: &str, server: &str, conditions: &str) -> String {
    let spec = format!(
        "parentRefs: [{}], rules: [{{matches: [{{{conditions}}}]}}]",
        reference("Server", server)
    );
    policy("HTTPRoute", name, &spec)
}

pub(super) fn machine(metadata: &str) -> String {
    let spec = "meshTLS: {identity: 'spiffe://a/vm'}, ports: [{name: http, port: 8080}]";
    object(
        "workload.linkerd.io",
        "ExternalWorkload",
        &format!("vm, {metadata}"),
        spec,
    )
}

fn server() -> String {
    policy("Server", "pay", "podSelector: {matchLabels: {app: pay}}, port: 8080")
}

#[test]
fn a_server_closes_one_port_unless_the_default_is_unknown() {
    let input = server() + &authorize("Server", "pay", WEB);
    let (stranger, open, closed) = (Call { from: "", ..CALL }, convert(&input, ALLOW), convert(&input, None));
    assert_eq!(open.findings(), "");
    assert!(open.allows(CALL) && !open.allows(stranger) && open.allows(Call { port: 81, ..stranger }));
    closed.assert_finding("--default-policy");
    assert!(closed.allows(CALL) && !closed.allows(Call { port: 81, ..CALL }));
}

#[test]
fn a_misspelled_word_never_opens_anything() {
    let input = [
        server(),
        route("all", "pay", ""),
        authorize("HTTPRoute", "all", WEB),
        route("admin", "pay", "path: {value: /admin}"),
        authorize("HTTPRoute", "admin", "{kind: ServiceAccount, name: root}"),
    ]
    .concat();
    assert!(convert(&input, ALLOW).allows(CALL));
    for word in "spec podSelector matchLabels port Server parentRefs rules matches path value group kind name targetRef Refs HTTPRoute linkerd".split(' ') {
        for (at, _) in input.match_indices(word) {
            let mut broken = input.clone();
            broken.insert(at + 1, 'x');
            let converted = convert(&broken, ALLOW);
            let is_open = converted.allows(Call { from: "", ..CALL }) || converted.allows(Call { request: "GET /admin", ..CALL });
            assert!(converted.migration.objects.is_empty() || !is_open, "{broken}");
        }
    }
}

#[test]
fn a_server_authorization_without_networks_is_for_the_cluster() {
    let input = server()
        + &policy(
            "ServerAuthorization",
            "all",
            "server: {selector: {}}, client: {unauthenticated: true}",
        );
    let plain = Call { from: "", ..CALL };
    assert!(!convert(&input, None).allows(plain));
    let options = MigrateOptions {
        namespace: Some("shop".into()),
        cluster_networks: vec!["10.0.0.0/8".into()],
        ..MigrateOptions::default()
    };
    let converted = convert_with(&input, &options);
    assert!(
        converted.allows(plain)
            && !converted.allows(Call {
                address: "192.0.2.1",
                ..plain
            })
    );
}

#[test]
fn identities_match_only_their_own_trust_domain() {
    for (subject, domain, is_allowed) in [
        ("web.shop", "cluster.local", true),
        ("*.shop", "cluster.local", true),
        ("w*.shop", "cluster.local", false),
        ("web.shop", "east", false),
    ] {
        let identities = format!("identities: ['{subject}.serviceaccount.identity.linkerd.{domain}']");
        let kind = "MeshTLSAuthentication";
        let input = server() + &policy(kind, "web", &identities) + &authorize("Server", "pay", &reference(kind, "web"));
        assert_eq!(convert(&input, ALLOW).allows(CALL), is_allowed, "{identities}");
    }
}

#[test]
fn a_profile_and_a_split_share_one_virtual_service() {
    let routes = "routes: [{condition: {pathRegex: /a, any: [{method: GET}, {method: PUT}]}, timeout: 1s}], retryBudget: {retryRatio: 0.2}";
    let split = object(
        "split.smi-spec.io",
        "TrafficSplit",
        "pay",
        "service: pay, backends: [{service: new, weight: 500m}]",
    );
    let converted = convert(
        &(object("linkerd.io", "ServiceProfile", "pay.shop.svc.cluster.local", routes) + &split),
        None,
    );
    converted.assert_no_errors();
    let rules = &converted.spec("VirtualService", "pay")["http"];
    assert_eq!(rules[0]["match"][1], yaml("{uri: {regex: /a}, method: {exact: PUT}}"));
    assert_eq!(
        rules[1],
        yaml("route: [{destination: {host: new.shop.svc.cluster.local}, weight: 500}]")
    );
    assert_eq!(rules[0]["route"], rules[1]["route"]);
}

#[test]
fn service_annotations_apply_with_and_without_a_route() {
    let service = pay_service(
        "labels: {mirror.linkerd.io/federated: member}, annotations: {retry.linkerd.io/http: 502-503, timeout.linkerd.io/request: 2s, balancer.linkerd.io/failure-accrual: consecutive}",
    );
    let alone = convert(&service, None);
    assert_eq!(
        alone.spec("VirtualService", "pay")["http"][0]["retries"]["retryOn"],
        "connect-failure,502,503"
    );
    assert_eq!(
        alone.spec("DestinationRule", "pay")["trafficPolicy"]["outlierDetection"]["consecutive5xxErrors"],
        7
    );
    assert_eq!(alone.spec("FailoverPolicy", "pay")["mode"], "spread");
    let route = policy(
        "HTTPRoute",
        "all",
        "parentRefs: [{group: core, kind: Service, name: pay}]",
    );
    let expected =
        "{backendRefs: [{name: pay, port: 80}], retry: {attempts: 1, codes: [502, 503]}, timeouts: {request: 2s}}";
    assert_eq!(
        convert(&(service + &route), None).spec("HTTPRoute", "all")["rules"][0],
        yaml(expected)
    );
}

#[test]
fn rate_limits_are_multiplied_by_the_replicas_and_cover_every_caller() {
    let spec = format!(
        "targetRef: {}, total: {{requestsPerSecond: 10}}, identity: {{requestsPerSecond: 2}}, \
         overrides: [{{requestsPerSecond: 6, clientRefs: [{WEB}, {{kind: ServiceAccount, name: job}}]}}]",
        reference("Server", "pay")
    );
    let input = server() + &pay_deployment() + &policy("HTTPLocalRateLimitPolicy", "pay", &spec);
    let converted = convert(&input, ALLOW);
    assert_eq!(converted.limits(CALL), [6, 20]);
    assert_eq!(
        converted.limits(Call {
            from: "us/shop/web",
            ..CALL
        }),
        [4, 20]
    );
    assert_eq!(
        convert(&input.replace("Second: 10", "Second: 0"), ALLOW).limits(CALL),
        [6]
    );
    convert_with(&input, &MigrateOptions::default()).assert_finding("pass --region");
    let public = convert(&(input + &authorize("Server", "pay", "")), ALLOW);
    assert_eq!(public.limits(Call { from: "", ..CALL }), [6, 20]);
}

#[test]
fn egress_is_allowed_only_for_whole_hosts() {
    for (rule, expected) in [
        ("", "{default: deny, allow: ['a.example:80']}"),
        ("matches: [{method: GET}]", "default: deny"),
    ] {
        let parent = reference("EgressNetwork", "all, port: 80");
        let route = object(
            GATEWAY_API,
            "HTTPRoute",
            "a",
            &format!("parentRefs: [{parent}], hostnames: [a.example], rules: [{{{rule}}}]"),
        );
        let converted = convert(&(policy("EgressNetwork", "all", "trafficPolicy: Deny") + &route), None);
        assert_eq!(*converted.spec("EgressPolicy", "egress"), yaml(expected));
        let open = convert(&(policy("EgressNetwork", "all", "trafficPolicy: Allow") + &route), None);
        open.assert_no_errors();
        assert!(open.migration.objects.is_empty());
    }
}

#[test]
fn a_route_without_annotations_also_gets_its_default_backend() {
    let parent = "parentRefs: [{group: core, kind: Service, name: pay, port: 80}]";
    let converted = convert(&object(GATEWAY_API, "HTTPRoute", "all", parent), None);
    assert_eq!(
        converted.spec("HTTPRoute", "all")["rules"][0],
        yaml("backendRefs: [{name: pay, port: 80}]")
    );
}

#[test]
fn a_reference_to_nothing_has_no_effect_unless_the_namespace_is_a_guess() {
    let stale = convert(&(server() + &authorize("Server", "gone", WEB)), ALLOW);
    stale.assert_no_errors();
    stale.assert_finding("has no effect");
    assert!(!stale.allows(CALL));
    let guessed = convert(
        &(server().replace("name: pay", "name: pay, namespace: bank") + &route("all", "pay", "")),
        ALLOW,
    );
    guessed.assert_finding("pass -n");
    assert!(guessed.migration.objects.is_empty());
}

#[test]
fn grpc_routes_with_retries_become_one_virtual_service_in_order_of_precedence() {
    let route = |name: &str, rule: &str| {
        let spec = format!("parentRefs: [{{group: core, kind: Service, name: pay, port: 80}}], rules: [{{{rule}}}]");
        object(GATEWAY_API, "GRPCRoute", name, &spec)
    };
    let input = route(
        "all",
        "filters: [{requestHeaderModifier: {set: [{name: a, value: 5%}]}}]",
    ) + &route(
        "get, annotations: {retry.linkerd.io/grpc: internal}",
        "matches: [{method: {service: a.B, method: Get}}]",
    );
    let converted = convert(&input, None);
    converted.assert_no_errors();
    assert_eq!(converted.migration.objects.len(), 1);
    let rules = &converted.spec("VirtualService", "pay")["http"];
    assert_eq!(rules[0]["match"][0], yaml(r"{port: 80, uri: {regex: /a\.B/Get}}"));
    assert_eq!(rules[0]["retries"]["retryOn"], "connect-failure,internal");
    assert!(rules[1]["retries"].is_null() && rules[1]["headers"]["request"]["set"]["a"] == "5%%");
    convert(&(input + &route("odd", "sessionPersistence: {}")), None).assert_finding("stays a GRPCRoute");
}

#[test]
fn a_server_for_machines_does_not_open_pods() {
    let input = [
        machine("labels: {app: pay, at: vm}"),
        pay_deployment(),
        policy("Server", "vm", "externalWorkloadSelector: {}, port: http"),
        authorize("Server", "vm", WEB),
    ]
    .concat();
    let options = MigrateOptions {
        namespace: Some("shop".into()),
        accounts: [("spiffe://a/vm".to_owned(), "shop/vm".parse().unwrap())].into(),
        ..MigrateOptions::default()
    };
    let (converted, labels) = (convert_with(&input, &options), &[("app", "pay"), ("at", "vm")]);
    converted.assert_no_errors();
    converted.assert_finding("a token for shop/vm");
    assert!(converted.allows(Call { labels, ..CALL }) && !converted.allows(CALL));
}

#[test]
fn a_route_does_not_allow_what_another_takes_in_some_version() {
    let input = |own: &str, other: &str| {
        [
            server(),
            route("own", "pay", own),
            route("other", "pay", other),
            authorize("HTTPRoute", "own", WEB),
        ]
        .concat()
    };
    let http = input("path: {type: Exact, value: /a}", "path: {value: /a}, method: POST");
    let grpc = input("", "method: {service: a, method: B}")
        .replace("port: 8080", "port: 8080, proxyProtocol: gRPC")
        .replace(
            "policy.linkerd.io/v1\nkind: HTTP",
            "gateway.networking.k8s.io/v1\nkind: GRPC",
        )
        .replace("policy.linkerd.io, kind: HTTP", "gateway.networking.k8s.io, kind: GRPC");
    for (input, requests) in [(http, ["GET /a", "POST /a"]), (grpc, ["POST /a/C", "POST /a/B/"])] {
        let converted = convert(&input, ALLOW);
        assert_eq!(
            requests.map(|request| converted.allows(Call { request, ..CALL })),
            [true, false]
        );
    }
}

#[test]
fn restrictions_in_pod_metadata_survive_the_move() {
    let annotated = |text: &str| deployment("pay", "pay", &format!("annotations: {{config.linkerd.io/{text}}}"));
    for (input, allows_meshed) in [
        (annotated("proxy-require-identity-inbound-ports: '1, 8079-8081'"), true),
        (
            annotated("default-inbound-policy: deny").replace("Deployment", "CloneSet"),
            false,
        ),
        (server().replace("app:", "linkerd.io/proxy-deployment:"), false),
    ] {
        let converted = convert(&input, ALLOW);
        assert_eq!(
            [CALL, Call { from: "", ..CALL }].map(|call| converted.allows(call)),
            [allows_meshed, false]
        );
    }
    convert(&annotated("proxy-log-level: warn"), None).assert_finding("pass --default-policy");
}

#[test]
fn a_forgotten_file_opens_nothing() {
    for (kind, default_policy, is_withheld) in [
        ("Server", None, false),
        ("Server", ALLOW, true),
        ("HTTPRoute", None, true),
    ] {
        let options = MigrateOptions {
            default_policy,
            ..MigrateOptions::default()
        };
        let converted = convert_with(&(server() + &authorize(kind, "gone", WEB)), &options);
        assert_eq!(converted.migration.objects.is_empty(), is_withheld, "{kind}");
    }
    for alone in [
        authorize("Server", "gone", WEB),
        route("all", "gone", "").replacen(POLICY_GROUP, GATEWAY_API, 1),
    ] {
        assert!(!convert(&alone, None).allows(CALL), "{alone}");
    }
    assert!(!convert(&(server().replace("8080", "injected") + &pay_deployment()), ALLOW).allows(CALL));
}
