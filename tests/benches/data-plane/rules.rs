//! Measures the cost of rules: a proxy pair with 1,000 routing and 1,000 authorization rules, 20 of each for the target
//! service, against a pair with none. Every request matches the last rule of both kinds.

use std::path::Path;

use serde_json::{Value, json};

use crate::{BenchContext, isthmus_setup::NAMESPACE, report::DataPlaneReport, variants};

const RULES: usize = 1_000;
const RULES_EACH: usize = 20;

pub(crate) async fn bench_rule_overhead(
    bench: &BenchContext,
    dir: &Path,
    report: &mut DataPlaneReport,
) -> anyhow::Result<()> {
    let [ruled, free] = variants::compare_proxy_configs(bench, dir, [build_rule_objects(), Vec::new()]).await?;
    report.add_cpu_ratio("rules over none: CPU of a request", &ruled, &free, 1.05);
    Ok(())
}

/// Builds a VirtualService and an AuthorizationPolicy per service. Only `pay` actually exists.
pub(crate) fn build_rule_objects() -> Vec<Value> {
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
            .chain([json!({ "to": [{ "operation": { "methods": ["GET", "POST"] } }] })])
            .collect();
        // The server workload has no labels, so the other services' policies select nothing.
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
