//! Collects the doctor's inputs: the operator's credentials and each node's self-diagnosis. An unresponsive node is
//! recorded, not treated as an error.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use mesh::{
    identity::{ExpectedPeer, LocalIdentity, Svid, SystemRole},
    model::Timestamp,
    net::grpc::{self, ClientCredentials, ReachError},
    renew::ExpiryForecast,
    runtime::clock,
};
use proto::admin::v1::{
    DiagnoseRequest, DrillRunList, Event, ListDrillRunsRequest, Node, NodeFacts, Prediction, ServiceHealthList,
    StatusRequest,
};

use super::{finding::DoctorFinding, public_dns::check_public_zone};
use crate::{
    args::GlobalOptions,
    cmd::{
        failover::what_if::{explain_skipped_prediction, predict_region},
        monitor::{events::fetch_events, health::fetch_health_if_supported},
    },
    connect::{RegistryAdminClient, find_registry_addresses, load_credentials, load_fallback_addresses, rpc},
    failure::CliResult,
};

/// Timeout for connecting to a registry node. Waiting for its response is limited by `--timeout` instead.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How far back events are read.
const EVENTS_WINDOW: Duration = Duration::from_secs(3_600);

/// All inputs to the doctor's checks.
#[derive(Debug)]
pub(super) struct DoctorInputs {
    /// The current time on the operator's machine.
    pub(super) now: Timestamp,
    /// This binary's version.
    pub(super) version: &'static str,
    pub(super) credentials: CredentialStatus,
    /// Every address that was probed, configured ones first.
    pub(super) probes: Vec<NodeProbe>,
    /// From the nodes or, if none responded, from the credentials directory.
    pub(super) expiry: Option<ExpiryForecast>,
    /// The assessment of all services, or why it failed. `None` if no responding node has one.
    pub(super) health: Option<Result<ServiceHealthList, String>>,
    /// The last hour's events, oldest first.
    pub(super) events: Vec<Event>,
    /// `None` without a quorum, or if the registry keeps no drill reports.
    pub(super) drills: Option<DrillRunList>,
    /// The warnings of `isthmus status`. Empty without a quorum.
    pub(super) status_warnings: Vec<String>,
    /// What would happen if this region's endpoints were down. `None` without peers or a quorum.
    pub(super) outage: Option<Prediction>,
    /// Why `outage` was not requested.
    pub(super) outage_skipped: Option<String>,
    /// Empty if no node serves a public zone.
    pub(super) public_dns: Vec<DoctorFinding>,
}

#[derive(Debug)]
pub(super) enum CredentialStatus {
    Good {
        id: String,
        not_before: Timestamp,
        not_after: Timestamp,
    },
    Expired {
        id: String,
        not_after: Timestamp,
    },
    /// The credentials are missing or unreadable; the text says which.
    Missing(String),
    /// The certificate does not match its trust bundle.
    Wrong(String),
}

/// The result of probing one registry address.
#[derive(Debug)]
pub(super) struct NodeProbe {
    pub(super) address: String,
    /// The ID of the node at this address, if known.
    pub(super) node: Option<u64>,
    pub(super) outcome: NodeProbeOutcome,
}

#[derive(Debug)]
pub(super) enum NodeProbeOutcome {
    Facts {
        facts: Box<NodeFacts>,
        /// How far the node's clock is ahead of the operator's.
        ahead_ms: i64,
    },
    Unreached(ReachError),
    /// The node responded with an error.
    Refused(String),
    /// The port is open; further checks need credentials.
    Open,
}

/// Probes the configured addresses, and the other nodes that they list.
pub(super) async fn probe_region(
    global: &GlobalOptions,
    identity: Option<&LocalIdentity>,
) -> CliResult<Vec<NodeProbe>> {
    let given = find_registry_addresses(&global.registry, &global.credentials)?;
    let fallbacks = load_fallback_addresses(&global.registry, &global.credentials, &given);
    let ask = async |addresses: Vec<String>| {
        let addresses = addresses.into_iter().map(|address| (None, address));
        probe_all_nodes(addresses, identity, global).await
    };
    let mut probes = ask(given).await;
    if probes.iter().all(|probe| probe.facts().is_none()) {
        probes.extend(ask(fallbacks).await);
    }
    // Also probe the Raft members that the responding nodes list and that were not probed yet.
    let is_probed = |node: &Node| {
        let matches = |probe: &NodeProbe| probe.node == Some(node.id) || probe.address == node.api_address;
        probes.iter().any(matches)
    };
    let others = list_member_nodes(&probes).filter(|node| !is_probed(node));
    let others: BTreeSet<_> = others.map(|node| (Some(node.id), node.api_address.clone())).collect();
    let more = probe_all_nodes(others.into_iter(), identity, global).await;
    probes.extend(more);
    assign_node_ids(&mut probes);
    Ok(probes)
}

pub(super) async fn collect_doctor_inputs(global: &GlobalOptions) -> CliResult<DoctorInputs> {
    let (credentials, identity) = load_own_credentials(global);
    let probes = probe_region(global, identity.as_ref()).await?;
    let mut inputs = DoctorInputs {
        now: clock::wall(),
        version: env!("CARGO_PKG_VERSION"),
        credentials,
        expiry: update_expiry_forecast(&probes, global),
        probes,
        health: None,
        events: Vec::new(),
        drills: None,
        status_warnings: Vec::new(),
        outage: None,
        outage_skipped: None,
        public_dns: Vec::new(),
    };
    if let Some(identity) = identity {
        Box::pin(add_region_reports(&mut inputs, &identity, global.timeout)).await;
        let responding = inputs.probes.iter().filter(|probe| probe.facts().is_some());
        let nodes: Vec<_> = responding.map(|probe| probe.address.clone()).collect();
        inputs.public_dns = Box::pin(check_public_zone(&nodes, &identity, global.timeout)).await;
    }
    Ok(inputs)
}

/// Returns the nodes' forecast and saves it, or else returns the saved one.
fn update_expiry_forecast(probes: &[NodeProbe], global: &GlobalOptions) -> Option<ExpiryForecast> {
    let mut facts = probes.iter().filter_map(NodeProbe::facts).peekable();
    if facts.peek().is_none() {
        return ExpiryForecast::load(&global.credentials);
    }

    let rows = facts.flat_map(|facts| &facts.certificates);
    let row = rows
        .filter(|row| row.r#use == "workload")
        .min_by_key(|row| row.not_after_ms)?;
    let forecast = ExpiryForecast::new(Timestamp(row.not_before_ms), Timestamp(row.not_after_ms));
    let _ = forecast.save(&global.credentials); // the directory may be read-only
    Some(forecast)
}

/// Adds the reports that cover the whole region, from the first node that has them. Prefers nodes with a quorum.
async fn add_region_reports(inputs: &mut DoctorInputs, identity: &LocalIdentity, timeout: Duration) {
    let nodes = inputs.probes.iter();
    let nodes = nodes.filter_map(|probe| Some((probe.facts()?.no_quorum.is_none(), probe.address.clone())));
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by_key(|(has_quorum, _)| !has_quorum);
    for (has_quorum, address) in nodes {
        let fetched = async {
            let client = RegistryAdminClient::dial(&[address], identity.clone(), timeout).await?;
            let health = fetch_health_if_supported(&client, "").await?;
            if health.is_some() {
                inputs.events = fetch_events(&client, EVENTS_WINDOW, "").await?.events;
            }
            if has_quorum && health.is_some() {
                inputs.drills = rpc!(client.list_drill_runs(ListDrillRunsRequest::default())).await.ok();
                let status = rpc!(client.get_status(StatusRequest::default()))
                    .await
                    .unwrap_or_default();
                if let Some(position) = status.position.as_ref().filter(|_| !status.peers.is_empty()) {
                    inputs.outage_skipped = explain_skipped_prediction(&status);
                    if inputs.outage_skipped.is_none() {
                        inputs.outage = predict_region(&client, &position.region, 0).await.ok();
                    }
                }
                inputs.status_warnings = status.warnings;
            }
            CliResult::Ok(health)
        };
        let health = fetched.await.map_err(|failure| failure.to_string()).transpose();
        inputs.health = health.or(inputs.health.take());
        if matches!(inputs.health, Some(Ok(_))) {
            return;
        }
    }
}

impl NodeProbe {
    pub(super) fn facts(&self) -> Option<&NodeFacts> {
        match &self.outcome {
            NodeProbeOutcome::Facts { facts, .. } => Some(facts),
            _ => None,
        }
    }
}

/// The members that the responding nodes list.
fn list_member_nodes(probes: &[NodeProbe]) -> impl Iterator<Item = &Node> {
    let facts = probes.iter().filter_map(NodeProbe::facts);
    facts.flat_map(|facts| &facts.nodes)
}

/// Assigns node IDs to unresponsive addresses, using the addresses that members advertise.
fn assign_node_ids(probes: &mut [NodeProbe]) {
    let members: Vec<_> = list_member_nodes(probes).cloned().collect();
    for probe in probes.iter_mut().filter(|probe| probe.node.is_none()) {
        let found = members.iter().find(|node| node.api_address == probe.address);
        probe.node = found.map(|node| node.id);
    }
}

pub(super) fn load_own_credentials(global: &GlobalOptions) -> (CredentialStatus, Option<LocalIdentity>) {
    let missing = |text| (CredentialStatus::Missing(text), None);
    let dir = global.credentials.display();
    let svid = match Svid::load(&global.credentials) {
        Ok(Some(svid)) => svid,
        Ok(None) => return missing(format!("no operator credentials in {dir}")),
        Err(error) => return missing(format!("invalid credentials in {dir}: {error}")),
    };
    let (id, not_after) = (svid.id().to_string(), svid.not_after());
    if not_after <= clock::wall() {
        return (CredentialStatus::Expired { id, not_after }, None);
    }
    match load_credentials(&global.credentials) {
        Ok(identity) => {
            let not_before = svid.not_before();
            let good = CredentialStatus::Good {
                id,
                not_before,
                not_after,
            };
            (good, Some(identity))
        }
        Err(failure) => (CredentialStatus::Wrong(failure.to_string()), None),
    }
}

async fn probe_all_nodes(
    addresses: impl Iterator<Item = (Option<u64>, String)>,
    identity: Option<&LocalIdentity>,
    global: &GlobalOptions,
) -> Vec<NodeProbe> {
    let asking = addresses.map(|(node, address)| async move {
        let outcome = match identity {
            Some(identity) => Box::pin(probe_node(&address, identity, global.timeout)).await,
            None => match grpc::check_tcp_reachable(&address, CONNECT_TIMEOUT).await {
                Ok(_) => NodeProbeOutcome::Open,
                Err(unreached) => NodeProbeOutcome::Unreached(unreached),
            },
        };
        let reported_id = match &outcome {
            NodeProbeOutcome::Facts { facts, .. } => facts.position.as_ref().map(|position| position.node),
            _ => None,
        };
        NodeProbe {
            address,
            node: reported_id.or(node),
            outcome,
        }
    });
    join_all(asking).await
}

async fn probe_node(address: &str, identity: &LocalIdentity, timeout: Duration) -> NodeProbeOutcome {
    let expect = ExpectedPeer::System(SystemRole::Registry, identity.trust_domain());
    let own = ClientCredentials::from(identity.clone());
    if let Err(unreached) = grpc::check_tls_reachable(address, &own, &expect, CONNECT_TIMEOUT.min(timeout)).await {
        return NodeProbeOutcome::Unreached(unreached);
    }
    let client = match RegistryAdminClient::dial(&[address.to_owned()], identity.clone(), timeout).await {
        Ok(client) => client,
        Err(failure) => return NodeProbeOutcome::Refused(failure.to_string()),
    };
    match rpc!(client.diagnose(DiagnoseRequest {})).await {
        Ok(facts) => NodeProbeOutcome::Facts {
            // The node reads its clock just before it responds, so only the response's travel time skews the measured
            // offset.
            ahead_ms: facts.wall_ms.saturating_sub(clock::wall().0),
            facts: Box::new(facts),
        },
        Err(failure) => NodeProbeOutcome::Refused(failure.to_string()),
    }
}
