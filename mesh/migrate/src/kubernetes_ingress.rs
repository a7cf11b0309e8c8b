//! Converts Ingresses of the class `istio` to HTTPRoutes, and one Gateway for each namespace. Deterministic, no I/O.

use serde_json::{Value, json};

use crate::{
    detect::SourceMesh,
    input::{Input, peek_items},
    output::Output,
    source::Field,
};

const GATEWAY_NAME: &str = "ingress";
/// The limit of the HTTPRoute CRD.
const RULES_MAX: usize = 16;

pub(crate) fn convert(input: &Input<'_>, output: &mut Output) {
    for source in input.of_kind("networking.k8s.io", "Ingress") {
        let (object, spec, namespace) = (source.root().peek(), source.spec(), source.namespace());
        let annotated = object["metadata"]["annotations"]["kubernetes.io/ingress.class"].as_str();
        if annotated.or(object["spec"]["ingressClassName"].as_str()) != Some("istio") {
            continue;
        }
        source.attribute_to(SourceMesh::Istio);
        spec.ignore_keys(&["ingressClassName"]);
        spec.get("defaultBackend")
            .error_if_present("is not converted; write a rule with the prefix /");
        let gateway = json!({"gatewayClassName": "isthmus", "listeners": convert_listeners(&spec)});
        let mut routes = Vec::new();
        for rule in spec.get("rules").items() {
            let hosts = rule.get("host").nonempty_text().map(|host| [host]);
            let rules = rule.get("http").get("paths").read_items(|it| convert_path(input, it));
            for part in rules.chunks(RULES_MAX) {
                routes.push(json!({"parentRefs": [{"name": GATEWAY_NAME}], "hostnames": hosts, "rules": part}));
            }
        }
        // Without one of its paths or hosts, an Ingress would send those requests to another backend.
        if !spec.is_clean() {
            continue;
        }
        spec.note(format!(
            "moves to the Gateway {namespace}/{GATEWAY_NAME}; point DNS and the ingress's policies at it"
        ));
        output.merge(&spec, "Gateway", namespace, GATEWAY_NAME, gateway);
        for route in routes {
            output.add(&spec, "HTTPRoute", namespace, source.name(), route);
        }
    }
}

fn convert_listeners(spec: &Field<'_>) -> Vec<Value> {
    let mut listeners = vec![json!({"name": "http", "port": 80, "protocol": "HTTP"})];
    for item in spec.get("tls").items() {
        let (secret, hosts) = (item.get("secretName").required(), item.get("hosts").texts());
        secret.note("must be in the namespace of the Ingress, not in that of Istio's gateway");
        let tls = json!({"certificateRefs": [{"name": secret.text()}]});
        for host in hosts.iter().map(Some).chain(hosts.is_empty().then_some(None)) {
            let name = format!("https-{}", host.unwrap_or(&"*").replace('*', "wildcard"));
            listeners.push(json!({"name": name, "port": 443, "protocol": "HTTPS", "hostname": host, "tls": tls}));
        }
    }
    listeners
}

fn convert_path(input: &Input<'_>, field: &Field<'_>) -> Option<Value> {
    let (path, path_type) = (field.get("path").text().unwrap_or_default(), field.get("pathType"));
    let (kind, path) = match (path_type.text(), path.strip_suffix(".*").or(path.strip_suffix("/*"))) {
        (Some("Exact"), _) => ("Exact", path),
        (Some("Prefix"), _) => ("PathPrefix", path),
        (Some(other), _) if other != "ImplementationSpecific" => return path_type.fail("is not a known path type"),
        (_, Some(prefix)) => {
            field.get("path").note("matches only whole path segments");
            ("PathPrefix", prefix)
        }
        (_, None) => (if path.is_empty() { "PathPrefix" } else { "Exact" }, path),
    };
    let path = if path.is_empty() { "/" } else { path };
    let service = field.get("backend").get("service");
    let (name, port) = (service.get("name").required().text()?, service.get("port"));
    let number = match port.get("name").nonempty_text() {
        Some(port_name) => {
            let found = input.find("", "Service", field.source.namespace(), name);
            let mut ports = found.into_iter().flat_map(|it| peek_items(&it.spec().peek()["ports"]));
            let number = ports
                .find(|it| it["name"] == port_name)
                .and_then(|it| it["port"].as_u64());
            number.or_else(|| port.fail("is not found; add its Service to the input"))?
        }
        None => u64::from(port.get("number").required().port()?),
    };
    Some(json!({"matches": [{"path": {"type": kind, "value": path}}], "backendRefs": [{"name": name, "port": number}]}))
}

#[cfg(test)]
mod tests {
    use crate::testing::{convert, object};

    #[test]
    fn only_complete_ingresses_of_the_class_istio_are_converted() {
        let run = |class: &str, port: &str| {
            let path = format!("{{path: /a/*, backend: {{service: {{name: pay, port: {port}}}}}}}");
            let rules = format!("[{{host: a.com, http: {{paths: [{path}]}}}}]");
            let spec = format!("ingressClassName: {class}, tls: [{{secretName: cert}}], rules: {rules}");
            convert(&object("networking.k8s.io", "Ingress", "pay", &spec), None)
        };
        let converted = run("istio", "{number: 80}");
        converted.assert_no_errors();
        assert_eq!(converted.spec("Gateway", "ingress")["listeners"][1]["port"], 443);
        let rule = &converted.spec("HTTPRoute", "pay")["rules"][0];
        assert_eq!(rule["matches"][0]["path"]["value"], "/a");
        assert!(run("nginx", "{number: 80}").migration.objects.is_empty());
        let incomplete = run("istio", "{name: web}");
        incomplete.assert_finding("add its Service");
        assert!(incomplete.migration.objects.is_empty());
    }
}
