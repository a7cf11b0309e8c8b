//! The order of layers inside each crate: production code may refer only to lower modules.
//!
//! A name that the parent module imports or re-exports counts for the module that defines it. The parent itself, the
//! items that it defines and `compat` have no layer. The rule reads tokens and does not expand macros.

use std::collections::{BTreeMap, BTreeSet};

use super::paths::{find_defining_module, read_crate};
use crate::{assert_no_violations, read_source_files};

/// Each source directory with its modules, from the lowest layer to the highest.
const LAYERS: &[(&str, &str)] = &[
    (
        "mesh/core/src",
        "codes phrases input names yaml spiffe model limits rules view traffic access route quota edge health",
    ),
    (
        "mesh/src",
        "input runtime ops identity net telemetry renew subscribe admin consul dns",
    ),
    (
        "registry/src",
        "metrics store identity registration config federation error fuzz measurements node discovery operations api app",
    ),
    ("registry/src/store", "codec tags catalog transient legacy raft watch"),
    ("registry/src/store/transient", "diversions outcomes ejections quota"),
    ("registry/src/identity", "authz authority pod_directory"),
    (
        "registry/src/measurements",
        "record_file counts traffic load drill_traffic objectives events health_cache lockouts",
    ),
    (
        "registry/src/node",
        "environment history context cluster_rpc gateway_probe lifecycle",
    ),
    ("registry/src/discovery", "direct ingest"),
    (
        "registry/src/operations",
        "lookup health what_if drill_monitor drill monitor public_dns rollout",
    ),
    (
        "proxy/src",
        "addresses alt_names child error http local_grpc secrets spiffe telemetry inbound outbound rate_limit_service config \
         agent reload consul pages app run shared edge fuzz",
    ),
    (
        "proxy/src/outbound",
        "settings local_reply inspector upstream policy routing egress dispatch accept maintenance pool_metrics",
    ),
    (
        "mesh/migrate/src",
        "names index options cloud_formation detect report source input selector pattern output \
         matching ingress consul app_mesh \
         linkerd smi cilium network_policy kubernetes_ingress istio annotations",
    ),
    (
        "eastwest-gateway/src",
        "config refusal metrics load report state probe hello admit resolve dial relay accept advertise app",
    ),
    (
        "kubernetes/src",
        "pod watch client secrets discovery cluster inject config cni install rule_object webhook shared controller app",
    ),
    (
        "lab/src",
        "child envoy app ports process config region formation ingress tally load kind wan",
    ),
    (
        "cli/src",
        "args help hint kubeconfig machine memory platform yaml render connect regions kubectl \
         daemon cmd dashboard local demo",
    ),
];

/// Skip the module of deprecated aliases: it refers to every layer, and every layer re-exports it.
const EXEMPT: &str = "compat";

fn find_layer_violations(sources: &BTreeMap<String, String>, folder: &str, order: &str) -> Vec<String> {
    let (package, inner) = folder.split_once("/src").expect("the folder is in a crate's src");
    let prefix: Vec<_> = inner.split('/').skip(1).collect();
    let modules = read_crate(sources, &format!("{package}/src"));

    let order: Vec<_> = order.split_whitespace().collect();
    let layers: Vec<Vec<_>> = order
        .iter()
        .map(|layer| prefix.iter().copied().chain([*layer]).collect())
        .collect();
    let rank = |path: &[&str]| layers.iter().position(|layer| path.starts_with(layer));

    let mut found = BTreeSet::new();
    for (name, layer) in order.iter().zip(&layers) {
        if !modules.iter().any(|module| module.path == *layer) {
            found.insert(format!("{folder}: {name} is in LAYERS but is not a module"));
        }
    }
    for module in &modules {
        let Some(from) = rank(&module.path) else {
            if let Some((name, parent)) = module.path.split_last()
                && *name != EXEMPT
                && parent == prefix
            {
                found.insert(format!("{folder}: {name} is missing from LAYERS"));
            }
            continue;
        };
        for path in module.references.iter().map(|reference| &reference.path) {
            let to = rank(path).or_else(|| rank(&find_defining_module(&modules, path).path));
            if path.strip_suffix(&["*"]) == Some(prefix.as_slice()) {
                found.insert(format!("{}: {} imports all layers with *", module.file, order[from]));
            } else if let Some(to) = to.filter(|to| *to > from) {
                found.insert(format!("{}: {} refers to {}", module.file, order[from], order[to]));
            }
        }
    }
    found.into_iter().collect()
}

#[test]
fn modules_refer_only_to_lower_layers() {
    let sources = read_source_files(".rs");
    let broken: Vec<_> = LAYERS
        .iter()
        .flat_map(|(folder, order)| find_layer_violations(&sources, folder, order))
        .collect();
    assert_no_violations(
        "a module may refer only to those before it in LAYERS; move the shared item down",
        &broken,
    );
}

/// The violations in a crate with the modules `low` and `high`, where `low` has this code.
fn example_crate_violations(low: &str, order: &str) -> Vec<String> {
    let sources = [
        (
            "lib",
            "mod compat; mod high; mod low; pub use high::{Item as Exported};",
        ),
        ("compat", "pub use crate::high::Item;"),
        ("high", "use crate::low;"),
        ("low", low),
    ];
    let sources = sources.map(|(name, text)| (format!("example/src/{name}.rs"), text.to_owned()));
    find_layer_violations(&sources.into(), "example/src", order)
}

#[test]
fn layer_rule_rejects_upward_references() {
    for code in [
        "use crate::high::Item;",
        "use crate::{low::{A, B}, high::{self, Item}};",
        "use crate::Exported;",
        "fn f<'a>(_: &'a str) { g('\"', super::high::run()); }",
        "mod inner { use super::super::high; }",
        "#[cfg(test)]\nmod tests {}\nuse super::high;",
        "struct S { #[cfg(test)] a: u8, b: crate::high::Item }",
    ] {
        let expected = ["example/src/low.rs: low refers to high"];
        assert_eq!(example_crate_violations(code, "low high"), expected, "{code}");
    }
    assert_eq!(example_crate_violations("use super::*;", "low high").len(), 1);
}

#[test]
fn layer_rule_ignores_tests_comments_and_strings() {
    for code in [
        "/// See [`crate::high`].\nfn f() { /* crate::high */ }",
        r##"const A: [&str; 2] = ["\" crate::high", r#"" crate::high"#];"##,
        "#[cfg(test)]\nmod tests { use crate::high; }",
        "#[cfg(test)]\nfn f<A, B>() { crate::high::run(); }",
        "mod inner { use super::high; }",
        "pub use crate::compat::low::*;",
    ] {
        assert_eq!(example_crate_violations(code, "low high"), [""; 0], "{code}");
    }
}

#[test]
fn layer_rule_rejects_an_outdated_table() {
    assert_eq!(
        example_crate_violations("", "low removed"),
        [
            "example/src: high is missing from LAYERS",
            "example/src: removed is in LAYERS but is not a module"
        ]
    );
}
