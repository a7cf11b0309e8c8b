//! What a proxy changes in its own process must not reach its application.

use std::{fs, path::Path};

use super::ShellSession;

/// The application's parent is its proxy.
const REPORT: &str = r#"
echo "files of the application: $(ulimit -Sn)"
awk '/open files/ { print "files of the proxy:", $4 == $5 ? "hard limit" : $4 }' /proc/$PPID/limits
grep THP_enabled /proc/self/status
awk '/THP_enabled/ { print "huge pages of the proxy:", $2 }' /proc/$PPID/status
"#;

/// Needs the running region `eu`.
pub(super) fn check_application_keeps_its_limits(home: &Path) {
    fs::write(home.join("report.sh"), REPORT).unwrap();
    let command = "sh -c 'ulimit -Sn 512 && exec isthmus run --in eu -- sh report.sh'";
    let mut session = ShellSession::open(home, command);
    assert_eq!(session.wait_for_exit(), 0, "{}", session.output());

    let status = fs::read_to_string("/proc/self/status").unwrap();
    let huge_pages = status.lines().find(|line| line.starts_with("THP_enabled")).unwrap();
    let output = session.output();
    for expected in [
        "files of the application: 512",
        "files of the proxy: hard limit",
        huge_pages,
        "huge pages of the proxy: 0",
    ] {
        assert!(output.lines().any(|line| line == expected), "{expected}:\n{output}");
    }
}
