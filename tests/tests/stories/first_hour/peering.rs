//! Peers regions as `docs/guides/join-regions.md` describes.

use super::*;

/// Runs `isthmus peer connect`, and checks its exit code and the change to each pair.
#[track_caller]
fn check_connect(home: &Path, arguments: &str, code: i32, expected: &str) {
    let command = format!("isthmus --timeout 60s --output json peer connect {arguments} >pairs.json");
    let output = build_shell(home, &command).output().unwrap();
    let text = fs::read_to_string(home.join("pairs.json")).unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?} {text}");
    let report: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let pairs = report["pairs"].as_array().into_iter().flatten();
    let pairs = pairs.map(|it| format!("{}-{} {}", it["regions"][0], it["regions"][1], it["change"]));
    assert_eq!(Vec::from_iter(pairs).join(", ").replace('"', ""), expected, "{text}");
}

#[test]
fn one_command_peers_regions_and_can_be_repeated() {
    let _ports = DEFAULT_PORTS.lock();
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let _running = ["eu", "us", "ap"].map(|region| {
        let terminal = ShellSession::open(home, &format!("isthmus up --region {region}"));
        terminal.wait_for_lines(&[format!("region {region} is up; Ctrl-C stops it")]);
        terminal
    });
    let eu = "data/isthmus/regions/eu/registry/operator";

    check_connect(home, &format!("eu {eu}"), 2, "");
    check_connect(home, "eu context:", 2, "");
    check_connect(
        home,
        "eu us ap --dry-run",
        0,
        "eu-us created, eu-ap created, us-ap created",
    );
    check_connect(
        home,
        &format!("sa us eu ap --hub {eu}"),
        1,
        "eu-sa failed, eu-us created, eu-ap created",
    );
    for (region, peer, code, expected) in [
        ("us", "eu", 1, "eu-us failed, eu-ap unchanged, us-ap created"),
        ("eu", "us", 0, "eu-us created, eu-ap unchanged, us-ap unchanged"),
    ] {
        let removed = build_shell(home, &format!("isthmus --timeout 60s --in {region} peer remove {peer}"))
            .output()
            .unwrap();
        assert!(removed.status.success(), "{removed:?}");
        check_connect(home, "eu us ap", code, expected);
    }
    check_connect(
        home,
        "ap --hub eu --hub us",
        0,
        "eu-us unchanged, eu-ap unchanged, us-ap unchanged",
    );
}
