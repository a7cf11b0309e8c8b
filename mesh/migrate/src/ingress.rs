//! Builds the Istio Gateway for another mesh's ingress. Unlike HTTPRoutes, its VirtualServices keep the order of rules.
//! Deterministic, no I/O.

use serde_json::{Value, json};

use crate::{
    names::{LabelMap, ServiceRef},
    output::Output,
    source::Field,
};

/// Adds the Gateway, and a policy that keeps it open under a default that denies.
pub(crate) fn add_gateway(output: &mut Output, origin: &Field<'_>, id: &ServiceRef, servers: &[Value]) {
    let ServiceRef { namespace, name } = id;
    origin.note(format!(
        "is served by an `isthmus ingress` in the namespace {namespace} with the label ingress={id}; start one"
    ));
    let selector = LabelMap::from([("ingress".to_owned(), id.to_string())]);
    let spec = json!({"selector": selector, "servers": servers});
    output.add(origin, "Gateway", namespace, name, spec)["apiVersion"] = json!("networking.istio.io/v1");
    output.allow(
        origin,
        namespace,
        &format!("{name}-ingress"),
        &selector,
        vec![json!({})],
    );
}

/// Adds a VirtualService for the Gateway. `spec` has its `hosts` and rules.
pub(crate) fn add_gateway_routes(output: &mut Output, origin: &Field<'_>, id: &ServiceRef, mut spec: Value) {
    spec["gateways"] = json!([id.name]);
    output.add(
        origin,
        "VirtualService",
        &id.namespace,
        &format!("{}.ingress", id.name),
        spec,
    );
}

/// The `tls` of a server. `mode` is `SIMPLE` or `MUTUAL`.
pub(crate) fn build_server_tls(origin: &Field<'_>, id: &ServiceRef, mode: &str) -> Value {
    let secret = format!("{}-tls", id.name);
    origin.note(format!("needs its certificates in the Secret {secret}"));
    json!({"mode": mode, "credentialName": secret})
}

pub(crate) fn build_server(port: u16, is_http: bool, tls: Option<Value>) -> Value {
    let protocol = match (is_http, tls.is_some()) {
        (true, true) => "HTTPS",
        (true, false) => "HTTP",
        (false, true) => "TLS",
        (false, false) => "TCP",
    };
    json!({"port": {"number": port, "name": format!("port-{port}"), "protocol": protocol}, "hosts": ["./*"], "tls": tls})
}
