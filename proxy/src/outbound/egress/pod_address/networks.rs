//! The networks that contain the cluster's pods. Without the registry, they tell a pod whose NetworkPolicy drops the
//! sidecar's port from a host outside the cluster whose firewall does.

use std::{net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use mesh::{rules::IpRange, runtime::ExponentialBackoff};
use tokio::{fs, time::sleep};

use super::source::RegistryPodSource;

/// A cluster rarely gains a network, and every sidecar asks.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_MIN: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(crate) struct PodNetworks(ArcSwapOption<Vec<IpRange>>);

impl PodNetworks {
    /// True for every address until the registry has listed the networks.
    pub(super) fn may_contain(&self, address: IpAddr) -> bool {
        self.0
            .load_full()
            .is_none_or(|all| all.iter().any(|network| network.contains(address)))
    }

    fn store(&self, list: &str) {
        let networks: Option<Vec<IpRange>> = list.split(',').map(|block| block.parse().ok()).collect();
        self.0.store(networks.map(Arc::new));
    }

    /// Keeps the networks current, and in `file` for a restart during an outage. Never returns.
    pub(crate) async fn follow(self: Arc<Self>, source: RegistryPodSource, file: PathBuf) {
        self.store(&mesh::input::read_text(&file, &mesh::input::CONFIG_SIZE).unwrap_or_default());

        let mut backoff = ExponentialBackoff::new(RETRY_MIN, REFRESH_INTERVAL);
        loop {
            sleep(backoff.next_wait()).await;
            if let Some(list) = Box::pin(source.fetch_networks()).await {
                self.store(&list);
                let _ = fs::write(&file, list).await; // The next refresh tries again.
                backoff.reset();
                sleep(REFRESH_INTERVAL).await;
            }
        }
    }
}
