//! `isthmus --context NAME registry snapshot restore`: makes all registry pods wait, restores the first one, and empties
//! the others, which then join it. No node's data changes until the snapshot has been restored beside it.

use std::{
    fs::File,
    io::{BufReader, Seek},
    path::PathBuf,
    time::Duration,
};

use kubernetes::cluster::{RESTORING, RegionTrust, TRUST};
use mesh::{identity::TrustBundle, runtime::clock};
use serde_json::json;

use super::backups::{download, exec_step};
use crate::{
    args::ClusterRestoreArgs,
    cmd::CommandContext,
    daemon::stop_on_signals,
    failure::{CliError, CliExitCode, CliResult, OrFail},
    kubectl::{REGISTRY_PODS, list_ready_registry_pods, run_kubectl},
    render::print_stderr,
};

const STATEFUL_SET: &str = "statefulset/isthmus-registry";
/// Covers a pod's termination, attaching its volume elsewhere, and pulling the image.
const POD_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) async fn run(context: &CommandContext, file: Option<PathBuf>, args: ClusterRestoreArgs) -> CliResult {
    let no_target = || CliError::usage("add --config FILE to restore on this machine, or --context NAME in Kubernetes");
    let cluster = context.global.context.as_deref().ok_or_else(no_target)?;
    let (source, mut snapshot) = match file {
        Some(path) => {
            let source = path.display().to_string();
            (
                source.clone(),
                File::open(path).or_fail_with(format!("cannot read {source}"))?,
            )
        }
        None => {
            let copy = tempfile::tempfile()?;
            (
                download(cluster, &args.backup.unwrap_or_default(), copy.try_clone()?).await?,
                copy,
            )
        }
    };
    let roots = verify(&mut snapshot).map_err(|error| error.context(format!("{source} was not restored")))?;
    let restore = ClusterRestore {
        cluster,
        roots,
        may_replace: args.replace,
    };

    let has_other_roots = restore.has_other_roots().await?;
    let pods = restore.check_preconditions(has_other_roots).await?;
    print_stderr(&format!("restarting {} to restore {source}", pods.join(", ")));
    let stop = stop_on_signals()?;
    let replaced = stop
        .run_until_triggered(Box::pin(restore.replace_data(&pods, snapshot)))
        .await;
    let resumed = run_kubectl(cluster, &["annotate", STATEFUL_SET, &format!("{RESTORING}-")]).await;
    let interrupted = || CliError::failed("interrupted").with_hint("isthmus doctor");
    replaced.ok_or_else(interrupted)?.and(resumed)?;

    let started = stop
        .run_until_triggered(Box::pin(restore.wait_until_serving(pods.len(), has_other_roots)))
        .await;
    started
        .ok_or_else(interrupted)?
        .map_err(|error| error.with_hint("isthmus doctor"))?;

    let region = restore.roots.region().as_str();
    context.print_output(
        &json!({"region": region, "source": source, "nodes": pods.len()}),
        |_| {
            format!(
                "region {region} restored from {source}\n\
             note: repeat later changes that were not made with kubectl, especially revocations and removals of peers \
             and trust domains\nnext: isthmus doctor"
            )
        },
    )
}

fn verify(snapshot: &mut File) -> CliResult<TrustBundle> {
    snapshot.rewind().or_fail_with("not a regular file")?;
    let roots = registry::raft::read_snapshot_roots(&mut BufReader::new(&*snapshot));
    let roots = roots.map_err(|error| CliError::new(CliExitCode::Refused, error))?;
    snapshot.rewind()?;
    roots.ok_or_else(|| CliError::refused("the snapshot has no region"))
}

struct ClusterRestore<'a> {
    cluster: &'a str,
    /// The snapshot's.
    roots: TrustBundle,
    may_replace: bool,
}

impl ClusterRestore<'_> {
    /// Whether the cluster trusts a root that the snapshot lacks. Fails if it is another region.
    async fn has_other_roots(&self) -> CliResult<bool> {
        let map = run_kubectl(
            self.cluster,
            &["get", "configmap", TRUST, "--ignore-not-found", "--output=json"],
        )
        .await?;
        if map.is_empty() {
            return Ok(false);
        }
        let trust = RegionTrust::from_config_map(&serde_json::from_str(&map).or_fail()?).or_fail()?;
        let (cluster, found, wanted) = (self.cluster, self.roots.region(), &trust.region);
        if found != wanted {
            return Err(CliError::refused(format!(
                "the snapshot is of region {found}, but context {cluster} is {wanted}"
            )));
        }
        Ok(trust.split_roots().any(|root| !self.roots.pem().contains(root)))
    }

    /// Returns the names of the registry's pods. Disturbs none of them.
    async fn check_preconditions(&self, has_other_roots: bool) -> CliResult<Vec<String>> {
        if let Some(pod) = list_ready_registry_pods(self.cluster).await?.first() {
            self.permit_replacing(pod)?;
            // Fails without the permission, and with an image of an earlier release.
            exec_step(self.cluster, pod, &["--help"], None, None).await?;
        }
        if has_other_roots && !self.may_replace {
            let error = CliError::refused("the cluster trusts roots that the snapshot lacks; nothing was restored");
            return Err(error.with_hint("choose a newer snapshot, or add --replace and then recreate the pods"));
        }

        let replicas = run_kubectl(
            self.cluster,
            &["get", STATEFUL_SET, "--output=jsonpath={.spec.replicas}"],
        )
        .await?;
        match replicas.parse::<u32>().or_fail()? {
            0 => Err(CliError::refused(format!(
                "{STATEFUL_SET} has 0 replicas; scale it up first"
            ))),
            count => Ok((0..count)
                .map(|ordinal| format!("isthmus-registry-{ordinal}"))
                .collect()),
        }
    }

    fn permit_replacing(&self, pod: &str) -> CliResult {
        if self.may_replace {
            return Ok(());
        }
        let error = CliError::refused(format!(
            "{pod} has data, which may be newer than the snapshot; nothing was restored"
        ));
        Err(error
            .with_hint("if it runs, save it with `isthmus registry snapshot save --local FILE`; then add --replace"))
    }

    async fn replace_data(&self, pods: &[String], snapshot: File) -> CliResult {
        let cluster = self.cluster;
        run_kubectl(
            cluster,
            &["annotate", STATEFUL_SET, "--overwrite", &format!("{RESTORING}=true")],
        )
        .await?;
        run_kubectl(cluster, &["delete", "pods", REGISTRY_PODS, "--wait=false"]).await?;
        wait_until("the registry's pods have stopped", async || {
            let terminating = "--output=jsonpath={.items[*].metadata.deletionTimestamp}";
            Ok(run_kubectl(cluster, &["get", "pods", REGISTRY_PODS, terminating])
                .await?
                .trim()
                .is_empty()
                .then_some(()))
        })
        .await?;

        for pod in pods {
            let what = format!("{pod} runs; if its volume is gone, delete the pod and its claim data-{pod}");
            let has_data = wait_until(&what, async || {
                exec_step(cluster, pod, &["has-data"], None, None).await.map(Some)
            });
            if has_data.await?.parse::<bool>().or_fail()? {
                self.permit_replacing(pod)?;
            }
        }

        exec_step(cluster, &pods[0], &["stage"], Some(snapshot), None).await?;
        // The first pod comes last, so that an interruption never leaves restored data beside an old quorum.
        for pod in pods.iter().rev() {
            exec_step(cluster, pod, &["commit"], None, None).await?;
        }
        Ok(())
    }

    async fn wait_until_serving(&self, pods: usize, had_other_roots: bool) -> CliResult {
        wait_until("the restored registry is ready", async || {
            let is_ready = list_ready_registry_pods(self.cluster).await?.len() == pods;
            Ok((is_ready && !self.has_other_roots().await?).then_some(()))
        })
        .await?;
        if had_other_roots {
            let ours = "--selector=app.kubernetes.io/part-of=isthmus";
            run_kubectl(self.cluster, &["rollout", "restart", "deployment", ours]).await?;
        }
        Ok(())
    }
}

/// Polls until there is a value. Errors count only at the end.
async fn wait_until<T>(what: &str, poll: impl AsyncFn() -> CliResult<Option<T>>) -> CliResult<T> {
    let (began, timed_out) = (clock::now(), format!("timed out waiting until {what}"));
    loop {
        match poll().await {
            Ok(Some(value)) => return Ok(value),
            _ if began.elapsed() < POD_TIMEOUT => tokio::time::sleep(Duration::from_secs(1)).await,
            Ok(None) => return Err(CliError::failed(timed_out)),
            Err(error) => return Err(error.context(timed_out)),
        }
    }
}
