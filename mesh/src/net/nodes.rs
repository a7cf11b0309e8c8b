//! The addresses of a region's registry nodes: the configured ones plus those last reported by the registry, which are
//! persisted. Nodes can therefore be replaced without reconfiguring clients.

mod connection;
#[doc(hidden)]
pub mod history;

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwap;
use tokio::sync::Notify;
use tracing::{info, warn};

use crate::{
    identity::{SvidError, write_private_file},
    input::{CREDENTIAL_SIZE, check_host_port, read_stream},
    ops::retry_save,
};

pub(crate) use self::connection::RegistryConnection;
#[doc(hidden)]
pub use crate::compat::net_nodes::*;

/// Maximum number of registry addresses to keep. A registry has at most five nodes, plus extras while nodes are
/// replaced.
const NODES_MAX: usize = 16;

/// Shared handle to the configured and discovered registry addresses, and to the open connection.
#[derive(Clone, Debug)]
pub struct RegistryNodes {
    configured: Arc<[String]>,
    discovered: Arc<ArcSwap<Vec<String>>>,
    file: Option<Arc<Path>>,
    pub(crate) history: history::RegistryHistory,
    unsaved: Arc<Notify>,
    connection: Arc<connection::ConnectionSlot>,
}

impl From<Vec<String>> for RegistryNodes {
    /// Creates a node list that keeps discovered addresses in memory only.
    fn from(configured: Vec<String>) -> Self {
        Self {
            configured: configured.into(),
            discovered: Arc::default(),
            file: None,
            history: Default::default(),
            unsaved: Arc::default(),
            connection: Arc::default(),
        }
    }
}

impl RegistryNodes {
    /// Combines the configured addresses with those saved in `file`. Blocking.
    #[must_use]
    pub fn persisted_in(file: PathBuf, mut configured: Vec<String>) -> Self {
        configured.retain(|address| {
            check_host_port(address)
                .inspect_err(|error| warn!(?address, %error, "ignoring a registry address"))
                .is_ok()
        });
        let discovered = load_node_addresses(&file).unwrap_or_else(|error| {
            warn!(%error, file = %file.display(), "cannot read the saved registry node addresses; using configured ones");
            Vec::new()
        });
        let unsaved = Arc::default();
        Self {
            discovered: Arc::new(ArcSwap::from_pointee(discovered)),
            history: history::RegistryHistory::load(file.with_file_name(""), Arc::clone(&unsaved)),
            unsaved,
            file: Some(file.into()),
            ..Self::from(configured)
        }
    }

    /// Returns all addresses without duplicates, configured ones first.
    #[must_use]
    pub fn all_addresses(&self) -> Vec<String> {
        let discovered = self.discovered.load();
        let others = discovered.iter().filter(|address| !self.configured.contains(address));
        self.configured.iter().chain(others).cloned().collect()
    }

    /// Like [`Self::all_addresses`], but lists a load balancer twice: the first connection may reach a node that hangs.
    fn addresses_to_dial(&self) -> Vec<String> {
        let (mut addresses, nodes) = (self.all_addresses(), self.discovered.load());
        let is_balancer =
            |address: &&String| nodes.len() > 1 && nodes.iter().filter(|node| node == address).count() != 1;
        addresses.extend(self.configured.iter().filter(is_balancer).cloned());
        addresses
    }

    /// Replaces and persists the discovered addresses. An empty list is ignored.
    pub async fn update_discovered(&self, mut discovered: Vec<String>) {
        discovered.retain(|address| check_host_port(address).is_ok());
        discovered.truncate(NODES_MAX);
        if discovered.is_empty() || discovered == **self.discovered.load() {
            return;
        }
        info!(nodes = ?discovered, "registry nodes");
        self.discovered.store(Arc::new(discovered));
        if self.save().await.is_err() {
            self.unsaved.notify_one();
        }
    }

    /// Only a lease brings new addresses, so a replaced process reads those that its successor has saved.
    async fn reload_discovered(&self) {
        if let Some(file) = self.file.clone()
            && let Ok(Ok(saved)) = tokio::task::spawn_blocking(move || load_node_addresses(&file)).await
            && !saved.is_empty()
        {
            self.discovered.store(Arc::new(saved));
        }
    }

    /// Repeats each failed save until it succeeds. Runs until dropped.
    pub(crate) async fn retry_failed_saves(self) {
        loop {
            self.unsaved.notified().await;
            retry_save("the registry's history", || self.history.save()).await;
            retry_save("the addresses of the registry nodes", || self.save()).await;
        }
    }

    async fn save(&self) -> io::Result<()> {
        let Some(file) = self.file.clone() else { return Ok(()) };
        let discovered = self.discovered.load_full();
        tokio::task::spawn_blocking(move || save_node_addresses(&file, &discovered).map_err(io::Error::other)).await?
    }
}

/// Reads one address per line. A missing file yields an empty list. Blocking.
pub fn load_node_addresses(file: &Path) -> io::Result<Vec<String>> {
    let bytes = File::open(file).and_then(|file| read_stream(file, &CREDENTIAL_SIZE));
    match bytes.and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other)) {
        Ok(text) => {
            let lines = text.lines().map(str::trim).filter(|line| check_host_port(line).is_ok());
            Ok(lines.take(NODES_MAX).map(str::to_owned).collect())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Atomically writes one address per line. Blocking.
pub fn save_node_addresses(file: &Path, nodes: &[String]) -> Result<(), SvidError> {
    let directory = file.parent().unwrap_or(Path::new("."));
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let text: String = nodes.iter().map(|node| format!("{node}\n")).collect();
    write_private_file(directory, &name, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_address_list(nodes: &[&str]) -> Vec<String> {
        nodes.iter().map(|&node| node.to_owned()).collect()
    }

    #[tokio::test]
    async fn only_a_load_balancer_is_dialed_twice() {
        for (discovered, expected) in [
            (&["a:1", "b:1"][..], &["a:1", "b:1"][..]),
            (&["b:1"], &["a:1", "b:1"]),
            (&["b:1", "c:1"], &["a:1", "b:1", "c:1", "a:1"]),
            (&["a:1", "a:1"], &["a:1", "a:1"]),
        ] {
            let nodes = RegistryNodes::from(to_address_list(&["a:1"]));
            nodes.update_discovered(to_address_list(discovered)).await;
            assert_eq!(nodes.addresses_to_dial(), expected);
        }
    }

    #[tokio::test]
    async fn discovered_nodes_are_persisted_and_merged_with_configured() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("data/nodes");
        let nodes = RegistryNodes::persisted_in(file.clone(), to_address_list(&["r1:15012"]));
        assert_eq!(nodes.all_addresses(), ["r1:15012"]);
        nodes
            .update_discovered(to_address_list(&["r1:15012", "r2:15012", "r3:15012"]))
            .await;
        nodes.update_discovered(Vec::new()).await;
        let again = RegistryNodes::persisted_in(file.clone(), to_address_list(&["r1:15012"]));
        assert_eq!(again.all_addresses(), ["r1:15012", "r2:15012", "r3:15012"]);
        // A replaced node is dropped from the list.
        again
            .update_discovered(to_address_list(&["r2:15012", "r4:15012", "no address"]))
            .await;
        assert_eq!(again.all_addresses(), ["r1:15012", "r2:15012", "r4:15012"]);
        std::fs::write(&file, b"\xff\xfe").unwrap();
        assert_eq!(
            RegistryNodes::persisted_in(file, to_address_list(&["r1:15012"])).all_addresses(),
            ["r1:15012"],
            "damaged"
        );
    }

    #[test]
    fn malformed_address_is_not_dialed() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = RegistryNodes::persisted_in(dir.path().join("nodes"), to_address_list(&["https://a:1", "b:1"]));
        assert_eq!(nodes.all_addresses(), ["b:1"]);
    }
}
