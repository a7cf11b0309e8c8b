use super::{build_crd, build_service, convert_sources};
use crate::{
    DefaultPolicy,
    testing::{CALL, Call, convert, deployment, pay_deployment},
};

const ALLOW: &str = "[{name: web, action: allow}]";
const DENY: &str = "[{name: web, action: deny}]";

fn build_annotated(labels: &str, annotations: &[&str]) -> String {
    let annotations: Vec<_> = annotations
        .iter()
        .map(|it| format!("consul.hashicorp.com/{it}"))
        .collect();
    let metadata = format!("labels: {{{labels}}}, annotations: {{{}}}", annotations.join(", "));
    build_service("shop", "pay") + &deployment("other", "other", &metadata)
}

#[test]
fn intention_covers_only_the_port_of_its_service() {
    let shared = build_annotated(
        "app: pay",
        &["connect-service: 'pay,admin'", "connect-service-port: 'http,9090'"],
    );
    let [unmeshed, excluded] = [
        "connect-inject: 'false'",
        "transparent-proxy-exclude-inbound-ports: '9090'",
    ]
    .map(|it| build_annotated("app: pay", &[it]));
    for (sources, pods, default, expected) in [
        (ALLOW, &unmeshed, DefaultPolicy::Allow, [true, true]),
        (ALLOW, &excluded, DefaultPolicy::Allow, [true, true]),
        (ALLOW, &pay_deployment(), DefaultPolicy::Deny, [true, false]),
        (
            ALLOW,
            &build_annotated("app: pay", &[]),
            DefaultPolicy::Allow,
            [true, false],
        ),
        (ALLOW, &shared, DefaultPolicy::Deny, [true, false]),
        (DENY, &shared, DefaultPolicy::Allow, [false, true]),
    ] {
        let converted = convert_sources(sources, pods, default);
        assert_eq!(
            [8080, 9090].map(|port| converted.allows(Call { port, ..CALL })),
            expected
        );
    }
}

#[test]
fn annotations_decide_which_pods_are_the_destination() {
    let foreign = build_annotated("app: pay, role: admin", &["kubernetes-service: admin"])
        + &deployment("pay", "pay", "labels: {app: pay, role: api}");
    let converted = convert_sources(ALLOW, &foreign, DefaultPolicy::Deny);
    let allowed = ["api", "admin"].map(|role| {
        converted.allows(Call {
            labels: &[("app", "pay"), ("role", role)],
            ..CALL
        })
    });
    assert_eq!(allowed, [true, false]);
    let own = build_annotated("app: other", &["connect-service: pay"]);
    assert!(!convert_sources(DENY, &own, DefaultPolicy::Allow).allows(Call {
        labels: &[("app", "other")],
        ..CALL
    }));
}

#[test]
fn name_without_a_namespace_denies_in_all() {
    let services = ["shop", "blog"]
        .map(|it| build_service(it, "pay") + &build_service(it, "web"))
        .concat();
    let converted = convert_sources(
        DENY,
        &(services + &deployment("web", "web", "labels: {app: web}")),
        DefaultPolicy::Allow,
    );
    assert!(!converted.allows(Call {
        from: "blog/web",
        ..CALL
    }));
    assert!(!converted.allows(Call {
        namespace: "blog",
        ..CALL
    }));
}

#[test]
fn nothing_is_printed_beside_intentions_that_are_not_read() {
    for more in [
        &build_crd("ServiceIntention", "db", "{}"),
        "---\n[{DestinationName: db}]",
        "---\nconfig_entries: {}",
    ] {
        assert!(
            convert_sources(ALLOW, more, DefaultPolicy::Allow)
                .migration
                .objects
                .is_empty()
        );
    }
}

#[test]
fn unknown_ports_are_closed_or_reported() {
    let portless = pay_deployment().replace("{name: http, containerPort: 8080}", "");
    let converted = convert_sources(ALLOW, &portless, DefaultPolicy::Deny);
    converted.assert_finding("declare no port");
    assert!(!converted.allows(CALL));
    convert_sources(ALLOW, "", DefaultPolicy::Deny).assert_finding("allows all ports of pay.shop");
    convert_sources(DENY, &portless, DefaultPolicy::Allow).assert_finding("default allows all ports");
}

#[test]
fn default_applies_without_config_entries() {
    let pods = build_annotated("app: pay", &["connect-inject: 'true'"]);
    let converted = convert(&pods, Some(DefaultPolicy::Deny));
    converted.assert_no_errors();
    assert!(!converted.allows(CALL));
    convert(&pods, None).assert_finding("no access policy is written");
}

#[test]
fn denial_applies_to_later_revisions() {
    let service = build_service("shop", "pay").replace("app: pay", "app: pay, rollouts-pod-template-hash: abc");
    assert!(!convert_sources(DENY, &service, DefaultPolicy::Allow).allows(CALL));
    let converted = convert_sources("[]", &(service + &pay_deployment()), DefaultPolicy::Allow);
    assert!(converted.allows(CALL) && !converted.allows(Call { port: 9090, ..CALL }));
}
