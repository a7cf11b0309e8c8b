//! The registry's `[public_dns]` table.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use crate::{
    edge::{PublicTarget, is_in_zone, parse_domain_name},
    model::ServiceName,
    ops::ConfigSection,
};

/// Leaves room for `hostmaster.` in the SOA record.
const ZONE_BYTES_MAX: usize = 240;
/// Leaves the NS records room in a response of 1232 bytes, unless their names are very long.
const NAME_SERVERS_MAX: usize = 13;
const TTL_MAX: Duration = Duration::from_secs(3600);

/// The name servers of a zone. Only those inside it have addresses.
pub type NameServers = BTreeMap<String, BTreeSet<IpAddr>>;

/// The `[public_dns]` table. All keys except `listen` should be the same in all regions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublicDnsConfig {
    /// `public_dns.listen`: the UDP and TCP address. Required.
    pub listen: SocketAddr,
    /// `public_dns.zone`: the delegated domain. Required.
    pub zone: String,
    /// `public_dns.name_servers`: those of all regions, as `NAME`, or inside the zone `NAME=ADDRESS,ADDRESS`. Required.
    pub name_servers: NameServers,
    /// `public_dns.services`: the services whose ingresses may have names in the zone. Required, or any team could take a name.
    pub services: Vec<ServiceName>,
    /// `public_dns.ttl`: how long resolvers keep addresses and negative responses. Default 5 s, which a failover then takes.
    pub ttl: Duration,
    /// `public_dns.responses_per_source`: UDP responses per second to one IPv4 /24 or IPv6 /56; 0 is no limit. Default 200,
    /// which is a thousand names for one resolver.
    pub responses_per_source: u32,
}

impl PublicDnsConfig {
    /// Reads the table. Returns `None` only after it has recorded an error.
    #[must_use]
    pub fn read(section: &ConfigSection) -> Option<Self> {
        let listen = section.required("listen");
        let zone = section.required::<String>("zone").and_then(|text| {
            let zone = parse_domain_name(&text).filter(|zone| zone.len() <= ZONE_BYTES_MAX);
            if zone.is_none() {
                section.add_error("zone", format!("{text:?} is not a domain such as \"app.example.com\""));
            }
            zone
        });
        let name_servers = section.required::<Vec<String>>("name_servers").and_then(|entries| {
            let parsed = parse_name_servers(&entries, zone.as_deref()?);
            parsed.map_err(|error| section.add_error("name_servers", error)).ok()
        });
        let services = section.required::<Vec<ServiceName>>("services");
        if services.as_ref().is_some_and(Vec::is_empty) {
            section.add_error("services", "is empty; write for example [\"public-isthmus-dns.shop\"]");
        }
        let ttl = section.get_or("ttl", Duration::from_secs(5));
        if ttl.is_zero() || ttl > TTL_MAX || ttl.subsec_nanos() != 0 {
            section.add_error("ttl", "must be whole seconds, from 1s to 1h");
        }
        let responses_per_source = section.get_or("responses_per_source", 200);
        Some(Self {
            listen: listen?,
            zone: zone?,
            name_servers: name_servers?,
            services: services?,
            ttl,
            responses_per_source,
        })
    }
}

fn parse_name_servers(entries: &[String], zone: &str) -> Result<NameServers, String> {
    if !(1..=NAME_SERVERS_MAX).contains(&entries.len()) {
        return Err(format!(
            "must have 1 to {NAME_SERVERS_MAX} entries, usually one for each region"
        ));
    }
    let mut servers = NameServers::new();
    for entry in entries {
        let (name, addresses) = entry.split_once('=').unwrap_or((entry, ""));
        let name = parse_domain_name(name).ok_or_else(|| format!("{name:?} is not a host name"))?;
        let addresses = match (is_in_zone(&name, zone), PublicTarget::parse(addresses)) {
            _ if name == zone => return Err(format!("{name} is the zone itself; use a name such as ns.{zone}")),
            (true, Ok(PublicTarget::Addresses(addresses))) => addresses,
            (true, _) => return Err(format!("{name} is in the zone; write \"{name}=ADDRESS,ADDRESS\"")),
            (false, _) if addresses.is_empty() => BTreeSet::new(),
            (false, _) => return Err(format!("{name} is outside the zone; remove its addresses")),
        };
        servers.entry(name).or_default().extend(addresses);
    }
    Ok(servers)
}
