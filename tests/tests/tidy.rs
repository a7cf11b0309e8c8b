//! Layout rules that no lint enforces: file size, dependencies between crates and modules, I/O-free modules, module
//! docs, dead links and rules for tests.

mod tidy {
    mod cycles;
    mod layers;
    mod operating;
    mod paths;
    pub(crate) mod source;
    mod test_rules;
}

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use tidy::source::separate_test_code;

/// Maximum lines per file, excluding tests.
const LINES_MAX: usize = 500;

/// The workspace crates that each crate may depend on.
const EDGES: [(&str, &[&str]); 12] = [
    ("proto", &[]),
    ("mesh-core", &["proto"]),
    ("mesh-migrate", &["mesh-core"]),
    ("mesh", &["mesh-core", "proto"]),
    ("registry", &["mesh", "proto"]),
    ("eastwest-gateway", &["mesh", "proto"]),
    ("proxy", &["mesh", "proto"]),
    ("kubernetes", &["mesh", "proto"]),
    ("admin-client", &["mesh", "proto"]),
    // The `lab` crate depends on the daemons only in its tests, which parse the configurations that it writes.
    (
        "lab",
        &["admin-client", "eastwest-gateway", "mesh", "proto", "proxy", "registry"],
    ),
    (
        "cli",
        &[
            "admin-client",
            "eastwest-gateway",
            "kubernetes",
            "lab",
            "mesh",
            "mesh-migrate",
            "proto",
            "proxy",
            "registry",
        ],
    ),
    (
        "tests",
        &[
            "admin-client",
            "cli",
            "eastwest-gateway",
            "lab",
            "mesh",
            "mesh-migrate",
            "proto",
            "proxy",
            "registry",
        ],
    ),
];

/// Identifiers for I/O, clocks and randomness, which modules documented as deterministic must not use.
const IMPURE: [&str; 7] = [
    "tokio::",
    "clock::",
    "fastrand::",
    "getrandom::",
    "std::fs",
    "TcpStream",
    "UdpSocket",
];

fn find_workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the package lies in the workspace")
        .to_owned()
}

/// The files of the source tree with this ending, and their text. Needs no git, so it also works in an unpacked archive.
fn read_source_files(ending: &str) -> BTreeMap<String, String> {
    read_files_below(&find_workspace_root(), ending)
}

fn read_files_below(root: &Path, ending: &str) -> BTreeMap<String, String> {
    let (mut found, mut dirs) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).expect("the tree is readable") {
            let entry = entry.expect("the tree is readable");
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                let is_generated = name == "target" || path.join("CACHEDIR.TAG").exists();
                if !name.starts_with('.') && !is_generated {
                    dirs.push(path);
                }
            } else if name.ends_with(ending) {
                let relative = path.strip_prefix(root).expect("the walk began at the root");
                let text = fs::read(&path).expect("the tree is readable");
                found.insert(
                    relative.display().to_string(),
                    String::from_utf8_lossy(&text).into_owned(),
                );
            }
        }
    }
    found
}

fn assert_no_violations(rule: &str, broken: &[String]) {
    assert!(broken.is_empty(), "{rule}:\n  {}", broken.join("\n  "));
}

#[test]
fn files_are_short() {
    let sources = read_source_files(".rs");
    assert!(sources.len() > 50, "the listing works");
    // `compat.rs` is exempt: it holds generated deprecated aliases.
    let written = sources.iter().filter(|(name, _)| !name.ends_with("/compat.rs"));
    let long = written.map(|(name, text)| (name, separate_test_code(text).0.len()));
    let long: Vec<_> = long
        .filter(|(_, lines)| *lines > LINES_MAX)
        .map(|(name, lines)| format!("{name}: {lines} lines"))
        .collect();
    assert_no_violations("at most 500 lines without tests", &long);
}

#[test]
fn modules_have_doc_comments() {
    // Test files need no doc comment, since their parent module has one.
    let is_test = |name: &str| name.contains("/src/") && (name.ends_with("/tests.rs") || name.contains("/tests/"));
    let sources = read_source_files(".rs").into_iter().filter(|(name, _)| !is_test(name));
    let bare = sources.filter(|(_, text)| !text.starts_with("//!") && !text.starts_with("#!"));
    assert_no_violations(
        "every file begins with a module doc comment (//!)",
        &bare.map(|(name, _)| name).collect::<Vec<_>>(),
    );
}

#[test]
fn no_mod_rs_files() {
    let mods = read_source_files("mod.rs")
        .into_keys()
        .filter(|name| name.ends_with("/mod.rs"));
    assert_no_violations("foo.rs beside foo/, no mod.rs", &mods.collect::<Vec<_>>());
}

#[test]
fn crates_depend_downwards_only() {
    let mut broken = Vec::new();
    for (name, allowed) in EDGES {
        let dir = name.replace("mesh-", "mesh/");
        let text =
            fs::read_to_string(find_workspace_root().join(dir).join("Cargo.toml")).expect("each crate has a manifest");
        for (other, _) in EDGES {
            let depends = text.lines().any(|line| line.starts_with(&format!("{other}.workspace")));
            if depends && !allowed.contains(&other) {
                broken.push(format!("{name} depends on {other}"));
            }
        }
    }
    assert_no_violations("proto <- mesh-core <- mesh <- daemons <- cli <- tests", &broken);
}

#[test]
fn pure_modules_use_no_io_clock_or_randomness() {
    let mut broken = Vec::new();
    let mut pure = 0;
    for (name, text) in read_source_files(".rs") {
        let doc: Vec<_> = text.lines().take_while(|line| line.starts_with("//!")).collect();
        if !doc
            .iter()
            .any(|line| line.trim_end().ends_with("Deterministic, no I/O.") || line.contains("//! Pure"))
        {
            continue;
        }
        pure += 1;
        let code = separate_test_code(&text)
            .0
            .into_iter()
            .filter(|line| !line.trim_start().starts_with("//"));
        for line in code {
            for word in IMPURE.into_iter().filter(|word| line.contains(*word)) {
                broken.push(format!("{name}: {word} in `{}`", line.trim()));
            }
        }
    }
    assert!(pure >= 10, "only {pure} files call themselves pure");
    assert_no_violations(
        "pure code must not use tokio, clocks, random numbers, files or sockets",
        &broken,
    );
}

#[test]
fn invariants_name_tests_that_exist() {
    let read = |path: &str| fs::read_to_string(find_workspace_root().join(path)).expect(path);
    let page = read("ARCHITECTURE.md");
    let section = page.split("\n## ").find(|it| it.starts_with("Invariants")).unwrap();

    let links = section
        .split("[`")
        .filter_map(|rest| rest.split_once(')')?.0.split_once("`]("));
    let tests: Vec<_> = links.collect();
    assert!(!tests.is_empty());
    for (test, file) in tests {
        assert!(
            read(file).contains(&format!(" {test}(")),
            "ARCHITECTURE.md names {test}, which is not in {file}"
        );
    }
}

#[test]
fn relative_links_in_documents_exist() {
    assert_links_exist(&find_workspace_root());
}

#[test]
fn relative_links_in_the_packaged_manual_exist() {
    test_support::require!(Tool("python3"));
    let manual = tempfile::tempdir().unwrap();
    let script = find_workspace_root().join("deploy/package/manual");
    assert!(Command::new(script).arg(manual.path()).status().unwrap().success());

    let index = fs::read_to_string(manual.path().join("docs/README.md")).unwrap();
    assert!(index.contains("](../SECURITY.md)"), "{index}");
    assert_links_exist(manual.path());
}

fn assert_links_exist(root: &Path) {
    let mut dead = Vec::new();
    for (name, text) in read_files_below(root, ".md") {
        let dir = root.join(&name).parent().expect("a file lies in a folder").to_owned();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let path = link.split('#').next().unwrap_or_default();
            let outside = link.contains("://") || link.starts_with("mailto:") || path.is_empty();
            if !outside && !dir.join(path).exists() {
                dead.push(format!("{name}: {link}"));
            }
        }
    }
    assert_no_violations("relative links exist", &dead);
}

#[test]
fn removing_the_package_stops_and_disables_every_unit() {
    let [prerm, postrm] = ["prerm", "postrm"].map(|name| read_source_files(name).into_values().collect::<String>());
    let units = read_source_files(".service");
    let units: Vec<_> = units
        .keys()
        .filter_map(|path| path.strip_prefix("deploy/systemd/"))
        .collect();
    assert!(!units.is_empty());

    for unit in units {
        let daemon = unit.trim_start_matches("isthmus-").trim_end_matches(".service");
        assert!(prerm.contains(unit), "prerm does not stop {unit}");
        assert!(
            postrm.split([' ', ';']).any(|word| word == daemon),
            "postrm does not disable {unit}"
        );
    }
}
