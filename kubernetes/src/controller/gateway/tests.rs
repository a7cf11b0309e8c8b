//! The gateway reconciler against a mock API server, and a registry that accepts whatever parses.

use mesh::{model::View, subscribe::ViewPublisher};

use super::*;
use crate::{
    config::IngressServiceType,
    controller::{
        follow::DesiredObjects,
        kinds::wait_for_kind_change,
        pending_write::run_kube_writer,
        rules::{plan_rule_changes, tests::fake_sync_report},
        testing::MockApiServer,
    },
    inject::tests::test_injection_config,
};

const VERSION: &str = "gateway.networking.k8s.io/v1";
const GROUP: &str = "apis/gateway.networking.k8s.io/v1";
const RBAC: &str = "apis/rbac.authorization.k8s.io/v1";

struct TestCluster {
    server: MockApiServer,
    wanted: watch::Sender<DesiredObjects>,
    backends: watch::Sender<BTreeSet<ServiceName>>,
    /// The registry's objects from `isthmus apply`.
    manual: RegistryObjects,
}

impl TestCluster {
    async fn start() -> Self {
        let server = MockApiServer::start().await;
        for (kind, plural) in [
            ("GatewayClass", "gatewayclasses"),
            ("Gateway", "gateways"),
            ("HTTPRoute", "httproutes"),
            ("ReferenceGrant", "referencegrants"),
        ] {
            server.install_crd(VERSION, kind, plural);
            let annotations = json!({"gateway.networking.k8s.io/bundle-version": "v1.6.3"});
            let definition =
                json!({"metadata": {"name": format!("{plural}.{GATEWAY_API}"), "annotations": annotations}});
            server.put("apis/apiextensions.k8s.io/v1", "customresourcedefinitions", definition);
        }
        Self {
            server,
            wanted: watch::Sender::new(None),
            backends: watch::Sender::default(),
            manual: RegistryObjects::new(),
        }
    }

    fn put(&self, kind: &str, namespace: &str, name: &str, spec: &Value) {
        let metadata = json!({"name": name, "namespace": namespace, "generation": 1, "uid": name});
        let object = json!({"apiVersion": VERSION, "kind": kind, "metadata": metadata, "spec": spec});
        self.server.put(GROUP, &format!("{}s", kind.to_lowercase()), object);
    }

    /// Waits until a condition of the Gateway `public` has this reason, and returns the status.
    async fn wait_for_reason(&self, condition: &str, reason: &str) -> Value {
        let is_met = |gateway: &Value| find_reason(&gateway["status"], condition) == reason;
        self.server.wait_for(GROUP, "gateways", "public", is_met).await["status"].take()
    }

    /// Does what Kubernetes would for an object of the Gateway `public`.
    async fn complete(&self, group: &str, plural: &str, change: impl FnOnce(&mut Value)) {
        let mut object = self
            .server
            .wait_for(group, plural, "public-isthmus", Value::is_object)
            .await;
        change(&mut object);
        self.server.put(group, plural, object);
    }

    fn list_registry_objects(&self) -> Vec<String> {
        let wanted = self.wanted.borrow().clone().unwrap();
        wanted.keys().map(ToString::to_string).collect()
    }

    async fn run(&self, service_type: IngressServiceType, steps: impl Future<Output = ()>) {
        let (client, discovery) = (self.server.client(), ClusterDiscovery::default());
        let (_publisher, views) = ViewPublisher::new(View::default());
        let mut settings = IngressSettings::default();
        settings.service.kind = service_type;
        let context = GatewayContext {
            client: &client,
            settings: &settings,
            mesh: &ArcSwap::from_pointee(test_injection_config()),
            region: &"eu".parse().unwrap(),
            discovery: &discovery,
            views: &views,
            metrics: &MetricsRegistry::default(),
            backends: &self.backends,
        };
        assert!(
            GatewayReconciler::new(&context, &[]).is_none(),
            "nothing is discovered yet"
        );
        let kinds = [INGRESS_KINDS, &[(GATEWAY_API, &["HTTPRoute"])]].concat();
        let sources = wait_for_kind_change(&client, &kinds, &[]).await;
        let gateways = GatewayReconciler::new(&context, &sources);
        let ((judged, outcomes), (due, writes)) = (watch::channel(None), watch::channel(Vec::new()));
        let mut newest = self.wanted.subscribe();
        let registry = async {
            while newest.changed().await.is_ok() {
                let wanted = newest.borrow_and_update().clone();
                let mut report = wanted.as_ref().map(fake_sync_report);
                if let Some(report) = &mut report {
                    report.stored.extend(self.manual.clone());
                }
                judged.send_replace(report);
            }
        };
        tokio::select! {
            () = Box::pin(plan_rule_changes(&client, &sources, gateways, &self.wanted, outcomes, &due)) => {}
            () = Box::pin(run_kube_writer(&client, writes)) => {}
            () = Box::pin(discovery.run(client.clone())) => {}
            () = registry => {}
            () = steps => return,
        }
        panic!("a reconciler ended");
    }
}

fn find_reason<'a>(status: &'a Value, condition: &str) -> &'a str {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let found = conditions.find(|it| it["type"] == condition);
    found.and_then(|it| it["reason"].as_str()).unwrap_or_default()
}

fn build_gateway_spec(class: &str) -> Value {
    json!({"gatewayClassName": class, "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]})
}

#[tokio::test]
async fn gateway_is_deployed_and_reports_its_routes() {
    let cluster = TestCluster::start().await;
    let server = &cluster.server;
    let rules = json!([{"backendRefs": [{"name": "pay", "port": 80}]}]);
    let route = |parent: &str| json!({"parentRefs": [{"name": parent}], "rules": rules});
    cluster.put("Gateway", "shop", "public", &build_gateway_spec(CLASS));
    cluster.put("Gateway", "shop", "theirs", &build_gateway_spec("other"));
    cluster.put("HTTPRoute", "shop", "pay", &route("public"));
    cluster.put("HTTPRoute", "shop", "theirs", &route("theirs"));
    let wait_for_route = |reason: &'static str| {
        let is_met = move |route: &Value| find_reason(&route["status"]["parents"][0], "ResolvedRefs") == reason;
        server.wait_for(GROUP, "httproutes", "pay", is_met)
    };
    let steps = async {
        let has_features = |class: &Value| class["status"]["supportedFeatures"].is_array();
        let class = server.wait_for(GROUP, "gatewayclasses", CLASS, has_features).await;
        assert_eq!(find_reason(&class["status"], "SupportedVersion"), "SupportedVersion");
        let status = cluster.wait_for_reason("Programmed", "AddressNotAssigned").await;
        assert_eq!(status["listeners"][0]["attachedRoutes"], 1);
        assert_eq!(
            cluster.list_registry_objects(),
            ["Gateway shop/public", "HTTPRoute shop/pay"]
        );
        assert_eq!(
            *cluster.backends.borrow(),
            BTreeSet::from(["pay.shop".parse().unwrap()])
        );

        let assign =
            |service: &mut Value| service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}});
        cluster.complete("api/v1", "services", assign).await;
        assert_eq!(
            cluster.wait_for_reason("Programmed", "Pending").await["addresses"],
            json!([])
        );
        let start = |deployment: &mut Value| deployment["status"] = json!({"availableReplicas": 1});
        cluster.complete("apis/apps/v1", "deployments", start).await;
        let status = cluster.wait_for_reason("Programmed", "Programmed").await;
        assert_eq!(
            status["addresses"],
            json!([{"type": "IPAddress", "value": "192.0.2.9"}])
        );

        wait_for_route("BackendNotFound").await;
        let service = json!({"metadata": {"name": "pay", "namespace": "shop"}, "spec": {"ports": [{"port": 80}]}});
        server.put("api/v1", "services", service);
        wait_for_route("ResolvedRefs").await;

        cluster.put("Gateway", "shop", "public", &build_gateway_spec("other"));
        server
            .wait_for("apis/apps/v1", "deployments", "public-isthmus", Value::is_null)
            .await;
        wait_for_route("").await;
    };
    Box::pin(cluster.run(IngressServiceType::LoadBalancer, steps)).await;
}

#[test]
fn only_an_own_route_that_needs_no_new_labels_is_independent() {
    let mut selection = RouteSelection::default();
    selection.own.gateways.insert(ObjectName::new("shop", "public"));
    for (kind, parent, labeled, expected) in [
        ("HTTPRoute", "public", None, true),
        ("HTTPRoute", "public", Some("shop"), true),
        ("HTTPRoute", "public", Some("other"), false),
        ("HTTPRoute", "theirs", None, false),
        ("Gateway", "public", None, false),
        ("ReferenceGrant", "public", None, false),
    ] {
        selection.namespaces = labeled.map(|name| [name.to_owned()].into());
        let resource = ApiResource::from_gvk(&kube::core::GroupVersionKind::gvk(GATEWAY_API, "v1", kind));
        let object = DynamicObject::new("public", &resource).within("shop");
        let object = Arc::new(object.data(json!({"spec": {"parentRefs": [{"name": parent}]}})));
        let found = selection.is_independent_route(&(&InstalledKind { kind, resource }, object));
        assert_eq!(found, expected, "{kind} {parent} {labeled:?}");
    }
}

#[tokio::test]
async fn selection_follows_single_changes_of_a_route() {
    let cluster = TestCluster::start().await;
    cluster.put("Gateway", "shop", "public", &build_gateway_spec(CLASS));
    let wait_for_count = async |count| {
        let has_count = |all: &DesiredObjects| all.as_ref().is_some_and(|all| all.len() == count);
        cluster.wanted.subscribe().wait_for(has_count).await.unwrap();
    };
    let steps = async {
        cluster.wait_for_reason("Programmed", "AddressNotAssigned").await;
        for (parent, count) in [("public", 2), ("theirs", 1), ("public", 2)] {
            cluster.put("HTTPRoute", "shop", "pay", &json!({"parentRefs": [{"name": parent}]}));
            wait_for_count(count).await;
        }
        cluster.server.delete(GROUP, "httproutes", "shop", "pay");
        wait_for_count(1).await;
    };
    Box::pin(cluster.run(IngressServiceType::LoadBalancer, steps)).await;
}

#[tokio::test]
async fn access_to_a_secret_in_another_namespace_follows_the_grant() {
    let cluster = TestCluster::start().await;
    let tls = json!({"certificateRefs": [{"name": "site", "namespace": "certs"}]});
    let listener = json!({"name": "https", "port": 443, "protocol": "HTTPS", "tls": tls});
    cluster.put(
        "Gateway",
        "shop",
        "public",
        &json!({"gatewayClassName": CLASS, "listeners": [listener]}),
    );
    let (server, role) = (&cluster.server, "public-isthmus.shop");
    let wait_for_listener = |reason: &'static str| {
        let is_met = move |it: &Value| find_reason(&it["status"]["listeners"][0], "ResolvedRefs") == reason;
        server.wait_for(GROUP, "gateways", "public", is_met)
    };
    let steps = async {
        wait_for_listener("RefNotPermitted").await;
        server.wait_for(RBAC, "roles", role, Value::is_null).await;
        let from = json!({"group": GATEWAY_API, "kind": "Gateway", "namespace": "shop"});
        let grant = json!({"from": [from], "to": [{"group": "", "kind": "Secret"}]});
        cluster.put("ReferenceGrant", "certs", "sites", &grant);
        wait_for_listener("InvalidCertificateRef").await;
        let granted = server.wait_for(RBAC, "roles", role, Value::is_object).await;
        assert_eq!(granted["metadata"]["namespace"], "certs");
        assert_eq!(granted["rules"][0]["resourceNames"], json!(["site"]));
        server.delete(GROUP, "referencegrants", "certs", "sites");
        server.wait_for(RBAC, "roles", role, Value::is_null).await;
    };
    Box::pin(cluster.run(IngressServiceType::LoadBalancer, steps)).await;
}

#[tokio::test]
async fn grant_that_only_the_registry_has_gives_no_access_to_a_secret() {
    let mut cluster = TestCluster::start().await;
    let from = json!({"group": GATEWAY_API, "kind": "Gateway", "namespace": "shop"});
    let grant = json!({
        "apiVersion": VERSION, "kind": "ReferenceGrant", "metadata": {"name": "all", "namespace": "certs"},
        "spec": {"from": [from], "to": [{"group": "", "kind": "Secret"}]},
    });
    let (kind, namespace, name) = ("ReferenceGrant", "certs".to_owned(), "all".to_owned());
    cluster.manual = [(RegistryObjectKey { kind, namespace, name }, Arc::new(grant))].into();
    let tls = json!({"certificateRefs": [{"name": "site", "namespace": "certs"}]});
    let listener = json!({"name": "https", "port": 443, "protocol": "HTTPS", "tls": tls});
    let spec = json!({"gatewayClassName": CLASS, "listeners": [listener]});
    cluster.put("Gateway", "shop", "public", &spec);
    let steps = async {
        // Roles are written before the status.
        let status = cluster.wait_for_reason("ResolvedRefs", "ListenersNotResolved").await;
        let reason = find_reason(&status["listeners"][0], "ResolvedRefs");
        assert_eq!(reason, "InvalidCertificateRef", "the registry's grant is in effect");
        let role = cluster.server.wait_for(RBAC, "roles", "public-isthmus.shop", |_| true);
        assert_eq!(role.await, Value::Null);
    };
    Box::pin(cluster.run(IngressServiceType::ClusterIp, steps)).await;
}

#[tokio::test]
async fn system_namespace_and_reserved_port_are_reported_and_nothing_is_deployed() {
    let cluster = TestCluster::start().await;
    let mut spec = build_gateway_spec(CLASS);
    let reserved = json!({"name": "metrics", "port": 15090, "protocol": "HTTP"});
    spec["listeners"].as_array_mut().unwrap().push(reserved);
    cluster.put("Gateway", "isthmus-system", "public", &spec);
    let steps = async {
        let status = cluster.wait_for_reason("Accepted", "Invalid").await;
        let reasons = [0, 1].map(|at| find_reason(&status["listeners"][at], "Accepted"));
        assert_eq!(reasons, ["Accepted", "PortUnavailable"]);
        let server = &cluster.server;
        let deployment = server.wait_for("apis/apps/v1", "deployments", "public-isthmus", |_| true);
        assert_eq!(deployment.await, Value::Null);
    };
    Box::pin(cluster.run(IngressServiceType::ClusterIp, steps)).await;
}

#[tokio::test]
async fn unusable_addresses_and_parameters_are_reported() {
    let cluster = TestCluster::start().await;
    let steps = async {
        let two = json!([{"value": "10.96.0.8"}, {"value": "10.96.0.9"}]);
        let named = json!([{"type": "example.com/pool", "value": "first"}]);
        let parameters = json!({"parametersRef": {"group": "", "kind": "ConfigMap", "name": "x"}});
        for (key, value, condition, reason) in [
            ("addresses", named, "Accepted", "UnsupportedAddress"),
            ("addresses", two, "Programmed", "AddressNotUsable"),
            ("infrastructure", parameters, "Accepted", "InvalidParameters"),
            ("addresses", json!([{"value": "10.96.0.9"}]), "Programmed", "Pending"),
        ] {
            let mut spec = build_gateway_spec(CLASS);
            spec[key] = value;
            cluster.put("Gateway", "shop", "public", &spec);
            cluster.wait_for_reason(condition, reason).await;
        }
    };
    Box::pin(cluster.run(IngressServiceType::ClusterIp, steps)).await;
}

#[tokio::test]
async fn object_of_somebody_else_is_not_taken_over() {
    let server = MockApiServer::start().await;
    let service = |port: u16| {
        let metadata = json!({"name": "public-isthmus", "namespace": "shop"});
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": port}]}})
    };
    server.put("api/v1", "services", service(5432));
    let resource = ApiResource::erase::<k8s_openapi::api::core::v1::Service>(&());
    assert!(
        PendingKubeWrite::apply_unless_foreign(&resource, service(80))
            .try_write(&server.client())
            .await
    );
    let held = server
        .wait_for("api/v1", "services", "public-isthmus", Value::is_object)
        .await;
    assert_eq!(held["spec"]["ports"][0]["port"], 5432);
}

#[tokio::test]
async fn inference_pool_has_a_service_while_a_route_uses_it() {
    let cluster = TestCluster::start().await;
    let (server, version) = (&cluster.server, "inference.networking.k8s.io/v1");
    server.install_crd(version, "InferencePool", "inferencepools");
    let pool = json!({
        "apiVersion": version, "kind": "InferencePool", "metadata": {"name": "chat", "namespace": "shop", "uid": "1"},
        "spec": {
            "selector": {"matchLabels": {"app": "chat"}}, "targetPorts": [{"number": 8000}],
            "endpointPickerRef": {"name": "picker", "port": {"number": 9002}},
        },
    });
    server.put("apis/inference.networking.k8s.io/v1", "inferencepools", pool);
    let backend = json!({"group": InferencePoolSpec::GROUP, "kind": "InferencePool", "name": "chat"});
    let route = |parent: &str| json!({"parentRefs": [{"name": parent}], "rules": [{"backendRefs": [backend]}]});
    cluster.put("Gateway", "shop", "public", &build_gateway_spec(CLASS));
    cluster.put("HTTPRoute", "shop", "chat", &route("public"));
    let steps = async {
        let service = server
            .wait_for("api/v1", "services", "chat-inference", Value::is_object)
            .await;
        assert_eq!(service["spec"]["selector"], json!({"app": "chat"}));
        assert_eq!(service["spec"]["ports"][0]["name"], "http-8000");
        let backends = Vec::from_iter(cluster.backends.borrow().iter().map(ToString::to_string));
        assert_eq!(backends, ["chat-inference.shop", "picker.shop"]);
        cluster.put("HTTPRoute", "shop", "chat", &route("theirs"));
        server
            .wait_for("api/v1", "services", "chat-inference", Value::is_null)
            .await;
    };
    Box::pin(cluster.run(IngressServiceType::LoadBalancer, steps)).await;
}
