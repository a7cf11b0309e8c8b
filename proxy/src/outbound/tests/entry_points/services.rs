//! Tests that rules for mesh services apply through every way of entering the proxy.

use mesh::{
    model::{Protocol, Tenant, TenantQuota, compute_virtual_ips},
    route::SampleRequest,
};

use super::*;

/// Starts the headless service `api.shop`, with the subsets `v1`, `v2`, `sick` (responds 500) and `silent`.
async fn start_mesh(objects: Vec<CatalogResource>) -> (ProxyTestMesh, EntryPointClient, [ProxyEntryPoint; 5]) {
    start_api_service(ProxyTestMesh::new(), objects).await
}

async fn start_api_service(
    mut world: ProxyTestMesh,
    objects: Vec<CatalogResource>,
) -> (ProxyTestMesh, EntryPointClient, [ProxyEntryPoint; 5]) {
    // A decoy application on the pods' own port. A request reaches it only by bypassing the mesh.
    let port = world.start_application("bypassed the mesh").await.address.port();
    world.add_service("api.shop", port, Protocol::Http);
    if let Some(CatalogResource::Service(service)) = world.resources.last_mut() {
        service.headless = true;
    }
    let mut subsets = Vec::new();
    for name in ["v1", "v2", "sick", "silent"] {
        let application = match name {
            "silent" => start_silent_server(&world).await,
            _ => world.start_application(name).await,
        };
        application
            .is_failing
            .store(name == "sick", std::sync::atomic::Ordering::Relaxed);
        world.start_workload(name, "api.shop", "eu", application);
        if let Some(CatalogResource::Endpoint(endpoint)) = world.resources.last_mut() {
            Arc::make_mut(endpoint).labels = [("version", name)].into_iter().collect();
        }
        subsets.push(json!({"name": name, "labels": {"version": name}}));
    }
    let cookie = json!({"httpCookie": {"name": "session", "ttl": "60s"}});
    subsets[1]["trafficPolicy"] = json!({"loadBalancer": {"consistentHash": cookie}});
    let rule = build_istio_object("DestinationRule", &json!({"host": "api", "subsets": subsets}));
    world.resources.extend(objects.into_iter().chain([rule]));
    let caller = EntryPointClient::start(&mut world, "api.shop", port);
    let entries = [
        ProxyEntryPoint::HttpProxy,
        ProxyEntryPoint::Connect,
        ProxyEntryPoint::Upstream,
        ProxyEntryPoint::Capture(compute_virtual_ips(&"api.shop".parse().unwrap(), 0)[0]),
        ProxyEntryPoint::Capture(LOOPBACK),
    ];
    (world, caller, entries)
}

fn route_to_subset(subset: &str) -> Value {
    json!([{"destination": {"host": "api", "subset": subset}}])
}

fn build_prefix_match(path: &str) -> Value {
    json!([{"uri": {"prefix": path}}])
}

fn all_features_virtual_service() -> CatalogResource {
    let abort = json!({"abort": {"httpStatus": 418, "percentage": {"value": 100}}});
    let headers = json!({"request": {"set": {"x-in": "1"}}, "response": {"set": {"x-out": "2"}}});
    let cors = json!({"allowOrigins": [{"exact": "https://a.example"}]});
    let http = json!([
        {"match": build_prefix_match("/admin/health"), "route": route_to_subset("v1")},
        {"name": "admin", "match": build_prefix_match("/admin"), "directResponse": {"status": 403, "body": {"string": "closed"}}},
        {"match": build_prefix_match("/old"), "redirect": {"prefixRewrite": "/new"}},
        {"match": build_prefix_match("/rewrite"), "rewrite": {"uri": "/headers"}, "route": route_to_subset("v1")},
        {"match": build_prefix_match("/files"), "rewrite": {"uri": "/public/"}, "route": route_to_subset("v1")},
        {"match": build_prefix_match("/fault"), "fault": abort, "route": route_to_subset("v1")},
        {"match": build_prefix_match("/timeout"), "timeout": "20ms", "route": route_to_subset("silent")},
        {"match": build_prefix_match("/per-try"), "retries": {"attempts": 1, "perTryTimeout": "15ms"}, "route": route_to_subset("silent")},
        {"match": build_prefix_match("/sick"), "route": route_to_subset("sick")},
        {"match": build_prefix_match("/cors"), "corsPolicy": cors, "route": route_to_subset("v1")},
        {"match": [{"headers": {"x-canary": {"exact": "yes"}}}, {"queryParams": {"v": {"exact": "2"}}}], "route": route_to_subset("v2")},
        {"headers": headers, "route": route_to_subset("v1")},
    ]);
    build_istio_object("VirtualService", &json!({"hosts": ["api"], "http": http}))
}

#[tokio::test(flavor = "multi_thread")]
async fn istio_rules_have_the_same_effect_through_every_entry_point() {
    let deny = json!({"action": "DENY", "rules": [{"to": [{"operation": {"paths": ["/secret"]}}]}]});
    let policy = build_test_object("AuthorizationPolicy", "security.istio.io", &json!({}), &deny);
    let (world, caller, entries) = start_mesh(vec![all_features_virtual_service(), policy]).await;
    for (request, expected) in [
        (("/admin", ""), (403, "closed")),
        (("/old/a", ""), (301, "/new/a\r\n")),
        (("/rewrite?a=b", ""), (200, "GET /headers?a=b")),
        (("/fault", ""), (418, "fault-injected")),
        (("/timeout", ""), (504, "20ms")),
        (("/per-try", ""), (504, "15ms")),
        (("/sick", ""), (500, "sick")),
        (
            ("/cors", "Origin: https://a.example\r\n"),
            (200, "allow-origin: https://a.example"),
        ),
        (("/", ""), (200, "\r\n\r\nv1")),
        (("/", "x-canary: yes\r\n"), (200, "\r\n\r\nv2")),
        (("/?v=2", ""), (200, "set-cookie: session=")),
        (("/headers", ""), (200, "x-in: 1")),
        (("/headers", ""), (200, "x-out: 2")),
        (("/secret", ""), (403, "access-denied")),
    ] {
        caller.assert_responses(&entries, request, expected).await;
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_route_has_the_same_effect_through_every_entry_point() {
    let redirect =
        json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "new.example", "statusCode": 302}});
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/old"}}], "filters": [redirect]}]);
    let spec = json!({"parentRefs": [{"group": "", "kind": "Service", "name": "api"}], "rules": rules});
    let route = build_test_object("HTTPRoute", "gateway.networking.k8s.io", &json!({}), &spec);
    let (world, caller, entries) = start_mesh(vec![route]).await;
    caller
        .assert_responses(&entries, ("/x/../old", ""), (302, "new.example"))
        .await;
    caller
        .assert_responses(&entries, ("/other", ""), (404, "no-rule"))
        .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_are_normalized_before_rules_match_them() {
    let (world, caller, entries) = start_mesh(vec![all_features_virtual_service()]).await;
    for path in [
        "/x/../admin",
        "/%61dmin",
        "/./admin",
        "/x/%2e%2E/admin",
        "/x\\..\\admin",
        "//admin",
        "/x/..%2Fadmin",
        "/x/..;/admin",
        "/admin/health/..%2Fusers",
        "/admin/health/..;/users",
    ] {
        caller.assert_responses(&entries, (path, ""), (403, "closed")).await;
        let question = SampleRequest::new("api.shop", "", path, []).unwrap();
        let rule = caller.proxy.explain_request("api.shop", &question).unwrap().rule;
        assert!(rule.is_some_and(|rule| rule.contains("admin")), "why {path}");
    }
    for (path, expected) in [
        ("/admin/../%68eaders?a=/../%61", (200, "GET /headers?a=/../%61\n")),
        ("/x/../r%65write", (200, "GET /headers\n")),
        ("/x/../old/%61", (301, "/new/a\r\n")),
        ("//fault", (418, "fault-injected")),
        ("//old", (200, "v1")),
        ("/admin/health", (200, "v1")),
        ("/files../admin", (400, "rewrite")),
    ] {
        caller.assert_responses(&entries, (path, ""), expected).await;
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn request_addressed_to_a_pod_is_not_load_balanced() {
    let (world, caller, _) = start_mesh(vec![all_features_virtual_service()]).await;
    let caller = EntryPointClient {
        host: "api-0.api.shop.svc.cluster.local",
        ..caller
    };
    // The pods of the test share one address, so any of them may respond.
    let mut stream = caller.connect(ProxyEntryPoint::Capture(LOOPBACK)).await.unwrap();
    let request = caller.request(ProxyEntryPoint::Upstream, "/admin", "");
    stream.write_all(request.as_bytes()).await.unwrap();
    crate::testing::eventually("a pod is connected", async || {
        !caller.proxy.workers[0].egress.pods.take_used_services().is_empty()
    })
    .await;
    assert!(
        caller
            .proxy
            .shared
            .routes
            .all_route_handles()
            .iter()
            .all(|slot| slot.total_requests() == 0)
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tcp_route_has_the_same_effect_through_every_entry_point() {
    let mut world = ProxyTestMesh::new();
    world.add_service("replica.shop", 5432, Protocol::Tcp);
    let application = world.start_uppercase_echo().await;
    world.start_workload("ep-1", "replica.shop", "eu", application);
    let tcp = json!([{"route": [{"destination": {"host": "replica"}}]}]);
    world.resources.push(build_istio_object(
        "VirtualService",
        &json!({"hosts": ["db"], "tcp": tcp}),
    ));
    let caller = EntryPointClient::start(&mut world, "db.shop", 5432);
    let address = compute_virtual_ips(&"db.shop".parse().unwrap(), 0)[0];
    for entry in [
        ProxyEntryPoint::Connect,
        ProxyEntryPoint::Upstream,
        ProxyEntryPoint::Capture(address),
    ] {
        let mut stream = caller.connect(entry).await.unwrap();
        stream.write_all(b"select").await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(read_until_closed(&mut stream).await, "SELECT", "{entry:?}");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_in_two_services_resolves_to_the_headless_one() {
    let mut world = ProxyTestMesh::new();
    for (name, is_headless) in [("api.shop", false), ("api-headless.shop", true)] {
        world.add_service(name, 8080, Protocol::Http);
        if let Some(CatalogResource::Service(service)) = world.resources.last_mut() {
            service.headless = is_headless;
        }
        let application = world.start_application("pod").await;
        world.start_workload(&name.replace('.', "-"), name, "eu", application);
    }
    let spec = json!({"selector": {"app": "api"}, "accounts": ["api"], "ports": [{"port": 8080}]});
    world.put_object("isthmus.dev/v1", "ServiceSelector", "api", &spec);
    let caller = EntryPointClient::start(&mut world, "api-headless.shop", 8080);
    let pods = &caller.proxy.workers[0].egress.pods;
    let pod = pods.find(&world.views.load(), (LOOPBACK, 8080).into()).unwrap();
    assert_eq!(pod.authority(), "api-headless.shop:8080");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn weights_and_mirrors_have_the_same_effect_through_every_entry_point() {
    let weighted = |subset, weight| json!({"destination": {"host": "api", "subset": subset}, "weight": weight});
    let route = json!([weighted("v1", 0), weighted("v2", 100)]);
    let http = json!([{"route": route, "mirror": {"host": "shadow"}}]);
    let rule = build_istio_object("VirtualService", &json!({"hosts": ["api"], "http": http}));
    let mut world = ProxyTestMesh::new();
    let shadow = world.start_application("shadow").await;
    world.add_service("shadow.shop", 80, Protocol::Http);
    world.start_workload("shadow", "shadow.shop", "eu", shadow.clone());
    let (world, caller, entries) = start_api_service(world, vec![rule]).await;
    let mirrored = || shadow.requests.load(std::sync::atomic::Ordering::Relaxed);
    for entry in entries {
        let before = mirrored();
        caller.assert_responses(&[entry], ("/", ""), (200, "\r\n\r\nv2")).await;
        crate::testing::eventually("the request is mirrored", async || mirrored() == before + 1).await;
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_limit_applies_through_every_entry_point() {
    let tenant = Tenant {
        id: "acme".parse().unwrap(),
        namespaces: ["shop".parse().unwrap()].into(),
        quota: TenantQuota {
            requests_per_second: 0.001,
            burst: 5.0,
            ..TenantQuota::default()
        },
        region: "eu".parse().unwrap(),
    };
    let (world, caller, entries) =
        start_mesh(vec![all_features_virtual_service(), CatalogResource::Tenant(tenant)]).await;
    // The rate limit's burst allows exactly one request per entry point.
    caller.assert_responses(&entries, ("/", ""), (200, "v1")).await;
    caller.assert_responses(&entries, ("/", ""), (429, "acme")).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grpc_route_has_the_same_effect_through_every_entry_point() {
    let set = json!({"set": [{"name": "x-rule", "value": "grpc"}]});
    let rules = json!([{
        "matches": [{"method": {"service": "shop.Pay", "method": "Charge"}}],
        "filters": [{"type": "ResponseHeaderModifier", "responseHeaderModifier": set}],
        "backendRefs": [{"name": "other", "port": 80}],
    }]);
    let spec = json!({"parentRefs": [{"group": "", "kind": "Service", "name": "api"}], "rules": rules});
    let route = build_test_object("GRPCRoute", "gateway.networking.k8s.io", &json!({}), &spec);
    let mut world = ProxyTestMesh::new();
    let other = world.start_application("other").await;
    world.add_service("other.shop", 80, Protocol::Http);
    world.start_workload("other", "other.shop", "eu", other);
    let (world, caller, entries) = start_api_service(world, vec![route]).await;
    let grpc = "Content-Type: application/grpc\r\n";
    caller
        .assert_responses(&entries, ("/shop.Pay/Charge", grpc), (200, "x-rule: grpc"))
        .await;
    world.tasks.shutdown().trigger();
}
