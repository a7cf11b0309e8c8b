//! Losing and regaining quorum each log one line, without Raft's internal messages.

use std::{fs, time::Duration};

use lab::{LabSpec, LocalFederation};
use tests::{eventually, find_isthmus_binary};

/// How long the quorum stays lost: longer than the timeout that detects it, and long enough to reveal repeated log
/// lines.
const LOSS: Duration = Duration::from_secs(15);
/// The maximum number of log lines: the quorum loss, plus one-time messages such as a lost leader or a closed stream.
const LINES_MAX: usize = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn quorum_loss_is_logged_once_without_raft_noise() {
    let dir = tempfile::tempdir().unwrap();
    let spec = LabSpec {
        regions: vec!["west".to_owned()],
        workloads: 1,
        callers: Vec::new(),
        ..LabSpec::three_regions(find_isthmus_binary())
    };
    let mut lab = LocalFederation::plan(&dir.path().join("lab"), &spec).unwrap_or_else(|failure| panic!("{failure}"));
    let formed = Box::pin(lab.bootstrap(|_| {})).await;
    formed.unwrap_or_else(|failure| panic!("{failure}"));
    let log = lab.dir().join("west/west-registry-1.log");
    let text = || fs::read_to_string(&log).unwrap();
    let before = text().len();
    for node in &mut lab.regions[0].nodes[1..] {
        node.process.kill().await;
    }
    eventually("the quorum loss is logged", async || {
        text()[before..].contains("quorum lost")
    })
    .await;
    tokio::time::sleep(LOSS).await;
    let logged = text();
    let since = &logged[before..];
    assert_eq!(since.matches("quorum lost").count(), 1, "{since}");
    assert!(
        since.lines().count() <= LINES_MAX,
        "{} lines:\n{since}",
        since.lines().count()
    );
    assert!(!logged.contains("openraft"), "{logged}");

    lab.regions[0].nodes[1]
        .process
        .start()
        .unwrap_or_else(|failure| panic!("{failure}"));
    eventually("the recovery is logged", async || {
        text()[before..].contains("quorum is back")
    })
    .await;
    lab.kill_all().await;
}
