//! Follows the address under which a daemon registers. It asks the routing table, and connects to nothing.

use std::{
    io::{
        self,
        ErrorKind::{AddrNotAvailable, HostUnreachable, NetworkUnreachable},
    },
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{
    fs,
    net::lookup_host,
    time::{sleep, timeout},
};
use tracing::{error, info, warn};

use super::nodes::RegistryNodes;
use crate::model::{VIRTUAL_V4, VIRTUAL_V6};

/// Marks the registration of a workload whose machine does not have the registered address.
pub const ADDRESS_LOST_LABEL: &str = "isthmus.dev/address-lost";
/// Marks that of a workload whose capture rules were removed from the firewall.
pub const CAPTURE_LOST_LABEL: &str = "isthmus.dev/capture-lost";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While the address exists, only one in this many checks looks at the routes, since that may need DNS.
const CHECKS_PER_DETECTION: u32 = 10;
/// Lets a resolver move on to its second server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(6);

/// The address to register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnAddress {
    pub ip: IpAddr,
    /// Whether it has left the machine, with none to replace it.
    pub is_lost: bool,
}

/// Detects the machine's address, or notices that it has lost a configured one.
#[derive(Debug)]
pub struct AddressMonitor {
    configured: IpAddr,
    nodes: RegistryNodes,
    /// Holds the configured address once the machine has had it. Any other belongs to a NAT or a load balancer.
    record: PathBuf,
    current: OwnAddress,
    checks: u32,
}

impl AddressMonitor {
    /// Makes the first check. If `configured` is unspecified, detects an address that a listener on it serves.
    pub async fn start(configured: IpAddr, nodes: RegistryNodes, data_dir: &Path) -> Self {
        let is_lost = configured.is_unspecified();
        let ip = if is_lost {
            Ipv4Addr::LOCALHOST.into()
        } else {
            configured
        };
        let mut monitor = Self {
            configured,
            nodes,
            record: data_dir.join("own-address"),
            current: OwnAddress { ip, is_lost },
            checks: 0,
        };
        monitor.check().await;
        monitor
    }

    #[must_use]
    pub fn current(&self) -> OwnAddress {
        self.current
    }

    /// Waits for the next check, and returns its result.
    pub async fn next_check(&mut self) -> OwnAddress {
        sleep(CHECK_INTERVAL).await;
        self.check().await;
        self.current
    }

    async fn check(&mut self) {
        let before = self.current;
        match self.configured.is_unspecified() {
            true => self.check_detected().await,
            false => self.check_configured().await,
        }

        let address = self.current.ip;
        match self.current.is_lost {
            _ if self.current == before && self.checks > 0 => {}
            false => info!(%address, "registering this address"),
            true if self.configured.is_unspecified() => error!("cannot detect an address: no route to the registry"),
            true => error!(%address, "this machine no longer has the configured address; run `isthmus doctor`"),
        }
        self.checks = self.checks.wrapping_add(1);
    }

    async fn check_configured(&mut self) {
        let Some(is_own) = has_address(self.configured) else {
            return;
        };
        if is_own && !self.checks.is_multiple_of(CHECKS_PER_DETECTION) {
            self.current.is_lost = false;
            return;
        }

        let text = self.configured.to_string();
        let was_own = fs::read_to_string(&self.record).await.is_ok_and(|saved| saved == text);
        self.current.is_lost = was_own && !is_own;
        if is_own
            && !was_own
            && let Err(error) = fs::write(&self.record, text).await
        {
            warn!(%error, file = %self.record.display(), "cannot record this machine's address");
        }
    }

    async fn check_detected(&mut self) {
        let Some(is_own) = has_address(self.current.ip) else {
            return;
        };
        // Loopback stands in until the first detection.
        let is_undetected = self.current.is_lost && self.current.ip.is_loopback();
        self.current.is_lost = is_undetected || !is_own;
        if !self.current.is_lost && !self.checks.is_multiple_of(CHECKS_PER_DETECTION) {
            return;
        }

        let mut found = self.list_route_sources().await;
        if !self.current.ip.is_loopback() || found.iter().any(|ip| !ip.is_loopback()) {
            found.retain(|ip| !ip.is_loopback());
        }
        if let Some(&ip) = found.iter().find(|ip| **ip == self.current.ip).or(found.first()) {
            self.current = OwnAddress { ip, is_lost: false };
        }
    }

    /// The source addresses of the routes to the registry. If that is on loopback, also those of the default routes.
    async fn list_route_sources(&self) -> Vec<IpAddr> {
        let nodes = self.nodes.all_addresses().into_iter();
        let resolved = join_all(nodes.map(|node| timeout(LOOKUP_TIMEOUT, lookup_host(node)))).await;
        let resolved = resolved.into_iter().flatten().flatten().flatten();
        let mut targets: Vec<IpAddr> = resolved.map(|node| node.ip()).collect();

        let is_served = |ip: &IpAddr| ip.is_ipv4() || self.configured.is_ipv6();
        if !targets.is_empty() && targets.iter().all(|ip| ip.is_loopback() || !is_served(ip)) {
            // Only a default route covers virtual addresses.
            targets.extend([IpAddr::V4(VIRTUAL_V4.0), IpAddr::V6(VIRTUAL_V6.0)]);
        }
        let targets = targets.into_iter().filter(is_served);
        targets.filter_map(|to| find_route_source(None, to).ok()).collect()
    }
}

/// Like [`is_own_address`], but `None` if the process cannot open a socket to find out.
fn has_address(address: IpAddr) -> Option<bool> {
    // Binding alone would also succeed for a broadcast address, or with `ip_nonlocal_bind`. IPv4 refuses to route from
    // a foreign address. IPv6 picks a local destination as its own source.
    match find_route_source(Some(address).filter(IpAddr::is_ipv4), address) {
        Ok(source) => Some(source == address && !address.is_multicast()),
        Err(error) => matches!(error.kind(), AddrNotAvailable | NetworkUnreachable | HostUnreachable).then_some(false),
    }
}

/// Whether one of this machine's interfaces has the address.
#[must_use]
pub fn is_own_address(address: IpAddr) -> bool {
    has_address(address) == Some(true)
}

/// The address that packets to `to` would come from. Sends nothing.
pub fn find_route_source(from: Option<IpAddr>, to: IpAddr) -> io::Result<IpAddr> {
    let any = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((from.unwrap_or(any), 0))?;
    socket.connect((to, 9))?;
    Ok(socket.local_addr()?.ip())
}
