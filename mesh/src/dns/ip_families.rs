//! Finds the address families in which this network namespace can reach virtual addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use crate::model::{IpFamilies, VIRTUAL_V4, VIRTUAL_V6};

/// The kernel refuses a connection without a route before the capture rules see it. Returns `Both` if neither family
/// has a route yet.
#[must_use]
pub fn detect_ip_families() -> IpFamilies {
    // Connecting a UDP socket looks up the route, and sends nothing.
    let has_route = |any: IpAddr, to: IpAddr| UdpSocket::bind((any, 0)).and_then(|it| it.connect((to, 9))).is_ok();
    let ipv4 = has_route(Ipv4Addr::UNSPECIFIED.into(), VIRTUAL_V4.0.into());
    match (ipv4, has_route(Ipv6Addr::UNSPECIFIED.into(), VIRTUAL_V6.0.into())) {
        (true, false) => IpFamilies::Ipv4,
        (false, true) => IpFamilies::Ipv6,
        _ => IpFamilies::Both,
    }
}
