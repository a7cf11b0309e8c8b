mod clusters;
mod eureka;
mod pod_annotations;

use std::{fs, path::PathBuf};

use k8s_openapi::api::core::v1::{Container, Volume};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use super::*;

/// Each workload, with its skip reason if it gets no sidecar.
type ExpectedInjectionResults = &'static [(&'static str, Option<SkipReason>)];

/// The expected result for each manifest file.
const FILES: [(&str, ExpectedInjectionResults); 29] = [
    (
        "anchors",
        &[("Deployment/worker-mail", None), ("Deployment/worker-image", None)],
    ),
    ("backup", &[("CronJob/backup", None)]),
    ("controller", &[("ReplicationController/guestbook", None)]),
    ("coredns", &[("Deployment/coredns", Some(SkipReason::System))]),
    ("disabled", &[("Deployment/legacy", Some(SkipReason::Disabled))]),
    ("dns", &[("Deployment/resolver", None)]),
    ("elasticsearch", &[("StatefulSet/elasticsearch-master", None)]),
    ("fluent-bit", &[("DaemonSet/fluent-bit", None)]),
    ("grpc", &[("Deployment/cart", None)]),
    ("hardened", &[("Deployment/payments", None)]),
    ("ingress-nginx", &[("Deployment/ingress-nginx-controller", None)]),
    ("istio", &[("Deployment/reviews", Some(SkipReason::OtherMesh))]),
    ("json", &[("ReplicaSet/probe-7c9d", None)]),
    ("kafka", &[("StatefulSet/kafka-controller", None)]),
    ("keycloak", &[("StatefulSet/keycloak", None)]),
    ("linkerd", &[("Deployment/voting", Some(SkipReason::OtherMesh))]),
    (
        "list",
        &[
            ("Deployment/frontend", None),
            ("DaemonSet/agent", Some(SkipReason::HostNetwork)),
        ],
    ),
    ("migration", &[("Job/orders-migrate-", None)]),
    ("minimal", &[("Deployment/echo", None)]),
    (
        "node-exporter",
        &[("DaemonSet/node-exporter", Some(SkipReason::HostNetwork))],
    ),
    ("other-groups", &[]),
    ("pod", &[("Pod/report", None)]),
    ("postgresql", &[("StatefulSet/orders-db", None)]),
    ("prometheus", &[("StatefulSet/prometheus-main", None)]),
    ("rabbitmq", &[("StatefulSet/rabbitmq", None)]),
    ("redis", &[("StatefulSet/cache-redis-master", None)]),
    ("vault", &[("Deployment/ledger", None)]),
    ("web", &[("Deployment/web", None)]),
    ("wishes", &[("Deployment/mailer", None)]),
];

pub(crate) fn test_injection_config() -> InjectionConfig {
    let trust = RegionTrust {
        region: "eu".parse().unwrap(),
        cluster: "eu-1".parse().unwrap(),
        trust_domain: "eu".parse().unwrap(),
        roots: "-----BEGIN CERTIFICATE-----\nMIIBszCCAVmgAwIBAgIU\n-----END CERTIFICATE-----\n".into(),
    };
    InjectionConfig::new(&trust, "isthmus:0.5.0".into())
}

fn manifests_dir() -> PathBuf {
    concat!(env!("CARGO_MANIFEST_DIR"), "/src/inject/manifests").into()
}

fn read_manifest(name: &str) -> String {
    fs::read_to_string(manifests_dir().join(format!("{name}.yaml"))).unwrap()
}

fn inject_manifest(name: &str) -> InjectedManifests {
    InjectedManifests::inject(&read_manifest(name), &test_injection_config())
        .unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn parse_objects(text: &str) -> Vec<Value> {
    let documents =
        mesh::yaml::read_documents(text).unwrap_or_else(|error| panic!("line {}: {error} in {text}", error.line));
    documents.iter().map(mesh::yaml::YamlDocument::value).collect()
}

/// The pods and pod templates in a manifest.
fn find_pod_templates(text: &str) -> Vec<Value> {
    fn collect_pod_templates(object: &Value, pods: &mut Vec<Value>) {
        match object {
            Value::Object(fields) if fields.get("spec").is_some_and(|spec| spec["containers"].is_array()) => {
                pods.push(object.clone());
            }
            Value::Object(fields) => fields.values().for_each(|field| collect_pod_templates(field, pods)),
            Value::Array(items) => items.iter().for_each(|item| collect_pod_templates(item, pods)),
            _ => {}
        }
    }
    let mut pods = Vec::new();
    collect_pod_templates(&parse_objects(text).into(), &mut pods);
    pods
}

fn list_container_names<'a>(pod: &'a Value, list: &str) -> Vec<&'a str> {
    iter_spec_list(pod, list)
        .map(|container| container["name"].as_str().unwrap())
        .collect()
}

/// The value of a `--set` argument of the pod's proxy.
fn proxy_config_value(pod: &Value, key: &str) -> Option<String> {
    let proxy = iter_spec_list(pod, "initContainers")
        .find(|container| container["name"] == PROXY)
        .unwrap();
    let start = format!("--set={key}=");
    let args = proxy["args"].as_array().unwrap().iter();
    args.filter_map(|arg| arg.as_str()?.strip_prefix(&start))
        .next()
        .map(str::to_owned)
}

#[test]
fn spiffe_annotation_reaches_every_container_once() {
    let inject = |pod: &mut Value| match inject_sidecar(pod, "shop", &test_injection_config()) {
        InjectionOutcome::Injected(patch) => patch.apply(pod),
        other => panic!("{other:?}"),
    };
    let mut pod = json!({
        "metadata": {"annotations": {"isthmus.dev/spiffe": "enabled"}},
        "spec": {"initContainers": [{"name": "setup"}], "containers": [{"name": "app"}]},
    });
    inject(&mut pod);
    let containers = pod["spec"]["containers"].as_array_mut().unwrap();
    containers.push(json!({"name": "added-later"}));
    inject(&mut pod);
    let socket = proxy_config_value(&pod, "spiffe.socket").unwrap().replace('"', "");
    let variable = json!([{"name": "SPIFFE_ENDPOINT_SOCKET", "value": format!("unix://{socket}")}]);
    for container in iter_spec_list(&pod, "initContainers")
        .skip(2)
        .chain(iter_spec_list(&pod, "containers"))
    {
        assert_eq!(container["env"], variable);
        assert_eq!(container["volumeMounts"][0]["name"], pod["spec"]["volumes"][2]["name"]);
    }
}

/// Whether `after` contains all of `before`, with list items in the same order.
fn is_preserved_in(before: &Value, after: &Value) -> bool {
    match (before, after) {
        (Value::Object(before), Value::Object(after)) => before
            .iter()
            .all(|(key, value)| after.get(key).is_some_and(|after| is_preserved_in(value, after))),
        (Value::Array(before), Value::Array(after)) => {
            let mut after = after.iter();
            before
                .iter()
                .all(|item| after.any(|other| is_preserved_in(item, other)))
        }
        // A null, such as an `annotations:` key with no value, may be replaced by anything.
        (Value::Null, _) => true,
        _ => before == after,
    }
}

/// Removes network probe handlers, which injection rewrites.
fn without_probe_handlers(value: &Value) -> Value {
    let is_handler = |(key, _): &(&String, &Value)| ["tcpSocket", "httpGet", "grpc"].contains(&key.as_str());
    match value {
        Value::Array(items) => items.iter().map(without_probe_handlers).collect(),
        Value::Object(fields) => {
            let kept = fields.iter().filter(|field| !is_handler(field));
            kept.map(|(key, value)| (key.clone(), without_probe_handlers(value)))
                .collect()
        }
        other => other.clone(),
    }
}

#[test]
fn every_workload_gets_a_sidecar_or_a_reason() {
    let files = fs::read_dir(manifests_dir()).unwrap().count();
    assert_eq!(files, FILES.len(), "a file without expectation");
    for (name, expected) in FILES {
        let results = inject_manifest(name).said;
        let results: Vec<_> = results
            .iter()
            .map(|results| (results.object.as_str(), results.skipped))
            .collect();
        assert_eq!(results, expected, "{name}");
    }
}

#[test]
fn injection_preserves_user_fields_and_prepends_mesh_containers() {
    for (name, expected) in FILES {
        let (before, after) = (read_manifest(name), inject_manifest(name).text);
        assert!(
            is_preserved_in(
                &without_probe_handlers(&parse_objects(&before).into()),
                &without_probe_handlers(&parse_objects(&after).into())
            ),
            "{name}:\n{after}"
        );
        assert_eq!(
            before == after,
            expected.iter().all(|(_, skipped)| skipped.is_some()),
            "{name}"
        );
        for ((before, after), (object, skipped)) in find_pod_templates(&before)
            .iter()
            .zip(&find_pod_templates(&after))
            .zip(expected)
        {
            if skipped.is_some() {
                assert_eq!(before, after, "{object}");
                continue;
            }
            let mut wanted = vec![CAPTURE, PROXY];
            wanted.extend(list_container_names(before, "initContainers"));
            assert_eq!(list_container_names(after, "initContainers"), wanted, "{object}");
            assert_eq!(
                list_container_names(after, "containers"),
                list_container_names(before, "containers"),
                "{object}"
            );
            let containers = |pod: &Value| without_probe_handlers(&pod["spec"]["containers"]);
            assert_eq!(containers(before), containers(after), "{object}");
        }
    }
}

#[test]
fn injection_is_idempotent() {
    for (name, _) in FILES {
        let once = inject_manifest(name);
        let twice = InjectedManifests::inject(&once.text, &test_injection_config()).unwrap();
        assert_eq!(once.text, twice.text, "{name}");
        for (once, twice) in once.said.iter().zip(&twice.said) {
            assert_eq!(
                twice.skipped,
                once.skipped.or(Some(SkipReason::Injected)),
                "{}",
                once.object
            );
        }
    }
}

#[test]
fn injected_manifest_matches_golden_file() {
    let golden = fs::read_to_string(manifests_dir().with_file_name("web.injected.yaml")).unwrap_or_default();
    let text = inject_manifest("web").text;
    assert!(text == golden, "inject/web.injected.yaml should be:\n{text}");
}

/// Kubernetes silently drops unknown fields, so a misspelled one would go unnoticed.
#[test]
fn injected_fields_exist_in_kubernetes_schema() {
    fn round_trip_object<T: DeserializeOwned + Serialize>(value: &Value) -> Value {
        json!(serde_json::from_value::<T>(value.clone()).unwrap())
    }
    let pod = find_pod_templates(&inject_manifest("wishes").text).remove(0);
    let added: Vec<_> = iter_spec_list(&pod, "initContainers").collect();
    assert_eq!(added.len(), 2);
    for container in added {
        assert_eq!(&round_trip_object::<Container>(container), container);
    }
    for volume in iter_spec_list(&pod, "volumes") {
        assert_eq!(&round_trip_object::<Volume>(volume), volume);
    }
}

#[test]
fn proxy_config_includes_ports_and_probes() {
    let pod = |name| find_pod_templates(&inject_manifest(name).text).remove(0);
    for (name, ports, ready) in [
        ("web", Some("{ http = 8080 }"), Some(r#"["http:8080/healthz"]"#)),
        ("hardened", Some("{ api = 9443 }"), Some(r#"["tcp:9443"]"#)),
        (
            "postgresql",
            Some("{ http-metrics = 9187, tcp-postgresql = 5432 }"),
            Some(r#"["http:9187/"]"#),
        ),
        ("redis", Some("{ redis = 6379 }"), None),
        (
            "kafka",
            Some("{ client = 9092, controller = 9093, interbroker = 9094 }"),
            Some(r#"["tcp:9093"]"#),
        ),
        (
            "elasticsearch",
            Some("{ http = 9200, transport = 9300 }"),
            Some(r#"["tcp:9200"]"#),
        ),
        ("grpc", Some("{ grpc = 7070 }"), Some(r#"["grpc:7070/cart.v1.Cart"]"#)),
        (
            "fluent-bit",
            Some("{ forward = 24224, http = 2020 }"),
            Some(r#"["http:2020/api/v1/health"]"#),
        ),
        ("dns", Some("{ dns-tcp = 5353 }"), None),
        ("pod", Some("{ sql = 5432 }"), Some(r#"["tcp:5432"]"#)),
        ("minimal", None, None),
    ] {
        let pod = pod(name);
        let found = (
            proxy_config_value(&pod, "workload.ports"),
            proxy_config_value(&pod, "workload.ready"),
        );
        assert_eq!(found, (ports.map(str::to_owned), ready.map(str::to_owned)), "{name}");
    }
    let mut named = pod("minimal");
    named["spec"]["hostname"] = "db-0".into();
    assert!(super::pod::derive_workload_config(&named).any(|setting| setting == ("workload.hostname", "db-0".into())));
    let labels = proxy_config_value(&pod("web"), "workload.labels");
    assert_eq!(
        labels.unwrap(),
        r#"{ "app.kubernetes.io/name" = "web", "isthmus.dev/node" = "$(NODE_NAME)", version = "1.10" }"#
    );
    let labels = proxy_config_value(&pod("migration"), "workload.labels");
    assert_eq!(labels.unwrap(), r#"{ "isthmus.dev/node" = "$(NODE_NAME)" }"#);
}

#[test]
fn probes_and_hooks_are_rewritten_to_the_proxy() {
    let headers = json!([{"name": "Host", "value": "pay"}]);
    for (path, port, scheme, check) in [
        ("live?a=%2f#top", json!("web"), "HTTPS", "https:8443/live?a=%2f"),
        ("/100% sure", json!(80), "HTTP", "http:80/100%25%20sure"),
    ] {
        let asked = json!({"path": path, "port": port, "scheme": scheme, "httpHeaders": headers});
        let container = json!({"name": "a", "ports": [{"name": "web", "containerPort": 8443}],
            "lifecycle": {"preStop": {"httpGet": asked}}, "livenessProbe": {"httpGet": asked, "periodSeconds": 3}});
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": {"containers": [container]}});
        let pod = &find_pod_templates(
            &InjectedManifests::inject(&pod.to_string(), &test_injection_config())
                .unwrap()
                .text,
        )[0];
        let container = &pod["spec"]["containers"][0];
        let instead = json!({"path": format!("/application/{check}"), "port": 15021, "httpHeaders": headers});
        assert_eq!(container["lifecycle"]["preStop"], json!({"httpGet": instead}));
        assert_eq!(
            container["livenessProbe"],
            json!({"httpGet": instead, "periodSeconds": 3})
        );
        assert_eq!(proxy_config_value(pod, "workload.asked"), Some(format!("[{check:?}]")));
    }
}

#[test]
fn annotations_configure_the_sidecar() {
    let pod = find_pod_templates(&inject_manifest("wishes").text).remove(0);
    let containers: Vec<_> = iter_spec_list(&pod, "initContainers").collect();
    let [capture, proxy] = containers.as_slice() else {
        panic!("{containers:?}")
    };
    let resources = json!({"requests": {"cpu": "0.5", "memory": "64Mi"}, "limits": {"memory": "256Mi"}});
    assert_eq!((&capture["resources"], &proxy["resources"]), (&resources, &resources));
    assert_eq!(
        capture["args"],
        json!([
            "capture",
            "apply",
            "--all-but=2102",
            "--skip-port=25,587",
            "--inbound=all",
            "--skip-inbound-port=9100"
        ])
    );
    assert_eq!(proxy["args"][1], "--log=info,proxy=debug");
    let skipped = json!("--set=inbound.skip_ports=[9100]");
    assert!(proxy["args"].as_array().unwrap().contains(&skipped), "{proxy}");
    let default = &pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"];
    assert_eq!(default, "mailer", "the user's choice");
}

#[test]
fn invalid_label_or_annotation_is_reported_by_key() {
    let with = |part: &str, key: &str, value: Value| {
        let pod = json!({"metadata": {part: {key: value}}, "spec": {"containers": [{"name": "a"}]}});
        inject_sidecar(&pod, "shop", &test_injection_config())
    };
    for (key, value) in [
        ("isthmus.dev/proxy-cpu", json!("much")),
        ("isthmus.dev/proxy-cpu", json!(1)),
        ("isthmus.dev/proxy-memory", json!("64MB")),
        ("isthmus.dev/proxy-memory-limit", json!("-1")),
        ("isthmus.dev/proxy-cpu-limit", json!("0")),
        ("isthmus.dev/rate-limit-service", json!("yes")),
        ("isthmus.dev/consul-addresses", json!("real")),
        ("isthmus.dev/consul-dns-forward", json!("10.0.0.2")),
        ("isthmus.dev/eureka", json!("yes")),
        ("isthmus.dev/skip-ports", json!("smtp")),
        ("isthmus.dev/skip-ports", json!("25,")),
        ("isthmus.dev/skip-ports", json!("70000")),
        ("isthmus.dev/skip-inbound-ports", json!("every")),
        ("isthmus.dev/log", json!("info,=")),
    ] {
        match with("annotations", key, value.clone()) {
            InjectionOutcome::Refused(fault) => assert!(fault.to_string().starts_with(&format!("{key}: ")), "{fault}"),
            other => panic!("{key}: {value} gives {other:?}"),
        }
    }
    assert!(matches!(
        with("labels", LABEL, json!("true")),
        InjectionOutcome::Refused(_)
    ));
    let text = read_manifest("wishes").replace("64Mi", "64MB") + "---\nkind: [\n";
    let error = InjectedManifests::inject(&text, &test_injection_config())
        .unwrap_err()
        .to_string();
    let lines: Vec<_> = error.lines().collect();
    assert!(
        lines[0].starts_with("Deployment/mailer: isthmus.dev/proxy-memory: \"64MB\" is not valid"),
        "{error}"
    );
    let line = text.lines().count();
    assert!(
        lines[1].starts_with(&format!("line {line}: not YAML"))
            || lines[1].starts_with(&format!("line {}: not YAML", line + 1)),
        "{error}"
    );
}

#[test]
fn values_keep_their_meaning_for_kubectl() {
    let after = |name| parse_objects(&inject_manifest(name).text);
    assert_eq!(
        find_pod_templates(&inject_manifest("redis").text)[0]["spec"]["volumes"][0]["configMap"]["defaultMode"],
        0o755
    );
    assert_eq!(
        after("json")[0]["spec"]["template"]["spec"]["containers"][0]["env"][0]["value"],
        "0644"
    );
    let workers = find_pod_templates(&inject_manifest("anchors").text);
    assert_eq!(workers[0]["spec"]["containers"][1]["image"], "example.com/worker:7");
    assert_eq!(workers[0]["spec"]["containers"][0]["env"][1]["value"], "off");
    assert_eq!(workers[1]["spec"]["containers"][0]["tty"], false);
    let anchors = inject_manifest("anchors").text;
    assert!(
        anchors.starts_with("# Two workers that differ by their queue only.\n"),
        "{anchors}"
    );
    assert!(anchors.contains("---\n# Nothing here.\n---\n"), "{anchors}");
}

#[test]
fn ambiguous_strings_survive_injection() {
    let texts = mesh::yaml::AWKWARD_TEXTS;
    let keys: serde_json::Map<_, _> = texts.iter().map(|text| ((*text).to_owned(), json!(text))).collect();
    let pod = json!({"kind": "Pod", "metadata": {"name": "pay", "annotations": keys},
        "spec": {"containers": [{"name": "pay", "args": texts}]}});
    let text = InjectedManifests::inject(&pod.to_string(), &test_injection_config())
        .unwrap()
        .text;
    assert!(
        !text.contains(|char| char != '\n' && mesh::yaml::needs_escape(char)),
        "{text:?}"
    );
    let [injected] = parse_objects(&text).try_into().unwrap();
    assert_eq!(injected["spec"]["containers"], pod["spec"]["containers"], "{text}");
    for (key, value) in &keys {
        assert_eq!(injected["metadata"]["annotations"][key], *value, "{key:?} in {text}");
    }
}

#[test]
fn json_objects_in_a_row_become_yaml_documents() {
    let pod = json!({"kind": "Pod", "metadata": {"name": "pay"}, "spec": {"containers": [{"name": "pay"}]}});
    let service = json!({"kind": "Service", "metadata": {"name": "pay"}});
    let text = InjectedManifests::inject(&format!("{service}{pod}\n{pod}"), &test_injection_config())
        .unwrap()
        .text;
    assert_eq!(text.matches("\n---\n").count(), 2, "{text}");
    let objects = parse_objects(&text);
    assert!(
        objects[0] == service && objects[2]["spec"]["initContainers"].is_array(),
        "{text}"
    );
}
