use serde_json::json;

use crate::testing::{CALL, Call, Converted, convert, deployment, object, pay_deployment, pay_service, yaml};

const WEB: &str = "{podSelector: {matchLabels: {app: web}}}";
const JOB: &str = "{podSelector: {matchLabels: {app: job}}}";

fn policy(app: &str, spec: &str) -> String {
    let spec = format!("podSelector: {{matchLabels: {{app: {app}}}}}, {spec}");
    object("networking.k8s.io", "NetworkPolicy", app, &spec)
}

fn cilium(spec: &str) -> String {
    let spec = format!("endpointSelector: {{matchLabels: {{app: pay}}}}, {spec}");
    object("cilium.io", "CiliumNetworkPolicy", "pay", &spec)
}

fn allow_web(ports: &str) -> String {
    policy("pay", &format!("ingress: [{{from: [{WEB}], ports: [{ports}]}}]"))
}

fn convert_shop(more: &str) -> Converted {
    let web = deployment("web", "web", "labels: {app: web}").replace("8080", "666");
    convert(&format!("{}{}{web}{more}", pay_deployment(), pay_service("")), None)
}

/// The ports that the sidecar of `pay` admits a caller to.
fn open_ports(converted: &Converted, from: &str) -> Vec<u16> {
    let is_open = |port: &u16| {
        converted.allows(Call {
            from,
            port: *port,
            ..CALL
        })
    };
    [666, 8080, 8081, 9090].into_iter().filter(is_open).collect()
}

/// linkerd/linkerd2#15246 and istio/istio#56659.
#[test]
fn the_inbound_port_leads_only_to_allowed_ports() {
    let converted = convert_shop(&allow_web("{port: 8080}"));
    converted.assert_no_errors();
    assert_eq!(open_ports(&converted, "shop/web"), [8080]);
    for caller in ["shop/pay", "ops/web", "us/shop/web"] {
        assert!(open_ports(&converted, caller).is_empty(), "{caller}");
    }
    assert_eq!(open_ports(&converted, "").len(), 4, "the network plugin decides");
    let rule = yaml(&format!("{{from: [{WEB}], ports: [{{port: 15006}}]}}"));
    assert_eq!(converted.spec("NetworkPolicy", "pay-network")["ingress"], json!([rule]));
}

/// The names are from aws/amazon-network-policy-controller-k8s#52 and antrea-io/antrea#241.
#[test]
fn ports_are_those_of_the_server() {
    for (ports, expected) in [
        ("{port: http}", vec![8080]),
        ("{port: missing}", vec![]),
        ("{port: 8080, protocol: UDP}", vec![]),
        ("{port: 8080, endPort: 8081}", vec![8080, 8081]),
        ("{port: 8000, endPort: 20000}", vec![8080, 9090]),
        ("{protocol: TCP}", vec![666, 8080, 8081, 9090]),
        ("{port: 8080, unknown: 1}", vec![]),
    ] {
        assert_eq!(
            open_ports(&convert_shop(&allow_web(ports)), "shop/web"),
            expected,
            "{ports}"
        );
    }
}

#[test]
fn a_shared_account_is_an_error_only_if_the_network_admits_both() {
    let job = deployment("job", "web", "labels: {app: job}");
    convert_shop(&(allow_web("{port: 8080}") + &job)).assert_no_errors();
    let rules = format!("ingress: [{{from: [{WEB}]}}, {{from: [{JOB}], ports: [{{port: 9090}}]}}]");
    let converted = convert_shop(&(policy("pay", &rules) + &job));
    converted.assert_finding("give each its own service account");
    assert_eq!(open_ports(&converted, "shop/web"), [9090]);
}

#[test]
fn the_server_enforces_the_egress_ports_of_its_callers() {
    let converted = convert_shop(&policy("web", "egress: [{ports: [{port: 53}, {port: 9090}]}]"));
    converted.assert_no_errors();
    assert_eq!(open_ports(&converted, "shop/web"), [9090]);
    assert_eq!(open_ports(&converted, "ops/web").len(), 4);
    let egress = &converted.spec("NetworkPolicy", "web-network")["egress"];
    assert_eq!(egress[0]["ports"][0]["port"], 15012);
    assert_eq!(egress[1]["to"][0]["podSelector"]["matchLabels"]["app"], "pay");
}

/// The empty list is from cilium/cilium#29608.
#[test]
fn cilium_rules_keep_their_defaults() {
    for (spec, expected) in [
        ("ingress: [{}]", vec![]),
        (
            "ingress: [{fromEndpoints: [matchExpressions: [{key: io.cilium.k8s.policy.cluster, operator: Exists}]], PORT}]",
            vec![8080],
        ),
        ("ingress: [{PORT}]", vec![8080]),
        ("ingress: [{fromCIDR: [], PORT}]", vec![]),
        ("ingress: [{fromEntities: [world]}]", vec![]),
        (
            "ingress: [{fromEndpoints: [{}], icmps: [{fields: [{type: 8}]}]}]",
            vec![],
        ),
        (
            "ingress: [{fromEndpoints: [{matchLabels: {'k8s:app': web}}], PORT}]",
            vec![8080],
        ),
        (
            "ingress: [{fromEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: ops}}]}]",
            vec![],
        ),
        (
            "ingress: [{fromEndpoints: [{matchLabels: {io.cilium.k8s.policy.serviceaccount: web}}], PORT}]",
            vec![8080],
        ),
        (
            "ingress: [{fromEntities: [cluster]}], ingressDeny: [{PORT}]",
            vec![666, 8081, 9090],
        ),
        ("ingressDeny: [{PORT}]", vec![]),
        (
            "ingressDeny: [{PORT}], enableDefaultDeny: {ingress: false}",
            vec![666, 8081, 9090],
        ),
    ] {
        let converted = convert_shop(&cilium(&spec.replace("PORT", "toPorts: [{ports: [{port: '8080'}]}]")));
        converted.assert_no_errors();
        assert_eq!(open_ports(&converted, "shop/web"), expected, "{spec}");
    }
}

#[test]
fn http_rules_keep_methods_with_their_paths() {
    let http = "[{method: GET, path: '/a/.*'}, {method: POST, path: /b}, {path: /c}, {method: HEAD}]";
    let spec = format!("ingress: [{{toPorts: [{{ports: [{{port: '8080'}}], rules: {{http: {http}}}}}]}}]");
    let converted = convert_shop(&cilium(&spec));
    for request in ["GET /a/1", "POST /b", "PUT /c", "GET /c", "HEAD /d"] {
        assert!(converted.allows(Call { request, ..CALL }), "{request}");
    }
    for request in ["GET /b", "POST /a/1", "PUT /b", "get /a/1", ""] {
        assert!(!converted.allows(Call { request, ..CALL }), "{request}");
    }
}

#[test]
fn what_can_cut_off_a_caller_is_reported() {
    let canary = deployment("canary", "pay", "labels: {app: pay, track: canary}").replace("8080", "8081");
    for (more, finding) in [
        (
            policy("pay", "ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}}]}]"),
            "contain no pod",
        ),
        (
            policy("pay", &format!("ingress: [{{from: [{JOB}]}}]")),
            "not in the input",
        ),
        (
            policy("pay", "ingress: [{from: [{namespaceSelector: {matchLabels: {a: b}}}]}]"),
            "Namespace shop",
        ),
        (policy("pay", "policyTypes: [Egress]"), "needs DNS"),
        (cilium("egressDeny: [{toEntities: [cluster]}]"), "from the registry"),
        (allow_web("{port: 4143}"), "no longer leads"),
        (allow_web("{port: http}") + &canary, "its own label"),
    ] {
        convert_shop(&more).assert_finding(finding);
    }
}

#[test]
fn nothing_is_opened_beside_an_unknown_restriction() {
    for more in [
        cilium("ingress: [{fromRequires: [{matchLabels: {a: b}}]}]"),
        cilium("ingressDeny: [{unknown: 1}]"),
        cilium("ingresDeny: [{fromEntities: [all]}]"),
        object("projectcalico.org", "GlobalNetworkPolicy", "all", ""),
        allow_web("{port: 9090}"),
    ] {
        let converted = convert_shop(&(allow_web("{port: 8080}") + &more));
        converted.assert_finding("no network policy is converted");
        assert!(converted.migration.objects.is_empty());
    }
}

#[test]
fn egress_is_not_opened_to_a_selector_that_covers_a_forbidden_server() {
    let canary = deployment("canary", "pay", "labels: {app: pay, track: canary}");
    let stable = "{podSelector: {matchExpressions: [{key: track, operator: DoesNotExist}]}}";
    let egress = format!("egress: [{{to: [{stable}], ports: [{{port: 8080}}]}}]");
    let converted = convert_shop(&(policy("web", &egress) + &canary));
    converted.assert_finding("its own label");
    assert!(
        !converted
            .spec("NetworkPolicy", "web-network")
            .to_string()
            .contains("15006")
    );
}
