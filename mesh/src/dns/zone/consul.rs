//! The records of the `consul` zone.

use std::net::IpAddr;

use hickory_proto::rr::{
    Name, RData, Record, RecordType,
    rdata::{SRV, TXT},
};

use super::{DnsRecordSearch, DnsZoneLookup, QueryContext, empty_lookup, lookup_with_answers};
use crate::{
    consul::{AddressMode, CheckStatus, ConsulDirectory, ConsulName, ServiceInstance, ServiceLookup},
    dns::name::DnsZone,
    model::{Namespace, RegionId, View},
};

const ZONE: DnsZone = DnsZone::Consul;

/// Looks up a name in the zone. An unknown one counts as outside if there are servers to forward it to.
pub(in crate::dns) fn find_consul_records(
    directory: &ConsulDirectory,
    view: &View,
    context: QueryContext<'_>,
    name: &Name,
    kind: RecordType,
) -> DnsZoneLookup {
    let search = DnsRecordSearch {
        view,
        context,
        name,
        kind,
    };
    let labels: Vec<_> = name.iter().map(String::from_utf8_lossy).collect();
    let found = match ConsulName::parse(&labels.join("."), &directory.namespace) {
        None if labels.len() == 1 => search.apex_records(ZONE),
        None => DnsZoneLookup::NxDomain(ZONE),
        Some(ConsulName::Parent) => empty_lookup(ZONE),
        Some(ConsulName::Address(address)) => search.address_records(ZONE, [address].into_iter()),
        Some(ConsulName::Service(lookup)) => search.instance_records(directory, &lookup),
        Some(ConsulName::Node(node, namespace, region)) => search.node_records(
            directory,
            &node,
            &namespace,
            region.as_ref().unwrap_or(&directory.region),
        ),
        Some(ConsulName::Virtual(service)) => match view.service(&service) {
            Some(_) if context.pods.is_none() => empty_lookup(ZONE),
            Some((service, _)) => search.address_records(ZONE, service.virtual_ips.iter().copied()),
            None => DnsZoneLookup::NxDomain(ZONE),
        },
    };
    match found {
        DnsZoneLookup::NxDomain(_) if !directory.dns_forward.is_empty() => DnsZoneLookup::Outside,
        found => found,
    }
}

impl DnsRecordSearch<'_> {
    fn instance_records(&self, directory: &ConsulDirectory, lookup: &ServiceLookup) -> DnsZoneLookup {
        let (view, service, region) = (self.view, &lookup.service, lookup.region.as_ref());
        if view.service(service).is_some() && !view.holds_endpoints_of(service) {
            return DnsZoneLookup::EndpointsNotLoaded(service.clone());
        }
        let mut instances = directory.list_instances(view, service, region);
        let is_shared = lookup.tag.is_none() && directory.are_interchangeable(&instances, region);
        instances.retain(|it| it.is_usable() && lookup.tag.as_deref().is_none_or(|tag| it.has_tag(tag)));
        if instances.is_empty() {
            return DnsZoneLookup::NxDomain(ZONE);
        }
        // Only an SRV record can name the port without which a loopback address leads elsewhere.
        if directory.addresses == AddressMode::Loopback && self.kind != RecordType::SRV {
            return empty_lookup(ZONE);
        }
        let turn = (self.context.shuffle % instances.len() as u64) as usize;
        instances.rotate_left(turn);
        let addresses =
            |instance: &ServiceInstance| directory.find_addresses(view, instance, is_shared).unwrap_or_default();
        if self.kind != RecordType::SRV {
            return self.address_records(ZONE, instances.iter().flat_map(addresses).map(|address| address.ip()));
        }
        let (mut answers, mut additionals) = (Vec::new(), Vec::new());
        for instance in &instances {
            let Some(address) = addresses(instance).into_iter().next() else {
                continue;
            };
            let Some(target) = build_address_name(address.ip()) else {
                continue;
            };
            let (passing, warning) = instance.metadata.weights.unwrap_or((1, 1));
            let weight = if instance.status() == CheckStatus::Passing {
                passing
            } else {
                warning
            };
            let srv = RData::SRV(SRV::new(1, weight, address.port(), target.clone()));
            push_unique(&mut answers, Record::from_rdata(self.name.clone(), 0, srv));
            push_unique(
                &mut additionals,
                Record::from_rdata(target, 0, RData::from(address.ip())),
            );
        }
        DnsZoneLookup::Records {
            zone: ZONE,
            answers,
            additionals,
        }
    }

    fn node_records(
        &self,
        directory: &ConsulDirectory,
        node: &str,
        namespace: &Namespace,
        region: &RegionId,
    ) -> DnsZoneLookup {
        let view = self.view;
        let mut missing = DnsZoneLookup::NxDomain(ZONE);
        for (name, _) in view
            .services()
            .filter(|(name, it)| name.namespace() == namespace && it.service.is_some())
        {
            if !view.holds_endpoints_of(name) {
                missing = DnsZoneLookup::EndpointsNotLoaded(name.clone());
            }
            let instances = ServiceInstance::list(view, name, region);
            let Some(instance) = instances.iter().find(|it| it.metadata.node == node) else {
                continue;
            };
            if self.kind == RecordType::TXT {
                let texts = instance
                    .node_meta()
                    .into_iter()
                    .filter_map(|(key, value)| TXT::try_from(format!("{key}={value}")).ok());
                let records = texts.map(|text| Record::from_rdata(self.name.clone(), 0, RData::TXT(text)));
                return lookup_with_answers(ZONE, records.collect());
            }
            let endpoint = &instance.endpoint;
            let address = endpoint.fronted_address().unwrap_or(endpoint.address);
            return self.address_records(ZONE, directory.pods.is_local(endpoint).then_some(address).into_iter());
        }
        missing
    }
}

fn push_unique(records: &mut Vec<Record>, record: Record) {
    if !records.contains(&record) {
        records.push(record);
    }
}

fn build_address_name(address: IpAddr) -> Option<Name> {
    let hex = match address {
        IpAddr::V4(v4) => format!("{:08x}", v4.to_bits()),
        IpAddr::V6(v6) => format!("{:032x}", v6.to_bits()),
    };
    Name::from_ascii(format!("{hex}.addr.consul.")).ok()
}
