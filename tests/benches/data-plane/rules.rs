//! What rules cost: requests through a pair of proxies that know 1,000 rules for routes and 1,000 for access, 20 of each for the service
//! that is called, beside a pair in a region without any. Each request is taken by the last rule of both.

use std::path::Path;

use serde_json::{Value, json};

use crate::{Bench, ours::NAMESPACE, report::Report, variants};

const RULES: usize = 1_000;
const RULES_EACH: usize = 20;

pub(crate) async fn run(bench: &Bench, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    let [ruled, free] = variants::compare(bench, dir, [objects(), Vec::new()]).await?;
    report.ratio("rules over none: CPU of a request", &ruled, &free, 1.05);
    Ok(())
}

/// One object for each service, of which one exists.
fn objects() -> Vec<Value> {
    let services = (0..RULES / RULES_EACH).map(|at| {
        if at == 0 {
            "pay".to_owned()
        } else {
            format!("other-{at}")
        }
    });
    let object = |group: &str, kind: &str, name: &str, spec: Value| {
        json!({
            "apiVersion": format!("{group}/v1"),
            "kind": kind,
            "metadata": { "name": name, "namespace": NAMESPACE },
            "spec": spec,
        })
    };
    let pair = |name: String| {
        let route = json!([{ "destination": { "host": name } }]);
        let http = (1..RULES_EACH)
            .map(|at| json!({ "match": [{ "uri": { "prefix": format!("/api/v{at}/") } }], "route": route }));
        let http: Vec<_> = http.chain([json!({ "route": route })]).collect();
        let paths =
            (1..RULES_EACH).map(|at| json!({ "to": [{ "operation": { "paths": [format!("/api/v{at}/*")] } }] }));
        let paths: Vec<_> = paths
            .chain([json!({ "to": [{ "operation": { "methods": ["GET"] } }] })])
            .collect();
        // The callee's workload has no labels; the policies of others select what does not exist.
        let selector = (name != "pay").then(|| json!({ "matchLabels": { "app": name } }));
        let mut access = json!({ "action": "ALLOW", "rules": paths });
        if let Some(selector) = selector {
            access["selector"] = selector;
        }
        [
            object(
                "networking.istio.io",
                "VirtualService",
                &name,
                json!({ "hosts": [name], "http": http }),
            ),
            object("security.istio.io", "AuthorizationPolicy", &name, access),
        ]
    };
    services.flat_map(pair).collect()
}
