//! The regions of the WAN lab, their distances and their addresses.

use std::{fmt, net::Ipv4Addr, time::Duration};

/// Replicas listen on this port.
pub(super) const APPLICATION_PORT: u16 = 8080;
/// Client proxies accept HTTP and gRPC on this port.
pub(super) const OUTBOUND_PORT: u16 = 15001;
/// Client proxies accept connections to a TCP service on this port.
pub(super) const UPSTREAM_PORT: u16 = 15002;
/// Registries federate on this port.
pub(super) const FEDERATION_PORT: u16 = 15016;

/// A region of the WAN lab.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Region {
    Eu,
    Us,
    Ap,
}

impl Region {
    pub(super) const ALL: [Self; 3] = [Self::Eu, Self::Us, Self::Ap];

    pub(super) fn index(self) -> usize {
        self as usize
    }

    pub(super) fn name(self) -> &'static str {
        ["eu", "us", "ap"][self.index()]
    }

    pub(super) fn round_trip(self, other: Self) -> Duration {
        Duration::from_millis(match (self.min(other), self.max(other)) {
            (Self::Eu, Self::Us) => 40,
            (Self::Eu, Self::Ap) => 80,
            (Self::Us, Self::Ap) => 150,
            _ => 0,
        })
    }

    /// The machine that runs the registry and the gateway.
    pub(super) fn control_machine(self) -> Machine {
        Machine { region: self, host: 1 }
    }

    /// The machine of the scenario's client with this index.
    pub(super) fn client_machine(self, client: usize) -> Machine {
        let host = 100 + client as u8;
        Machine { region: self, host }
    }

    pub(super) fn of_address(address: Ipv4Addr) -> Option<Self> {
        let is_inside = |region: &Self| region.control_machine().address().octets()[..2] == address.octets()[..2];
        Self::ALL.into_iter().find(is_inside)
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A machine in a region. The machines of a region share its namespace, so each has its own loopback address.
#[derive(Clone, Copy, Debug)]
pub(super) struct Machine {
    pub(super) region: Region,
    host: u8,
}

impl Machine {
    pub(super) fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(10, self.region as u8 + 1, 0, self.host)
    }

    pub(super) fn loopback(self) -> Ipv4Addr {
        Ipv4Addr::new(127, 0, 0, self.host)
    }
}

/// A replica of the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Replica {
    pub(super) region: Region,
    /// From 1 to 9, so that all names have the same length.
    pub(super) number: u8,
    /// 0 for `pay`. In a chain, the service of each further hop relays requests to the one before.
    pub(super) hop: u8,
}

/// The name of the service at a hop of the chain.
pub(super) fn service_name(hop: u8) -> String {
    match hop {
        0 => "pay".to_owned(),
        _ => format!("relay{hop}"),
    }
}

impl Replica {
    /// The length of a name such as `eu-1`.
    pub(super) const NAME_BYTES: usize = 4;

    pub(super) fn of_pay(region: Region, number: u8) -> Self {
        Self { region, number, hop: 0 }
    }

    pub(super) fn parse(name: &[u8]) -> Option<Self> {
        let (region, number) = std::str::from_utf8(name).ok()?.split_once('-')?;
        Some(Self {
            region: Region::ALL.into_iter().find(|known| known.name() == region)?,
            number: number.parse().ok()?,
            hop: 0,
        })
    }

    pub(super) fn machine(self) -> Machine {
        Machine {
            region: self.region,
            host: 10 + 10 * self.hop + self.number,
        }
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.hop {
            0 => write!(f, "{}-{}", self.region, self.number),
            hop => write!(f, "{}-{}", self.region, service_name(hop)),
        }
    }
}

/// The protocol of the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Grpc,
    Tcp,
}
