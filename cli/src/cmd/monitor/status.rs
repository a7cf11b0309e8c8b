//! `isthmus status`: summarizes a region's registry on one screen, with warnings that need an operator.

mod watch;

use proto::admin::v1::{ServiceHealthList, Status, StatusRequest};
use serde::Serialize;

use super::health;
use crate::{
    cmd::{
        CommandContext,
        catalog::{peer, services::format_state},
        run_until_ctrl_c,
    },
    connect::{RegistryAdminClient, rpc},
    failure::CliResult,
    render::{TextTable, format_millis, pluralize, suggest_next},
};

/// Maximum subscribers listed. Of more, those that lag most come first.
const SUBSCRIBERS_MAX: usize = 50;

/// The output of `isthmus status`.
#[derive(Serialize)]
struct StatusReport {
    #[serde(flatten)]
    status: Status,
    /// Only the services that have problems; `None` if the registry has no assessment.
    health: Option<ServiceHealthList>,
}

pub(crate) async fn run(context: &CommandContext, watch: bool) -> CliResult {
    if watch {
        return run_until_ctrl_c(Box::pin(watch::run(context))).await;
    }
    let client = context.connect_client().await?;
    let report = add_health(&client, fetch_status(&client).await?).await;
    context.print_output(&report, render_status)
}

async fn add_health(client: &RegistryAdminClient, status: Status) -> StatusReport {
    let mut health = health::fetch_health_or_warn(client, "").await;
    if let Some(health) = &mut health {
        health.services.retain(|service| !service.problems.is_empty());
    }
    StatusReport { status, health }
}

pub(crate) async fn fetch_status(client: &RegistryAdminClient) -> CliResult<Status> {
    let read = client.read_options();
    rpc!(client.get_status(StatusRequest { read })).await
}

pub(crate) async fn fetch_region_name(client: &RegistryAdminClient) -> CliResult<String> {
    Ok(fetch_status(client).await?.position.unwrap_or_default().region)
}

fn render_status(StatusReport { status, health }: &StatusReport) -> String {
    let position = status.position.clone().unwrap_or_default();
    let consistency = if position.linearizable { "linearizable" } else { "local" };
    let mut text = format!(
        "region {}  trust domain {}  version {}\nrevision {} ({consistency}, {} old, from node {})  {}, {}\n\n",
        position.region,
        status.trust_domain,
        status.version,
        position.revision,
        format_millis(position.age_ms),
        position.node,
        pluralize(status.services, "service"),
        pluralize(status.endpoints, "endpoint"),
    );
    if status.unverified_endpoints > 0 {
        text += &format!("{} unverified\n\n", pluralize(status.unverified_endpoints, "endpoint"));
    }
    for peer in status
        .peers
        .iter()
        .filter(|it| !it.connected && it.imported_endpoints > 0)
    {
        let (endpoints, region) = (pluralize(peer.imported_endpoints, "endpoint"), &peer.region);
        text += &format!("{endpoints} of {region} stale: the region is disconnected\n\n");
    }
    text += &(build_node_table(status).render_or("no nodes") + "\n");
    text += &(peer::build_peer_table(&status.peers).render_or("no peers\n") + "\n");
    text += &(build_gateway_table(status).render_or("no gateways\n") + "\n");
    let mut subscribers = build_subscriber_table(status);
    let omitted = subscribers.truncate(SUBSCRIBERS_MAX);
    text += &subscribers.render_or("no subscribers on this node\n");
    if omitted > 0 {
        text += &format!("and {omitted} more; --output json lists all\n");
    }
    text += &health::format_problem_lines(health.iter().flat_map(|health| &health.services));
    for warning in &status.warnings {
        text += &format!("\n! {warning}");
    }
    let is_healthy = status.warnings.is_empty() && health.iter().all(|it| it.services.is_empty());
    suggest_next(text, if is_healthy { "top" } else { "doctor" })
}

pub(crate) fn build_node_table(status: &Status) -> TextTable {
    let mut table = TextTable::new("NODE | ROLE | ZONE | STATE | LAG | API | RAFT");
    for node in &status.nodes {
        let role = match (node.leader, node.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let state = match (node.reachable, node.diverged) {
            (true, false) => "up",
            (true, true) => "up, differs",
            (false, _) => "down",
        };
        let lag = node.lag.map(|lag| lag.to_string()).unwrap_or_default();
        let (api, raft) = (&node.api_address, &node.raft_address);
        table.add_row(&[&node.id, &role, &node.zone, &state, &lag, api, raft]);
    }
    table
}

pub(crate) fn build_gateway_table(status: &Status) -> TextTable {
    let mut table = TextTable::new("GATEWAY | REGION | CLUSTER | ADDRESS | STATE");
    for gateway in &status.gateways {
        let is_silent = status
            .peers
            .iter()
            .any(|it| it.region == gateway.region && !it.connected);
        let state = if status.unreachable_gateways.contains(&gateway.id) {
            "unreachable".to_owned()
        } else if is_silent {
            "stale".to_owned()
        } else {
            format_state(gateway.state())
        };
        table.add_row(&[&gateway.id, &gateway.region, &gateway.cluster, &gateway.address, &state]);
    }
    table
}

pub(crate) fn build_subscriber_table(status: &Status) -> TextTable {
    let mut table = TextTable::new("SUBSCRIBER | REVISION | LAG");
    let mut subscribers = Vec::from_iter(&status.subscribers);
    if subscribers.len() > SUBSCRIBERS_MAX {
        subscribers.sort_by_key(|it| std::cmp::Reverse(it.lag_ms));
    }
    for subscriber in subscribers {
        let revision = subscriber.acknowledged_revision;
        table.add_row(&[&subscriber.name, &revision, &format_millis(subscriber.lag_ms)]);
    }
    table
}

#[cfg(test)]
mod tests {
    use proto::admin::v1::{Node, Peer, Position};
    use proto::registry::v1::{EndpointState, Gateway};

    use super::*;

    #[test]
    fn silent_region_is_not_shown_as_ready() {
        let gateway = |(id, region): (&str, &str)| Gateway {
            id: id.into(),
            region: region.into(),
            state: EndpointState::Ready.into(),
            ..Gateway::default()
        };
        let status = Status {
            peers: vec![Peer {
                region: "us".into(),
                imported_endpoints: 3,
                ..Peer::default()
            }],
            gateways: [("eu-1", "eu"), ("us-1", "us"), ("us-2", "us")].map(gateway).into(),
            unreachable_gateways: vec!["us-2".into()],
            ..Status::default()
        };
        let table = build_gateway_table(&status);
        let states: Vec<_> = table.rows().iter().map(|row| &row[4]).collect();
        assert_eq!(states, ["ready", "stale", "unreachable"]);
        let health = Some(health::build_hanging_service());
        let text = render_status(&StatusReport { status, health });
        assert!(text.contains("3 endpoints of us stale"), "{text}");
        assert!(text.contains("\n! pay.shop  hanging in eu: "), "{text}");
    }

    #[test]
    fn status_names_leader_dead_node_and_warnings() {
        let node = |id, leader, reachable| Node {
            id,
            leader,
            reachable,
            voter: true,
            ..Node::default()
        };
        let status = Status {
            position: Some(Position {
                region: "eu".into(),
                revision: 41,
                ..Position::default()
            }),
            nodes: vec![node(1, true, true), node(2, false, false)],
            warnings: vec!["node 2 is down: replace it with `isthmus registry node-token`".into()],
            ..Status::default()
        };
        let text = render_status(&StatusReport { status, health: None });
        assert!(text.starts_with("region eu"), "{text}");
        assert!(text.contains("revision 41 (local"), "{text}");
        let row = |start: &str| {
            text.lines()
                .find(|line| line.trim_start().starts_with(start))
                .unwrap_or_default()
                .to_owned()
        };
        assert!(row("1 ").contains("leader") && row("1 ").contains("up"), "{text}");
        assert!(row("2 ").contains("voter") && row("2 ").contains("down"), "{text}");
        assert!(text.contains("! node 2 is down"), "{text}");
        assert!(text.ends_with("next: isthmus doctor"), "{text}");
    }

    #[test]
    fn of_many_subscribers_those_that_lag_most_are_listed() {
        let mut status = Status::default();
        status.subscribers.resize_with(4_000, Default::default);
        let last = status.subscribers.last_mut().unwrap();
        (last.name, last.lag_ms) = ("proxy/slow".into(), 900);
        let text = render_status(&StatusReport { status, health: None });
        assert!(text.contains("proxy/slow") && text.contains("and 3950 more"), "{text}");
    }
}
