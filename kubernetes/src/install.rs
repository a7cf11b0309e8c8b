//! Renders the Helm chart without Helm, and checks a cluster before and after installation.

mod check;
mod coredns;
mod template;
mod values;

use mesh::identity::system::NAMESPACE;
use mesh::{dns::public::PublicDnsConfig, ops::ConfigSection};
use serde_json::json;
use thiserror::Error;

pub use check::{
    CheckError, CheckSeverity, InstallFinding, check_cluster, check_connections, warn_about_open_federation_port,
};
pub use coredns::{CorednsError, render_coredns_config};
pub use values::ChartValues;

#[doc(hidden)]
pub use crate::compat::install::*;

/// The Namespace, the only object that is not in the chart: Helm creates it with `--create-namespace`.
const NAMESPACE_OBJECT: &str = "apiVersion: v1\nkind: Namespace\nmetadata: {name: isthmus-system}\n";

/// Pairs each template file's name with its embedded text.
macro_rules! embed_templates {
    ($($file:literal),* $(,)?) => {
        [$(($file, include_str!(concat!("../../deploy/helm/isthmus/templates/", $file)))),*]
    };
}

/// The file with the named templates that the others include.
const HELPERS: (&str, &str) = embed_templates!["_helpers.tpl"][0];

/// The chart's templates, in the order in which their objects are applied.
const TEMPLATES: [(&str, &str); 15] = embed_templates![
    "crds.yaml",
    "peers.yaml",
    "mcs.yaml",
    "access.yaml",
    "user-roles.yaml",
    "ingress.yaml",
    "network-policies.yaml",
    "registry.yaml",
    "backup.yaml",
    "gateway.yaml",
    "cni.yaml",
    "controller.yaml",
    "shared-proxy.yaml",
    "egress-gateway.yaml",
    "webhook.yaml",
];

#[derive(Debug, Error, PartialEq, Eq)]
pub enum InstallError {
    #[error("{0:?} is not KEY=VALUE; write for example gateway.replicas=3")]
    Malformed(String),
    #[error("unknown value {key}; the closest match is {nearest}")]
    Unknown {
        key: String,
        /// The most similar known key.
        nearest: String,
    },
    /// The value does not match the chart's schema.
    #[error("{key}={given} is not valid: {expected}")]
    Invalid {
        key: String,
        given: String,
        /// A description of the valid values.
        expected: String,
    },
    /// A template called `fail` for these values.
    #[error("{0}")]
    Refused(String),
    /// A template is invalid or uses a feature that only Helm supports.
    #[error("deploy/helm/isthmus/templates/{file}:{line}: {fault}")]
    Template {
        file: &'static str,
        line: usize,
        fault: String,
    },
}

/// Renders all objects as YAML for `kubectl apply`. Fails if the chart rejects the values.
pub fn render_manifests(values: &ChartValues) -> Result<String, InstallError> {
    let scope = json!({
        "Values": values.as_json(),
        "Chart": {"AppVersion": env!("CARGO_PKG_VERSION")},
        "Release": {"Name": "isthmus", "Namespace": NAMESPACE, "Service": "isthmus"},
    });
    let mut named = template::NamedTemplates::new();
    template::render_template(HELPERS.0, HELPERS.1, &scope, &mut named)?;
    let mut text = NAMESPACE_OBJECT.to_owned();
    for (file, template) in TEMPLATES {
        let rendered = template::render_template(file, template, &scope, &mut named)?;
        // Skip a template that renders to nothing with these values.
        if !rendered.trim().is_empty() {
            text.push_str("---\n");
            text.push_str(rendered.trim_start());
        }
    }
    check_public_dns(&scope["Values"]["publicDns"]).map_err(InstallError::Refused)?;
    Ok(text)
}

/// Finds what the chart's schema cannot, and would keep the registry from starting.
fn check_public_dns(values: &serde_json::Value) -> Result<(), String> {
    if values["zone"].as_str().is_none_or(str::is_empty) {
        return Ok(());
    }
    let keys = [
        ("zone", "zone"),
        ("name_servers", "nameServers"),
        ("services", "services"),
        ("ttl", "ttl"),
    ];
    let table = keys.map(|(key, name)| format!("{key} = {}\n", values[name])).concat() + "listen = '0.0.0.0:53'";
    let section = ConfigSection::parse(&table).map_err(|error| format!("publicDns: {error}"))?;
    drop(PublicDnsConfig::read(&section));
    let describe = |error: &String| format!("publicDns.{}", error.replacen("name_servers", "nameServers", 1));
    section
        .finish()
        .map_err(|errors| Vec::from_iter(errors.0.iter().map(describe)).join("\n"))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, process::Command};

    use k8s_openapi::{
        api::{
            admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration},
            apps::v1::{Deployment, StatefulSet},
            core::v1::{Namespace, PersistentVolumeClaim, Service, ServiceAccount},
            networking::v1::NetworkPolicy,
            policy::v1::PodDisruptionBudget,
            rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding},
        },
        apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
    };
    use serde::{Serialize, de::DeserializeOwned};
    use serde_json::Value;

    use super::*;
    use crate::cluster::ADVERTISE;

    const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/helm/isthmus");
    const NODE_PORTS: [&str; 4] = [
        "gateway.service.type=NodePort",
        "gateway.service.nodePort=30443",
        "federation.service.type=NodePort",
        "federation.service.nodePort=30016",
    ];

    /// Every value that a cluster with a security team is likely to need.
    const HARDENED: [&str; 15] = [
        "image.digest=sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
        r#"federation.service.annotations={"networking.gke.io/load-balancer-type":"Internal"}"#,
        r#"federation.service.loadBalancerSourceRanges=["10.0.0.0/8","2001:db8::/32"]"#,
        "federation.service.loadBalancerClass=example.com/private",
        "federation.service.ipFamilyPolicy=PreferDualStack",
        "federation.advertise=mesh.eu.example:443",
        "gateway.service.type=ClusterIP",
        "gateway.advertise=[2001:db8::7]:15443",
        "networkPolicy.enabled=true",
        "backup.enabled=true",
        "backup.class=encrypted",
        r#"networkPolicy.peers=[{"ipBlock":{"cidr":"10.0.0.0/8"}}]"#,
        r#"rbac.viewers=[{"kind":"Group","name":"developers"}]"#,
        r#"podAnnotations={"example.com/team":"sre"}"#,
        r#"nodeSelector={"pool":"system"}"#,
    ];

    type ObjectsByName = BTreeMap<String, Value>;

    fn parse_objects_by_name(yaml: &str) -> ObjectsByName {
        let objects: Vec<Value> = serde_saphyr::from_multiple(yaml).unwrap();
        let name = |object: &Value| format!("{} {}", object["kind"], object["metadata"]["name"]).replace('"', "");
        let count = objects.len();
        let objects: ObjectsByName = objects.into_iter().map(|object| (name(&object), object)).collect();
        assert_eq!(objects.len(), count, "duplicate object");
        objects
    }

    fn render_test_install(mut values: ChartValues, set: &[&str]) -> ObjectsByName {
        for assignment in [&["region=eu"], set].concat() {
            values.set(assignment).unwrap();
        }
        parse_objects_by_name(&render_manifests(&values).unwrap())
    }

    #[test]
    fn region_name_is_required() {
        let refused = InstallError::Refused("the region has no name; add --set region=NAME".to_owned());
        assert_eq!(render_manifests(&ChartValues::default()), Err(refused));
    }

    #[test]
    fn high_availability_adds_disruption_budgets_and_registry_nodes() {
        let (plain, safe) = (
            render_test_install(ChartValues::default(), &[]),
            render_test_install(ChartValues::highly_available(), &[]),
        );
        let added: Vec<_> = safe.keys().filter(|name| !plain.contains_key(*name)).collect();
        let budgets = ["controller", "gateway", "registry", "shared-proxy"]
            .map(|part| format!("PodDisruptionBudget isthmus-{part}"));
        assert_eq!(added, budgets.iter().collect::<Vec<_>>());
        let nodes = |objects: &ObjectsByName| objects["StatefulSet isthmus-registry"]["spec"]["replicas"].clone();
        assert_eq!((nodes(&plain), nodes(&safe)), (1.into(), 3.into()));
    }

    #[test]
    fn rolling_update_spreads_new_pods_regardless_of_old_ones() {
        let objects = render_test_install(ChartValues::highly_available(), &["egressGateway.enabled=true"]);
        for part in ["controller", "gateway", "shared-proxy", "egress-gateway"] {
            let pod = &objects[&format!("Deployment isthmus-{part}")]["spec"]["template"]["spec"];
            let preferred = &pod["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"];
            for rule in [&preferred[0]["podAffinityTerm"], &pod["topologySpreadConstraints"][0]] {
                assert_eq!(rule["matchLabelKeys"], json!(["pod-template-hash"]), "{part}");
            }
        }
    }

    #[test]
    fn public_zone_that_the_registry_would_reject_is_refused() {
        let mut values = ChartValues::default();
        for assignment in [
            "region=eu",
            "publicDns.zone=app.test",
            r#"publicDns.nameServers=["ns.app.test"]"#,
            r#"publicDns.services=["public-isthmus-dns.shop"]"#,
        ] {
            values.set(assignment).unwrap();
        }
        let error = render_manifests(&values).unwrap_err().to_string();
        assert!(
            error.starts_with("publicDns.nameServers: ns.app.test is in the zone"),
            "{error}"
        );
    }

    #[test]
    fn validating_webhook_can_be_disabled() {
        let (name, off) = (
            "ValidatingWebhookConfiguration isthmus",
            "controller.validateRules=false",
        );
        assert!(render_test_install(ChartValues::default(), &[]).contains_key(name));
        assert!(!render_test_install(ChartValues::default(), &[off]).contains_key(name));
    }

    #[test]
    fn egress_gateway_is_optional_and_gets_its_ranges() {
        let name = "Deployment isthmus-egress-gateway";
        assert!(!render_test_install(ChartValues::default(), &[]).contains_key(name));
        let set = [
            "egressGateway.enabled=true",
            r#"egressGateway.allowedRanges=["10.1.0.0/16"]"#,
        ];
        let objects = render_test_install(ChartValues::default(), &set);
        let args = &objects[name]["spec"]["template"]["spec"]["containers"][0]["args"];
        let expected = json!(r#"--set=egress_gateway.allowed_ranges=["10.1.0.0/16"]"#);
        assert!(args.as_array().unwrap().contains(&expected), "{args}");
    }

    #[test]
    fn pods_leave_their_service_before_they_stop_listening() {
        let objects = render_test_install(ChartValues::default(), &[]);
        for name in ["Deployment isthmus-gateway", "Deployment isthmus-controller"] {
            let container = &objects[name]["spec"]["template"]["spec"]["containers"][0];
            assert!(
                container["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64() >= Some(5),
                "{name}"
            );
        }
    }

    #[test]
    fn mcs_crds_can_be_disabled() {
        let kind = "CustomResourceDefinition serviceimports.multicluster.x-k8s.io";
        assert!(render_test_install(ChartValues::default(), &[]).contains_key(kind));
        assert!(!render_test_install(ChartValues::default(), &["mcs.crds=false"]).contains_key(kind));
    }

    #[test]
    fn same_mesh_reaches_the_controller_only_when_set() {
        let last_argument = |set: &[&str]| {
            let objects = render_test_install(ChartValues::default(), set);
            let container = &objects["Deployment isthmus-controller"]["spec"]["template"]["spec"]["containers"][0];
            container["args"].as_array().unwrap().last().unwrap().clone()
        };
        assert_eq!(
            last_argument(&[r#"federation.sameMesh=["us","ap"]"#]),
            r#"--set=same_mesh=["us","ap"]"#
        );
        assert!(!last_argument(&[]).to_string().contains("same_mesh"));
    }

    #[test]
    fn node_ports_are_rendered_only_when_set() {
        let port = |objects: &ObjectsByName| objects["Service isthmus-gateway"]["spec"]["ports"][0]["nodePort"].clone();
        assert_eq!(port(&render_test_install(ChartValues::default(), &[])), Value::Null);
        assert_eq!(port(&render_test_install(ChartValues::default(), &NODE_PORTS)), 30443);
    }

    #[test]
    fn external_services_take_load_balancer_settings_and_an_advertised_address() {
        let objects = render_test_install(ChartValues::default(), &HARDENED);
        let (federation, gateway) = (
            &objects["Service isthmus-federation"],
            &objects["Service isthmus-gateway"],
        );
        assert_eq!(
            federation["metadata"]["annotations"],
            json!({"networking.gke.io/load-balancer-type": "Internal", ADVERTISE: "mesh.eu.example:443"})
        );
        assert_eq!(federation["spec"]["loadBalancerClass"], "example.com/private");
        assert_eq!(
            federation["spec"]["loadBalancerSourceRanges"],
            json!(["10.0.0.0/8", "2001:db8::/32"])
        );
        assert_eq!(gateway["spec"]["type"], "ClusterIP");
        assert_eq!(gateway["metadata"]["annotations"][ADVERTISE], "[2001:db8::7]:15443");
    }

    #[test]
    fn load_balancer_has_the_gateways_idle_timeout_unless_the_user_sets_one() {
        const KEY: &str = "service.beta.kubernetes.io/aws-load-balancer-connection-idle-timeout";
        for (given, seconds) in [
            (json!({}), "3600"),
            (json!({"team": "sre"}), "3600"),
            (json!({KEY: "90"}), "90"),
        ] {
            let assignment = format!("gateway.service.annotations={given}");
            let objects = render_test_install(ChartValues::default(), &[&assignment]);
            let annotations = &objects["Service isthmus-gateway"]["metadata"]["annotations"];
            assert_eq!(annotations[KEY], seconds);
            assert_eq!(annotations.get(ADVERTISE), None);
        }
    }

    #[test]
    fn settings_that_the_service_type_ignores_are_refused() {
        for service in ["gateway.service", "federation.service"] {
            for (kind, setting, given) in [
                ("NodePort", "loadBalancerSourceRanges", r#"["10.0.0.0/8"]"#),
                ("ClusterIP", "loadBalancerClass", "private"),
                ("ClusterIP", "nodePort", "30016"),
            ] {
                let mut values = ChartValues::default();
                values.set("region=eu").unwrap();
                values.set(&format!("{service}.type={kind}")).unwrap();
                values.set(&format!("{service}.{setting}={given}")).unwrap();
                let error = render_manifests(&values).unwrap_err().to_string();
                assert!(error.starts_with(service) && error.contains(setting), "{error}");
            }
        }
    }

    #[test]
    fn components_get_common_pod_settings_and_keep_their_selectors() {
        let objects = render_test_install(ChartValues::default(), &HARDENED);
        let digest = HARDENED[0].trim_start_matches("image.digest=");
        let image = format!("isthmus:{}@{digest}", env!("CARGO_PKG_VERSION"));
        for (kind, part) in [
            ("StatefulSet", "registry"),
            ("Deployment", "gateway"),
            ("Deployment", "controller"),
            ("Deployment", "shared-proxy"),
        ] {
            let name = format!("isthmus-{part}");
            let spec = &objects[&format!("{kind} {name}")]["spec"];
            assert_eq!(
                spec["selector"],
                json!({"matchLabels": {"app.kubernetes.io/name": name}})
            );
            let (metadata, pod) = (&spec["template"]["metadata"], &spec["template"]["spec"]);
            assert_eq!(metadata["labels"]["app.kubernetes.io/component"], part);
            assert_eq!(metadata["annotations"], json!({"example.com/team": "sre"}));
            assert_eq!(
                pod["nodeSelector"],
                json!({"kubernetes.io/os": "linux", "pool": "system"})
            );
            let container = &pod["containers"][0];
            assert_eq!(container["image"], image);
            assert_eq!(
                container["startupProbe"]["httpGet"],
                container["livenessProbe"]["httpGet"]
            );
            assert_eq!(container["livenessProbe"]["httpGet"]["path"], "/livez");
            assert!(objects.contains_key(&format!("NetworkPolicy {name}")));
        }
        let controller = objects["Deployment isthmus-controller"].to_string();
        assert!(controller.contains(&format!("--set=image={image}")), "{controller}");
    }

    #[test]
    fn aggregated_roles_read_every_kind_and_write_none_that_reaches_beyond_a_namespace() {
        let objects = render_test_install(ChartValues::default(), &[]);
        let resources = |role: &str, verb: &str| {
            let rules = objects[&format!("ClusterRole isthmus-{role}")]["rules"]
                .as_array()
                .unwrap();
            let rules = rules
                .iter()
                .filter(|rule| rule["verbs"].as_array().unwrap().contains(&json!(verb)));
            let resources = rules.flat_map(|rule| rule["resources"].as_array().unwrap());
            resources.map(|name| name.as_str().unwrap()).collect::<Vec<_>>()
        };
        for crd in objects
            .values()
            .filter(|object| object["kind"] == "CustomResourceDefinition")
        {
            let plural = crd["spec"]["names"]["plural"].as_str().unwrap();
            assert!(resources("view", "list").contains(&plural), "{plural}");
        }
        assert_eq!(
            resources("view", "create"),
            ["serviceaccounts/token", "pods/portforward"]
        );
        assert_eq!(
            resources("edit", "create"),
            [
                "failoverpolicies",
                "requestlimits",
                "requestpriorities",
                "rollouts",
                "servicelevelobjectives"
            ]
        );
        assert_eq!(resources("admin", "create"), ["serviceexports"]);
        for role in ["ClusterRole isthmus-view", "Role isthmus-viewer"] {
            let mut rules = objects[role]["rules"].as_array().unwrap().iter();
            let tokens = rules.find(|rule| rule["resources"][0] == "serviceaccounts/token");
            assert_eq!(
                tokens.unwrap()["resourceNames"],
                json!([mesh::identity::system::VIEWER])
            );
        }
    }

    /// Checks the requirements of the `restricted` Pod Security level.
    #[test]
    fn pods_run_unprivileged() {
        let objects = render_test_install(ChartValues::default(), &["backup.enabled=true"]);
        let pods: Vec<_> = objects
            .values()
            .map(|object| &object["spec"]["template"]["spec"])
            .filter(|pod| pod.is_object())
            .collect();
        assert_eq!(pods.len(), 5);
        for pod in pods {
            assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
            assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
            let container = &pod["containers"][0]["securityContext"];
            assert_eq!(container["allowPrivilegeEscalation"], false);
            assert_eq!(container["readOnlyRootFilesystem"], true);
            assert_eq!(container["capabilities"], json!({"drop": ["ALL"]}));
        }
    }

    /// Round-trips an object through its Kubernetes type, which drops unknown fields.
    fn round_trip_object<T: DeserializeOwned + Serialize>(object: &Value) -> Value {
        serde_json::to_value(serde_json::from_value::<T>(object.clone()).unwrap()).unwrap()
    }

    fn assert_fields_known(path: &str, given: &Value, known: &Value) {
        match (given, known) {
            (Value::Object(fields), Value::Object(_)) => {
                for (name, value) in fields {
                    assert_fields_known(&format!("{path}.{name}"), value, &known[name]);
                }
            }
            (Value::Array(items), Value::Array(others)) if items.len() == others.len() => {
                items
                    .iter()
                    .zip(others)
                    .for_each(|(item, other)| assert_fields_known(path, item, other));
            }
            // Compare numbers by value, so that 1 equals 1.0.
            (Value::Number(one), Value::Number(other)) if one.as_f64() == other.as_f64() => {}
            _ => assert_eq!(given, known, "{path} is unknown"),
        }
    }

    #[test]
    fn rendered_fields_exist_in_kubernetes_schema() {
        for (name, object) in render_test_install(ChartValues::highly_available(), &HARDENED) {
            let known = match name.split(' ').next().unwrap() {
                "ClusterRole" => round_trip_object::<ClusterRole>(&object),
                "CustomResourceDefinition" => round_trip_object::<CustomResourceDefinition>(&object),
                "ClusterRoleBinding" => round_trip_object::<ClusterRoleBinding>(&object),
                "Deployment" => round_trip_object::<Deployment>(&object),
                "MutatingWebhookConfiguration" => round_trip_object::<MutatingWebhookConfiguration>(&object),
                "Namespace" => round_trip_object::<Namespace>(&object),
                "NetworkPolicy" => round_trip_object::<NetworkPolicy>(&object),
                "PersistentVolumeClaim" => round_trip_object::<PersistentVolumeClaim>(&object),
                "PodDisruptionBudget" => round_trip_object::<PodDisruptionBudget>(&object),
                "Role" => round_trip_object::<Role>(&object),
                "RoleBinding" => round_trip_object::<RoleBinding>(&object),
                "Service" => round_trip_object::<Service>(&object),
                "ServiceAccount" => round_trip_object::<ServiceAccount>(&object),
                "StatefulSet" => round_trip_object::<StatefulSet>(&object),
                "ValidatingWebhookConfiguration" => round_trip_object::<ValidatingWebhookConfiguration>(&object),
                kind => panic!("add a case for {kind}"),
            };
            assert_fields_known(&name, &object, &known);
        }
    }

    #[test]
    fn every_template_of_the_chart_is_rendered() {
        let files = std::fs::read_dir(format!("{CHART}/templates")).unwrap();
        let files = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let mut files: Vec<_> = files.filter(|name| name != "NOTES.txt" && name != HELPERS.0).collect();
        let mut known = TEMPLATES.map(|(name, _)| name);
        files.sort();
        known.sort_unstable();
        assert_eq!(files, known);
    }

    /// `helm upgrade --reuse-values` has only the values of the installed release. Null removes a default.
    #[test]
    fn helm_renders_without_the_values_that_earlier_releases_lack() {
        test_support::require!(Tool("helm"));
        let mut helm = Command::new("helm");
        helm.args(["template", "isthmus", CHART, "--namespace", NAMESPACE]);
        helm.args(["--kube-version=1.33.0", "--set=region=eu"]);
        let absent = [
            "cni",
            "ingress",
            "sidecar",
            "networkPolicy",
            "rbac",
            "nodeSelector",
            "signer",
            "certificates",
            "backup",
            "publicDns",
            "registry.envFrom",
        ];
        helm.args(absent.map(|key| format!("--set={key}=null")));
        let output = helm.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let objects = parse_objects_by_name(&String::from_utf8(output.stdout).unwrap());
        let controller = objects["Deployment isthmus-controller"].to_string();
        assert!(!controller.contains("--set=sidecar."), "{controller}");
    }

    #[test]
    fn backups_can_be_enabled_with_reused_values() {
        test_support::require!(Tool("helm"));
        let mut helm = Command::new("helm");
        helm.args(["template", "isthmus", CHART, "--namespace", NAMESPACE]);
        helm.args(["--kube-version=1.33.0", "--set=region=eu,backup.enabled=true"]);
        let absent = ["interval", "keep", "size", "class", "existingClaim", "resources"];
        helm.args(absent.map(|key| format!("--set=backup.{key}=null")));
        let theirs = parse_objects_by_name(&String::from_utf8(helm.output().unwrap().stdout).unwrap());

        let ours = render_test_install(ChartValues::default(), &["backup.enabled=true", "backup.resources={}"]);
        let (pod, claim) = ("Deployment isthmus-backup", "PersistentVolumeClaim isthmus-backup");
        assert_eq!(
            theirs[pod]["spec"]["template"]["spec"],
            ours[pod]["spec"]["template"]["spec"]
        );
        assert_eq!(theirs[claim]["spec"], ours[claim]["spec"]);
    }

    #[test]
    fn backups_can_use_an_existing_claim_and_keep_at_least_one() {
        let objects = render_test_install(
            ChartValues::default(),
            &["backup.enabled=true", "backup.existingClaim=nfs"],
        );
        assert!(!objects.contains_key("PersistentVolumeClaim isthmus-backup"));
        assert!(
            objects["Deployment isthmus-backup"]
                .to_string()
                .contains(r#""claimName":"nfs""#)
        );
        assert!(ChartValues::default().set("backup.keep=0").is_err());
    }

    #[test]
    fn registry_takes_environment_variables_from_a_secret() {
        let set = r#"registry.envFrom=[{"secretRef":{"name":"https-proxy"}}]"#;
        let objects = render_test_install(ChartValues::default(), &[set]);
        let pod = &objects["StatefulSet isthmus-registry"]["spec"]["template"]["spec"];
        assert_eq!(pod["containers"][0]["envFrom"][0]["secretRef"]["name"], "https-proxy");
    }

    #[test]
    fn shared_proxy_has_a_valid_weight_with_any_number_of_replicas() {
        for (replicas, weight) in [(0, 100), (3, 33), (101, 1)] {
            let objects = render_test_install(ChartValues::default(), &[&format!("sharedProxy.replicas={replicas}")]);
            let pod = objects["Deployment isthmus-shared-proxy"].to_string();
            assert!(pod.contains(&format!("workload.weight={weight}\"")), "{pod}");
        }
    }

    #[test]
    fn helm_renders_the_same_objects() {
        test_support::require!(Tool("helm"));
        let ha = format!("{CHART}/values-ha.yaml");
        for (values, set, more) in [
            (ChartValues::default(), &[][..], &[][..]),
            (ChartValues::highly_available(), &[], &["--values", &ha]),
            (ChartValues::default(), &NODE_PORTS, &[]),
            (ChartValues::default(), &HARDENED, &[]),
            (ChartValues::default(), &["sharedProxy.replicas=0"], &[]),
            (
                ChartValues::default(),
                &["certificates.publishWait=1m", "signer.vault.address=https://vault"],
                &[],
            ),
            (
                ChartValues::default(),
                &["cni.enabled=true", "ingress.enabled=true"],
                &[],
            ),
            (
                ChartValues::default(),
                &[
                    "ingress.enabled=true",
                    "networkPolicy.enabled=true",
                    r#"registry.envFrom=[{"secretRef":{"name":"https-proxy"}}]"#,
                    "publicDns.zone=app.example.com",
                    r#"publicDns.nameServers=["ns.app.example.com=192.0.2.1,2001:db8::1"]"#,
                    r#"publicDns.services=["public-isthmus-dns.shop"]"#,
                ],
                &[],
            ),
        ] {
            let mut helm = Command::new("helm");
            helm.args([
                "template",
                "isthmus",
                CHART,
                "--namespace",
                NAMESPACE,
                "--kube-version",
                "1.33.0",
            ]);
            helm.args(["--set", "region=eu"]).args(more);
            let is_json = |assignment: &str| assignment.ends_with([']', '}']);
            let flag = |assignment| if is_json(assignment) { "--set-json" } else { "--set" };
            helm.args(set.iter().flat_map(|&assignment| [flag(assignment), assignment]));
            let output = helm.output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            let mut ours = render_test_install(values, set);
            ours.remove("Namespace isthmus-system");
            let theirs = String::from_utf8(output.stdout).unwrap();
            let theirs = theirs.replace("managed-by: Helm", "managed-by: isthmus");
            assert_eq!(parse_objects_by_name(&theirs), ours);
        }
    }
}
