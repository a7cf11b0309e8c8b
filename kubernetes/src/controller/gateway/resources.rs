//! The Kubernetes objects that run one Gateway, as GEP-1762 names and labels them. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use kube::{ResourceExt, core::DynamicObject};
use mesh::edge::GatewaySelector;
use serde_json::{Value, json};

use super::{
    super::objects::{MANAGED_BY, hash_text},
    class::CLASS,
};
use crate::{
    cluster::TOKEN_FILE,
    config::{IngressServiceType, IngressSettings},
    discovery::ObjectName,
    inject::{
        self, InjectionConfig, PROXY_UID, READY_PORT,
        sidecar::{DATA_DIR, build_join_settings, build_volumes},
    },
    rule_object::GATEWAY_API,
};

/// Label on every object of a Gateway, and the selector of its pods. Its value is the name of the Deployment.
pub(super) const INGRESS_LABEL: &str = "isthmus.dev/ingress";
/// Annotation with the `NAMESPACE/NAME` of an object's Gateway. Owner references cannot cross namespaces.
pub(super) const GATEWAY_ANNOTATION: &str = "isthmus.dev/gateway";
/// Annotation with a hash of the object as it was last applied.
pub(super) const HASH_ANNOTATION: &str = "isthmus.dev/applied-hash";
/// The longest name of a Service, and the longest label value.
const NAME_BYTES_MAX: usize = 63;
const METRICS_PORT: u16 = 15090;
/// The pod's own ports, which a listener must not expose.
pub(super) const RESERVED_PORTS: [u16; 2] = [READY_PORT, METRICS_PORT];
/// The time that a pod gets after `drain.delay`: the default `drain.deadline`, and 5 s to exit.
const STOP_SECONDS: u32 = 25;
/// How long a pod is ready before it counts as available, which publishes its Gateway's address and lets a rollout go on.
/// kube-proxy needs this time. A connection that begins before its rules exist is tracked without NAT, and never opens.
const MIN_READY_SECONDS: u32 = 5;
const RBAC: &str = "rbac.authorization.k8s.io";

/// Builds the objects of one Gateway.
pub(super) struct GatewayResources<'a> {
    gateway: &'a DynamicObject,
    namespace: String,
    /// The name of the Deployment, the Service and the service account.
    name: String,
}

impl<'a> GatewayResources<'a> {
    pub(super) fn new(gateway: &'a DynamicObject) -> Self {
        Self {
            gateway,
            namespace: gateway.namespace().unwrap_or_default(),
            name: derive_resource_name(&gateway.name_any()),
        }
    }

    /// The name of the Deployment, the Service and the service account.
    pub(super) fn name(&self) -> ObjectName {
        ObjectName::new(&self.namespace, &self.name)
    }

    pub(super) fn build_account(&self) -> Value {
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": self.build_owned_metadata()})
    }

    /// A Role and its binding in each namespace that has some of `secrets`. A Role without names would allow all.
    pub(super) fn build_secret_roles(&self, secrets: &BTreeSet<ObjectName>) -> Vec<Value> {
        let mut by_namespace = BTreeMap::<&str, Vec<&str>>::new();
        for secret in secrets {
            by_namespace.entry(&secret.namespace).or_default().push(&secret.name);
        }
        let (version, name) = (format!("{RBAC}/v1"), format!("{}.{}", self.name, self.namespace));
        let build = |(namespace, names): (&str, Vec<&str>)| {
            let mut metadata = match namespace == self.namespace {
                true => self.build_owned_metadata(),
                // A Gateway's own labels and annotations stay in its namespace.
                false => self.add_own_metadata(json!({"namespace": namespace})),
            };
            metadata["name"] = name.as_str().into();
            let verbs = ["list", "watch"];
            let rule = json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": names, "verbs": verbs});
            [
                json!({"apiVersion": version, "kind": "Role", "metadata": metadata, "rules": [rule]}),
                json!({
                    "apiVersion": version, "kind": "RoleBinding", "metadata": metadata,
                    "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": name},
                    "subjects": [{"kind": "ServiceAccount", "name": self.name, "namespace": self.namespace}],
                }),
            ]
        };
        by_namespace.into_iter().flat_map(build).collect()
    }

    /// The Service, or `None` without a port to expose.
    pub(super) fn build_service(
        &self,
        ports: &BTreeSet<u16>,
        address: Option<IpAddr>,
        settings: &IngressSettings,
    ) -> Option<Value> {
        let ports = ports.iter().filter(|port| !RESERVED_PORTS.contains(port));
        let ports = ports.map(|port| json!({"name": format!("tcp-{port}"), "port": port, "protocol": "TCP"}));
        let ports = Some(ports.collect::<Vec<_>>()).filter(|ports| !ports.is_empty())?;
        let kind = settings.service.kind;
        let mut spec = json!({"type": kind, "selector": {INGRESS_LABEL: self.name}, "ports": ports});
        if kind != IngressServiceType::ClusterIp {
            spec["externalTrafficPolicy"] = json!(settings.service.external_traffic_policy);
        }
        match address {
            Some(address) if kind == IngressServiceType::LoadBalancer => spec["loadBalancerIP"] = json!(address),
            // Never `externalIPs`, with which a Gateway's author could take over any address.
            Some(address) => spec["clusterIP"] = json!(address),
            None => {}
        }
        let mut metadata = self.build_owned_metadata();
        for (key, value) in &settings.service.annotations {
            metadata["annotations"][key] = value.as_str().into();
        }
        Some(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))
    }

    /// Returns the settings for this Gateway's pods. If it is in public DNS, they name its load balancer, whose
    /// `addresses` are entries of the Gateway's status.
    pub(super) fn add_public_addresses(&self, settings: &IngressSettings, addresses: &[Value]) -> IngressSettings {
        /// As many IPv6 addresses as fit into the label that carries them.
        const ADDRESSES_MAX: usize = 6;
        let of_type = |kind: &'static str| {
            addresses
                .iter()
                .filter(move |it| it["type"] == kind)
                .map(|it| &it["value"])
        };
        let mut public: Vec<_> = of_type("IPAddress").take(ADDRESSES_MAX).collect();
        if public.is_empty() {
            public.extend(of_type("Hostname").next());
        }
        let selector = self
            .namespace
            .parse()
            .map(|it| GatewaySelector::Gateway(it, self.gateway.name_any().into()));
        let service = selector.ok().and_then(|it| it.public_service());
        let is_listed = service.is_some_and(|it| settings.public_services.contains(&it.to_string()));

        let mut settings = settings.clone();
        if !is_listed {
            settings.config.remove("public_addresses");
        } else if settings.service.kind == IngressServiceType::LoadBalancer && !public.is_empty() {
            settings
                .config
                .entry("public_addresses".to_owned())
                .or_insert(json!(public));
        }
        settings
    }

    /// The Deployment. It does not depend on listeners or routes, so that changing them restarts no pod.
    pub(super) fn build_deployment(&self, settings: &IngressSettings, mesh: &InjectionConfig) -> Value {
        let mut pod_metadata = self.build_common_metadata();
        pod_metadata["labels"][inject::LABEL] = "disabled".into();
        let selector = json!({"matchLabels": {INGRESS_LABEL: self.name}});
        let spread = |key: &str| {
            json!({
                "topologyKey": key,
                "maxSkew": 1,
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": selector,
                // Pods that a rolling update is about to remove do not count.
                "matchLabelKeys": ["pod-template-hash"],
            })
        };
        let pod = json!({
            "serviceAccountName": self.name,
            "automountServiceAccountToken": true,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": u32::from(settings.drain_delay_seconds) + STOP_SECONDS,
            "nodeSelector": {"kubernetes.io/os": "linux"},
            "topologySpreadConstraints": [spread("topology.kubernetes.io/zone"), spread("kubernetes.io/hostname")],
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": PROXY_UID,
                "runAsGroup": PROXY_UID,
                "fsGroup": PROXY_UID,
                "seccompProfile": {"type": "RuntimeDefault"},
                // Allows ports 80 and 443 without a capability, also at the `restricted` Pod Security level.
                "sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}],
            },
            "containers": [self.build_container(settings, mesh)],
            "volumes": build_volumes("data", "token"),
        });
        let mut spec = json!({
            "minReadySeconds": MIN_READY_SECONDS,
            "selector": selector,
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0}},
            "template": {"metadata": pod_metadata, "spec": pod},
        });
        if settings.replicas > 0 {
            spec["replicas"] = settings.replicas.into();
        }
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": self.build_owned_metadata(), "spec": spec})
    }

    fn build_container(&self, settings: &IngressSettings, mesh: &InjectionConfig) -> Value {
        let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
        let probe = |path: &str, period: u32, failures: u32| {
            let request = json!({"path": path, "port": READY_PORT});
            json!({"httpGet": request, "periodSeconds": period, "timeoutSeconds": 5, "failureThreshold": failures})
        };
        json!({
            "name": "ingress",
            "image": mesh.image,
            "args": self.build_arguments(settings, mesh),
            "env": [
                field("POD_IP", "status.podIP"),
                field("POD_NAME", "metadata.name"),
                field("ZONE", "metadata.labels['topology.kubernetes.io/zone']"),
            ],
            "ports": [{"name": "isthmus-metrics", "containerPort": METRICS_PORT}],
            "livenessProbe": probe("/livez", 10, 12),
            "readinessProbe": probe("/ready", 2, 3),
            "resources": settings.resources.to_json(),
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
                "readOnlyRootFilesystem": true,
            },
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": [
                {"name": "data", "mountPath": DATA_DIR},
                {"name": "token", "mountPath": TOKEN_FILE.trim_end_matches("/token"), "readOnly": true},
            ],
        })
    }

    /// Builds `ingress --kubernetes --set KEY=VALUE…`. Kubernetes expands `$(NAME)`.
    fn build_arguments(&self, settings: &IngressSettings, mesh: &InjectionConfig) -> Vec<String> {
        let text = |text: &str| toml::Value::from(text);
        // Access policies may select the ingress by its pods' labels.
        let metadata = self.build_common_metadata();
        let labels = metadata["labels"].as_object().into_iter().flatten();
        let labels = labels.filter_map(|(key, value)| Some((key.clone(), text(value.as_str()?))));
        let own = [
            ("workload.namespace", text(&self.namespace)),
            ("workload.service_account", text(&self.name)),
            ("workload.address", text("$(POD_IP)")),
            ("workload.labels", toml::Value::Table(labels.collect())),
            ("ingress.gateway", text(&self.gateway.name_any())),
            ("admin.ready", text(&format!("[::]:{READY_PORT}"))),
            ("admin.metrics", text(&format!("[::]:{METRICS_PORT}"))),
            // Time for kube-proxy and the load balancer to stop sending new connections.
            ("drain.delay", text(&format!("{}s", settings.drain_delay_seconds))),
        ];
        let mut arguments = vec!["ingress".to_owned(), "--kubernetes".to_owned()];
        // JSON's strings, numbers and lists are TOML too.
        let configured = settings.config.iter();
        arguments.extend(configured.map(|(key, value)| format!("--set=ingress.{key}={value}")));
        let own = build_join_settings(mesh).into_iter().chain(own);
        arguments.extend(own.map(|(key, value)| format!("--set={key}={value}")));
        arguments.push(format!("--set=identity.anchors={}", mesh.roots_pem.trim()));
        arguments
    }

    /// The metadata of an object that Kubernetes deletes with the Gateway.
    fn build_owned_metadata(&self) -> Value {
        let mut metadata = self.build_common_metadata();
        metadata["name"] = self.name.as_str().into();
        metadata["namespace"] = self.namespace.as_str().into();
        metadata["ownerReferences"] = json!([{
            "apiVersion": format!("{GATEWAY_API}/v1"), "kind": "Gateway",
            "name": self.gateway.name_any(), "uid": self.gateway.uid(), "controller": true,
        }]);
        metadata
    }

    /// The labels and annotations of `spec.infrastructure`, and our own.
    fn build_common_metadata(&self) -> Value {
        let infrastructure = &self.gateway.data["spec"]["infrastructure"];
        self.add_own_metadata(json!({"labels": infrastructure["labels"], "annotations": infrastructure["annotations"]}))
    }

    fn add_own_metadata(&self, mut metadata: Value) -> Value {
        let gateway = self.gateway.name_any();
        let labels = &mut metadata["labels"];
        labels[INGRESS_LABEL] = self.name.as_str().into();
        labels[MANAGED_BY.0] = MANAGED_BY.1.into();
        labels["gateway.networking.k8s.io/gateway-class-name"] = CLASS.into();
        if gateway.len() <= NAME_BYTES_MAX {
            labels["gateway.networking.k8s.io/gateway-name"] = gateway.as_str().into();
        }
        metadata["annotations"][GATEWAY_ANNOTATION] = format!("{}/{gateway}", self.namespace).into();
        metadata
    }
}

/// `<gateway>-isthmus`. If that is not a valid name for a Service, a shortened name with a hash.
#[must_use]
pub fn derive_resource_name(gateway: &str) -> String {
    let plain = format!("{gateway}-{CLASS}");
    let starts_with_letter = gateway.starts_with(|first: char| first.is_ascii_lowercase());
    if plain.len() <= NAME_BYTES_MAX && starts_with_letter && !gateway.contains('.') {
        return plain;
    }
    // Ends in the hash, so that no Gateway's plain name is the same.
    let suffix = format!("-{CLASS}-{}", hash_text(gateway));
    let prefix = if starts_with_letter { "" } else { "gateway-" };
    let stem = format!("{prefix}{}", gateway.replace('.', "-"));
    let stem = stem.chars().take(NAME_BYTES_MAX - suffix.len());
    stem.chain(suffix.chars()).collect()
}

#[cfg(test)]
mod tests {
    use mesh::model::ServiceAccount;

    use super::*;

    fn build_gateway() -> DynamicObject {
        let infrastructure = json!({"labels": {"team": "web", INGRESS_LABEL: "other"}, "annotations": {"note": "x"}});
        let metadata = json!({"name": "public", "namespace": "shop", "uid": "1"});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"infrastructure": infrastructure}})).unwrap()
    }

    #[test]
    fn only_listed_gateways_get_their_load_balancer_as_public_address() {
        let gateway = build_gateway();
        let own = format!("{}-isthmus-dns.{}", gateway.name_any(), gateway.namespace().unwrap());
        let (ip, name) = (
            json!({"type": "IPAddress", "value": "192.0.2.1"}),
            json!({"type": "Hostname", "value": "lb.test"}),
        );
        for (listed, kind, addresses, expected) in [
            (
                &*own,
                "LoadBalancer",
                vec![name.clone(), ip.clone()],
                Some(json!(["192.0.2.1"])),
            ),
            (&own, "LoadBalancer", vec![name.clone(), name], Some(json!(["lb.test"]))),
            (&own, "LoadBalancer", Vec::new(), None),
            (&own, "ClusterIP", vec![ip.clone()], None),
            ("other-isthmus-dns.shop", "LoadBalancer", vec![ip], None),
        ] {
            let settings =
                serde_json::from_value(json!({"publicServices": [listed], "service": {"type": kind}})).unwrap();
            let settings = GatewayResources::new(&gateway).add_public_addresses(&settings, &addresses);
            assert_eq!(settings.config.get("public_addresses"), expected.as_ref());
        }
        let shared = serde_json::from_value(json!({"config": {"public_addresses": ["192.0.2.1"]}})).unwrap();
        assert!(
            GatewayResources::new(&gateway)
                .add_public_addresses(&shared, &[])
                .config
                .is_empty()
        );
    }

    #[test]
    fn every_gateway_name_gives_a_distinct_valid_name() {
        assert_eq!(derive_resource_name("public"), "public-isthmus");
        let long = "a".repeat(60);
        let names = ["a-b", "a.b", "1st", &long, &format!("{long}b")].map(derive_resource_name);
        for name in &names {
            assert!(
                ServiceAccount::parse(name).unwrap().is_label() && !name.starts_with('1'),
                "{name}"
            );
        }
        assert_eq!(BTreeSet::from(names).len(), 5);
    }

    #[test]
    fn roles_name_only_the_referenced_secrets() {
        let gateway = build_gateway();
        let resources = GatewayResources::new(&gateway);
        assert!(resources.build_secret_roles(&BTreeSet::new()).is_empty());
        let secrets = [("certs", "wild"), ("shop", "a"), ("shop", "b")];
        let secrets = secrets.map(|(namespace, name)| ObjectName::new(namespace, name));
        let [foreign, binding, own, _] = &resources.build_secret_roles(&secrets.into())[..] else {
            panic!("a Role and a binding in each namespace")
        };
        assert_eq!(foreign["rules"][0]["resourceNames"], json!(["wild"]));
        assert!(foreign["metadata"]["ownerReferences"].is_null() && foreign["metadata"]["labels"]["team"].is_null());
        let subject = json!({"kind": "ServiceAccount", "name": "public-isthmus", "namespace": "shop"});
        assert_eq!(binding["subjects"], json!([subject]));
        assert_eq!(own["rules"][0]["resourceNames"], json!(["a", "b"]));
    }

    #[test]
    fn service_takes_infrastructure_metadata_and_hides_the_admin_ports() {
        let gateway = build_gateway();
        let (resources, settings) = (GatewayResources::new(&gateway), IngressSettings::default());
        assert_eq!(resources.build_service(&[METRICS_PORT].into(), None, &settings), None);
        let service = resources.build_service(&[443, READY_PORT].into(), Some([192, 0, 2, 1].into()), &settings);
        let Some(Value::Object(service)) = service else {
            panic!("no Service")
        };
        let (metadata, spec) = (&service["metadata"], &service["spec"]);
        assert_eq!(
            spec["ports"],
            json!([{"name": "tcp-443", "port": 443, "protocol": "TCP"}])
        );
        assert_eq!(spec["loadBalancerIP"], "192.0.2.1");
        assert_eq!(
            (&metadata["labels"]["team"], &metadata["annotations"]["note"]),
            (&json!("web"), &json!("x"))
        );
        assert_eq!(metadata["labels"][INGRESS_LABEL], "public-isthmus");
    }

    #[test]
    fn rolling_update_waits_for_the_load_balancer_and_spreads_new_pods() {
        let mesh = InjectionConfig {
            region: "eu".into(),
            cluster: "eu".into(),
            trust_domain: "eu".into(),
            roots_pem: String::new(),
            image: "isthmus".into(),
            resources: inject::SidecarResources::default(),
            cni: false,
            registry: Vec::new(),
        };
        for (values, delay, grace) in [(json!({}), 25, 50), (json!({"drainDelaySeconds": 90}), 90, 115)] {
            let settings = serde_json::from_value(values).unwrap();
            let deployment = GatewayResources::new(&build_gateway()).build_deployment(&settings, &mesh);
            let pod = &deployment["spec"]["template"]["spec"];
            let arguments = pod["containers"][0]["args"].as_array().unwrap();
            assert!(arguments.contains(&format!(r#"--set=drain.delay="{delay}s""#).into()));
            assert_eq!(pod["terminationGracePeriodSeconds"], grace);
            assert_eq!(deployment["spec"]["minReadySeconds"], 5);
            let spread = &pod["topologySpreadConstraints"][1];
            assert_eq!(spread["matchLabelKeys"], json!(["pod-template-hash"]));
        }
    }
}
