//! Peers regions as `docs/guides/join-regions.md` describes.

use super::*;

fn start_regions(home: &Path) -> [ShellSession; 3] {
    ["eu", "us", "ap"].map(|region| {
        let terminal = ShellSession::open(home, &format!("isthmus up --region {region}"));
        terminal.wait_for_lines(&[format!("region {region} is up; Ctrl-C stops it")]);
        terminal
    })
}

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
    let _running = start_regions(home);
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

#[test]
fn peering_returns_when_the_link_is_up_or_says_that_it_is_not() {
    let _ports = DEFAULT_PORTS.lock();
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let _running = start_regions(home);
    let run = |arguments: &str| {
        let command = format!("isthmus --timeout 60s {arguments}");
        let output = build_shell(home, &command).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    let token = run("--in eu peer token");
    let joined = run(&format!("--in us --output json peer join {token}"));
    // A busy machine may need longer than the commands wait.
    let is_late = joined.contains("eu has not connected yet");
    assert!(joined.contains(r#""connected": true"#) || is_late, "{joined}");

    let is_late = run("peer connect ap us").contains("the link is down");
    let peers = run("--in ap peer list");
    let is_connected = peers.split_whitespace().any(|word| word == "connected");
    assert!(is_connected || is_late, "{peers}");
}
