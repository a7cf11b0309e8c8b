//! Injection in clusters with Pod Security levels, quotas, Windows nodes, IPv6 or other webhooks.

use super::*;

fn inject_pod(mut pod: Value, mesh: &InjectionConfig) -> Value {
    let InjectionOutcome::Injected(patch) = inject_sidecar(&pod, "shop", mesh) else {
        panic!("{pod} is not injected")
    };
    patch.apply(&mut pod);
    pod
}

#[test]
fn with_the_cni_plugin_nothing_injected_violates_the_restricted_level() {
    let mesh = InjectionConfig {
        cni: true,
        ..test_injection_config()
    };
    let spec = json!({"initContainers": [{"name": "migrate"}], "containers": [{"name": "a"}]});
    let pod = inject_pod(json!({"spec": spec}), &mesh);
    assert_eq!(list_container_names(&pod, "initContainers"), [PROXY, "migrate"]);
    let security = &pod["spec"]["initContainers"][0]["securityContext"];
    assert_eq!(security["capabilities"], json!({"drop": ["ALL"]}));
    assert_eq!(security["allowPrivilegeEscalation"], false);
    assert_eq!(security["runAsNonRoot"], true);
    assert_eq!(security["seccompProfile"]["type"], "RuntimeDefault");
    assert!(iter_spec_list(&pod, "volumes").all(|one| one["emptyDir"].is_object() || one["projected"].is_object()));
    assert_eq!(proxy_config_value(&pod, "capture_required").as_deref(), Some("true"));
}

#[test]
fn annotations_override_default_resources_without_a_request_above_its_limit() {
    let defaults = json!({"requests": {"cpu": "100m", "memory": "32Mi"}, "limits": {"cpu": "1", "memory": "128Mi"}});
    let mesh = InjectionConfig {
        resources: defaults.to_string().parse().unwrap(),
        ..test_injection_config()
    };
    for (key, value, [cpu, cpu_limit, memory, memory_limit]) in [
        ("log", "info", ["100m", "1", "32Mi", "128Mi"]),
        ("proxy-cpu", "500m", ["500m", "1", "32Mi", "128Mi"]),
        ("proxy-cpu-limit", "50m", ["50m", "50m", "32Mi", "128Mi"]),
        ("proxy-memory", "1Gi", ["100m", "1", "1Gi", "1Gi"]),
    ] {
        let metadata = json!({"annotations": {format!("isthmus.dev/{key}"): value}});
        let pod = inject_pod(
            json!({"metadata": metadata, "spec": {"containers": [{"name": "a"}]}}),
            &mesh,
        );
        let expected =
            json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu_limit, "memory": memory_limit}});
        // A ResourceQuota on limits needs them on init containers too.
        let found: Vec<_> = iter_spec_list(&pod, "initContainers")
            .map(|one| &one["resources"])
            .collect();
        assert_eq!(found, [&expected, &expected], "{key}");
    }
}

#[test]
fn windows_pods_are_left_alone() {
    let term = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "kubernetes.io/os", "operator": operator, "values": values}]});
    let affinity = |terms: &[Value]| {
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}});
        json!({"affinity": {"nodeAffinity": required}})
    };
    for (spec, is_windows) in [
        (json!({"os": {"name": "windows"}}), true),
        (json!({"nodeSelector": {"kubernetes.io/os": "windows"}}), true),
        (
            json!({"nodeSelector": {"node.kubernetes.io/windows-build": "10.0.20348"}}),
            true,
        ),
        (affinity(&[term("In", &["windows"]), term("NotIn", &["linux"])]), true),
        (affinity(&[term("In", &["windows"]), term("In", &["linux"])]), false),
        (affinity(&[term("In", &["windows", "linux"])]), false),
        (affinity(&[term("NotIn", &["windows"])]), false),
        (json!({"os": {"name": "linux"}}), false),
    ] {
        let outcome = inject_sidecar(&json!({"spec": spec}), "shop", &test_injection_config());
        assert_eq!(
            outcome == InjectionOutcome::Skipped(SkipReason::Windows),
            is_windows,
            "{spec}"
        );
    }
}

#[test]
fn sidecar_listens_on_both_address_families() {
    let metadata = json!({"annotations": {"isthmus.dev/skip-inbound-ports": "all"}});
    let pod = inject_pod(json!({"metadata": metadata, "spec": {}}), &test_injection_config());
    for key in ["inbound.listen", "admin.ready", "admin.metrics"] {
        assert!(proxy_config_value(&pod, key).unwrap().starts_with("\"[::]:"), "{key}");
    }
}

fn build_probed_pod() -> Value {
    let probe = json!({"httpGet": {"path": "/ready", "port": 8080}});
    json!({"spec": {"containers": [{"name": "a", "readinessProbe": probe}]}})
}

#[test]
fn containers_from_a_later_webhook_get_their_probes_rewritten_and_a_network() {
    for (cni, order) in [(true, &[PROXY, "agent"][..]), (false, &["agent", CAPTURE, PROXY][..])] {
        let mesh = InjectionConfig {
            cni,
            ..test_injection_config()
        };
        let mut pod = inject_pod(build_probed_pod(), &mesh);
        let agent = json!({"name": "agent", "restartPolicy": "Always", "livenessProbe": {"tcpSocket": {"port": 8200}}});
        pod["spec"]["initContainers"].as_array_mut().unwrap().insert(0, agent);
        let unchanged = InjectionOutcome::Skipped(SkipReason::Injected);
        let other_release = InjectionConfig {
            image: "isthmus:9.0.0".into(),
            ..mesh.clone()
        };
        assert_eq!(inject_sidecar(&pod, "shop", &other_release), unchanged);
        let pod = inject_pod(pod, &mesh);
        assert_eq!(list_container_names(&pod, "initContainers"), order);
        assert_eq!(
            pod["spec"]["initContainers"][usize::from(cni)]["livenessProbe"],
            json!({"httpGet": {"path": "/application/tcp:8200", "port": 15021}})
        );
        let checks = proxy_config_value(&pod, "workload.asked");
        assert_eq!(checks.unwrap(), r#"["http:8080/ready", "tcp:8200"]"#);
        assert_eq!(inject_sidecar(&pod, "shop", &mesh), unchanged);
    }
}

#[test]
fn a_copy_without_init_containers_keeps_its_volumes_and_probes() {
    let original = inject_pod(build_probed_pod(), &test_injection_config());
    let spec = json!({"containers": original["spec"]["containers"], "volumes": original["spec"]["volumes"]});
    let copy = inject_pod(json!({"spec": spec}), &test_injection_config());
    for list in ["containers", "volumes"] {
        assert_eq!(copy["spec"][list], original["spec"][list]);
    }
    let checks = proxy_config_value(&copy, "workload.asked");
    assert_eq!(checks.unwrap(), r#"["http:8080/ready"]"#);
}

#[test]
fn a_variable_in_a_probes_path_is_not_expanded() {
    let mut pod = build_probed_pod();
    pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"] = "/$(POD_NAME)".into();
    let checks = proxy_config_value(&inject_pod(pod, &test_injection_config()), "workload.asked");
    assert_eq!(checks.unwrap(), r#"["http:8080/$$(POD_NAME)"]"#);
}

#[test]
fn pod_of_any_service_account_is_injected() {
    let long = "a".repeat(64);
    for name in ["pay.v2", long.as_str(), "${NAME}"] {
        let mut pod = build_probed_pod();
        pod["spec"]["serviceAccountName"] = name.into();
        let outcome = inject_sidecar(&pod, "shop", &test_injection_config());
        assert!(matches!(outcome, InjectionOutcome::Injected(_)), "{name}");
    }
}
