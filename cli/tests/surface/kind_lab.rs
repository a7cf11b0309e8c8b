//! Tests `isthmus kind` with stubs for its tools.

use std::{
    fs,
    process::{Command, Output},
};

use crate::invocations::{exit_code, stderr_text, stdout_text};

const DEFAULT_IMAGE: &str = concat!("isthmus:", env!("CARGO_PKG_VERSION"));

/// Runs `isthmus kind` outside a checkout with stubbed tools: Docker has the image `shop:1`, kind has two clusters, and
/// `kubectl` is the given script.
fn run_kind_with_stubs(kubectl: &str, arguments: &[&str]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/kind/stubs:/usr/bin:/bin");
    let mut command = Command::new(env!("CARGO_BIN_EXE_isthmus"));
    command
        .current_dir(dir.path())
        .env("PATH", path)
        .env("KUBECTL_SCRIPT", kubectl)
        .env("KUBECONFIG", "/dev/null")
        .env("IMAGE", "shop:1");
    command.arg("kind").args(arguments).output().unwrap()
}

#[test]
fn kind_errors_name_the_cause() {
    let kubectl = r#"case "$*" in *isthmus-eu*deployment/pay*) exit 1 ;; esac"#;
    for (arguments, exit, text) in [
        (&["up", "--image", "shop:2"][..], 3, "image shop:2 not found in docker"),
        (&["up", "--clusters", "2"], 1, "installation failed in eu;"),
        (&["up", "--set", "gateway.replica=1"], 2, "unknown value"),
        (&["up", "--chart", "."], 3, ". has no Chart.yaml"),
        (&["up", "--gateway-api", "crds.yaml"], 2, "crds.yaml does not exist"),
        (&["test", "helm"], 2, "--chart DIR"),
        (&["test", "local", "remot"], 2, "unknown story remot"),
        (&["break", "pause", "ap"], 3, "the lab has: eu us"),
    ] {
        let output = run_kind_with_stubs(kubectl, arguments);
        assert!(
            exit_code(&output) == exit && stderr_text(&output).contains(text),
            "{output:?}"
        );
    }
}

#[test]
fn kind_names_all_missing_tools_at_once() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_isthmus"));
    let output = command
        .env("PATH", "/nonexistent")
        .args(["kind", "up"])
        .output()
        .unwrap();
    for tool in ["docker", "kind", "kubectl"] {
        let expected = format!("{tool} not found; install it from https://");
        assert!(stderr_text(&output).contains(&expected), "{output:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn kind_up_makes_its_image_of_the_running_binary_outside_a_checkout() {
    let script = r#"case "$*" in
        *Server.Arch*) uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/; s,^,linux/,' ;;
        build*) shift $(($# - 1)); test -s "$1/isthmus" && grep '^FROM debian:[a-z]*-slim' "$1/Dockerfile" ;;
    esac"#;
    let output = run_kind_with_stubs(script, &["up", "--clusters", "1", "--image", DEFAULT_IMAGE]);
    // The stubs have no registry, so `up` cannot finish.
    let text = stdout_text(&output);
    assert!(
        text.contains("from this binary") && text.contains("isthmus is ready in eu"),
        "{output:?}"
    );
}

#[test]
fn kind_up_names_another_architecture_before_it_creates_a_cluster() {
    let script = r#"case "$*" in
        *Server.Arch*) echo linux/s390x ;;
        *inspect*) echo linux/arm64 ;;
    esac"#;
    for (image, exit, text) in [
        ("shop:1", 1, "with --platform linux/s390x"),
        (DEFAULT_IMAGE, 3, "but docker runs linux/s390x"),
    ] {
        let output = run_kind_with_stubs(script, &["up", "--image", image]);
        assert!(
            exit_code(&output) == exit && stderr_text(&output).contains(text),
            "{output:?}"
        );
        assert!(!stdout_text(&output).contains("creating"), "{output:?}");
    }
}

#[test]
fn kind_up_warns_of_a_default_image_of_another_binary() {
    for (labeled, warns) in [("7f3a9c", false), ("", true)] {
        let script = format!(r#"case "$*" in images*label=*) printf '{labeled}' ;; images*) echo 7f3a9c ;; esac"#);
        let output = run_kind_with_stubs(&script, &["up", "--clusters", "1", "--image", DEFAULT_IMAGE]);
        let text = stdout_text(&output);
        assert!(text.contains("using the existing image"), "{output:?}");
        assert_eq!(text.contains("run docker rmi"), warns, "{output:?}");
    }
}

#[test]
fn kind_up_warns_of_inotify_limits_that_are_low_for_its_nodes() {
    let script = r#"case "$*" in *inotify*) echo 128; echo 65536 ;; esac"#;
    for (flag, warnings) in [(None, 0), (Some("--ha"), 1)] {
        let arguments: Vec<_> = ["up", "--clusters", "1"].into_iter().chain(flag).collect();
        let output = run_kind_with_stubs(script, &arguments);
        let count = stdout_text(&output).matches("run sudo sysctl fs.inotify.").count();
        assert_eq!(count, warnings, "{output:?}");
        assert!(stdout_text(&output).contains("isthmus is ready in eu"), "{output:?}");
    }
}

#[test]
fn kind_test_passes_only_with_requests_and_no_failures() {
    for (kubectl, exit, text) in [
        ("echo 1 requests=5 failed=0 slowest_ms=2 us=5", 0, "ok      remote"),
        ("echo 1 requests=5 failed=1 slowest_ms=2 us=4", 1, "FAILED  remote"),
        ("true", 1, "FAILED  remote"),
    ] {
        let output = run_kind_with_stubs(kubectl, &["test", "remote"]);
        assert!(
            exit_code(&output) == exit && stdout_text(&output).contains(text),
            "{output:?}"
        );
    }
}

#[test]
fn kind_test_blames_the_machine_only_for_timeouts_and_keeps_its_results() {
    for (slowest, pressure, status, element) in [
        (5000, 95, "SLOW", "<error "),
        (5000, 20, "FAILED", "<failure "),
        (2, 95, "FAILED", "<failure "),
    ] {
        let kubectl = format!(
            r#"case "$*" in
                *demo-load*) echo "1 requests=5 failed=1 slowest_ms={slowest} us=4" ;;
                *pressure*) echo some avg10={pressure}.00 avg60=1.00 avg300=99.00 total=1000 ;;
                *--version) echo "isthmus 1.2.3 (abc)" ;;
                *events*) echo BackOff ;;
            esac"#
        );
        let results = tempfile::tempdir().unwrap();
        let output = run_kind_with_stubs(
            &kubectl,
            &["test", "remote", "--results", results.path().to_str().unwrap()],
        );
        assert!(
            exit_code(&output) == 1 && stdout_text(&output).contains(status),
            "{output:?}"
        );
        let read = |file| fs::read_to_string(results.path().join(file)).unwrap();
        let report = read("junit.xml");
        assert!(report.contains(element) && report.contains("1.2.3 (abc)"), "{report}");
        assert_eq!(read("remote/us/events.txt"), "BackOff\n");
    }
}

#[test]
fn kind_story_ingress_is_skipped_without_the_gateway_api() {
    let output = run_kind_with_stubs("true", &["test", "ingress"]);
    let expected = "skipped ingress: eu lacks the Gateway API's CRDs; run isthmus kind up --gateway-api FILE";
    assert!(
        exit_code(&output) == 0 && stdout_text(&output).contains(expected),
        "{output:?}"
    );
}

#[test]
fn kind_story_with_an_error_cleans_up_and_the_next_one_runs() {
    let kubectl = r#"case "$*" in
        *"statefulset/ledger"*) echo "no such StatefulSet" >&2; exit 1 ;;
        *"delete --ignore-not-found -f -") echo "cannot delete" >&2; exit 1 ;;
        *demo-load*) echo 1 requests=5 failed=0 slowest_ms=2 us=5 ;;
    esac"#;
    let output = run_kind_with_stubs(kubectl, &["test", "headless", "remote"]);
    assert_eq!(exit_code(&output), 1, "{output:?}");
    let text = stdout_text(&output);
    let expected = [
        ("FAILED  headless: ", "no such StatefulSet"),
        ("FAILED  headless: cleanup failed", "cannot delete"),
        ("took    headless: ", " s"),
        ("ok      remote: ", "us (5)"),
        ("took    remote: ", " s"),
    ];
    assert_eq!(text.lines().count(), expected.len(), "{text}");
    for (line, (status, end)) in text.lines().zip(expected) {
        assert!(line.contains(status) && line.ends_with(end), "{text}");
    }
}
