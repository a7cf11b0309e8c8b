//! A registry pod's part of a restore. The node waits without opening its volume, and leaves its configuration there
//! for the steps that run beside it. Those refuse to run without that file.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Read, Seek},
    path::Path,
    time::Duration,
};

use kubernetes::cluster::{KubeClusterClient, RESTORING};
use mesh::runtime::clock;
use tracing::warn;

use super::config_cache::find_data_dir;
use crate::{
    args::ConfigSource,
    daemon::config::load_registry_config,
    failure::{CliResult, OrFail},
};

const WORK_DIR: &str = "restoring";
const CONFIG_FILE: &str = "restoring/registry.toml";
const STAGED_DIR: &str = "restoring/data";
const REPLACED_PREFIX: &str = "replaced-";

/// Waits while a restore is in progress. A node that cannot ask the API server starts, which makes the restore fail.
pub(super) async fn wait_for_restore(cluster: Option<&KubeClusterClient>, settings: &ConfigSource) -> CliResult {
    let dir = find_data_dir(settings)?;
    if let Some(cluster) = cluster
        && cluster.is_restoring().await.unwrap_or(false)
    {
        warn!("waiting for a restore; to cancel it, remove the annotation {RESTORING} from the StatefulSet");
        fs::create_dir_all(dir.join(WORK_DIR))?;
        fs::write(dir.join(CONFIG_FILE), settings.merged_toml()?)?;
        while cluster.is_restoring().await.unwrap_or(true) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
    Ok(remove_if_present(&dir.join(WORK_DIR))?)
}

fn remove_if_present(dir: &Path) -> io::Result<()> {
    if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) }
}

fn list_entries(dir: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
}

/// The volume of a node that waits for a restore.
pub(crate) struct RestoreVolume(registry::Config);

impl RestoreVolume {
    pub(crate) fn open(dir: &Path) -> CliResult<Self> {
        let config = load_registry_config(&dir.join(CONFIG_FILE));
        config
            .map(Self)
            .map_err(|error| error.context("this node is not waiting for a restore"))
    }

    /// Damaged data counts.
    pub(crate) fn has_data(&self) -> bool {
        !registry::is_new_node(&self.0).unwrap_or(false)
    }

    pub(crate) async fn stage(mut self, mut snapshot: impl Read) -> CliResult {
        let mut copy = tempfile::tempfile_in(self.0.data_dir.join(WORK_DIR))?;
        io::copy(&mut snapshot, &mut copy).or_fail_with("cannot copy the snapshot to the volume")?;
        copy.rewind()?;

        self.0.data_dir.push(STAGED_DIR);
        remove_if_present(&self.0.data_dir)?;
        registry::restore_node(&self.0, copy).await.or_fail()
    }

    /// Moves the node's files aside, and the staged ones, if any, into their place. Deletes nothing.
    pub(crate) fn commit(&self) -> CliResult {
        let dir = &self.0.data_dir;
        let (staged, aside) = (
            dir.join(STAGED_DIR),
            dir.join(format!("{REPLACED_PREFIX}{}", clock::wall().0)),
        );
        for name in list_entries(dir)? {
            // Storage systems keep entries such as `.snapshot`, which cannot be moved.
            let kept = [WORK_DIR, REPLACED_PREFIX, "lost+found", "from-cluster", "."];
            if !kept.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                fs::create_dir_all(&aside)?;
                fs::rename(dir.join(&name), aside.join(&name))?;
            }
        }

        if staged.exists() {
            let mut names = list_entries(&staged)?;
            // This file completes a node, so it comes last.
            names.sort_by_key(|name| name == "node.json");
            names
                .iter()
                .try_for_each(|name| fs::rename(staged.join(name), dir.join(name)))?;
        }
        Ok(File::open(dir)?.sync_all()?)
    }
}
