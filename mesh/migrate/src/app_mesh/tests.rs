use serde_json::{Value, json};

use crate::{
    input::peek_items,
    testing::{CALL, Call, Converted, convert, yaml},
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
    let documents = SHOP.map(|(kind, name, spec)| {
        let spec = yaml(
            &replacements
                .iter()
                .fold(spec.to_owned(), |spec, (from, to)| spec.replace(*from, to)),
        );
        json!({"apiVersion": "appmesh.k8s.aws/v1beta2", "kind": kind, "metadata": {"name": name}, "spec": spec})
            .to_string()
    });
    convert(&documents.join("\n---\n"), None)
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
fn external_host_is_allowed_only_if_the_whole_namespace_may_call_it() {
    let input = "
virtualNode:
  meshName: shop
  virtualNodeName: bank
  status: {status: ACTIVE}
  spec: {serviceDiscovery: {dns: {hostname: example.com}}, listeners: [{portMapping: {port: 443, protocol: tcp}}]}
---
{virtualServiceName: example.com, spec: {provider: {virtualNode: {virtualNodeName: bank}}}}
---
{virtualNodeName: web, spec: {backends: [{virtualService: {virtualServiceName: example.com}}]}}
";
    assert_eq!(
        convert(input, None).spec("EgressPolicy", "app-mesh")["allow"][1],
        "example.com:443"
    );
    let converted = convert(&format!("{input}---\n{{virtualNodeName: cart, spec: {{}}}}"), None);
    converted.assert_finding("only some nodes in shop");
    assert_eq!(
        converted.spec("EgressPolicy", "app-mesh")["allow"],
        json!(["*.amazonaws.com:443"])
    );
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
