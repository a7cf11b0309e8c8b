//! Checks that alerts, runbooks and metrics are consistent: each alert has a runbook, each page belongs to an alert or
//! a task, and every metric in an expression is documented. Only reads files.
#![allow(clippy::panic, reason = "a test stops where it fails")]

use std::{collections::BTreeSet, fs, process::Command};

use super::source::separate_test_code;
use crate::{assert_no_violations, find_workspace_root, read_source_files};

const ALERTS: &str = "deploy/observability/alerts.yaml";
const ALERT_TESTS: &str = "deploy/observability/alerts_test.yaml";
const METRICS: &str = "docs/reference/metrics.md";
const PAGES: &str = "docs/runbooks";
/// Files in the runbook directory that belong to no alert.
const TASKS: [&str; 1] = ["README"];
const SECTIONS: [&str; 5] = [
    "## What it means",
    "## What users see",
    "## How to confirm",
    "## What to do",
    "## How to prevent it",
];

fn read_file(path: &str) -> String {
    fs::read_to_string(find_workspace_root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

struct AlertRule {
    name: String,
    expr: String,
    runbook: String,
}

/// Parses the alert rules. The file has one key per line, so no YAML parser is needed.
fn parse_alert_rules() -> Vec<AlertRule> {
    let text = read_file(ALERTS);
    let value = |block: &str, key: &str| {
        let line = block.lines().find_map(|line| line.trim_start().strip_prefix(key));
        let line = line.unwrap_or_else(|| panic!("no {key} in {block}"));
        line.trim().trim_matches('\'').replace("''", "'")
    };
    let blocks = text.split("- alert: ").skip(1);
    blocks
        .map(|block| AlertRule {
            name: block.lines().next().expect("a name").trim().to_owned(),
            expr: value(block, "expr:"),
            runbook: value(block, "runbook_url:"),
        })
        .collect()
}

/// Converts an alert name to its runbook's name: `IsthmusNoQuorum` becomes `no-quorum`.
fn derive_runbook_name(alert: &str) -> String {
    let mut name = String::new();
    for letter in alert.strip_prefix("Isthmus").expect("a prefix of our own").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.extend(letter.to_lowercase());
    }
    name
}

fn list_runbooks() -> BTreeSet<String> {
    let dir = fs::read_dir(find_workspace_root().join(PAGES)).expect("the folder");
    let names = dir.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned());
    names
        .filter_map(|name| name.strip_suffix(".md").map(str::to_owned))
        .collect()
}

#[test]
fn alerts_and_runbooks_match() {
    let alerts = parse_alert_rules();
    assert!(alerts.len() > 20, "the file is read");
    let mut expected: BTreeSet<String> = TASKS.map(str::to_owned).into();
    for alert in &alerts {
        let name = derive_runbook_name(&alert.name);
        assert_eq!(alert.runbook, format!("{PAGES}/{name}.md"), "{}", alert.name);
        let page = read_file(&alert.runbook);
        for section in SECTIONS {
            assert!(page.contains(section), "{name} lacks {section}");
        }
        assert!(page.contains("```console\n$ "), "{name} has a command to confirm it");
        assert!(
            page.contains(&format!("`{}`", alert.expr)),
            "{name} shows the expression"
        );
        assert!(expected.insert(name), "{} is listed twice", alert.name);
    }
    assert_eq!(list_runbooks(), expected);
}

#[test]
fn runbook_index_lists_every_runbook() {
    let index = read_file("docs/runbooks/README.md");
    for page in list_runbooks().iter().filter(|page| *page != "README") {
        assert!(index.contains(&format!("({page}.md)")), "{page} is not in the index");
    }
}

#[test]
fn every_doctor_finding_is_documented() {
    let page = read_file("docs/guides/doctor.md");
    let mut names = BTreeSet::new();
    for file in [
        "certificates",
        "clocks",
        "load",
        "nodes",
        "objectives",
        "peers",
        "ports",
        "services",
    ] {
        let source = read_file(&format!("cli/src/cmd/doctor/judge/{file}.rs"));
        for piece in source.split('"').skip(1).step_by(2) {
            let is_name = piece.contains('-') && piece.bytes().all(|b| b.is_ascii_lowercase() || b == b'-');
            // Skip the strings in reach.rs that look like `doctor` finding names but are not.
            if is_name
                && ![
                    "wrong-ca",
                    "unknown-domain",
                    "not-yet-valid",
                    "wrong-identity",
                    "bad-certificate",
                    "probe-failed",
                ]
                .contains(&piece)
            {
                names.insert(piece.to_owned());
            }
        }
    }
    assert!(names.len() > 25, "{names:?}");
    let missing: Vec<_> = names
        .iter()
        .filter(|name| !page.contains(&format!("`{name}`")))
        .collect();
    assert!(missing.is_empty(), "doctor.md does not explain {missing:?}");
}

/// Returns the metrics in `expr` that are not in the metrics reference.
fn find_undocumented_metrics(expr: &str) -> Vec<&str> {
    let shown = read_file(METRICS);
    let known = |name: &str| shown.contains(&format!("| `{name}` |"));
    let words = expr.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let metrics = words.filter(|word| word.starts_with("isthmus_") || word.starts_with("istio_"));
    let of_histogram = |name: &str| name.strip_suffix("_bucket").is_some_and(known);
    metrics.filter(|name| !known(name) && !of_histogram(name)).collect()
}

/// The reference's generator sees only the metrics that its own daemons trigger, and keeps all other rows.
#[test]
fn every_metric_in_the_daemons_is_documented() {
    let crates = ["eastwest-gateway/", "kubernetes/", "mesh/src/", "proxy/", "registry/"];
    let mut sources = read_source_files(".rs");
    sources.retain(|path, _| crates.iter().any(|it| path.starts_with(it)) && !path.contains("/tests"));

    let lines = sources.values().flat_map(|text| separate_test_code(text).0);
    let strings = lines.flat_map(|line| line.split('"').skip(1).step_by(2));
    let names: Vec<_> = strings.filter(|it| it.starts_with("isthmus_")).collect();
    assert!(names.len() > 100, "{names:?}");

    let missing: Vec<_> = names
        .into_iter()
        .flat_map(find_undocumented_metrics)
        .map(str::to_owned)
        .collect();
    assert_no_violations("every metric has a row in metrics.md", &missing);
}

#[test]
fn alerts_use_only_documented_metrics() {
    for alert in parse_alert_rules() {
        assert!(alert.expr.contains("isthmus_"), "{}", alert.name);
        assert_eq!(
            find_undocumented_metrics(&alert.expr),
            [""; 0],
            "{}: undocumented metrics",
            alert.name
        );
        let depth = alert.expr.chars().try_fold(0_i32, |depth, c| match c {
            '(' => Some(depth + 1),
            ')' => (depth > 0).then_some(depth - 1),
            _ => Some(depth),
        });
        assert_eq!(depth, Some(0), "{}: parentheses", alert.name);
    }
}

/// Checks only metric names; the `prometheus` end-to-end test checks the queries' results.
#[test]
fn dashboards_use_only_documented_metrics() {
    for name in ["now", "service"] {
        let file = format!("deploy/observability/grafana/{name}.json");
        let dashboard: serde_json::Value = serde_json::from_str(&read_file(&file)).expect("JSON");
        let panels = dashboard["panels"].as_array().expect("panels");
        assert!(panels.len() > 5, "{file}");
        for target in panels
            .iter()
            .flat_map(|panel| panel["targets"].as_array().expect("queries"))
        {
            let expr = target["expr"].as_str().expect("a query");
            assert_eq!(find_undocumented_metrics(expr), [""; 0], "{file}: undocumented metrics");
        }
    }
}

#[test]
fn alerts_pass_promtool_checks_and_tests() {
    test_support::require!(Tool("promtool"));
    for arguments in [["check", "rules", ALERTS], ["test", "rules", ALERT_TESTS]] {
        let output = Command::new("promtool")
            .args(arguments)
            .current_dir(find_workspace_root())
            .output();
        let output = output.expect("promtool starts");
        assert!(
            output.status.success(),
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
}
