//! Finds the server to which an application sent a query before the firewall redirected it to the proxy.
//!
//! Linux has no `SO_ORIGINAL_DST` for UDP, and the proxy may not read the connection tracking table. So the capture
//! rules record the destination of each query by its source port and ID. The proxy sends both to itself in a datagram,
//! and a rule replaces that datagram's source with the recorded server. Without the rules, it arrives unchanged.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{net::UdpSocket, time::timeout};

use super::DNS_PORT;

/// Marks a lookup datagram. It follows the query's ID and source port.
const LOOKUP_MARKER: [u8; 8] = *b"isthmus?";
/// A datagram on loopback takes this long only if a firewall drops it.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// The nftables maps and chain that record and look up the servers of UDP queries redirected to `dns_port`, for the
/// body of an `inet` table.
#[must_use]
pub fn original_server_rules(dns_port: u16) -> String {
    // Raw offsets are in bits from the UDP header, so the payload starts at 64.
    const KEY: &str = "udp sport . @th,64,16";
    let marker = u64::from_be_bytes(LOOKUP_MARKER);
    let (mut maps, mut rules) = (String::new(), String::new());
    for (family, ip, loopback) in [("ipv4", "ip", "127.0.0.1"), ("ipv6", "ip6", "::1")] {
        let map = format!("dns_servers_{family}");
        maps +=
            &format!("\tmap {map} {{ typeof {KEY} : {ip} daddr; flags dynamic,timeout; timeout 2s; size 16384; }}\n");
        rules += &format!(
            "\t\tmeta nfproto {family} udp dport {dns_port} ct status dnat \
             update @{map} {{ {KEY} : ct original {ip} daddr }}\n\
             \t\t{ip} daddr {loopback} @th,96,64 {marker:#x} udp sport set @th,80,16 \
             {ip} saddr set {KEY} map @{map} udp sport set {DNS_PORT}\n"
        );
    }
    // The chain runs after the usual filters, which therefore see the lookup as ordinary loopback traffic.
    format!(
        "{maps}\tchain dns {{\n\t\ttype filter hook input priority 200; policy accept;\n\
         \t\tmeta l4proto != udp return\n\t\tiifname != \"lo\" return\n{rules}\t}}\n"
    )
}

/// The server to which `client` sent the UDP query `request`. `None` if the query was not redirected, or the capture
/// rules do not record it.
pub(super) async fn find_original_server(client: SocketAddr, request: &[u8]) -> Option<SocketAddr> {
    // A failed lookup comes back from the client's port, which would look like a success.
    if client.port() == DNS_PORT {
        return None;
    }
    let loopback: IpAddr = match client.ip().to_canonical() {
        IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    };
    let lookup = [request.get(..2)?, &client.port().to_be_bytes(), &LOOKUP_MARKER].concat();
    let socket = UdpSocket::bind((loopback, 0)).await.ok()?;
    socket.send_to(&lookup, socket.local_addr().ok()?).await.ok()?;
    let mut returned = [0; 16];
    let (len, source) = timeout(LOOKUP_TIMEOUT, socket.recv_from(&mut returned))
        .await
        .ok()?
        .ok()?;
    (returned[..len] == lookup[..] && source.port() == DNS_PORT).then_some(source)
}
