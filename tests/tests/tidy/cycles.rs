//! No file imports a file that imports it back, directly or through others.
//!
//! A name counts for the file that defines it, and for the one that it is imported from. A file may use the modules
//! that enclose it, since Rust lets a type's methods spread over the files below it. The rule reads tokens and does not
//! expand macros.

use std::collections::{BTreeMap, BTreeSet};

use super::paths::{ModuleSource, find_defining_module, find_named_module, read_crate};
use crate::{assert_no_violations, read_source_files};

/// For each file, the files that it imports, each with one of the imported names.
type ImportGraph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>;

fn build_import_graph<'a>(modules: &'a [ModuleSource<'a>]) -> ImportGraph<'a> {
    let mut graph = ImportGraph::new();
    // The deprecated aliases refer to every module, and every module re-exports them.
    for from in modules.iter().filter(|module| !module.path.contains(&"compat")) {
        for reference in &from.references {
            let files = [
                find_named_module(modules, &reference.path),
                find_defining_module(modules, &reference.path),
            ];
            for to in files.into_iter().filter(|to| !from.path.starts_with(&to.path)) {
                let name = reference.path.last().expect("only the root has an empty path");
                graph.entry(&from.file).or_default().insert(&to.file, name);
            }
        }
    }
    graph
}

fn is_reachable(graph: &ImportGraph<'_>, from: &str, to: &str) -> bool {
    let (mut seen, mut pending) = (BTreeSet::new(), vec![from]);
    while let Some(file) = pending.pop() {
        let imported = graph.get(file).into_iter().flat_map(BTreeMap::keys).copied();
        pending.extend(imported.filter(|file| seen.insert(*file)));
    }
    seen.contains(to)
}

fn find_imports_in_cycles(sources: &BTreeMap<String, String>) -> Vec<String> {
    let mut found = Vec::new();
    for src in sources.keys().filter_map(|name| name.strip_suffix("/lib.rs")) {
        let modules = read_crate(sources, src);
        let graph = build_import_graph(&modules);
        for (from, imports) in &graph {
            let cyclic = imports.iter().filter(|(to, _)| is_reachable(&graph, to, from));
            found.extend(cyclic.map(|(to, name)| format!("{from} imports {name} from {to}")));
        }
    }
    found
}

#[test]
fn files_have_no_import_cycles() {
    assert_no_violations(
        "these imports form cycles; move each shared item to a file that both sides can import",
        &find_imports_in_cycles(&read_source_files(".rs")),
    );
}

#[test]
fn cycle_rule_follows_re_exports_and_chains() {
    for (code, imports_in_cycles) in [
        ("use crate::b::B;", 2),
        ("use crate::Exported;", 3),
        ("fn f() { super::a::run(); }", 3),
        ("use crate::a::Leaf;", 3),
        ("use crate::d::Leaf;", 0),
        ("use crate::Root;", 0),
        ("#[cfg(test)]\nuse crate::a;", 0),
    ] {
        let sources = [
            (
                "lib",
                "mod a; mod b; mod c; mod d; pub use a::A as Exported; struct Root;",
            ),
            ("a", "use crate::b::B; pub use crate::d::Leaf;"),
            ("b", "use super::c;"),
            ("c", code),
            ("d", "pub struct Leaf;"),
        ];
        let sources = sources.map(|(name, text)| (format!("example/src/{name}.rs"), text.to_owned()));
        assert_eq!(
            find_imports_in_cycles(&sources.into()).len(),
            imports_in_cycles,
            "{code}"
        );
    }
}
