//! Reads and writes stay linearizable under kills, pauses, partitions and full disks. The test network lives in private
//! namespaces, so it also works on hosts with forwarding disabled, as under Docker.

use std::{fs, process::Stdio, time::Duration};

use tests::find_isthmus_binary;
use tokio::process::Command;

/// Lists the bridges in this process's network namespace.
fn list_network_bridges() -> Vec<String> {
    let links = fs::read_dir("/sys/class/net").unwrap().map(Result::unwrap);
    let bridges = links.filter(|link| link.path().join("bridge").exists());
    bridges
        .map(|link| link.file_name().to_string_lossy().into_owned())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn region_is_linearizable_under_faults_in_private_network() {
    test_support::require!(NetworkNamespace, LoopDevice, Tool("ip"), Tool("mkfs.ext4"));
    let target = find_isthmus_binary().parent().unwrap().join("linear-runs");
    let before = list_network_bridges();
    let mut run = Command::new(env!("CARGO_BIN_EXE_linear"));
    run.args(["--minutes", "0.42", "--seed", "1", "--target"]).arg(target);
    let run = run.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut ended = std::pin::pin!(run.wait_with_output());
    let output = loop {
        tokio::select! {
            output = &mut ended => break output.unwrap(),
            () = tokio::time::sleep(Duration::from_millis(200)) => {
                // Docker may create its own bridges meanwhile.
                let ours = list_network_bridges().into_iter().find(|name| !before.contains(name) && !name.starts_with("br-"));
                assert_eq!(ours, None, "a bridge in the host's network");
            }
        }
    };
    let report = String::from_utf8_lossy(&output.stdout);
    eprintln!("{report}");
    assert!(output.status.success(), "{report}");
}
