use crate::{
    DefaultPolicy, MigrateOptions,
    testing::{convert, convert_with, deployment, object, pay_service, yaml},
};

fn server(name: &str, more: &str) -> String {
    object(
        "policy.linkerd.io",
        "Server",
        name,
        &format!("podSelector: {{}}, port: 80, {more}"),
    )
}

#[test]
fn an_unread_field_is_an_error_with_its_line() {
    convert(&server("pay", "\n  extra: {a: 1}"), None).assert_finding("in.yaml:6: error: spec.extra: is not converted");
}

#[test]
fn nothing_is_printed_if_no_safe_policy_exists() {
    let route = object(
        "gateway.networking.k8s.io",
        "HTTPRoute",
        "a",
        "parentRefs: [{group: policy.linkerd.io, kind: Server, name: pay}]",
    );
    for (more, finding) in [
        (route.replace("}]", "}], rules: [{}]") + &route, "defined twice"),
        (server("pay", "accessPolicy: audit"), "defined twice"),
        (server("db", "").replace("linkerd", "linkred"), "not recognized"),
        ("---\n[{Kind: service-intentions}]".to_owned(), "is an array"),
        (server("pay, namespace: istio-system", ""), "whole region"),
        (server("pay, namespace: Shop_", ""), "would be invalid"),
        (object("access.smi-spec.io", "TrafficTarget", "pay", ""), "two meshes"),
    ] {
        let converted = convert(&(server("pay", "") + &more), None);
        converted.assert_finding(finding);
        assert!(converted.migration.objects.is_empty());
    }
}

#[test]
fn a_global_service_is_exported_only_if_it_is_shared_and_unguarded() {
    let guard = object("cilium.io", "CiliumNetworkPolicy", "pay", "");
    let standard = object("networking.k8s.io", "NetworkPolicy", "pay", "");
    let [inbound, outbound] = ["ingress: [{}]", "egress: [{}]"]
        .map(|spec| object("networking.k8s.io", "NetworkPolicy", "web, namespace: ops", spec));
    for (annotation, more, kinds) in [
        ("", "", "FailoverPolicy ServiceExport"),
        ("service.cilium.io/affinity: local", "", "ServiceExport"),
        ("service.cilium.io/shared: 'false'", "", "FailoverPolicy"),
        ("io.cilium/shared-service: maybe", "", "FailoverPolicy"),
        ("", guard.as_str(), "FailoverPolicy"),
        ("", standard.as_str(), "FailoverPolicy"),
        ("", inbound.as_str(), "FailoverPolicy ServiceExport"),
        ("", outbound.as_str(), "FailoverPolicy"),
    ] {
        let service = pay_service(&format!(
            "annotations: {{service.cilium.io/global: 'true', {annotation}}}"
        ));
        let objects = convert(&(service + more), None).migration.objects;
        let found: Vec<_> = objects.iter().filter_map(|object| object["kind"].as_str()).collect();
        assert_eq!(found.join(" "), kinds);
    }
}

#[test]
fn remote_affinity_prefers_the_given_peers() {
    let service = pay_service("annotations: {service.cilium.io/global: 'true', service.cilium.io/affinity: remote}");
    convert(&service, None).assert_finding("pass --peer");
    let options = MigrateOptions {
        regions: [("east".to_owned(), "us".to_owned())].into(),
        ..MigrateOptions::default()
    };
    assert_eq!(
        convert_with(&service, &options).spec("FailoverPolicy", "pay")["weights"],
        yaml("us: 1")
    );
}

#[test]
fn istio_gets_a_report_and_no_objects() {
    let pool = "host: pay, trafficPolicy: {connectionPool: {tcp: {maxConnections: 1}}}";
    let config =
        object("", "ConfigMap", "istio", "") + "data: {mesh: 'outboundTrafficPolicy: {mode: REGISTRY_ONLY}'}\n";
    let cases = [
        (
            object("networking.istio.io", "DestinationRule", "pay", pool),
            "maxConnections: also counts",
        ),
        (
            object("extensions.istio.io", "WasmPlugin", "pay", ""),
            "error: kind: WasmPlugin is not supported",
        ),
        (config, "error: data.mesh.outboundTrafficPolicy"),
        (
            object(
                "install.istio.io",
                "IstioOperator",
                "a",
                "values: {meshConfig: {defaultServiceExportTo: [.]}}",
            ),
            "error: spec.values.meshConfig.defaultServiceExportTo",
        ),
        (
            object(
                "security.istio.io",
                "AuthorizationPolicy",
                "a",
                "rules: [{when: [{key: source.principal, values: [a/*]}]}]",
            ),
            "key: names regions",
        ),
        (
            object("", "Namespace", "shop, labels: {istio-injection: enabled}", ""),
            "isthmus.dev/inject",
        ),
        (
            deployment("pay", "pay", "annotations: {sidecar.istio.io/proxyCPU: 1m}"),
            "isthmus.dev/proxy-cpu",
        ),
        (
            object("", "Service", "pay", "ports: [{name: web, port: 80}]"),
            "declares no protocol",
        ),
    ];
    let converted = convert(&cases.iter().map(|(yaml, _)| yaml.as_str()).collect::<String>(), None);
    assert!(converted.migration.objects.is_empty());
    for (_, finding) in cases {
        converted.assert_finding(finding);
    }
}

#[test]
fn what_osm_may_have_denied_by_default_is_reported() {
    let pods = deployment(
        "pay",
        "pay",
        "annotations: {openservicemesh.io/sidecar-injection: enabled}",
    );
    for (default, finding) in [
        (None, "no policy is written"),
        (Some(DefaultPolicy::Deny), "all external hosts are allowed"),
        (Some(DefaultPolicy::Allow), "allows all ports"),
    ] {
        convert(&pods, default).assert_finding(finding);
    }
}

#[test]
fn minimum_tls_version_becomes_an_annotation() {
    let spec = "meshConfig: {meshMTLS: {minProtocolVersion: TLSV1_3}}";
    let converted = convert(&object("install.istio.io", "IstioOperator", "a", spec), None);
    let annotations = &converted.migration.objects[0]["metadata"]["annotations"];
    assert_eq!(annotations["isthmus.dev/min-tls-version"], "1.3");
}

#[test]
fn extension_providers_become_a_collector_and_external_authorizations() {
    let spec = "meshConfig: {extensionProviders: [{name: opa, envoyExtAuthzGrpc: {service: opa.auth, port: '9191'}}, \
                {name: jaeger, opentelemetry: {service: jaeger.tracing, port: 4317}}]}";
    let converted = convert(&object("install.istio.io", "IstioOperator", "a", spec), None);
    assert_eq!(
        converted.spec("ExternalAuthorization", "opa")["address"],
        "opa.auth:9191"
    );
    let annotations = &converted.migration.objects[1]["metadata"]["annotations"];
    assert_eq!(annotations["isthmus.dev/collector"], "http://jaeger.tracing:4317");
}

#[test]
fn response_header_pattern_is_noted() {
    let spec = "meshConfig: {extensionProviders: [{name: login, envoyExtAuthzHttp: \
                {service: login.auth, port: 80, headersToUpstreamOnAllow: ['x-*']}}]}";
    convert(&object("install.istio.io", "IstioOperator", "a", spec), None).assert_finding("also removes");
}
