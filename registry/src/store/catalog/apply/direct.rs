//! The command that changes endpoints without a proxy. Deterministic, no I/O.

use mesh::model::{Port, RegionId, ServiceName};

use super::{BatchTransaction, CommandResult, conflict_error};
use crate::store::catalog::{
    CommandReply, DirectEndpointChange, ServiceDefinition,
    merge::{find_overlapping_port, sort_ports},
};

impl BatchTransaction<'_> {
    pub(super) fn change_direct_endpoints(&mut self, change: &DirectEndpointChange) -> CommandResult {
        let (region, set) = (self.own_region()?, &change.set);
        let name = &set.service;
        let had_endpoints = self.state.direct_set(set).next().is_some();
        for id in &change.remove {
            if self.state.endpoint(name, id).is_some_and(|it| set.contains(it)) {
                self.remove_endpoint(name, id);
            }
        }
        for record in &change.put {
            let mut endpoint = record.clone().into_endpoint();
            let is_taken = self.state.endpoint(name, &endpoint.id);
            let is_taken = is_taken.is_some_and(|other| !set.contains(other));
            if is_taken || !set.contains(&endpoint) || endpoint.locality.region != region || change.ports.is_empty() {
                let text = format!("endpoint {} of service {name} belongs to another source", endpoint.id);
                return Err(conflict_error(text));
            }
            self.state.intern_endpoint(&mut endpoint);
            self.put_endpoint(endpoint);
        }
        if self.state.direct_set(set).next().is_some() {
            self.define_direct_service(&region, change);
        } else if had_endpoints && change.ports.is_empty() && !self.has_own_endpoint(&region, name) {
            self.remove_definition(name, &region);
        } else if had_endpoints {
            self.record_if_unserved(&region, name);
        }
        Ok(CommandReply::Done)
    }

    /// Defines the service, or adds ports to the definition of its other endpoints. Where the two disagree the existing
    /// one stays: rejecting the change would keep endpoints that are gone.
    fn define_direct_service(&mut self, region: &RegionId, change: &DirectEndpointChange) {
        let name = &change.set.service;
        let before = self.state.own_definition(name).cloned();
        let is_shared = self.state.has_endpoints_beside(&change.set);
        let kept = before.as_ref().filter(|_| is_shared || change.ports.is_empty());
        let mut ports = kept.map(|kept| kept.ports.clone()).unwrap_or_default();
        add_missing_ports(&mut ports, &change.ports, self.state.service_port_limit().max);
        sort_ports(&mut ports);
        let definition = ServiceDefinition {
            ports,
            headless: kept.map_or(change.headless, |kept| kept.headless),
            created_at: before.as_ref().map_or(self.at, |before| before.created_at),
            empty_since: None,
        };
        self.put_definition(name, region, definition);
    }

    /// When a service's only workload redefines it, keeps the ports that endpoints without a proxy serve.
    pub(super) fn keep_direct_ports(&self, name: &ServiceName, ports: &mut Vec<Port>) {
        let is_served = |port: &&Port| {
            let mut endpoints = self.state.endpoints(name);
            endpoints.any(|it| it.is_direct() && it.ports.contains(&port.number))
        };
        if let Some(before) = self.state.own_definition(name) {
            add_missing_ports(
                ports,
                before.ports.iter().filter(is_served),
                self.state.service_port_limit().max,
            );
        }
    }
}

fn add_missing_ports<'a>(ports: &mut Vec<Port>, more: impl IntoIterator<Item = &'a Port>, max: usize) {
    for port in more {
        if ports.len() < max && find_overlapping_port(ports, port).is_none() {
            ports.push(port.clone());
        }
    }
}
