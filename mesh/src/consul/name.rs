//! Parses names in the `consul` domain. Deterministic, no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::model::{Namespace, RegionId, ServiceName};

/// The instances that a name asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceLookup {
    pub service: ServiceName,
    pub tag: Option<String>,
    /// The datacenter or peer, if the name has one.
    pub region: Option<RegionId>,
}

/// A name in the `consul` domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsulName {
    /// `[<tag>.]<service>.service`, `_<service>._<tag>[.service]` or `<service>.connect`.
    Service(ServiceLookup),
    /// `<service>.virtual`: the service's virtual address.
    Virtual(ServiceName),
    /// `<node>.node`.
    Node(String, Namespace, Option<RegionId>),
    /// `<hex>.addr`: the target of an SRV record.
    Address(IpAddr),
    /// A name such as `service.consul`, which exists only because of the names below it.
    Parent,
}

impl ConsulName {
    /// Parses a host name, ignoring case and a trailing dot. `own` is the default namespace.
    #[must_use]
    pub fn parse(host: &str, own: &Namespace) -> Option<Self> {
        let lower = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        let labels: Vec<&str> = lower.strip_suffix(".consul")?.split('.').collect();
        // Search from the right: a service or tag may be called `node` or `service`.
        let mut kinds = (0..labels.len()).rev();
        let found = kinds.find_map(|at| Self::parse_kind(&labels[..at], labels[at], &labels[at + 1..], own));
        found.or_else(|| match labels.as_slice() {
            [name, _, scope @ ..] if name.starts_with('_') => Self::parse_kind(&labels[..2], "service", scope, own),
            scope => parse_scope(scope, own).map(|_| Self::Parent),
        })
    }

    fn parse_kind(head: &[&str], kind: &str, scope: &[&str], own: &Namespace) -> Option<Self> {
        if let ([name], "virtual", [namespace]) = (head, kind, scope) {
            return Some(Self::Virtual(
                ServiceName::new(name, Namespace::parse(namespace).ok()?).ok()?,
            ));
        }
        let (namespace, region) = parse_scope(scope, own)?;
        let (name, tag) = match (kind, head) {
            ("service" | "connect" | "virtual" | "node" | "addr", []) => return Some(Self::Parent),
            ("service", [tag]) if tag.starts_with('_') => return Some(Self::Parent),
            ("addr", [hex]) => return parse_hex_address(hex).map(Self::Address),
            ("node", _) => return Some(Self::Node(head.join("."), namespace, region)),
            ("virtual", [name]) if region.is_none() => {
                return ServiceName::new(name, namespace).ok().map(Self::Virtual);
            }
            ("service" | "connect" | "virtual", [name]) => (*name, None),
            ("service", [name, "_tcp"]) => (name.strip_prefix('_')?, None),
            ("service", [name, tag]) if tag.starts_with('_') => (name.strip_prefix('_')?, Some(tag[1..].to_owned())),
            ("service", [tag @ .., name]) => (*name, Some(tag.join("."))),
            _ => return None,
        };
        let service = ServiceName::new(name, namespace).ok()?;
        Some(Self::Service(ServiceLookup { service, tag, region }))
    }
}

/// Parses `[<namespace>.ns][.default.ap][.<region>.dc|.<region>.peer]`, or a bare region.
fn parse_scope(labels: &[&str], own: &Namespace) -> Option<(Namespace, Option<RegionId>)> {
    let (mut namespace, mut region) = (own.clone(), None);
    for pair in labels.chunks(2) {
        match pair {
            [name, "ns"] => namespace = Namespace::parse(name).ok()?,
            ["default", "ap"] => {}
            // A prepared query, which only Consul can answer.
            ["query"] => return None,
            [name, "dc" | "peer"] | [name] if region.is_none() => region = Some(RegionId::parse(name).ok()?),
            _ => return None,
        }
    }
    Some((namespace, region))
}

fn parse_hex_address(hex: &str) -> Option<IpAddr> {
    match hex.len() {
        8 => Some(Ipv4Addr::from_bits(u32::from_str_radix(hex, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(u128::from_str_radix(hex, 16).ok()?).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_select_service_tag_and_region() {
        let parse = |name: &str| ConsulName::parse(name, &Namespace::parse("own").unwrap());
        for (name, service, tag, region) in [
            ("Pay.service.consul.", "pay.own", None, None),
            ("pay.shop.service.consul", "shop.own", Some("pay"), None),
            ("pay.service.shop.ns.consul", "pay.shop", None, None),
            ("v1.2.pay.service.us.consul", "pay.own", Some("v1.2"), Some("us")),
            (
                "pay.service.shop.ns.default.ap.us.dc.consul",
                "pay.shop",
                None,
                Some("us"),
            ),
            ("_pay._tcp.us.peer.consul", "pay.own", None, Some("us")),
            ("_pay._v1.service.consul", "pay.own", Some("v1"), None),
            ("node.service.consul", "node.own", None, None),
        ] {
            let lookup = ServiceLookup {
                service: ServiceName::parse(service).unwrap(),
                tag: tag.map(str::to_owned),
                region: region.map(|region| RegionId::parse(region).unwrap()),
            };
            assert_eq!(parse(name), Some(ConsulName::Service(lookup)), "{name}");
        }
        assert_eq!(
            parse("7f000001.addr.eu.consul"),
            Some(ConsulName::Address(Ipv4Addr::LOCALHOST.into()))
        );
        for name in [
            "service.consul",
            "_tcp.service.consul",
            "shop.ns.consul",
            "service.us.dc.consul",
        ] {
            assert_eq!(parse(name), Some(ConsulName::Parent), "{name}");
        }
        for name in [
            "pay.query.consul",
            "node.query.consul",
            "pay.service.other.ap.consul",
            "pay.service.g.sg.consul",
            "pay.shop",
        ] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
