//! Keeps the gateway's registration in step with the machine's address.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use mesh::{
    model::EndpointState,
    net::{grpc::check_tcp_reachable, nodes::RegistryNodes, own_address::AddressMonitor},
    runtime::Shutdown,
    subscribe::{LeaseAttachment, LeaseHolder},
};
use proto::registry::v1 as pb;

use crate::config::Config;

/// Allows for one lost SYN.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The registration of a gateway that advertises an IP address, and not a name.
pub(crate) struct AdvertisedAddress {
    monitor: AddressMonitor,
    port: u16,
}

impl AdvertisedAddress {
    /// Sets the gateway's first address and state. `None` if it advertises a name or loopback.
    pub(crate) async fn start(config: &Config, nodes: &RegistryNodes, gateway: &mut pb::Gateway) -> Option<Self> {
        let address = config.advertise.parse::<SocketAddr>().ok();
        let address = address.filter(|address| !address.ip().is_loopback())?;
        let advertised = Self {
            monitor: AddressMonitor::start(address.ip(), nodes.clone(), &config.data_dir).await,
            port: address.port(),
        };
        advertised.apply_to(gateway).await;
        Some(advertised)
    }

    async fn apply_to(&self, gateway: &mut pb::Gateway) {
        let own = self.monitor.current();
        gateway.address = SocketAddr::new(own.ip, self.port).to_string();

        // A floating address that has moved to another load balancer or gateway still leads into the cluster.
        let is_usable =
            !own.is_lost || !own.ip.is_loopback() && check_tcp_reachable(&gateway.address, PROBE_TIMEOUT).await.is_ok();
        let state = if is_usable {
            EndpointState::Ready
        } else {
            EndpointState::Unhealthy
        };
        gateway.set_state(state.into());
    }

    /// Registers each change until `stop`, from which on the gateway must stay draining.
    pub(crate) async fn follow(mut self, mut gateway: pb::Gateway, attachment: Arc<LeaseAttachment>, stop: Shutdown) {
        loop {
            let before = gateway.clone();
            self.monitor.next_check().await;
            self.apply_to(&mut gateway).await;

            if stop.is_triggered() {
                return;
            }
            if gateway != before {
                attachment.redefine_with_state(&LeaseHolder::Gateway(gateway.clone()), gateway.state().into());
            }
        }
    }
}
