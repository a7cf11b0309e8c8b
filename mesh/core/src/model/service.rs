//! Services: named sets of ports, with virtual IPs that are the same in every region.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use super::{ExportAudience, RegionId, ServiceName, Timestamp};

/// Maximum ports per service or endpoint. Merging definitions takes quadratic time in their number.
pub(crate) const PORTS_MAX: usize = 256;
/// The most ports that releases before feature level 9 decode.
pub(crate) const LEGACY_PORTS_MAX: usize = 64;

/// A port's application protocol, which determines how proxies forward its traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// HTTP/1.1 to the application.
    Http,
    /// HTTP/2 with prior knowledge to the application.
    Http2,
    /// gRPC: HTTP/2, errors as gRPC status.
    Grpc,
    /// Opaque bytes.
    Tcp,
}

impl Protocol {
    /// The protocol's name in configuration and on the wire.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Http2 => "http2",
            Self::Grpc => "grpc",
            Self::Tcp => "tcp",
        }
    }

    /// Whether traffic can be load balanced per request.
    #[must_use]
    pub fn is_http(self) -> bool {
        self != Self::Tcp
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Protocol {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let all = [Self::Http, Self::Http2, Self::Grpc, Self::Tcp];
        let found = all.into_iter().find(|protocol| protocol.as_str() == text);
        found.ok_or_else(|| format!("{text:?} is not a protocol; use http, http2, grpc or tcp"))
    }
}

/// A port of a service. Port numbers are unique within the service, and so are non-empty names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Port {
    /// The port's name. May be empty if it is the service's only port, which then has no SRV record.
    pub name: String,
    /// The port that clients connect to (1 to 65535). May differ from the application's port.
    pub number: u16,
    pub protocol: Protocol,
}

impl Port {
    /// A port of a Kubernetes Service or ServiceSelector, named as a proxy would register it. A name that is too long
    /// for an SRV record is dropped.
    #[must_use]
    pub fn for_selected(name: &str, number: u16, protocol: Protocol) -> Self {
        let name = match name.len() {
            0 => protocol.as_str(),
            1..=15 => name,
            _ => "",
        };
        Self {
            name: name.to_owned(),
            number,
            protocol,
        }
    }
}

/// A service, merged from its definitions in all regions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service's name, which is the same in every region.
    pub name: ServiceName,
    /// The ports of all regions' definitions. On conflict, this region's definition wins, and otherwise the oldest.
    pub ports: Vec<Port>,
    /// The service's virtual IPs: one IPv4 and one IPv6 address, or none for a headless service.
    pub virtual_ips: Vec<IpAddr>,
    /// The regions that define the service, oldest first.
    pub origins: Vec<RegionId>,
    /// Creation time of the oldest definition.
    pub created_at: Timestamp,
    /// Human-readable description of conflicts between the regions' definitions. Empty if there are none.
    pub conflict: String,
    /// Whether the name resolves to the endpoints instead of a virtual address.
    pub headless: bool,
    /// The peer regions whose workloads may call this region's endpoints. The copy sent to a peer names no region.
    pub exported_to: ExportAudience,
    /// If this region defines the service, the numbers of the `ports` that only peers define. A client reaches them
    /// only by naming them. Derived, so not stored in the Raft log.
    #[serde(skip)]
    pub peer_ports: Vec<u16>,
}

impl Service {
    /// The port with this number.
    #[must_use]
    pub fn port(&self, number: u16) -> Option<&Port> {
        self.ports.iter().find(|port| port.number == number)
    }

    /// Whether only peers of the region `own` define the service.
    #[must_use]
    pub fn is_only_imported(&self, own: Option<&RegionId>) -> bool {
        !self.origins.is_empty() && self.origins.iter().all(|origin| Some(origin) != own)
    }

    /// The ports that may be chosen for a client that names none: all except `peer_ports`.
    pub fn implicit_ports(&self) -> impl Iterator<Item = &Port> {
        self.ports.iter().filter(|port| !self.peer_ports.contains(&port.number))
    }
}

/// Virtual IPv4 addresses: 240.240.0.0/16, reserved space that no network routes.
pub const VIRTUAL_V4: (Ipv4Addr, u8) = (Ipv4Addr::new(240, 240, 0, 0), 16);
/// Prefix of virtual IPv6 service addresses: a unique local range. The host part equals that of the service's virtual
/// IPv4 address.
pub const VIRTUAL_V6: (Ipv6Addr, u8) = (Ipv6Addr::new(0xfdf0, 0xf0f0, 0, 0, 0, 0, 0, 0), 112);

/// First octet of virtual IPv4 pod addresses (253.0.0.0/8).
pub(super) const VIRTUAL_POD_V4_OCTET: u8 = 253;
/// Prefix of virtual IPv6 pod addresses (fdf0:f0f1::/64).
pub(super) const VIRTUAL_POD_V6_PREFIX: u128 = 0xfdf0_f0f1 << 96;

/// Whether `address` is the virtual address of a pod in another cluster.
#[must_use]
pub fn is_virtual_pod(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.octets()[0] == VIRTUAL_POD_V4_OCTET,
        IpAddr::V6(v6) => v6.to_bits() >> 64 == VIRTUAL_POD_V6_PREFIX >> 64,
    }
}

/// Whether `address` is a virtual service or pod address.
#[must_use]
pub fn is_virtual_address(address: IpAddr) -> bool {
    is_virtual_pod(address)
        || match address {
            IpAddr::V4(v4) => v4.octets()[..2] == VIRTUAL_V4.0.octets()[..2],
            IpAddr::V6(v6) => v6.segments()[..7] == VIRTUAL_V6.0.segments()[..7],
        }
}

/// Computes a service's virtual IPs. `probe` is 0 unless the registry resolved a collision.
///
/// The addresses are a hash of the name, so all regions agree without coordination. Hosts .0 and .255 are skipped
/// because some systems reject them.
#[must_use]
pub fn compute_virtual_ips(name: &ServiceName, probe: u16) -> [IpAddr; 2] {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64; // FNV-1a, 64 bit: stable over versions, unlike std's hasher.
    for byte in name.to_string().bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    let slot = (hash ^ (hash >> 32)).wrapping_add(u64::from(probe)) % (256 * 254);
    let [third, fourth] = [(slot / 254) as u8, (slot % 254) as u8 + 1];
    let v6 = VIRTUAL_V6.0.segments();
    [
        Ipv4Addr::new(240, 240, third, fourth).into(),
        Ipv6Addr::new(v6[0], v6[1], 0, 0, 0, 0, 0, u16::from_be_bytes([third, fourth])).into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_addresses_are_stable_and_in_range() {
        let pay = ServiceName::parse("pay.shop").expect("valid");
        assert_eq!(compute_virtual_ips(&pay, 0), compute_virtual_ips(&pay, 0));
        assert_ne!(
            compute_virtual_ips(&pay, 0),
            compute_virtual_ips(&pay, 1),
            "a probe moves on"
        );
        for probe in 0..1000 {
            let [IpAddr::V4(v4), IpAddr::V6(v6)] = compute_virtual_ips(&pay, probe) else {
                unreachable!("one of each")
            };
            assert_eq!(v4.octets()[..2], [240, 240]);
            assert!((1..=254).contains(&v4.octets()[3]));
            assert_eq!(v6.segments()[0], 0xfdf0);
            assert!(is_virtual_address(v4.into()) && is_virtual_address(v6.into()));
        }
    }
}
