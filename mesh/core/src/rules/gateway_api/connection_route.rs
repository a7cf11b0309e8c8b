//! TCPRoute and TLSRoute: routing of non-HTTP connections, by SNI for TLS. Deterministic, no I/O.

use http::StatusCode;

use super::route::{self, read_action};
use crate::rules::{ObjectMetadata, RouteMatch, RouteRule, RouteSet, SpecField, StringMatcher, TrafficKind, read_host};

/// Reads the `spec` of a TCPRoute.
pub(in crate::rules) fn read_tcp_route(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> RouteSet {
    read_connection_route(spec, metadata, TrafficKind::Tcp, &[])
}

/// Reads the `spec` of a TLSRoute.
pub(in crate::rules) fn read_tls_route(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> RouteSet {
    let hostnames = spec.get("hostnames").required();
    hostnames.reject_if_empty("is empty; list the TLS server names, or write a TCPRoute");
    let names = hostnames.items_up_to(16);
    let hosts = names.iter().filter_map(|name| read_host(name, &metadata.namespace));
    let matches = hosts.map(|host| RouteMatch {
        host: Some(StringMatcher::host_name(&host)),
        ..RouteMatch::default()
    });
    read_connection_route(spec, metadata, TrafficKind::Tls, &matches.collect::<Vec<_>>())
}

fn read_connection_route(
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
    traffic: TrafficKind,
    matches: &[RouteMatch],
) -> RouteSet {
    route::read_route_set(spec, metadata, |rule, name| {
        for backend in rule.get("backendRefs").items() {
            let filters = backend.get("filters");
            filters.reject_if_present("applies only to requests: connection data is not inspected");
        }
        let action = read_action(rule, &metadata.namespace, StatusCode::SERVICE_UNAVAILABLE);
        RouteRule::new(traffic, name, matches.to_vec(), action)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::rules::{
        Spec, TrafficKind,
        testing::{assert_finding, build_test_object, collect_findings, parse_valid},
    };

    fn build_route(kind: &str, backend: &Value, hostnames: &Value) -> Value {
        let parent = json!({"group": "", "kind": "Service", "name": "db", "port": 5432});
        let mut spec = json!({"parentRefs": [parent], "rules": [{"backendRefs": [backend]}]});
        if !hostnames.is_null() {
            spec["hostnames"] = hostnames.clone();
        }
        build_test_object("gateway.networking.k8s.io/v1alpha2", kind, &spec)
    }

    #[test]
    fn tcp_route_matches_all_and_tls_route_matches_sni() {
        let backend = json!({"name": "db-v2", "port": 5432});
        for (kind, names, traffic, tests) in [
            ("TCPRoute", Value::Null, TrafficKind::Tcp, &[][..]),
            (
                "TLSRoute",
                json!(["db", "*.example.com"]),
                TrafficKind::Tls,
                &["host = db.shop", "host = *.example.com"],
            ),
        ] {
            let object = build_route(kind, &backend, &names);
            assert_eq!(collect_findings(&object), Vec::<String>::new());
            let Spec::Routes(routes) = parse_valid(&object) else {
                panic!("no routes")
            };
            let matches: Vec<_> = routes.rules[0].matches.iter().map(ToString::to_string).collect();
            assert_eq!(
                (routes.rules[0].traffic, matches),
                (traffic, tests.iter().map(ToString::to_string).collect())
            );
        }
        assert_finding(
            &build_route("TLSRoute", &backend, &Value::Null),
            "refused",
            "spec.hostnames",
            "is missing",
        );
        assert_finding(
            &build_route("TLSRoute", &backend, &json!([])),
            "refused",
            "spec.hostnames",
            "is empty",
        );
        let filtered = json!({"name": "db-v2", "port": 5432, "filters": []});
        let path = "spec.rules[0].backendRefs[0].filters";
        assert_finding(
            &build_route("TCPRoute", &filtered, &Value::Null),
            "refused",
            path,
            "applies only to requests",
        );
    }
}
