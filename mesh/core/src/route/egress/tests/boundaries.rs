use super::*;

#[test]
fn route_of_a_service_entry_stays_within_its_tenant() {
    let host = "api.example.com";
    let tenant = |id: &str, namespaces: &[&str]| {
        CatalogResource::Tenant(crate::model::Tenant {
            id: id.parse().unwrap(),
            namespaces: namespaces.iter().map(|it| it.parse().unwrap()).collect(),
            quota: crate::model::TenantQuota::default(),
            region: RegionId::parse("eu").unwrap(),
        })
    };
    let entry = json!({"hosts": [host], "ports": [{"number": 80, "name": "http"}]});
    let parent = json!({"group": "networking.istio.io", "kind": "ServiceEntry", "name": "x"});
    for (namespaces, backend, applies) in [
        (["blog", "shop"], "blog", true),
        (["blog", "wiki"], "blog", false),
        (["blog", "shop"], "bank", false),
    ] {
        let rule = json!({"backendRefs": [{"name": "pay", "namespace": backend, "port": 80}]});
        let spec = json!({"parentRefs": [parent], "rules": [rule]});
        let egress = compile_egress(vec![
            tenant("media", &namespaces),
            tenant("finance", &["bank"]),
            build_object("ServiceEntry", "networking.istio.io", "blog", &entry),
            build_object("HTTPRoute", "gateway.networking.k8s.io", "blog", &spec),
        ]);
        assert_eq!(
            egress.virtual_services.contains_key(host),
            applies,
            "{namespaces:?} {backend}"
        );
    }
}

#[test]
fn secret_is_only_for_selected_sidecars_and_for_gateways_that_trust_the_rule() {
    use crate::route::CredentialUser::{Gateway, Sidecar};

    let client = compile_egress(Vec::new()).client;
    for (namespace, app, expected) in [
        ("shop", Some("web"), [true, true]),
        ("shop", Some("pay"), [false, true]),
        ("shop", None, [false, true]),
        ("istio-system", None, [false, true]),
        ("bank", Some("web"), [false, false]),
    ] {
        let tls = json!({"mode": "MUTUAL", "credentialName": "client"});
        let mut spec = json!({"host": "api.example.com", "trafficPolicy": {"tls": tls}});
        if let Some(app) = app {
            spec["workloadSelector"] = json!({"matchLabels": {"app": app}});
        }
        let view = build_view(vec![build_object(
            "DestinationRule",
            "networking.istio.io",
            namespace,
            &spec,
        )]);
        let rule = view.local_objects().find_map(|it| it.rule.destination_rule()).unwrap();
        let credential = rule.credentials().next().unwrap();
        let allowed = [Sidecar, Gateway].map(|it| it.may_use(&view, &client, credential));
        assert_eq!(allowed, expected, "{namespace} {app:?}");
        assert!(!Gateway.may_use(&build_view(Vec::new()), &client, credential));
    }
}
