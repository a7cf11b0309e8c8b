//! Reaches the volumes of the chart's pods by running `isthmus registry snapshot pod` in them. That takes `kubectl exec`,
//! not a port, because read-only users may forward ports.

use std::{fs::File, io, path::Path, process::Stdio, time::Duration};

use serde_json::json;

use super::{
    backup_volume::{list_backups, require_recent_backup, run_schedule},
    snapshot_file::{create_part, finish_part},
};
use crate::{
    args::{BackupCommand, SnapshotPodCommand},
    cmd::CommandContext,
    daemon::{RestoreVolume, stop_on_signals},
    failure::{CliError, CliResult},
    kubectl::{build_kubectl_command, run_kubectl},
    render::{join_items, non_empty_or, print_stdout},
};

/// Where the registry's pods and the backup pod mount their volume.
const VOLUME: &str = "/var/lib/isthmus";
const BACKUP_POD: &str = "deployment/isthmus-backup";
/// Enough for gigabytes over a slow link.
const EXEC_TIMEOUT: Duration = Duration::from_secs(3_600);

pub(super) async fn run(context: &CommandContext, command: BackupCommand) -> CliResult {
    let cluster = context.global.context.as_deref();
    let cluster = cluster.ok_or_else(|| CliError::usage("scheduled backups are in Kubernetes; add --context NAME"));
    match command {
        BackupCommand::Pod(command) => run_in_pod(context, command).await,
        BackupCommand::List => {
            let names = fetch_names(cluster?).await?;
            let list = json!({"backups": Vec::from_iter(names.lines())});
            context.print_output(&list, |_| non_empty_or(&names, "no backups yet").to_owned())
        }
        BackupCommand::Download { name, file } => {
            let part = create_part(&file)?;
            download(cluster?, &name, part.reopen()?).await?;
            finish_part(context, part, &file)
        }
    }
}

async fn run_in_pod(context: &CommandContext, command: SnapshotPodCommand) -> CliResult {
    let dir = Path::new(VOLUME);
    match command {
        SnapshotPodCommand::Schedule { interval, keep } => {
            let schedule = run_schedule(context, dir, interval, keep.get());
            stop_on_signals()?.run_until_triggered(schedule).await;
            Ok(())
        }
        SnapshotPodCommand::Probe { interval } => require_recent_backup(dir, interval),
        SnapshotPodCommand::List => print_stdout(&join_items(list_backups(dir)?.iter().map(|it| &it.name), "\n")),
        SnapshotPodCommand::Read { name } => {
            io::copy(&mut File::open(dir.join(name))?, &mut io::stdout())?;
            Ok(())
        }
        SnapshotPodCommand::HasData => print_stdout(&RestoreVolume::open(dir)?.has_data().to_string()),
        SnapshotPodCommand::Stage => Box::pin(RestoreVolume::open(dir)?.stage(io::stdin())).await,
        SnapshotPodCommand::Commit => RestoreVolume::open(dir)?.commit(),
    }
}

async fn fetch_names(cluster: &str) -> CliResult<String> {
    if run_kubectl(cluster, &["get", BACKUP_POD, "--ignore-not-found"])
        .await?
        .is_empty()
    {
        let error = CliError::not_found(format!("context {cluster} takes no scheduled backups"));
        return Err(error.with_hint("use a file from `snapshot save`; the chart value backup.enabled turns them on"));
    }
    exec_step(cluster, BACKUP_POD, &["list"], None, None).await
}

/// Copies the backup `name`, which may be `latest`, and returns its real name.
pub(super) async fn download(cluster: &str, name: &str, to: File) -> CliResult<String> {
    let names = fetch_names(cluster).await?;
    let missing =
        || CliError::not_found(format!("backup {name} not found")).with_hint("isthmus registry snapshot list");
    let found = names
        .lines()
        .rfind(|listed| name == "latest" || name == *listed)
        .ok_or_else(missing)?;
    exec_step(cluster, BACKUP_POD, &["read", found], None, Some(to)).await?;
    Ok(found.to_owned())
}

/// Runs a [`SnapshotPodCommand`], and returns what it printed unless that goes to `output`.
pub(super) async fn exec_step(
    cluster: &str,
    pod: &str,
    step: &[&str],
    input: Option<File>,
    output: Option<File>,
) -> CliResult<String> {
    let mut command = build_kubectl_command(cluster);
    command.args(["exec", pod]).args(input.as_ref().map(|_| "--stdin"));
    command
        .args(["--", "/usr/bin/isthmus", "registry", "snapshot", "pod"])
        .args(step);
    command.stdin(input.map_or_else(Stdio::null, Stdio::from));
    command.stdout(output.map_or_else(Stdio::piped, Stdio::from));

    let done = tokio::time::timeout(EXEC_TIMEOUT, command.spawn()?.wait_with_output()).await;
    let done = done.map_err(|_| CliError::unreachable(format!("kubectl exec {pod} timed out")))??;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match done.status.success() {
        true => Ok(text(&done.stdout)),
        false => Err(CliError::failed(format!("kubectl exec {pod}: {}", text(&done.stderr)))),
    }
}
