//! Converts AWS App Mesh: CRDs, the API's JSON, and CloudFormation templates. Deterministic, no I/O.

mod access;
mod caller;
mod egress;
mod gateway;
mod hosts;
mod nodes;
mod resources;
mod routes;
mod services;

use self::{hosts::HostNames, nodes::VirtualNodes, resources::MeshResources};
use crate::{input::Input, output::Output};

pub(crate) fn convert(input: &Input<'_>, output: &mut Output) {
    let resources = MeshResources::read(input, output);
    let mut hosts = HostNames::new(input);
    let nodes = VirtualNodes::convert(input, &resources, &mut hosts, output);
    let services = services::convert(&resources, &nodes, &mut hosts, output);
    let gateways = gateway::convert(&resources, &services, output);
    access::convert(input, &nodes, &services, gateways, output);
}

#[cfg(test)]
mod tests;
