//! Shows a pod's application the real address of a TCP client, although the proxy has no capabilities.
//!
//! The proxy connects from the pod's address to a loopback address that encodes the client's. Two firewall rules turn
//! that into a connection from the client to the pod. If they are missing, the application sees the pod's address, and
//! never loopback. There is room for 24 bits, so the client must be in the pod's IPv4 /8.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4},
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use mesh::net::{
    dial::{DialError, dial_address, dial_address_from},
    listen::reset_on_close,
};
use tokio::net::{TcpListener, TcpStream};
use tracing::{debug, info};

use super::access::ConnectionAttributes;

/// The first octets of the pod networks that get a rule: those with private or reserved ranges.
const NETWORKS: [u8; 6] = [10, 100, 172, 192, 198, 240];
/// Flips bits of the second octet, so that the common range 10.0.0.0/16 is not encoded as 127.0.0.0/16.
const SECOND_OCTET_MASK: u8 = 173;
/// Source ports, above Linux's default ephemeral range: the kernel gives no port that a socket has bound to other
/// outgoing connections. Each can be used once per client and application port.
const SOURCE_PORTS: RangeInclusive<u16> = 61_000..=65_535;
/// Source ports to try for one connection.
const ATTEMPTS_MAX: usize = 8;
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The nftables chains, for the capture table, that give the connections of the user `proxy_uid` their client's address.
#[must_use]
pub fn client_address_rules(proxy_uid: u32) -> String {
    let networks = NETWORKS.map(|first| format!("{first}.0.0.0/8")).join(", ");
    let own = format!("meta skuid {proxy_uid} meta l4proto tcp");
    let restore = NETWORKS.map(|first| {
        let is_encoded = format!("{own} ct status dnat ct original ip daddr 127.0.0.0/8 ip saddr {first}.0.0.0/8");
        let mask = encoding_mask(first);
        format!("\t\t{is_encoded} snat ip to ct original ip daddr ^ {mask}\n")
    });
    format!(
        "\tchain client_to_pod {{\n\t\ttype nat hook output priority -102; policy accept;\n\
         \t\t{own} ip saddr {{ {networks} }} ip daddr 127.0.0.0/8 dnat ip to ip saddr\n\t}}\n\
         \tchain client_address {{\n\t\ttype nat hook postrouting priority 100; policy accept;\n{}\t}}\n",
        restore.concat()
    )
}

/// The bits in which an address of the network `first` differs from its encoding.
fn encoding_mask(first: u8) -> Ipv4Addr {
    Ipv4Addr::new(first ^ 127, SECOND_OCTET_MASK, 0, 0)
}

/// The loopback address that stands for `client` in the pod at `own`, if there is one.
fn encode_client(own: Ipv4Addr, client: Ipv4Addr) -> Option<Ipv4Addr> {
    let first = own.octets()[0];
    let encoded = Ipv4Addr::from(client.to_bits() ^ encoding_mask(first).to_bits());
    // Without the rules, this would reach an application that listens only on loopback.
    let is_usual_loopback = matches!(encoded.octets(), [127, 0, 0..=1, _]);
    (NETWORKS.contains(&first) && encoded.is_loopback() && !is_usual_loopback).then_some(encoded)
}

/// Connects to the application's TCP ports, with the client's address where the firewall has the rules for it.
pub(super) struct ClientAddressDialer {
    /// The pod's address; `None` outside Kubernetes and in an IPv6 pod.
    own: Option<Ipv4Addr>,
    has_rules: AtomicBool,
    connections: AtomicU32,
}

impl ClientAddressDialer {
    pub(super) fn new(pod_address: Option<IpAddr>) -> Self {
        Self {
            own: match pod_address {
                Some(IpAddr::V4(own)) => Some(own),
                _ => None,
            },
            has_rules: AtomicBool::new(false),
            connections: AtomicU32::new(0),
        }
    }

    pub(super) async fn dial(&self, origin: &ConnectionAttributes, timeout: Duration) -> Result<TcpStream, DialError> {
        if let (Some(IpAddr::V4(client)), SocketAddr::V4(to)) = (origin.from, origin.to)
            && self.own == Some(*to.ip())
            && self.has_rules.load(Ordering::Relaxed)
            && let Some(encoded) = encode_client(*to.ip(), client)
        {
            match self.dial_encoded(to, encoded, timeout).await {
                // The application is down, the rules were just removed, or the source ports are used up.
                Err(error @ DialError::Connect { .. }) => debug!(%error, "cannot connect with the client's address"),
                dialed => return dialed,
            }
        }
        dial_address(origin.to, timeout).await
    }

    async fn dial_encoded(
        &self,
        to: SocketAddrV4,
        encoded: Ipv4Addr,
        timeout: Duration,
    ) -> Result<TcpStream, DialError> {
        let mut attempts = 1;
        loop {
            let from = SocketAddr::from((*to.ip(), self.next_source_port()));
            match dial_address_from(from, (encoded, to.port()).into(), timeout).await {
                Err(DialError::Connect { source, .. }) if attempts < ATTEMPTS_MAX && is_port_taken(&source) => {
                    attempts += 1;
                }
                dialed => return dialed,
            }
        }
    }

    fn next_source_port(&self) -> u16 {
        let (first, last) = (*SOURCE_PORTS.start(), *SOURCE_PORTS.end());
        let offset = self.connections.fetch_add(1, Ordering::Relaxed) % (u32::from(last - first) + 1);
        first + u16::try_from(offset).unwrap_or_default()
    }

    /// Keeps checking whether the rules exist. Returns at once if they cannot.
    pub(super) async fn watch_rules(&self) {
        let Some(own) = self.own else { return };
        let mut last = None;
        loop {
            match tokio::time::timeout(PROBE_TIMEOUT, self.probe_rules(own)).await {
                Ok(Ok(has_rules)) if last != Some(has_rules) => {
                    last = Some(has_rules);
                    self.has_rules.store(has_rules, Ordering::Relaxed);
                    match has_rules {
                        true => info!("the application sees the addresses of its TCP clients"),
                        false => info!("no capture rules for client addresses; the application sees its pod's address"),
                    }
                }
                Ok(Ok(_)) => {}
                failed => debug!(?failed, "cannot probe the rules for client addresses"),
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Connects to a listener of its own as a neighbor of the pod, and checks which address the listener sees.
    async fn probe_rules(&self, own: Ipv4Addr) -> io::Result<bool> {
        let neighbor = Ipv4Addr::from(own.to_bits() ^ 1);
        let Some(encoded) = encode_client(own, neighbor) else {
            return Ok(false);
        };
        let listener = TcpListener::bind((own, 0)).await?;
        let to = SocketAddrV4::new(own, listener.local_addr()?.port());
        let client = match self.dial_encoded(to, encoded, PROBE_TIMEOUT).await {
            Ok(client) => client,
            Err(DialError::Connect { source, .. }) if source.kind() != io::ErrorKind::ConnectionRefused => {
                return Err(source);
            }
            Err(_) => return Ok(false),
        };
        // Close with a reset, so that no socket stays in TIME_WAIT.
        reset_on_close(&client);
        Ok(listener.accept().await?.1.ip() == neighbor)
    }
}

fn is_port_taken(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use std::{
        env,
        io::Write,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn only_clients_in_the_pods_network_are_encoded() {
        for (own, client, expected) in [
            ("10.244.1.5", "10.244.2.7", Some("127.89.2.7")),
            ("10.244.1.5", "10.0.0.1", Some("127.173.0.1")),
            ("10.244.1.5", "10.173.0.1", None),
            ("10.244.1.5", "172.18.0.2", None),
            ("10.244.1.5", "127.0.0.1", None),
            ("203.0.113.5", "203.0.113.7", None),
        ] {
            let encoded = encode_client(own.parse().unwrap(), client.parse().unwrap());
            assert_eq!(
                encoded.map(|address| address.to_string()).as_deref(),
                expected,
                "{client}"
            );
        }
    }

    fn run_tool(tool: &str, args: &str, input: &str) {
        let mut command = Command::new(tool);
        let mut child = command.args(args.split(' ')).stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        assert!(child.wait().unwrap().success(), "{tool} {args}\n{input}");
    }

    /// Returns the client address that an application at `own` sees, after checking that replies arrive.
    async fn observe_client(dialer: &ClientAddressDialer, own: Ipv4Addr, client: &str) -> String {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = TcpListener::bind("0.0.0.0:0").await.unwrap();
        let origin = ConnectionAttributes {
            is_foreign: false,
            ingress: None,
            caller: None,
            from: client.parse().ok(),
            to: (own, listener.local_addr().unwrap().port()).into(),
            service_port: 6379,
            server_name: None,
        };
        let mut stream = dialer.dial(&origin, crate::testing::TEST_TIMEOUT).await.unwrap();
        let (mut accepted, peer) = listener.accept().await.unwrap();
        accepted.write_u8(7).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 7);
        peer.ip().to_string()
    }

    #[tokio::test]
    async fn application_sees_the_client_with_the_rules_and_never_loopback_without() {
        const INSIDE: &str = "ISTHMUS_TEST_OWN_NETWORK";
        test_support::require!(NetworkNamespace, Tool("ip"), Tool("nft"));
        if env::var_os(INSIDE).is_none() {
            let mut again = Command::new("unshare");
            again.arg("--net").arg(env::current_exe().unwrap()).env(INSIDE, "1");
            let output = again
                .arg("application_sees_the_client_with_the_rules")
                .output()
                .unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            return assert!(printed.contains(" 1 passed"), "{printed}");
        }
        let network = "link set lo up\nlink add pod type veth peer name node\naddress add 10.244.1.5/16 dev pod\n\
                       link set pod up\nlink set node up\n";
        run_tool("ip", "-batch -", network);
        let own = Ipv4Addr::new(10, 244, 1, 5);
        let dialer = ClientAddressDialer::new(Some(own.into()));
        assert!(!dialer.probe_rules(own).await.unwrap());
        assert_eq!(observe_client(&dialer, own, "10.244.2.7").await, "10.244.1.5");

        let rules = client_address_rules(rustix::process::getuid().as_raw());
        run_tool("nft", "-f -", &format!("table inet isthmus {{\n{rules}}}\n"));
        assert!(dialer.probe_rules(own).await.unwrap());
        dialer.has_rules.store(true, Ordering::Relaxed);
        assert_eq!(observe_client(&dialer, own, "10.244.2.7").await, "10.244.2.7");
        assert_eq!(observe_client(&dialer, own, "172.18.0.2").await, "10.244.1.5");

        // The proxy has not noticed the removal yet.
        run_tool("nft", "delete table inet isthmus", "");
        assert_eq!(observe_client(&dialer, own, "10.244.2.7").await, "10.244.1.5");
    }
}
