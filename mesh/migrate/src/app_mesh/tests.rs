use serde_json::{Value, json};

use crate::{
    input::peek_items,
    testing::{CALL, Call, Converted, convert, deployment, yaml},
};

/// The kind, name and spec of CRDs.
const SHOP: [(&str, &str, &str); 8] = [
    ("Mesh", "shop", "egressFilter: {type: DROP_ALL}"),
    ("VirtualNode", "cart", "podSelector: {matchLabels: {app: cart}}"),
    (
        "VirtualNode",
        "web",
        "
podSelector: {matchLabels: {app: web}}
backends: [{virtualService: {virtualServiceRef: {name: pay}}}]",
    ),
    (
        "VirtualNode",
        "pay-v1",
        "
podSelector: {matchLabels: {app: pay}}
serviceDiscovery: {dns: {hostname: pay-v1.shop.svc.cluster.local}}
listeners: [{portMapping: {port: 8080, protocol: http}, tls: null}]",
    ),
    (
        "VirtualService",
        "pay",
        "provider: {virtualRouter: {virtualRouterRef: {name: pay}}}",
    ),
    (
        "VirtualRouter",
        "pay",
        "
routes:
- name: rest
  httpRoute: {match: {prefix: /}, action: &action {weightedTargets: [{virtualNodeRef: {name: pay-v1}, weight: 1}]}}
- name: cards
  httpRoute:
    match: {prefix: /cards, headers: [{name: Tier, invert: true, match: {range: {start: 1, end: 3}}}]}
    retryPolicy: {maxRetries: 2, perRetryTimeout: {unit: ms, value: 500}, httpRetryEvents: [server-error]}
    action: *action",
    ),
    (
        "VirtualGateway",
        "edge",
        "{namespaceSelector: {}, listeners: [{portMapping: {port: 80, protocol: http}}]}",
    ),
    (
        "GatewayRoute",
        "pay",
        "httpRoute: {match: {prefix: /pay}, action: {target: {virtualService: {virtualServiceRef: {name: pay}}}}}",
    ),
];

fn convert_shop(replacements: &[(&str, &str)]) -> Converted {
    convert(&build_shop(replacements), None)
}

fn build_shop(replacements: &[(&str, &str)]) -> String {
    let documents = SHOP.map(|(kind, name, spec)| {
        let spec = yaml(
            &replacements
                .iter()
                .fold(spec.to_owned(), |spec, (from, to)| spec.replace(*from, to)),
        );
        json!({"apiVersion": "appmesh.k8s.aws/v1beta2", "kind": kind, "metadata": {"name": name}, "spec": spec})
            .to_string()
    });
    documents.join("\n---\n") + "\n"
}

#[test]
fn routes_are_ordered_and_get_the_default_timeout() {
    let converted = convert_shop(&[]);
    converted.assert_no_errors();
    let expected = "
name: cards
match: [{uri: {prefix: /cards}, withoutHeaders: {tier: {regex: '0*(1|2)'}}}]
route: [{destination: {host: pay-v1.shop.svc.cluster.local, port: {number: 8080}}, weight: 1}]
retries: {attempts: 2, perTryTimeout: 500ms, retryOn: 5xx}
timeout: 15s";
    assert_eq!(converted.spec("VirtualService", "pay")["http"][0], yaml(expected));
    let converted = convert_shop(&[("name: rest", "name: rest\n  priority: 0")]);
    assert_eq!(converted.spec("VirtualService", "pay")["http"][0]["name"], "rest");
}

#[test]
fn gateway_routes_are_combined_with_the_routes_of_the_rewritten_path() {
    let converted = convert_shop(&[]);
    let rules = peek_items(&converted.spec("VirtualService", "edge.ingress")["http"]).iter();
    let paths: Value = rules
        .map(|it| json!([it["name"], it["match"][0]["uri"], it["rewrite"]["uri"]]))
        .collect();
    let expected = json!([
        ["cards", {"prefix": "/pay/cards"}, "/cards"],
        ["rest", {"exact": "/pay"}, "/"],
        ["rest", {"prefix": "/pay/"}, "/"],
    ]);
    assert_eq!(paths, expected);
}

#[test]
fn gateway_route_keeps_the_requests_that_its_service_does_not_route() {
    let converted = convert_shop(&[("{prefix: /}", "{prefix: /public}")]);
    converted.assert_no_errors();
    let expected = "
- {match: [{uri: {exact: /pay}}], directResponse: {status: 404}}
- {match: [{uri: {prefix: /pay/}}], directResponse: {status: 404}}";
    let rules = peek_items(&converted.spec("VirtualService", "edge.ingress")["http"]);
    assert_eq!(json!(rules[2..]), yaml(expected));
}

#[test]
fn only_callers_with_the_backend_are_allowed() {
    let (open, mutual) = (
        ("DROP_ALL", "ALLOW_ALL"),
        ("tls: null", "tls: {mode: STRICT, validation: {trust: {}}}"),
    );
    let certified = (
        "backends:",
        "backendDefaults: {clientPolicy: {tls: {certificate: {sds: {secretName: web}}}}}\nbackends:",
    );
    let named = ("trust: {}", "subjectAlternativeNames: {match: {exact: [other]}}");
    for (replacements, expected) in [
        (vec![], [true, true, false, false]),
        (vec![open], [true; 4]),
        (vec![open, mutual, certified], [true, false, false, false]),
        (vec![mutual, certified, named], [false; 4]),
        (
            vec![mutual, certified, ("{certificate:", "{enforce: false, certificate:")],
            [false; 4],
        ),
        (
            vec![mutual, certified, ("{certificate:", "{ports: [9090], certificate:")],
            [false; 4],
        ),
        (
            vec![
                mutual,
                certified,
                (
                    "[{virtualService: {",
                    "[{virtualService: {clientPolicy: {tls: {enforce: true}}, ",
                ),
            ],
            [false; 4],
        ),
        (
            vec![
                mutual,
                (
                    "[{virtualService: {",
                    "[{virtualService: {clientPolicy: {tls: {certificate: {sds: {secretName: web}}}}, ",
                ),
            ],
            [true, false, false, false],
        ),
    ] {
        let converted = convert_shop(&replacements);
        let allowed =
            ["shop/web", "shop/edge", "shop/cart", "us/shop/web"].map(|from| converted.allows(Call { from, ..CALL }));
        assert_eq!(allowed, expected, "{replacements:?}");
    }
    assert!(!convert_shop(&[]).allows(Call {
        labels: &[("app", "cart")],
        ..CALL
    }));
    let expressions = (
        "matchLabels: {app: pay}",
        "matchExpressions: [{key: app, operator: Exists}]",
    );
    assert!(convert_shop(&[expressions]).migration.objects.is_empty());
}

#[test]
fn pods_that_two_nodes_select_get_the_backends_of_neither() {
    let pods = deployment("web", "front", "labels: {app: web}");
    for (cart, expected) in [("{app: cart}", true), ("{app: web}", false)] {
        let converted = convert(&(build_shop(&[("{app: cart}", cart)]) + &pods), None);
        assert_eq!(
            converted.allows(Call {
                from: "shop/front",
                ..CALL
            }),
            expected
        );
    }
}

#[test]
fn backend_grants_only_what_its_routes_send() {
    let converted = convert_shop(&[
        ("{prefix: /}", "{prefix: /public, method: GET}"),
        ("weight: 1", "weight: 1, port: 8080"),
        ("tls: null}", "}, {portMapping: {port: 9090, protocol: http}}"),
    ]);
    let calls = [
        (8080, "GET /public/a"),
        (9090, "GET /public"),
        (8080, "GET /admin"),
        (8080, "PUT /public"),
    ];
    assert_eq!(
        calls.map(|(port, request)| converted.allows(Call { port, request, ..CALL })),
        [true, false, false, false]
    );
}

#[test]
fn egress_filter_of_another_mesh_opens_nothing() {
    let converted = convert_shop(&[
        ("DROP_ALL", "ALLOW_ALL"),
        ("backends:", "meshRef: {name: live}\nbackends:"),
    ]);
    converted.assert_finding("DROP_ALL is assumed");
    assert!(!converted.allows(Call {
        from: "shop/cart",
        ..CALL
    }));
}

const EXTERNAL_HOSTS: &str = "
virtualNode:
  meshName: shop
  virtualNodeName: a
  status: {status: ACTIVE}
  spec: {serviceDiscovery: {dns: {hostname: a.example}}, listeners: [{portMapping: {port: 443, protocol: tcp}}]}
---
virtualNodeName: b
spec: {serviceDiscovery: {dns: {hostname: b.example}}, listeners: [{portMapping: {port: 443, protocol: tcp}}]}
---
{virtualServiceName: a.example, spec: {provider: {virtualNode: {virtualNodeName: a}}}}
---
{virtualServiceName: b.example, spec: {provider: {virtualNode: {virtualNodeName: b}}}}
---
{virtualServiceName: c.example, spec: {provider: {virtualRouter: {virtualRouterName: c}}}}
---
{virtualRouterName: c, spec: {listeners: [{portMapping: {port: 444, protocol: tcp}}]}}
---
{routeName: c, virtualRouterName: c, spec: {tcpRoute: {action: {weightedTargets: [{virtualNode: a, weight: 1}]}}}}
";

#[test]
fn external_host_is_reached_only_by_nodes_with_that_backend() {
    let hosts = [
        ("a.example", 443, "a.example"),
        ("b.example", 443, "b.example"),
        ("c.example", 444, "a.example"),
    ];
    let mut exact = 0;
    for case in 0..64 {
        let nodes =
            [("web", case % 8), ("cart", case / 8)].map(|(name, bits)| (name, [1, 2, 4].map(|bit| bits & bit != 0)));
        let mut input = EXTERNAL_HOSTS.to_owned();
        for (name, has_backends) in nodes {
            let backends = hosts.iter().zip(has_backends).filter(|(_, has)| *has);
            let backends: Value = backends
                .map(|(host, _)| json!({"virtualService": {"virtualServiceName": host.0}}))
                .collect();
            input += &format!("---\n{{virtualNodeName: {name}, spec: {{backends: {backends}}}}}\n");
        }
        let converted = convert(&input, None);
        let has_error = converted.findings().contains("error:");
        exact += u32::from(!has_error);
        for (name, has_backends) in nodes {
            assert!(
                converted
                    .route_egress(("shop", name), "s3.amazonaws.com", 443)
                    .is_some()
            );
            for ((host, port, address), has) in hosts.into_iter().zip(has_backends) {
                match converted.route_egress(("shop", name), host, port) {
                    Some(route) => assert!(has && route.endpoints == [(address.to_owned(), 443)], "{name}: {input}"),
                    None => assert!(!has || has_error, "{name}: {input}"),
                }
            }
        }
    }
    // All but those where the nodes differ in the router, or each has a host of its own.
    assert_eq!(exact, 28);
}

#[test]
fn template_references_are_resolved() {
    let template = "
Parameters: {Port: {Default: 5432}, Zone: {Type: String}}
Resources:
  Record: {Type: 'AWS::ServiceDiscovery::Service', Properties: {Name: db}}
  Node:
    Type: AWS::AppMesh::VirtualNode
    Properties:
      VirtualNodeName: {'Fn::Join': ['-', [db, main]]}
      Spec:
        Listeners: [{PortMapping: {Port: !Ref Port, Protocol: tcp}}]
        ServiceDiscovery:
          AWSCloudMap: {NamespaceName: {Ref: Zone}, ServiceName: !GetAtt Record.Name, Attributes: [{Key: role, Value: main}]}
  Service:
    Type: AWS::AppMesh::VirtualService
    Properties:
      VirtualServiceName: !Sub '${Record.Name}.${Zone}'
      Spec: {Provider: {VirtualNode: {VirtualNodeName: {'Fn::GetAtt': [Node, VirtualNodeName]}}}}
";
    let converted = convert(template, None);
    converted.assert_no_errors();
    let expected = yaml("destination: {host: db.shop.svc.cluster.local, subset: db-main, port: {number: 5432}}");
    assert_eq!(converted.spec("VirtualService", "db")["tcp"][0]["route"][0], expected);
    assert_eq!(
        converted.spec("DestinationRule", "db")["subsets"][0]["labels"],
        yaml("role: main")
    );
    convert(&template.replace("{Name: db}", "{Name: !GetAtt Record.Name}"), None).assert_finding("leads into a loop");
}

#[test]
fn single_route_may_have_a_priority_and_a_qualified_target() {
    let priority = (
        "httpRoute: {match: {prefix: /pay}",
        "priority: 1\nhttpRoute: {match: {prefix: /pay}",
    );
    let target = ("virtualNodeRef: {name: pay-v1}", "virtualNodeName: pay-v1-shop");
    convert_shop(&[priority, target]).assert_no_errors();
}

#[test]
fn direct_call_needs_the_headers_of_a_route() {
    let converted = convert_shop(&[(
        "{prefix: /}",
        "{prefix: /, headers: [{name: Tier, match: {prefix: gold}}]}",
    )]);
    let allows = |headers| converted.allows(Call { headers, ..CALL });
    assert!(allows(&[("tier", "golden")]));
    assert!(!allows(&[("tier", "free")]) && !allows(&[]));
    converted.assert_finding("namespaces without a virtual node");
}

#[test]
fn shadowed_route_allows_no_caller() {
    let converted = convert_shop(&[
        ("name: rest", "name: rest\n  priority: 0"),
        ("weight: 1", "weight: 1, port: 8080"),
        (
            "*action",
            "{weightedTargets: [{virtualNodeRef: {name: pay-v1}, weight: 1, port: 9090}]}",
        ),
        ("tls: null}", "}, {portMapping: {port: 9090, protocol: http}}"),
    ]);
    converted.assert_no_errors();
    let request = "GET /cards";
    assert_eq!(
        [8080, 9090].map(|port| converted.allows(Call { port, request, ..CALL })),
        [true, false]
    );
}
