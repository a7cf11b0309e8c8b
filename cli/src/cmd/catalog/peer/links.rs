//! Waits for the links of new peers. A registry commits a peering before either region dials the other.

use std::time::Duration;

use mesh::runtime::clock;
use proto::admin::v1::Peer;

use crate::connect::{RegistryAdminClient, rpc};

/// Enough for the region that dials second, in case only it can reach the other.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns those of `regions` that have connected in time. Never fails, because the peerings hold in any case.
pub(super) async fn wait_for_links(client: &RegistryAdminClient, regions: &[String]) -> Vec<Peer> {
    let (began, mut connected) = (clock::now(), Vec::new());
    while connected.len() < regions.len() && began.elapsed() < LINK_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let read = client.read_options().unwrap_or_default();
        if let Ok(list) = rpc!(client.list_peers(read)).await {
            connected = list.peers;
            connected.retain(|peer| peer.connected && regions.contains(&peer.region));
        }
    }
    connected
}
