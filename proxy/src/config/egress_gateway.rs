//! Parses the configuration of an egress gateway: that of a proxy, and the `[egress_gateway]` table.

use std::net::Ipv4Addr;

use mesh::{
    model::{Protocol, ServiceName},
    ops::{ConfigErrors, ConfigSection},
    route::{EGRESS_GATEWAY_PORT, EgressAddressFilter},
    rules::IpRange,
};

use super::{Config, LocalService};
use crate::outbound::EgressGatewayConfig;

impl Config {
    /// Parses the configuration file of an egress gateway.
    ///
    /// # Errors
    /// Returns all errors in the file at once.
    pub fn parse_egress_gateway(text: &str) -> Result<Self, ConfigErrors> {
        let file = ConfigSection::parse(text)?;
        let config = Self::read(&file);
        let section = file.section("egress_gateway");
        let name = section.get_or("service", "egress-gateway".to_owned());
        let mut addresses = EgressAddressFilter {
            internal: read_ranges(&section, "internal_ranges"),
            allowed: read_ranges(&section, "allowed_ranges"),
        };
        for key in ["rate_limit_service", "service", "upstream", "consul"]
            .into_iter()
            .filter(|key| file.has(key))
        {
            file.add_error(key, "has no effect, because an egress gateway has no application");
        }
        let config = config.and_then(|mut config| {
            let own = config.workload.address.unwrap_or(config.inbound.listen.ip());
            if own.is_unspecified() {
                file.add_error(
                    "workload.address",
                    "is missing; write the address that clients connect to",
                );
            }
            addresses.internal.extend(own.to_string().parse::<IpRange>());
            let service = ServiceName::new(&name, config.workload.namespace.clone());
            let service = service.map_err(|error| section.add_error("service", error)).ok()?;
            config.services = vec![build_gateway_service(service.clone())];
            config.dns_listen = None;
            config.egress_gateway = Some(EgressGatewayConfig { service, addresses });
            Some(config)
        });
        section.finish_section();
        file.finish()?;
        config.ok_or_else(Self::incomplete)
    }
}

pub(crate) fn read_ranges(section: &ConfigSection, key: &str) -> Vec<IpRange> {
    let ranges: Vec<String> = section.get_or(key, Vec::new());
    let parse = |text: &String| {
        let report = |error| section.add_error(key, format!("{text:?} {error}"));
        text.parse::<IpRange>().map_err(report).ok()
    };
    ranges.iter().filter_map(parse).collect()
}

fn build_gateway_service(name: ServiceName) -> LocalService {
    // The proxy serves the port itself.
    let app = (Ipv4Addr::LOCALHOST, 0).into();
    LocalService::new(name, EGRESS_GATEWAY_PORT, "tcp".to_owned(), Protocol::Tcp, app)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKLOAD: &str = "region = 'eu'\ncluster = 'eu-1'\nregistry = ['registry.test:15012']\ndata_dir = '/data'\n\
                            [workload]\nid = 'out-1'\nnamespace = 'out'\naddress = '192.0.2.5'\n[egress_gateway]\n";

    #[test]
    fn gateway_registers_its_service_and_refuses_its_own_address() {
        let config = Config::parse_egress_gateway(&format!("{WORKLOAD}allowed_ranges = ['10.1.0.0/16']")).unwrap();
        let gateway = config.egress_gateway.unwrap();
        assert_eq!(gateway.service.to_string(), "egress-gateway.out");
        assert_eq!(config.services, [build_gateway_service(gateway.service.clone())]);
        let allows = |address: &str| gateway.addresses.allows(address.parse().unwrap());
        assert_eq!(["192.0.2.5", "192.0.2.6", "10.1.0.1"].map(allows), [false, true, true]);
    }

    #[test]
    fn invalid_gateway_keys_are_named() {
        for (line, key) in [
            ("allowed_ranges = ['10.0.0.0/33']", "egress_gateway.allowed_ranges:"),
            ("service = 'No name'", "egress_gateway.service:"),
        ] {
            let ConfigErrors(errors) = Config::parse_egress_gateway(&format!("{WORKLOAD}{line}")).unwrap_err();
            assert!(errors.len() == 1 && errors[0].starts_with(key), "{errors:?}");
        }
    }
}
