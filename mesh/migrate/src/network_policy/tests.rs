use serde_json::json;

use crate::{
    MigrateOptions, migrate_network_policies,
    testing::{CALL, Call, Converted, convert, convert_by, deployment, object, pay_deployment, pay_service, yaml},
};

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
    let options = MigrateOptions {
        namespace: Some("shop".to_owned()),
        ..MigrateOptions::default()
    };
    let text = format!("{}{}{web}{more}", pay_deployment(), pay_service(""));
    convert_by(migrate_network_policies, &text, &options)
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
    assert_eq!(
        converted.spec("NetworkPolicy", "isthmus-pay-network")["ingress"],
        json!([rule])
    );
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
    let egress = &converted.spec("NetworkPolicy", "isthmus-web-network")["egress"];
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
        (allow_web("{port: 15006}"), "also for other regions"),
        (
            policy("pay", "ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0}}]}]"),
            "a /0 block",
        ),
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
        policy("absent", "ingress: [{ports: [{port: 1024, endPort: 65535}]}]"),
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
fn nothing_is_printed_that_would_affect_other_objects() {
    let deny_all = |name: &str| object("networking.k8s.io", "NetworkPolicy", name, "podSelector: {}");
    for (more, finding) in [
        (deny_all("all") + &deployment("job", "job", ""), "its own label"),
        (deny_all("isthmus-pay-network"), "would replace"),
        (
            object("security.istio.io", "AuthorizationPolicy", "isthmus-pay-network", ""),
            "would replace",
        ),
        ("---\n[{kind: NetworkPolicy}]".to_owned(), "is an array"),
    ] {
        let converted = convert_shop(&(allow_web("{port: 8080}") + &more));
        converted.assert_finding(finding);
        assert!(converted.migration.objects.is_empty());
    }
}

#[test]
fn meshes_and_network_policies_are_converted_apart() {
    let mesh = object(
        "split.smi-spec.io",
        "TrafficSplit",
        "pay",
        "service: pay, backends: [{service: pay, weight: 1}]",
    );
    let policies = allow_web("{port: 8080}") + &object("projectcalico.org", "StagedNetworkPolicy", "all", "");
    let converted = convert_shop(&format!("{mesh}{policies}"));
    converted.assert_no_errors();
    assert_eq!(converted.migration.objects.len(), 2);
    let run = |more: &str| {
        let converted = convert(&format!("{}{}{mesh}{more}", pay_deployment(), pay_service("")), None);
        (converted.findings(), converted.migration.objects)
    };
    assert_eq!(run(&policies), run(""));
    assert_eq!(run(&policies.replace("Staged", "Global")), run(""));
}

#[test]
fn the_default_account_gets_no_more_than_other_admitted_pods() {
    let job = deployment("job", "default", "labels: {app: job}");
    let run = |peer: &str| {
        let rules = format!("ingress: [{{from: [{JOB}]}}, {{from: [{peer}], ports: [{{port: 9090}}]}}]");
        convert_shop(&(policy("pay", &rules) + &job))
    };
    for peer in ["{podSelector: {}}", "{podSelector: {matchLabels: {app: absent}}}"] {
        run(peer).assert_finding("pods outside the input");
        assert!(!open_ports(&run(peer), "shop/default").contains(&8080), "{peer}");
    }
    run(WEB).assert_no_errors();
    convert_shop(&(policy("job", "egress: [{ports: [{port: 53}, {port: 9090}]}]") + &job)).assert_no_errors();
}

#[test]
fn exclusions_hold_for_callers_outside_the_input() {
    let except = |key: &str| {
        format!(
            "ingress: [{{fromEndpoints: [{{matchExpressions: [{{key: {key}, operator: NotIn, values: [guest]}}]}}]}}]"
        )
    };
    let deny = "ingress: [{fromEntities: [all]}], \
                ingressDeny: [{fromEndpoints: [{matchLabels: {app: guest}}], toPorts: [{ports: [{port: '8080'}]}]}]";
    for (spec, caller) in [
        (except("io.cilium.k8s.policy.serviceaccount"), "shop/guest"),
        (except("tier"), "shop/guest"),
        (except("io.cilium.k8s.namespace.labels.team"), "new/guest"),
        (deny.to_owned(), "shop/guest"),
    ] {
        let converted = convert_shop(&(cilium(&spec) + &object("", "Namespace", "shop", "")));
        converted.assert_no_errors();
        assert!(open_ports(&converted, "shop/web").contains(&8080), "{spec}");
        assert!(!open_ports(&converted, caller).contains(&8080), "{spec}");
    }
}

#[test]
fn pods_with_equal_access_are_selected_by_the_tested_labels() {
    let pod = |role: &str| object("", "Pod", &format!("{role}, labels: {{app: db, role: {role}}}"), "");
    let converted = convert_shop(&(policy("db", "ingress: []") + &pod("primary") + &pod("replica")));
    let spec = converted.spec("AuthorizationPolicy", "isthmus-primary-network");
    assert_eq!(spec["selector"]["matchLabels"], json!({"app": "db"}));
}
