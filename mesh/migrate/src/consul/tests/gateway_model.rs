//! Compares the checks of a converted API gateway with a model that first picks a route, as Consul does.

use mesh_core::rules::access::JwtClaims;
use proptest::{collection::vec, option, prelude::*, sample::select};
use serde_json::{Value, json};

use super::{build_crd, build_ext_authz, build_service};
use crate::{
    DefaultPolicy, Severity,
    testing::{IngressRequest, convert, object, pay_service},
};

const GROUP: &str = "gateway.networking.k8s.io";
const PROVIDER: &str = "{uri: '127.0.0.1:9191'}";

#[derive(Clone, Debug, Default)]
struct Route {
    port: u16,
    host: Option<&'static str>,
    path: (&'static str, &'static str),
    method: Option<&'static str>,
    /// Keeps all requests of the test from the route.
    obstacle: Option<&'static str>,
    role: Option<&'static str>,
    is_checked: Option<bool>,
}

/// The roles are those of the listener on port 80.
#[derive(Clone, Debug, Default)]
struct Gateway {
    enforced_role: Option<&'static str>,
    default_role: Option<&'static str>,
    is_checked: bool,
    routes: Vec<Route>,
}

prop_compose! {
    fn generate_route()(
        port in select(vec![80_u16, 80, 81]),
        host in option::weighted(0.15, Just("a.example")),
        kind in select(vec!["PathPrefix", "PathPrefix", "Exact"]),
        path in select(vec!["/", "/a", "/a/", "/ab", "/a/b"]),
        method in option::weighted(0.3, Just("GET")),
        obstacle in option::weighted(0.15, select(vec!["header", "namespace", "regex"])),
        role in option::of(select(vec!["user", "admin"])),
        is_checked in any::<Option<bool>>(),
    ) -> Route {
        Route { port, host, path: (kind, path), method, obstacle, role, is_checked }
    }
}

fn require_role(role: Option<&str>) -> Option<Value> {
    Some(json!({"providers": [{"name": "sso", "verifyClaims": [{"path": ["roles"], "value": role?}]}]}))
}

impl Route {
    fn write(&self, at: usize) -> String {
        let name = format!("route-{at}");
        let mut conditions = json!({"path": {"type": self.path.0, "value": self.path.1}, "method": self.method});
        let mut metadata = name.clone();
        match self.obstacle {
            Some("header") => conditions["headers"] = json!([{"name": "x-key", "value": "1"}]),
            Some("regex") => conditions["path"] = json!({"type": "RegularExpression", "value": "/z+"}),
            Some(_) => metadata.push_str(", namespace: blog"),
            None => {}
        }
        let spec = format!(
            "parentRefs: [{{name: edge, namespace: shop, sectionName: p{}}}], hostnames: [{}], rules: [{}]",
            self.port,
            self.host.unwrap_or_default(),
            json!({"matches": [conditions], "filters": [{"extensionRef": {"kind": "RouteAuthFilter", "name": name}}]})
        );
        let filter = json!({"jwt": require_role(self.role), "extAuthz": {"enabled": self.is_checked}});
        object(GROUP, "HTTPRoute", &metadata, &spec) + &build_crd("RouteAuthFilter", &metadata, &filter.to_string())
    }
}

impl Gateway {
    fn write(&self, target: &str) -> String {
        let switch = if self.is_checked { "enabled" } else { "disabled" };
        let name = format!("edge, annotations: {{consul.hashicorp.com/ext-authz: {switch}}}");
        let listeners = json!([80, 81].map(|it| json!({"name": format!("p{it}"), "port": it, "protocol": "HTTP"})));
        let policy = json!({
            "targetRef": {"name": "edge", "sectionName": "p80"},
            "override": {"jwt": require_role(self.enforced_role)},
            "default": {"jwt": require_role(self.default_role)},
        });
        [
            object(
                GROUP,
                "Gateway",
                &name,
                &format!("gatewayClassName: consul, listeners: {listeners}"),
            ),
            build_crd(
                "JWTProvider",
                "sso",
                "{issuer: sso, jsonWebKeySet: {remote: {uri: 'https://sso.example'}}}",
            ),
            build_crd("GatewayPolicy", "edge", &policy.to_string()),
            build_ext_authz("edge", "api-gateway", target),
            self.routes
                .iter()
                .enumerate()
                .map(|(at, route)| route.write(at))
                .collect(),
        ]
        .concat()
    }

    /// In Consul, a prefix can end inside a segment.
    fn pick_route(&self, (port, host, method, path): IngressRequest<'_>, by_segment: bool) -> Option<&Route> {
        let spell = |path: &str| {
            if by_segment {
                format!("{}/", path.trim_end_matches('/'))
            } else {
                path.to_owned()
            }
        };
        let matching = self.routes.iter().rev().filter(|it| {
            (it.port, it.obstacle) == (port, None)
                && it.host.is_none_or(|it| it == host)
                && it.method.is_none_or(|it| it == method)
                && (path == it.path.1 || (it.path.0 != "Exact" && spell(path).starts_with(&spell(it.path.1))))
        });
        matching.max_by_key(|it| (it.host, it.path.0 == "Exact", spell(it.path.1).len(), it.method))
    }

    fn decide(&self, route: &Route, roles: &[&str]) -> &'static str {
        let needed = match route.port {
            80 => [route.role.or(self.default_role), self.enforced_role],
            _ => [route.role, None],
        };
        match route.is_checked.unwrap_or(self.is_checked) {
            _ if !needed.iter().flatten().all(|role| roles.contains(role)) => "refused",
            true => "asked",
            false => "allowed",
        }
    }

    fn compare(&self) {
        let converted = convert(&self.write(PROVIDER), Some(DefaultPolicy::Deny));
        // Under the prefix `/a/`, the path `/a` gets the checks of both meshes' routes.
        let is_exact =
            converted.migration.count(Severity::Error) == 0 && self.routes.iter().all(|it| it.path.1 != "/a/");
        let strictness = |verdict| {
            ["allowed", "asked", "refused"]
                .iter()
                .position(|it| *it == verdict)
                .unwrap()
        };
        let starts = [
            (80, "a.example", "GET"),
            (80, "b.example", "GET"),
            (80, "a.example", "PUT"),
            (81, "a.example", "GET"),
        ];
        let requests = starts.map(|it| ["/", "/a", "/ab", "/ax", "/a/b", "/a/c"].map(|path| (it.0, it.1, it.2, path)));
        for roles in [&[][..], &["user"], &["admin"], &["user", "admin"]] {
            let token = JwtClaims::new(serde_json::from_value(json!({"iss": "sso", "roles": roles})).unwrap());
            for request in requests.concat() {
                let ours = converted.decide_at_ingress(request, &token);
                let routes = [false, true].map(|by_segment| self.pick_route(request, by_segment));
                for theirs in routes.iter().flatten().map(|route| self.decide(route, roles)) {
                    assert!(strictness(ours) >= strictness(theirs), "widened: {request:?} {roles:?}");
                    let is_same_route = routes[0].map(|it| it.path) == routes[1].map(|it| it.path);
                    assert!(
                        ours == theirs || !is_exact || !is_same_route,
                        "narrowed: {request:?} {roles:?}"
                    );
                }
            }
        }
    }
}

proptest! {
    #[test]
    fn api_gateway_never_checks_less(
        enforced_role in option::weighted(0.3, Just("user")),
        default_role in option::of(Just("admin")),
        is_checked in any::<bool>(),
        routes in vec(generate_route(), 1..5),
    ) {
        Gateway { enforced_role, default_role, is_checked, routes }.compare();
    }
}

#[test]
fn provider_in_the_mesh_becomes_a_filter_of_the_checked_rules() {
    let route = |(path, is_checked)| Route {
        port: 80,
        path: ("PathPrefix", path),
        is_checked,
        ..Route::default()
    };
    let gateway = Gateway {
        routes: [("/a", Some(true)), ("/", None)].map(route).into(),
        ..Gateway::default()
    };
    let input = gateway.write("{service: {name: pay}}");
    let converted = convert(&(pay_service("") + &input), None);
    converted.assert_no_errors();
    let backends = ["route-0", "route-1"].map(|name| {
        converted.spec("HTTPRoute", name)["rules"][0]["filters"][0]["externalAuth"]["backendRef"]["name"].as_str()
    });
    assert_eq!(backends, [Some("pay"), None]);
    let verdicts =
        ["/a", "/ax", "/b"].map(|path| converted.decide_at_ingress((80, "", "GET", path), &JwtClaims::default()));
    assert_eq!(verdicts, ["allowed", "refused", "allowed"]);
    let without_port = convert(&(build_service("shop", "pay") + &input), None);
    assert!(without_port.migration.objects.iter().all(|it| it["kind"] != "Gateway"));
}
