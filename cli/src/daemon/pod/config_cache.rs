//! Caches configuration obtained from Kubernetes in the daemon's data directory, so that a container can restart while
//! the API server is unavailable.

use std::{
    future::ready,
    path::{Path, PathBuf},
};

use mesh::{
    ops::{retry_save, write_atomically},
    runtime::{ExitPolicy, Shutdown, TaskSupervisor},
};

use crate::{args::ConfigSource, failure::CliResult};

pub(super) fn find_data_dir(settings: &ConfigSource) -> CliResult<PathBuf> {
    let text: toml::Table = settings.merged_toml()?.parse().unwrap_or_default();
    Ok(text
        .get("data_dir")
        .and_then(toml::Value::as_str)
        .unwrap_or_default()
        .into())
}

/// A file with the `KEY=VALUE` overrides that were last obtained from the cluster.
pub(super) struct ClusterConfigCache(PathBuf);

impl ClusterConfigCache {
    /// Opens the cache in the configured `data_dir`.
    pub(super) fn for_config(settings: &ConfigSource) -> CliResult<Self> {
        Ok(Self::in_dir(&find_data_dir(settings)?))
    }

    pub(super) fn in_dir(dir: &Path) -> Self {
        Self(dir.join("from-cluster.json"))
    }

    /// Saves the overrides for the next start and returns them.
    pub(super) fn store(&self, settings: Vec<String>) -> Vec<String> {
        let text = serde_json::to_string_pretty(&settings).unwrap_or_default();
        let file = self.0.clone();
        let write = move || write_atomically(&file, text.as_bytes());
        if write().is_err() {
            let retrying = retry_save("the cluster's settings", move || ready(write()));
            TaskSupervisor::new(Shutdown::default()).spawn("cluster-settings", ExitPolicy::Ignore, retrying);
        }
        settings
    }

    pub(super) fn load(&self) -> Option<Vec<String>> {
        serde_json::from_str(&mesh::input::read_text(&self.0, &mesh::input::CONFIG_SIZE).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_overrides_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let settings = ConfigSource {
            config: None,
            set: vec![format!("data_dir={}", dir.path().display())],
        };
        let kept = ClusterConfigCache::for_config(&settings).unwrap();
        assert_eq!(kept.load(), None);
        kept.store(vec!["advertise=192.0.2.1:15443".to_owned()]);
        assert_eq!(
            ClusterConfigCache::for_config(&settings).unwrap().load().unwrap(),
            ["advertise=192.0.2.1:15443"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failed_save_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let cache = ClusterConfigCache::in_dir(dir.path());
        std::fs::create_dir(&cache.0).unwrap();
        let settings = cache.store(vec!["zone=a".to_owned()]);
        std::fs::remove_dir(&cache.0).unwrap();
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        assert_eq!(cache.load(), Some(settings));
    }
}
