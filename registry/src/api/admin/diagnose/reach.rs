//! Probes connectivity to this node's listeners, the region's other nodes, peer registries and gateways.

use std::{net::SocketAddr, time::Duration};

use futures_util::{StreamExt, future::join, stream};
use mesh::{
    codes::ProbeFault,
    identity::{ExpectedPeer, SystemRole},
    model::{EndpointState, Gateway},
    net::grpc::{self, ClientCredentials},
    ops::format_error_chain,
};
use proto::admin::v1 as pb;

use super::dns::local_dial_address;
use crate::{
    node::{context::NodeContext, gateway_probe::probe_gateway},
    store::catalog::CatalogState,
};

/// Timeout per probe: enough for a distant region, and shorter than the timeout of the client.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits on total and concurrent probes, sized for the largest supported region.
const TARGETS_MAX: usize = 512;
const CONCURRENCY_MAX: usize = 128;

/// A connectivity result to be filled in, and the server identity to expect. Without an identity, the probe checks only
/// that the port is open.
type ProbeTarget = (pb::Reach, Option<ExpectedPeer>);

pub(super) async fn probe_connectivity(context: &NodeContext, state: &CatalogState) -> Vec<pb::Reach> {
    let credentials = ClientCredentials::from(context.identity.clone());
    let targets = list_probe_targets(context, state).into_iter().take(TARGETS_MAX);
    let attempts: Vec<_> = targets.map(|target| run_probe(target, &credentials)).collect();
    let ports = stream::iter(attempts).buffered(CONCURRENCY_MAX).collect::<Vec<_>>();
    let in_use = state
        .gateways()
        .filter(|it| matches!(it.state, EndpointState::Ready | EndpointState::Serving));
    let probes = Vec::from_iter(in_use.take(TARGETS_MAX).map(|it| find_gateway_fault(context, it)));
    let gateways = stream::iter(probes).buffered(CONCURRENCY_MAX).collect::<Vec<_>>();
    let (mut rows, faults) = join(ports, gateways).await;

    for (gateway, detail) in faults.into_iter().flatten() {
        let has_passed = |row: &pb::Reach, kind: &str, target: &str| {
            row.kind == kind && row.target == target && row.fault.is_empty()
        };
        // If a peer's registry fails its probes too, those name the cause, such as a missing trust bundle.
        let is_region_reachable = gateway.region == context.config.region
            || rows.iter().any(|it| has_passed(it, "peer", gateway.region.as_str()));
        if is_region_reachable
            && let Some(row) = rows
                .iter_mut()
                .find(|it| has_passed(it, "gateway", gateway.id.as_str()))
        {
            (row.fault, row.detail) = (ProbeFault::ProbeFailed.into(), detail);
        }
    }
    rows
}

async fn find_gateway_fault(context: &NodeContext, gateway: &Gateway) -> Option<(Gateway, String)> {
    let results = probe_gateway(context, gateway, PROBE_TIMEOUT).await;
    let errors = Vec::from_iter(results.iter().filter_map(|it| it.as_ref().err()));
    let reason = format_error_chain(*errors.first()?);
    Some((
        gateway.clone(),
        format!("{} of {} probes failed: {reason}", errors.len(), results.len()),
    ))
}

async fn run_probe((mut row, expect): ProbeTarget, credentials: &ClientCredentials) -> pb::Reach {
    let result = match &expect {
        Some(expect) => grpc::check_tls_reachable(&row.address, credentials, expect, PROBE_TIMEOUT).await,
        None => grpc::check_tcp_reachable(&row.address, PROBE_TIMEOUT).await,
    };
    match result {
        Ok(took) => row.took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
        Err(error) => (row.fault, row.detail) = (error.reason_code().to_owned(), error.to_string()),
    }
    row
}

fn list_probe_targets(context: &NodeContext, state: &CatalogState) -> Vec<ProbeTarget> {
    let mut all = Vec::new();
    let registry = ExpectedPeer::System(SystemRole::Registry, context.trust_domain.clone());
    let mut add = |kind: &str, target: &str, port: &str, address: &str, expect: Option<&ExpectedPeer>| {
        let row = pb::Reach {
            kind: kind.to_owned(),
            target: target.to_owned(),
            port: port.to_owned(),
            address: address.to_owned(),
            ..pb::Reach::default()
        };
        all.extend((!address.is_empty()).then(|| (row, expect.cloned())));
    };
    let own = context.node.to_string();
    if let Some(bound) = context.addresses.get() {
        let at = |address: SocketAddr| local_dial_address(address).to_string();
        add("self", &own, "api", &at(bound.api), Some(&registry));
        add("self", &own, "raft", &at(bound.raft), Some(&registry));
        add("self", &own, "federation", &at(bound.federation), Some(&registry));
        add("self", &own, "http", &at(bound.http), None);
    }
    for status in context.replica.other_nodes() {
        let (id, node) = (status.id.to_string(), &status.node);
        add("node", &id, "raft", &node.raft_address, Some(&registry));
        add("node", &id, "api", &node.api_address, Some(&registry));
        add("node", &id, "federation", &node.federation_address, Some(&registry));
    }
    for record in state.peers().map(|peer| &peer.record) {
        let expect = ExpectedPeer::System(SystemRole::Registry, record.bundle.trust_domain().clone());
        for address in &record.addresses {
            add("peer", record.region.as_str(), "federation", address, Some(&expect));
        }
    }
    let gone = |state| matches!(state, EndpointState::Draining | EndpointState::Maintenance);
    for gateway in state.gateways().filter(|gateway| !gone(gateway.state)) {
        add("gateway", gateway.id.as_str(), "tunnels", &gateway.address, None);
    }
    all
}
