//! CIDR blocks such as `10.0.0.0/8`, or single addresses. Deterministic, no I/O.

use std::{net::IpAddr, str::FromStr};

use ipnet::IpNet;

/// An IPv4 or IPv6 CIDR block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct IpRange(IpNet);

impl IpRange {
    /// The first and the last address.
    pub(crate) fn bounds(&self) -> [IpAddr; 2] {
        [self.0.network(), self.0.broadcast()]
    }

    /// Whether the block contains `address`, treating an IPv4-mapped address as IPv4.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.contains_exact(address.to_canonical())
    }

    /// Whether the block contains `address`, without converting IPv4-mapped addresses.
    pub(in crate::rules) fn contains_exact(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }
}

impl FromStr for IpRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const INVALID: &str = "is not an address such as 10.1.2.3 or a block such as 10.0.0.0/8";
        // Do not use `IpNet`'s parser: it requires a prefix length, and allows leading zeros in an IPv4 address.
        let (address, bits) = text.split_once('/').unzip();
        let address: IpAddr = address.unwrap_or(text).parse().map_err(|_| INVALID)?;
        let most = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.map_or(Ok(most), str::parse).map_err(|_| INVALID)?;
        IpNet::new(address, bits).map(Self).map_err(|_| INVALID)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_contains_addresses_with_its_prefix() {
        for (block, address, expected) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("10.0.0.0/8", "::ffff:10.1.1.1", true),
            ("0.0.0.0/0", "1.2.3.4", true),
            ("0.0.0.0/0", "::1", false),
            ("10.1.2.3", "10.1.2.3", true),
            ("10.1.2.3", "10.1.2.2", false),
            ("2001:db8::/32", "2001:db8:1::1", true),
            ("2001:db8::/32", "2001:db9::1", false),
        ] {
            let block: IpRange = block.parse().expect(block);
            assert_eq!(
                block.contains(address.parse().expect(address)),
                expected,
                "{block:?} with {address}"
            );
        }
        for bad in ["", "10.0.0.0/33", "10.0.0/8", "::/129", "10.0.0.0/-1", "a"] {
            assert!(bad.parse::<IpRange>().is_err(), "{bad}");
        }
    }
}
