//! Tests the output and exit codes of the `isthmus` binary.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
    sync::Arc,
};

use mesh::{
    identity::{KeyRequest, TrustDomain, system},
    model::RegionId,
    ops::ConfigErrors,
    runtime::clock,
};
use registry::authority::IssuingCa;

use crate::command_line::ParsedHelp;

fn run_isthmus(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_isthmus"));
    for name in ["ISTHMUS_REGISTRY", "ISTHMUS_CREDENTIALS", "ISTHMUS_LOG"] {
        command.env_remove(name);
    }
    command.args(arguments).output().unwrap()
}

pub(crate) fn stdout_text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

pub(crate) fn stderr_text(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

pub(crate) fn exit_code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

/// Writes operator credentials for a region that is not running.
fn write_credentials(dir: &Path) {
    let (region, domain) = (RegionId::parse("eu").unwrap(), TrustDomain::parse("eu").unwrap());
    let now = clock::wall();
    let (authority, root) = IssuingCa::create(&region, &domain, now).unwrap();
    let key = KeyRequest::generate().unwrap();
    let hour = std::time::Duration::from_secs(3600);
    let chain = authority
        .issue(key.der(), &system::operator_id(&domain), hour, now)
        .unwrap();
    key.complete(chain).unwrap().save(dir).unwrap();
    let bundle = Arc::new(root.bundle(1).unwrap());
    let pem: String = bundle
        .anchors()
        .map(|der| mesh::identity::encode_pem("CERTIFICATE", &der))
        .collect();
    fs::write(dir.join("bundle.pem"), pem).unwrap();
}

#[test]
fn lint_suggests_migrate_whose_output_it_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let run = |command: &[&str], text: &str| {
        let file = dir.path().join("in.yaml");
        fs::write(&file, text).unwrap();
        run_isthmus(&[command, &["-f", file.to_str().unwrap()]].concat())
    };
    let server = "apiVersion: policy.linkerd.io/v1beta3\nkind: Server\nmetadata: {name: pay}\nspec:\n  podSelector: {}\n  port: 80\n";
    let linted = run(&["lint"], server);
    assert!(exit_code(&linted) == 0 && stdout_text(&linted).contains("`isthmus migrate`"));
    for (more, code, finding) in [
        ("", 0, "--default-policy"),
        ("  prot: 1", 4, "in.yaml:7: error: spec.prot"),
    ] {
        let migrated = run(&["migrate"], &format!("{server}{more}"));
        assert!(
            exit_code(&migrated) == code && stderr_text(&migrated).contains(finding),
            "{migrated:?}"
        );
        assert_eq!(exit_code(&run(&["lint"], &stdout_text(&migrated))), 0);
    }
    let unreadable = run(&["migrate"], &format!("{server}---\n["));
    assert!(exit_code(&unreadable) == 2 && unreadable.stdout.is_empty());
    let json: serde_json::Value = serde_json::from_slice(&run(&["migrate", "-o", "json"], server).stdout).unwrap();
    assert_eq!(json["sources"][0]["mesh"], "linkerd");
}

#[test]
fn help_names_every_command_and_what_exit_codes_mean() {
    let output = run_isthmus(&["--help"]);
    assert_eq!(exit_code(&output), 0);
    let commands = [
        "registry",
        "gateway",
        "proxy",
        "init",
        "token",
        "peer",
        "ca",
        "services",
        "endpoints",
        "exports",
        "export",
        "unexport",
        "apply",
        "diff",
        "get",
        "delete",
        "lint",
        "history",
        "rollback",
        "resolve",
        "tenants",
        "status",
        "doctor",
        "why",
        "drill",
        "completion",
        "demo",
    ];
    let listed = ParsedHelp::parse(&stdout_text(&output)).subcommands;
    for command in commands {
        assert!(listed.iter().any(|name| name == command), "{command} is not listed");
        assert_eq!(exit_code(&run_isthmus(&[command, "--help"])), 0, "{command} --help");
    }
    assert!(stdout_text(&output).contains("Exit codes: 0 done"));
    assert!(!stdout_text(&output).contains("demo-app"));
}

#[test]
fn mistyped_command_is_a_usage_error() {
    for arguments in [
        &["nonsense"][..],
        &["status", "--registry"],
        &["drill", "evacuate"],
        &["endpoints"],
        &["why"],
        &["registry"],
    ] {
        let output = run_isthmus(arguments);
        assert_eq!(exit_code(&output), 2, "{arguments:?}: {}", stderr_text(&output));
        assert!(
            stderr_text(&output).contains("Usage") || stderr_text(&output).contains("--help"),
            "{}",
            stderr_text(&output)
        );
    }
}

#[test]
fn completion_scripts_know_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let output = run_isthmus(&["completion", shell]);
        assert_eq!(exit_code(&output), 0);
        assert!(stdout_text(&output).contains("evacuate"), "{shell}");
    }
}

#[test]
fn unreachable_registry_has_its_own_exit_code_and_is_named() {
    let dir = tempfile::tempdir().unwrap();
    write_credentials(dir.path());
    let dir = dir.path().to_str().unwrap();
    // Use a port that was just released, so that nothing listens on it.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let output = run_isthmus(&["status", "--registry", &address, "--credentials", dir]);
    assert_eq!(exit_code(&output), 5, "{}", stderr_text(&output));
    let text = stderr_text(&output);
    assert!(text.contains(&format!("registry not reachable at {address}")), "{text}");
    assert!(text.contains("start it with"), "{text}");
}

#[test]
fn missing_credentials_error_suggests_flag() {
    let output = run_isthmus(&["services", "--credentials", "/nowhere/operator"]);
    assert_eq!(exit_code(&output), 1);
    assert!(stderr_text(&output).contains("/nowhere/operator") && stderr_text(&output).contains("--credentials DIR"));
}

#[test]
fn init_output_is_valid_config() {
    fn check_config<T>(daemon: &str, names: &[&str], parse: fn(&str) -> Result<T, ConfigErrors>) {
        let output = run_isthmus(&[&["init", daemon], names].concat());
        assert_eq!(exit_code(&output), 0, "{}", stderr_text(&output));
        if let Err(faults) = parse(&stdout_text(&output)) {
            panic!("{daemon}: {faults}");
        }
        // Every commented-out key must be valid when uncommented.
        let text: String = stdout_text(&output)
            .lines()
            .map(|line| match line.strip_prefix("# ") {
                Some(setting) if is_setting(setting) => format!("{setting}\n"),
                _ => format!("{line}\n"),
            })
            .collect();
        if let Err(faults) = parse(&text) {
            panic!("{daemon} with all defaults written out: {faults}\n{text}");
        }
    }
    let both = ["--region", "us", "--zone", "b"];
    check_config("registry", &both, registry::Config::parse);
    check_config(
        "gateway",
        &[&both[..], &["--cluster", "us-2"]].concat(),
        eastwest_gateway::Config::parse,
    );
    check_config(
        "proxy",
        &[&both[..], &["--cluster", "us-2"]].concat(),
        proxy::Config::parse,
    );
}

/// Whether a commented line is a table header or a key, as opposed to prose.
fn is_setting(line: &str) -> bool {
    let name = line.split(" = ").next().unwrap_or_default();
    let key = |name: &str| name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
    line.starts_with('[') || line.contains(" = ") && key(name)
}

#[test]
fn init_output_uses_given_names() {
    let text = stdout_text(&run_isthmus(&[
        "init",
        "gateway",
        "--region",
        "us",
        "--cluster",
        "us-2",
        "--zone",
        "b",
    ]));
    let config = eastwest_gateway::Config::parse(&text).unwrap();
    assert_eq!(
        (config.region.as_str(), config.cluster.as_str(), config.zone.as_str()),
        ("us", "us-2", "b")
    );
}

#[test]
fn all_config_errors_are_reported_together() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let registry = write("registry.toml", "region = \"EU!\"\ndata_dir = 7\nspeed = 9\n");
    let gateway = write("gateway.toml", "region = \"EU!\"\ndata_dir = 7\nspeed = 9\n");
    let proxy = write("proxy.toml", "region = \"EU!\"\ndata_dir = 7\nspeed = 9\n");
    for (daemon, path) in [("registry", registry), ("gateway", gateway), ("proxy", proxy)] {
        let output = run_isthmus(&[daemon, "--config", &path]);
        assert_eq!(exit_code(&output), 1, "{daemon}");
        let text = stderr_text(&output);
        assert!(text.contains(&path), "{daemon}: {text}");
        for key in ["region:", "data_dir:", "speed:"] {
            assert!(
                text.lines().any(|line| line.trim_start().starts_with(key)),
                "{daemon}, {key}: {text}"
            );
        }
    }
}

#[test]
fn missing_config_file_is_named() {
    let output = run_isthmus(&["gateway", "--config", "/nowhere/gateway.toml"]);
    assert_eq!(exit_code(&output), 1);
    assert!(
        stderr_text(&output).contains("/nowhere/gateway.toml"),
        "{}",
        stderr_text(&output)
    );
}

#[test]
fn demo_rejects_non_empty_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("mine"), "precious").unwrap();
    let output = run_isthmus(&["demo", "--dir", dir.path().to_str().unwrap(), "--plain"]);
    assert_eq!(exit_code(&output), 4, "{}", stderr_text(&output));
    assert!(stderr_text(&output).contains("is not empty"));
    assert_eq!(fs::read_to_string(dir.path().join("mine")).unwrap(), "precious");
}

#[test]
fn demo_rejects_too_short_duration() {
    assert_eq!(exit_code(&run_isthmus(&["demo", "--duration", "5s"])), 2);
}

/// Runs `isthmus lint` on `text` and returns the exit code and output.
fn run_lint(text: &str) -> (i32, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rules.yaml");
    fs::write(&path, text).unwrap();
    let output = run_isthmus(&["lint", path.to_str().unwrap()]);
    let text = stdout_text(&output) + &stderr_text(&output);
    (
        exit_code(&output),
        text.replace(&format!("{}/", dir.path().display()), ""),
    )
}

#[test]
fn lint_works_offline_and_reports_each_error_with_its_line() {
    let (code, text) = run_lint(
        "apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: pay, namespace: shop}
spec:
  hosts: [pay]
  http:
  - timeout: 3
    retries: {attempts: 3, retryOn: '5xx, reset'}
    route: [{destination: {host: pay}, wieght: 1}]
---
apiVersion: networking.istio.io/v1
kind: VirtualServices
metadata: {name: pay}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: pay}, spec: {replicas: 3}}
",
    );
    assert_eq!(code, 4, "{text}");
    for part in [
        "rules.yaml:7: spec.http[0].timeout: has no unit; write for example 500ms, 1.5s or 1h30m",
        "rules.yaml:8: spec.http[0].retries.retryOn: \" reset\" is not a retry condition",
        "rules.yaml:9: spec.http[0].route[0].wieght: unknown field; did you mean weight?",
        "rules.yaml:12: kind: VirtualServices of \"networking.istio.io\" is not a kind that isthmus knows",
        "rules.yaml:15: warning: kind: Deployment is left out",
        "4 faults",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[test]
fn lint_cross_checks_objects() {
    let routes = |name: &str| {
        format!(
            "apiVersion: networking.istio.io/v1\nkind: VirtualService\nmetadata: {{name: {name}, namespace: shop}}\nspec:\n  hosts: \
             [pay]\n  http:\n  - route: [{{destination: {{host: pay, subset: v2}}}}]\n---\n"
        )
    };
    let (code, text) = run_lint(&(routes("a") + &routes("b")));
    assert_eq!(code, 0, "warnings only: {text}");
    for part in [
        "rules.yaml:7: warning: spec.http[0].route[0].destination: there is no DestinationRule for pay.shop",
        "rules.yaml:13: warning: spec.hosts: has no effect on pay.shop: its clients use VirtualService shop/a",
        "VirtualService shop/a good",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[test]
fn invalid_yaml_is_a_usage_error_with_line_number() {
    let (code, text) = run_lint("kind: Tenant\nkind: Tenant\n");
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("rules.yaml:2: not YAML: duplicated key"), "{text}");
    let (code, text) = run_lint("# nothing\n");
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("no objects in"), "{text}");
}

#[test]
fn version_needs_no_registry() {
    let output = run_isthmus(&["version", "--credentials", "/nowhere/operator"]);
    assert_eq!(exit_code(&output), 0, "{}", stderr_text(&output));
    assert_eq!(stdout_text(&output), stdout_text(&run_isthmus(&["--version"])));
    let json: serde_json::Value = serde_json::from_slice(&run_isthmus(&["version", "-o", "json"]).stdout).unwrap();
    assert_eq!(json["version"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn man_creates_the_directory_and_a_page_for_each_visible_command() {
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("man/man1");
    let output = run_isthmus(&["man", pages.to_str().unwrap()]);
    assert_eq!(exit_code(&output), 0, "{}", stderr_text(&output));
    for name in ["isthmus.1", "isthmus-up.1", "isthmus-peer-join.1"] {
        assert!(fs::read_to_string(pages.join(name)).unwrap().contains(".TH "), "{name}");
    }
    assert!(!pages.join("isthmus-man.1").exists());
    let file = pages.join("isthmus.1");
    assert_eq!(exit_code(&run_isthmus(&["man", file.to_str().unwrap()])), 1);
}

#[test]
fn inject_takes_its_file_with_or_without_the_flag() {
    let dir = tempfile::tempdir().unwrap();
    write_credentials(dir.path());
    let (pod, roots) = (dir.path().join("pod.yaml"), dir.path().join("bundle.pem"));
    let manifest = "{apiVersion: v1, kind: Pod, metadata: {name: pay}, spec: {containers: [{name: pay}]}}";
    fs::write(&pod, manifest).unwrap();
    let (pod, roots) = (pod.to_str().unwrap(), roots.to_str().unwrap());
    let inject = ["inject", "--region", "eu", "--cluster", "eu-1", "--roots", roots];
    let run = |file: &[&str]| run_isthmus(&[&inject[..], file].concat());
    let positional = run(&[pod]);
    assert_eq!(exit_code(&positional), 0, "{}", stderr_text(&positional));
    assert!(stdout_text(&positional).contains("initContainers"));
    assert_eq!(stdout_text(&positional), stdout_text(&run(&["-f", pod])));
    assert_eq!(exit_code(&run(&[])), 2);
    assert_eq!(exit_code(&run(&[pod, "-f", pod])), 2);
}

#[test]
fn credentials_conflict_with_a_region_on_the_other_side_of_the_command() {
    for option in ["--in", "--context"] {
        let output = run_isthmus(&["--credentials", "team", "init", "proxy", option, "eu"]);
        assert_eq!(exit_code(&output), 2);
        assert!(stderr_text(&output).contains("give only one"));
    }
}
