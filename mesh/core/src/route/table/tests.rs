use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};

use super::*;
use crate::{
    model::{
        CatalogResource, CatalogUpdate, ConfigObject, Cursor, ExportAudience, ObjectId, Port, Protocol, Service,
        Timestamp,
    },
    route::{find_route_conflicts, review_object},
    rules::ParsedObject,
};

mod connections;
mod delegates;
mod naive;
mod owners;
mod presence;
mod rollouts;
mod scopes;
mod wildcards;

fn protocol_for_port(port: u16) -> Protocol {
    if port == 5432 { Protocol::Tcp } else { Protocol::Http }
}

fn build_service(name: &str, origins: &[&str]) -> Service {
    let port = |number| Port {
        name: format!("port-{number}"),
        number,
        protocol: protocol_for_port(number),
    };
    Service {
        name: name.parse().unwrap(),
        ports: vec![port(80), port(8080), port(5432)],
        virtual_ips: vec!["240.240.0.1".parse().unwrap()],
        origins: origins.iter().map(|region| region.parse().unwrap()).collect(),
        created_at: Timestamp(1),
        conflict: String::new(),
        peer_ports: Vec::new(),
        exported_to: ExportAudience::Nobody,
        headless: false,
    }
}

/// Builds a view of region `eu` with the services `pay.shop`, `new.shop`, `web.site`, and `abroad.shop` from `us`.
/// Objects added earlier are older.
#[derive(Default)]
struct RoutingFixture {
    objects: Vec<ConfigObject>,
}

impl RoutingFixture {
    fn with_object(mut self, kind: &str, name: &str, spec: Value) -> Self {
        self.objects
            .push(build_object("eu", kind, name, &spec, self.objects.len()));
        self
    }

    fn with_peer_object(mut self, region: &str, kind: &str, name: &str, spec: Value) -> Self {
        self.objects
            .push(build_object(region, kind, name, &spec, self.objects.len()));
        self
    }

    fn view(&self) -> View {
        let services = [
            build_service("pay.shop", &["us", "eu"]),
            build_service("new.shop", &["eu"]),
            build_service("web.site", &["eu"]),
            build_service("abroad.shop", &["us"]),
        ];
        let objects = self.objects.iter().cloned().map(CatalogResource::Object);
        View::default().with_update(CatalogUpdate {
            region: "eu".parse().unwrap(),
            held: Cursor::default(),
            full: true,
            upserts: services
                .into_iter()
                .map(CatalogResource::Service)
                .chain(objects)
                .collect(),
            removed: Vec::new(),
            committed_at: None,
        })
    }

    /// Compiles the table for a target such as `pay.shop:80` and a client in `namespace`.
    fn table(&self, target: &str, namespace: &str) -> RouteTable {
        let client = ClientAttributes {
            namespace: namespace.parse().ok(),
            labels: [("app", "web")].into_iter().collect(),
        };
        let (view, (service, port)) = (self.view(), target.split_once(':').unwrap());
        let target = RouteTarget {
            service: service.parse().unwrap(),
            port: port.parse().unwrap(),
            protocol: protocol_for_port(port.parse().unwrap()),
            region: None,
            subset: None,
            routed_from: None,
        };
        let (_, entry) = view.service(&target.service).unwrap();
        RouteTable::compile(&view, entry, &target, &client)
    }

    /// Routes a request to `pay.shop:80` and describes the decision.
    fn route_request(&self, request: &str) -> String {
        decide_request(&self.table("pay.shop:80", "shop"), request)
    }

    /// Returns what `lint` and `apply` report between the objects.
    fn review(&self) -> Vec<String> {
        let view = self.view();
        let describe = |parsed: &Arc<ParsedObject>| {
            let findings = review_object(&view, parsed).into_iter();
            Vec::from_iter(findings.map(|it| format!("{}: {}: {}", parsed.object.id, it.path, it.text)))
        };
        view.objects().flat_map(describe).collect()
    }

    fn conflicts(&self) -> Vec<String> {
        let view = self.view();
        let found = view.objects().flat_map(|ruling| {
            let id = &ruling.object.id;
            find_route_conflicts(&view, ruling)
                .into_iter()
                .map(move |finding| format!("{id}: {}: {}", finding.path, finding.text))
        });
        found.collect()
    }
}

fn build_object(region: &str, kind: &str, name: &str, spec: &Value, age: usize) -> ConfigObject {
    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    let version = if kind.ends_with("Route") {
        "gateway.networking.k8s.io/v1"
    } else if kind.starts_with("Rollout") {
        "isthmus.dev/v1"
    } else {
        "networking.istio.io/v1"
    };
    let metadata = json!({"name": name, "namespace": namespace});
    let body = json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
    let (read, findings) = crate::rules::parse_object(&body);
    assert!(read.is_some(), "{findings:?}");
    ConfigObject {
        id: ObjectId::new(kind, namespace.parse().unwrap(), name, region.parse().unwrap()).unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(age as i64),
        generation: 1,
    }
}

/// Routes a request written as `GET /path?query name=value …` and describes the matching rule and its targets.
fn decide_request(table: &RouteTable, request: &str) -> String {
    let mut words = request.split(' ');
    let (method, target) = (words.next().unwrap(), words.next().unwrap());
    let mut headers = HeaderMap::new();
    for (name, value) in words.map(|word| word.split_once('=').unwrap()) {
        headers.append(
            name.parse::<HeaderName>().unwrap(),
            HeaderValue::from_bytes(value.as_bytes()).unwrap(),
        );
    }
    let asked = RequestAttributes {
        method,
        path: target.split('?').next().unwrap(),
        query: target.split_once('?').map(|(_, query)| query),
        host: "pay.shop",
        headers: &headers,
    };
    describe_decision(table.decide(&asked))
}

fn describe_decision(decision: RouteDecision<'_>) -> String {
    match decision {
        RouteDecision::Free => "free".to_owned(),
        RouteDecision::Nobody => "nobody".to_owned(),
        RouteDecision::Rule(entry, _) => {
            let targets = entry.targets.iter().map(|target| match target {
                Some(target) => format!("{}:{}", target.service, target.port),
                None => "nowhere".to_owned(),
            });
            format!("{} -> {}", entry.name, targets.collect::<Vec<_>>().join(" "))
        }
    }
}

fn build_destination(host: &str) -> Value {
    json!([{"destination": {"host": host}}])
}

/// A VirtualService for all requests to `pay`.
fn build_catch_all(host: &str) -> Value {
    json!({"hosts": ["pay.shop"], "http": [{"route": build_destination(host)}]})
}

/// An HTTPRoute or GRPCRoute for `pay.shop`.
fn build_gateway_route(rules: Value) -> Value {
    json!({"parentRefs": [{"group": "", "kind": "Service", "name": "pay", "namespace": "shop"}], "rules": rules})
}

fn build_backend_refs(name: &str) -> Value {
    json!([{"name": name, "namespace": "shop", "port": 80}])
}

#[test]
fn service_without_rules_uses_default_routing() {
    assert_eq!(RoutingFixture::default().route_request("GET /"), "free");
    assert_eq!(
        RoutingFixture::default()
            .with_object(
                "VirtualService",
                "new",
                json!({"hosts": ["new"], "http": [{"route": build_destination("pay")}]})
            )
            .route_request("GET /"),
        "free"
    );
}

#[test]
fn first_matching_rule_wins() {
    let world = RoutingFixture::default().with_object(
        "VirtualService",
        "pay",
        json!({"hosts": ["pay"], "http": [
            {"name": "test", "match": [{"headers": {"x-test": {"exact": "yes"}}}, {"uri": {"prefix": "/te"}}], "route": build_destination("new")},
            {"match": [{"uri": {"prefix": "/test"}}], "route": build_destination("web.site")},
            {"match": [{"method": {"exact": "GET"}}], "route": build_destination("pay")},
        ]}),
    );
    assert_eq!(
        world.route_request("GET / x-test=yes"),
        "VirtualService shop/pay, rule 1 (test) -> new.shop:80"
    );
    assert_eq!(
        world.route_request("GET /test"),
        "VirtualService shop/pay, rule 1 (test) -> new.shop:80"
    );
    assert_eq!(
        world.route_request("GET / x-test=no"),
        "VirtualService shop/pay, rule 3 -> pay.shop:80"
    );
    assert_eq!(world.route_request("POST /"), "nobody");
}

#[test]
fn match_scope_limits_ports_and_clients() {
    let rule = |scope: Value, host| json!({"match": [scope], "route": build_destination(host)});
    let world = RoutingFixture::default().with_object(
        "VirtualService",
        "pay",
        json!({"hosts": ["pay"], "http": [
            rule(json!({"port": 8080, "sourceNamespace": "shop"}), "new"),
            rule(json!({"sourceLabels": {"app": "web"}, "sourceNamespace": "site"}), "web.site"),
            rule(json!({"sourceLabels": {"app": "other"}}), "new"),
            {"route": build_destination("pay")},
        ]}),
    );
    for (target, namespace, expected) in [
        ("pay.shop:8080", "shop", "rule 1 -> new.shop:8080"),
        ("pay.shop:80", "shop", "rule 4 -> pay.shop:80"),
        ("pay.shop:80", "site", "rule 2 -> web.site:80"),
        ("pay.shop:8080", "else", "rule 4 -> pay.shop:8080"),
    ] {
        let decided = decide_request(&world.table(target, namespace), "GET /");
        assert_eq!(
            decided,
            format!("VirtualService shop/pay, {expected}"),
            "{target} from {namespace}"
        );
    }
}

#[test]
fn backends_share_requests_by_their_weights() {
    let backend = |host, weight| json!({"destination": {"host": host}, "weight": weight});
    let route = json!([backend("pay", 90), backend("new", 10), backend("web.site", 0)]);
    let world = RoutingFixture::default().with_object(
        "VirtualService",
        "pay",
        json!({"hosts": ["pay"], "http": [{"route": route}]}),
    );
    let table = world.table("pay.shop:80", "shop");
    let mut counts = [0; 3];
    for at in 0..1000 {
        let (backend, _) = table.entries()[0].pick_backend(f64::from(at) / 1000.0).unwrap();
        counts[["pay.shop", "new.shop", "web.site"]
            .iter()
            .position(|host| *host == backend.to.host.to_string())
            .unwrap()] += 1;
    }
    assert_eq!(counts, [900, 100, 0]);
}

#[test]
fn subset_target_is_not_routed_again() {
    let route = json!([{"destination": {"host": "pay", "subset": "v2"}}]);
    let world = RoutingFixture::default().with_object(
        "VirtualService",
        "pay",
        json!({"hosts": ["pay"], "http": [{"route": route}]}),
    );
    assert_eq!(
        world.route_request("GET /"),
        "VirtualService shop/pay, rule 1 -> nowhere"
    );
    let subsets = json!({"host": "pay", "subsets": [{"name": "v2", "labels": {"version": "v2"}}]});
    let world = world.with_object("DestinationRule", "pay", subsets);
    let table = world.table("pay.shop:80", "shop");
    let part = table.entries()[0].targets[0].clone().unwrap();
    assert_eq!(part.subset.as_deref(), Some("v2"));
    let view = world.view();
    let (_, entry) = view.service(&part.service).unwrap();
    assert_eq!(
        RouteTable::compile(&view, entry, &part, &ClientAttributes::default()),
        RouteTable::default()
    );
}

#[test]
fn gateway_api_routes_are_ordered_by_specificity() {
    let path = |kind: &str, value: &str| json!({"path": {"type": kind, "value": value}});
    let rule =
        |name: &str, test: Value| json!({"name": name, "matches": [test], "backendRefs": build_backend_refs("pay")});
    let header = |name: &str| json!({"name": name, "value": "1"});
    let world = RoutingFixture::default()
        .with_object(
            "HTTPRoute",
            "young-name-old-object",
            build_gateway_route(json!([
                rule("all", json!({})),
                rule("regex", path("RegularExpression", "/a/.*")),
                rule("short", path("PathPrefix", "/b")),
                rule("long", path("PathPrefix", "/b/c")),
                rule("first", path("PathPrefix", "/d")),
            ])),
        )
        .with_object(
            "HTTPRoute",
            "b",
            build_gateway_route(json!([
                rule("exact", path("Exact", "/b/c")),
                rule("post", json!({"method": "POST", "path": {"value": "/b"}})),
                rule("one-header", json!({"path": {"value": "/b"}, "headers": [header("x")]})),
                rule(
                    "two-headers",
                    json!({"path": {"value": "/b"}, "headers": [header("x"), header("y")]})
                ),
                rule("query", json!({"path": {"value": "/b"}, "queryParams": [header("q")]})),
                rule("second", path("PathPrefix", "/d")),
            ])),
        );
    for (request, expected) in [
        ("GET /", "all"),
        ("GET /a/x", "regex"),
        ("GET /b", "short"),
        ("GET /bc", "all"),
        ("GET /b/c", "exact"),
        ("GET /b/c/d", "long"),
        ("POST /b", "post"),
        ("POST /b x=1 y=1", "post"),
        ("GET /b x=1", "one-header"),
        ("GET /b x=1 y=1", "two-headers"),
        ("GET /b?q=1", "query"),
        ("GET /b?q=1 x=1", "one-header"),
        ("GET /d", "first"),
    ] {
        let decided = world.route_request(request);
        assert!(decided.contains(&format!("({expected})")), "{request}: {decided}");
    }
    assert_eq!(world.conflicts(), Vec::<String>::new());
}

#[test]
fn unmatched_request_has_no_route() {
    let world = RoutingFixture::default().with_object(
        "HTTPRoute",
        "pay",
        build_gateway_route(
            json!([{"matches": [{"path": {"value": "/a"}}], "backendRefs": build_backend_refs("pay")}]),
        ),
    );
    assert_eq!(world.route_request("GET /b"), "nobody");
    let one_port = json!({"parentRefs": [{"group": "", "kind": "Service", "name": "pay", "port": 8080}],
        "rules": [{"backendRefs": build_backend_refs("new")}]});
    let world = RoutingFixture::default().with_object("HTTPRoute", "pay", one_port);
    assert_eq!(world.route_request("GET /b"), "free");
    assert_eq!(
        decide_request(&world.table("pay.shop:8080", "shop"), "GET /"),
        "HTTPRoute shop/pay, rule 1 -> new.shop:80"
    );
}

#[test]
fn one_route_kind_wins_a_port_and_others_warn() {
    let rules = || json!([{"backendRefs": build_backend_refs("pay")}]);
    let world = RoutingFixture::default()
        .with_object("HTTPRoute", "http", build_gateway_route(rules()))
        .with_object("GRPCRoute", "grpc", build_gateway_route(rules()));
    assert_eq!(
        world.route_request("GET /"),
        "GRPCRoute shop/grpc, rule 1 -> pay.shop:80"
    );
    let warnings = world.conflicts();
    assert!(
        warnings.len() == 1
            && warnings[0].starts_with("HTTPRoute shop/http: spec.parentRefs: has no effect on pay.shop"),
        "{warnings:?}"
    );

    let world = RoutingFixture::default()
        .with_object("HTTPRoute", "http", build_gateway_route(rules()))
        .with_object("VirtualService", "vs", build_catch_all("new"));
    assert_eq!(
        world.route_request("GET /"),
        "HTTPRoute shop/http, rule 1 -> pay.shop:80"
    );
    assert!(world.conflicts()[0].starts_with("VirtualService shop/vs: spec.hosts"));

    let world = RoutingFixture::default()
        .with_object("VirtualService", "vs", build_catch_all("new"))
        .with_object("HTTPRoute", "http", build_gateway_route(rules()));
    assert_eq!(
        world.route_request("GET /"),
        "VirtualService shop/vs, rule 1 -> new.shop:80"
    );
    assert!(world.conflicts()[0].starts_with("HTTPRoute shop/http: spec.parentRefs"));
}

#[test]
fn conflict_warning_names_the_port() {
    let one = json!({"parentRefs": [{"group": "", "kind": "Service", "name": "pay", "port": 8080}],
        "rules": [{"backendRefs": build_backend_refs("new")}]});
    let world = RoutingFixture::default()
        .with_object("HTTPRoute", "one", one)
        .with_object("VirtualService", "all", build_catch_all("pay"));
    let warnings = world.conflicts();
    assert!(
        warnings.len() == 1 && warnings[0].contains("has no effect on pay.shop port 8080"),
        "{warnings:?}"
    );
}

#[test]
fn grpc_calls_match_by_service_and_method() {
    let rule = |name: &str, method: Value| json!({"name": name, "matches": [{"method": method}], "backendRefs": build_backend_refs("pay")});
    let world = RoutingFixture::default().with_object(
        "GRPCRoute",
        "pay",
        build_gateway_route(json!([
            rule("method", json!({"method": "Charge"})),
            rule("service", json!({"service": "pay.Cards"})),
            rule("both", json!({"service": "pay.Cards", "method": "Charge"})),
            rule(
                "regex",
                json!({"type": "RegularExpression", "service": "old\\..*", "method": "(?i)refund"})
            ),
        ])),
    );
    for (path, expected) in [
        ("/pay.Cards/Charge", "(both)"),
        ("/pay.Cards/Refund", "(service)"),
        ("/pay.CardsTwo/Refund", "nobody"),
        ("/pay.Banks/Charge", "(method)"),
        ("/old.Cards/REFUND", "(regex)"),
    ] {
        let decided = world.route_request(&format!("POST {path}"));
        assert!(decided.contains(expected), "{path}: {decided}");
    }
}
