//! Region status: nodes, peers, subscribers, and warnings that each suggest the next command.

pub(super) mod policies;

use std::time::Duration;

use mesh::{
    model::{EndpointState, NodeId, ServiceName, Timestamp},
    route,
    runtime::clock,
};
use proto::admin::v1 as pb;

use super::{AdminHandler, ingresses::list_gateway_warnings};
use crate::{
    api::fields::to_strings,
    discovery::direct::describe_excess_entries,
    node::context::{ApiResult, NodeContext},
    operations::health::list_unreachable_gateways,
    store::{
        catalog::{CatalogState, DivergenceSubject},
        raft::NodeStatus,
    },
};

/// Warn about a disconnected peer after this long.
const PEER_SILENCE_WARNING: Duration = Duration::from_secs(15);
/// Warn this long before the issuing certificate expires.
const CA_EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 3600);

impl AdminHandler {
    pub(crate) async fn get_status(&self, request: pb::StatusRequest) -> ApiResult<pb::Status> {
        let reading = self.read_catalog(request.read).await?;
        let (state, context) = (&reading.state, &self.context);
        let nodes = context.replica.probe_nodes().await;
        let (unreadable, unreachable_gateways) = tokio::join!(
            policies::collect_policy_warnings(context, &nodes),
            Box::pin(list_unreachable_gateways(context))
        );
        let peers = self.peer_statuses(state);
        let svid = context.identity.svid();
        let facts = StatusWarningInputs {
            now: clock::wall(),
            nodes: &nodes,
            peers: &peers,
            unverified: state.unverified_count(),
            certificate: (svid.renew_at(), svid.not_after()),
            ca_expires_at: state.authority().map(|record| record.not_after),
            gateways: count_ready_gateways(context, state),
            exports: state.exports().count(),
            diverged: list_diverged_nodes(state, &nodes),
            conflicts: state.conflicts().map(|service| service.name.to_string()).collect(),
            drills: self.active_drills(state),
            overridden: list_overridden_services(context),
            stalled: list_ineffective_objects(context),
        };
        let excess_entries = describe_excess_entries(&context.views.load(), &context.config.node.cluster);
        let ingress = list_gateway_warnings(&context.views.load(), state);
        Ok(pb::Status {
            warnings: [build_status_warnings(&facts), unreadable, excess_entries, ingress].concat(),
            nodes: nodes.into_iter().map(|status| node_to_proto(status, state)).collect(),
            peers,
            subscribers: context.list_subscribers(),
            services: state.service_count() as u64,
            endpoints: state.endpoint_counts().total(|it| it.all) as u64,
            unverified_endpoints: state.unverified_count() as u64,
            level: state.level(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            trust_domain: context.trust_domain.to_string(),
            gateways: state.gateways().map(|gateway| (**gateway).clone().into()).collect(),
            unreachable_gateways,
            position: Some(reading.position),
        })
    }
}

/// Number of ready gateways in this region.
pub(super) fn count_ready_gateways(context: &NodeContext, state: &CatalogState) -> usize {
    let own = state.gateways().filter(|it| it.region == context.config.region);
    own.filter(|gateway| gateway.state == EndpointState::Ready).count()
}

/// Services whose local routing rules differ from those of a peer that runs them.
pub(super) fn list_overridden_services(context: &NodeContext) -> Vec<String> {
    let view = context.views.load();
    let services = view.services();
    let overridden = services.filter(|(_, entry)| route::has_local_override(&view, entry));
    to_strings(overridden.map(|(name, _)| name))
}

/// The first few objects that cannot take effect, each with the reason.
pub(super) fn list_ineffective_objects(context: &NodeContext) -> Vec<String> {
    const NAMED_MAX: usize = 5;
    let view = context.views.load();
    let stalled = view.objects().filter_map(|parsed| {
        let reason = route::explain_ineffective(&view, parsed)?;
        Some(format!("{}: {reason}", parsed.object.id))
    });
    stalled.take(NAMED_MAX).collect()
}

/// Services that are down in all regions, excluding those stopped on purpose.
pub(super) fn list_unavailable_services(state: &CatalogState) -> Vec<String> {
    let is_down = |name: &&ServiceName| {
        let counts = || state.endpoint_counts().clusters(name).map(|(.., counts)| counts);
        counts().all(|it| it.serving == 0) && counts().any(|it| it.unhealthy > 0)
    };
    to_strings(state.service_names().filter(is_down))
}

/// Nodes whose catalog differs from the leader's.
fn list_diverged_nodes(state: &CatalogState, nodes: &[NodeStatus]) -> Vec<NodeId> {
    let ids = nodes.iter().map(|status| status.id);
    ids.filter(|id| state.finding(&DivergenceSubject::Node(*id)).is_some())
        .collect()
}

pub(super) fn node_to_proto(status: NodeStatus, state: &CatalogState) -> pb::Node {
    pb::Node {
        diverged: state.finding(&DivergenceSubject::Node(status.id)).is_some(),
        id: status.id.0,
        raft_address: status.node.raft_address,
        api_address: status.node.api_address,
        zone: status.node.zone,
        voter: status.voter,
        leader: status.leader,
        lag: status.lag,
        reachable: status.reachable.unwrap_or_default(),
    }
}

/// Inputs for the status warnings.
struct StatusWarningInputs<'a> {
    now: Timestamp,
    nodes: &'a [NodeStatus],
    peers: &'a [pb::Peer],
    unverified: usize,
    /// Renewal and expiry time of this node's certificate.
    certificate: (Timestamp, Timestamp),
    ca_expires_at: Option<Timestamp>,
    /// Ready gateways of this region.
    gateways: usize,
    exports: usize,
    /// Nodes whose catalog differs from the leader's.
    diverged: Vec<NodeId>,
    /// Services that regions define differently.
    conflicts: Vec<String>,
    /// Active failover drills.
    drills: Vec<pb::Drill>,
    /// Services whose local rules override those of the defining region.
    overridden: Vec<String>,
    stalled: Vec<String>,
}

pub(super) fn describe_running_drill(drill: &pb::Drill, now: Timestamp) -> String {
    let (id, region, origin) = (&drill.id, &drill.region, &drill.origin);
    if drill.kind == crate::operations::drill::EVACUATION_KIND {
        return format!("region {region} is evacuated; to end that, run `isthmus evacuate --undo` in region {origin}");
    }
    let next = match drill.lease_ms {
        0 => format!("a peer started it: end it in region {origin}"),
        _ => format!("end it now: isthmus drill end {id}"),
    };
    let seconds = Timestamp(drill.ends_at_ms).since(now).as_secs();
    format!(
        "drill {id} ({}) runs for at most {seconds} more s; {next}",
        drill.summary
    )
}

/// Builds the human-readable status warnings. Pure.
fn build_status_warnings(facts: &StatusWarningInputs<'_>) -> Vec<String> {
    let mut out = Vec::new();
    add_node_warnings(facts, &mut out);
    add_consistency_warnings(facts, &mut out);
    // Always warn about ineffective objects and overridden routing rules: the registry cannot tell whether they are
    // intentional.
    out.extend_from_slice(&facts.stalled);
    if !facts.overridden.is_empty() {
        out.push(format!(
            "clients in this region use different rules from another region that runs the service: {}; isthmus get \
             shows both",
            facts.overridden.join(", ")
        ));
    }
    add_peer_warnings(facts, &mut out);
    if facts.unverified > 0 {
        let silent = facts.nodes.iter().find(|node| node.reachable == Some(false));
        let next = match silent.map(|node| node.id) {
            Some(id) => format!("start node {id} first: workloads attached to it may still be running"),
            None => "remove those that are really gone: isthmus endpoints release-unverified".to_owned(),
        };
        out.push(format!(
            "{} endpoints are unverified and stay in service: their leases expired at the same time; {next}",
            facts.unverified
        ));
    }
    out.extend(
        facts
            .drills
            .iter()
            .map(|drill| describe_running_drill(drill, facts.now)),
    );
    let (renew_at, ends) = facts.certificate;
    if facts.now > renew_at && facts.now.since(renew_at) > ends.since(renew_at) / 4 {
        out.push(format!(
            "this node's certificate is overdue for renewal and expires in {} s; see the node's log",
            ends.since(facts.now).as_secs()
        ));
    }
    if let Some(ends) = facts.ca_expires_at
        && ends.since(facts.now) < CA_EXPIRY_WARNING
    {
        out.push(format!(
            "the region's issuing certificate expires in {} days; renew it: isthmus ca rotate, or put the root's key back on a \
             node; under an external CA: isthmus ca request",
            ends.since(facts.now).as_secs() / 86_400
        ));
    }
    if facts.exports > 0 && !facts.peers.is_empty() && facts.gateways == 0 {
        out.push(
            "services are exported, but no gateway of this region is ready; start one with isthmus gateway --config FILE"
                .to_owned(),
        );
    }
    out
}

/// Warns about diverged peer imports and replicas, and conflicting service definitions.
fn add_consistency_warnings(facts: &StatusWarningInputs<'_>, out: &mut Vec<String>) {
    for peer in facts.peers.iter().filter(|peer| !peer.divergence.is_empty()) {
        out.push(format!(
            "the copy of peer {} differs from the original ({}); run isthmus peer repair {}",
            peer.region, peer.divergence, peer.region
        ));
    }
    let voters = facts.nodes.iter().filter(|node| node.voter).count();
    if facts.diverged.len() > voters / 2 {
        let leader = facts.nodes.iter().find(|node| node.leader).map_or(0, |node| node.id.0);
        out.push(format!(
            "the catalog of the leader, node {leader}, differs from most nodes'; replace it: isthmus registry remove-node \
             {leader}, then join a new one"
        ));
    } else {
        for node in &facts.diverged {
            out.push(format!(
                "the catalog of node {node} differs from the leader's; replace it: isthmus registry remove-node {node}, \
                 then join a new one"
            ));
        }
    }
    if let Some(first) = facts.conflicts.first() {
        out.push(format!(
            "regions define {} services differently, for example {first}; the local definition wins, then the oldest export; see isthmus services",
            facts.conflicts.len()
        ));
    }
}

fn add_peer_warnings(facts: &StatusWarningInputs<'_>, out: &mut Vec<String>) {
    for peer in facts.peers {
        let region = &peer.region;
        match peer.age_ms {
            None => out.push(format!(
                "peer {region} has never connected; check that its addresses {} are reachable from here; see isthmus peer list",
                peer.addresses.join(", ")
            )),
            Some(age) if !peer.connected && u128::from(age) >= PEER_SILENCE_WARNING.as_millis() => out.push(format!(
                "no message from peer {region} for {} s; its last known endpoints stay in use; see isthmus peer list",
                age / 1000
            )),
            Some(_) => {}
        }
    }
}

fn add_node_warnings(facts: &StatusWarningInputs<'_>, out: &mut Vec<String>) {
    let voters = || facts.nodes.iter().filter(|node| node.voter);
    for node in facts.nodes.iter().filter(|node| node.reachable == Some(false)) {
        out.push(format!(
            "node {} at {} does not answer; start it, or join a new node: this one is then removed \
             automatically (raft.replace_after), or immediately with isthmus registry remove-node {}",
            node.id, node.node.raft_address, node.id
        ));
    }
    let up = voters().filter(|node| node.reachable != Some(false)).count();
    let voters = voters().count();
    let majority = voters / 2 + 1;
    if voters > 1 && up <= majority {
        out.push(format!(
            "no quorum margin: {up} of {voters} voters are up and {majority} are needed; one more failure stops writes"
        ));
    }
    if voters == 1 {
        out.push(
            "the region has only one registry node and cannot survive its loss; add two: isthmus registry node-token, then \
             isthmus registry --config FILE --join TOKEN"
                .to_owned(),
        );
    }
    if voters > 1 && voters.is_multiple_of(2) {
        let warning = format!("{voters} voters tolerate no more failures than {}", voters - 1);
        out.push(warning + "; add or remove one");
    }
    for node in facts.nodes.iter().filter(|node| !node.voter) {
        out.push(format!("node {} does not vote yet: it is catching up", node.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::raft::NodeAddresses;

    fn build_test_nodes(reachable: &[Option<bool>]) -> Vec<NodeStatus> {
        let node = |(at, reachable): (usize, &Option<bool>)| NodeStatus {
            id: NodeId(at as u64 + 1),
            node: NodeAddresses {
                raft_address: "10.0.0.1:15013".into(),
                ..NodeAddresses::default()
            },
            voter: true,
            leader: at == 0,
            lag: None,
            reachable: *reachable,
        };
        reachable.iter().enumerate().map(node).collect()
    }

    fn render_warnings(nodes: &[NodeStatus], peers: &[pb::Peer], unverified: usize) -> String {
        let facts = StatusWarningInputs {
            now: Timestamp(1_000_000),
            nodes,
            peers,
            unverified,
            certificate: (Timestamp(2_000_000), Timestamp(3_000_000)),
            ca_expires_at: None,
            gateways: 1,
            exports: 1,
            diverged: Vec::new(),
            conflicts: Vec::new(),
            drills: Vec::new(),
            overridden: Vec::new(),
            stalled: Vec::new(),
        };
        build_status_warnings(&facts).join("\n")
    }

    #[test]
    fn healthy_region_has_no_warnings() {
        assert_eq!(
            render_warnings(&build_test_nodes(&[Some(true), Some(true), None]), &[], 0),
            ""
        );
    }

    #[test]
    fn each_status_warning_suggests_a_command_to_run() {
        let down = render_warnings(&build_test_nodes(&[Some(true), Some(true), Some(false)]), &[], 0);
        assert!(
            down.contains("isthmus registry remove-node 3") && down.contains("no quorum margin"),
            "{down}"
        );
        assert!(render_warnings(&build_test_nodes(&[Some(true)]), &[], 0).contains("--join TOKEN"));
        assert!(render_warnings(&build_test_nodes(&[Some(true); 3]), &[], 4).contains("release-unverified"));
        let silent = pb::Peer {
            region: "us".into(),
            age_ms: Some(61_000),
            ..pb::Peer::default()
        };
        assert!(render_warnings(&build_test_nodes(&[Some(true); 3]), &[silent], 0).contains("for 61 s"));
    }

    #[test]
    fn releasing_unverified_endpoints_is_not_suggested_while_a_node_is_down() {
        let alone = render_warnings(&build_test_nodes(&[Some(true), Some(true), Some(false)]), &[], 4);
        assert!(
            alone.contains("start node 3 first") && !alone.contains("release-unverified"),
            "{alone}"
        );
    }

    #[test]
    fn divergence_warnings_include_the_fix() {
        let nodes = build_test_nodes(&[Some(true); 3]);
        let peer = pb::Peer {
            region: "us".into(),
            connected: true,
            age_ms: Some(1),
            divergence: "endpoints since r41".into(),
            ..pb::Peer::default()
        };
        let facts = |diverged: &[u64]| StatusWarningInputs {
            now: Timestamp(1_000_000),
            nodes: &nodes,
            peers: std::slice::from_ref(&peer),
            unverified: 0,
            certificate: (Timestamp(2_000_000), Timestamp(3_000_000)),
            ca_expires_at: None,
            gateways: 1,
            exports: 1,
            diverged: diverged.iter().map(|id| NodeId(*id)).collect(),
            conflicts: vec!["pay.shop".into()],
            drills: Vec::new(),
            overridden: Vec::new(),
            stalled: Vec::new(),
        };
        let one = build_status_warnings(&facts(&[3])).join("\n");
        for part in ["isthmus peer repair us", "remove-node 3", "for example pay.shop"] {
            assert!(one.contains(part), "{part} in {one}");
        }
        let most = build_status_warnings(&facts(&[2, 3])).join("\n");
        assert!(
            most.contains("remove-node 1") && !most.contains("remove-node 3"),
            "{most}"
        );
    }
}
