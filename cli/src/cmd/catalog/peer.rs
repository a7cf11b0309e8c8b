//! `isthmus peer`: manages federated regions and the services imported from them.

mod connect;
mod links;
mod same_mesh;

use proto::admin::v1::{
    CreatePeerTokenRequest, ImportPolicy, JoinPeerRequest, Peer, PeerList, RemovePeerRequest, RepairPeerRequest,
};

use crate::{
    args::PeerCommand,
    cmd::CommandContext,
    connect::rpc,
    failure::CliResult,
    render::{TextTable, format_millis, print_stderr},
};

pub(crate) async fn run(context: &CommandContext, command: PeerCommand) -> CliResult {
    if let PeerCommand::Connect { regions, hubs, dry_run } = &command {
        return Box::pin(connect::run(context, regions, hubs, *dry_run)).await;
    }
    let client = context.connect_client().await?;
    match command {
        // Handled above, because it has no single region.
        PeerCommand::Connect { .. } => Ok(()),
        PeerCommand::Token { for_region, ttl } => {
            let request = CreatePeerTokenRequest {
                ttl_seconds: ttl.as_secs().max(1),
                for_region,
            };
            let token = rpc!(client.create_peer_token(request)).await?;
            context.print_output(&token, |token| token.token.clone())
        }
        PeerCommand::Join { token, same_mesh } => {
            let mut peer = rpc!(client.join_peer(JoinPeerRequest { token })).await?;
            let mut text = render_joined_peer(&peer);
            let regions = &[peer.region.clone()];
            if let Some(linked) = links::wait_for_links(&client, regions).await.pop() {
                peer = linked;
            } else {
                let warning = format!("warning: {} has not connected yet; run `isthmus peer list`", regions[0]);
                print_stderr(&context.printer.hints.add_to_hints(&warning));
            }
            if same_mesh {
                let added = same_mesh::add_peers(&client, regions).await;
                let next = format!("the regions are joined; run `isthmus peer same-mesh {}`", peer.region);
                let done = added.map_err(|error| error.with_hint(next))?;
                text += &format!("\n{}", same_mesh::render_added(context, regions, &done));
                peer.same_mesh = true;
            }
            context.print_output(&peer, |_| text)
        }
        PeerCommand::SameMesh { regions, off: false } => {
            let done = same_mesh::add_peers(&client, &regions).await?;
            context.print_output(&done, |done| same_mesh::render_added(context, &regions, done))
        }
        PeerCommand::SameMesh { regions, off: true } => {
            let done = same_mesh::remove_peers(&client, &regions).await?;
            let regions = regions.join(", ");
            context.print_output(&done, |_| {
                format!("cluster.local no longer matches the workloads of {regions}")
            })
        }
        PeerCommand::List => {
            let read = client.read_options().unwrap_or_default();
            context.print_output(&rpc!(client.list_peers(read)).await?, render_peer_list)
        }
        PeerCommand::Remove { region } => {
            let mut text = format!("{region} is no longer a peer; run `isthmus peer remove` there too");
            text += "\n`isthmus doctor` lists the tenants, exports and settings that still name it";
            context.print_output(&rpc!(client.remove_peer(RemovePeerRequest { region })).await?, |_| text)
        }
        PeerCommand::Repair { region } => {
            let text = format!("requested a new snapshot from {region}; `isthmus status` warns until the copy matches");
            context.print_output(&rpc!(client.repair_peer(RepairPeerRequest { region })).await?, |_| text)
        }
        PeerCommand::Accept { region, all, services } => {
            let policy = ImportPolicy {
                peer: region,
                all,
                services,
            };
            let text = format!("{} from {}", format_import_policy(&policy), policy.peer);
            let done = rpc!(client.put_import_policy(policy)).await?;
            context.print_output(&done, |_| format!("this region imports {text}"))
        }
    }
}

fn render_joined_peer(peer: &Peer) -> String {
    format!(
        "{} (trust domain {}) is now a peer\n\
         it sees services exported to all\n  next: export more with `isthmus export SERVICE --to {}`",
        peer.region, peer.trust_domain, peer.region
    )
}

fn render_peer_list(list: &PeerList) -> String {
    let mut text = build_peer_table(&list.peers)
        .render_or("no peers; create a token with `isthmus peer token` in one region and join with it in another");
    for peer in list.peers.iter().filter(|peer| !peer.divergence.is_empty()) {
        let (region, differs) = (&peer.region, &peer.divergence);
        text +=
            &format!("\n! {region}: the copy differs from the original ({differs}); run isthmus peer repair {region}");
    }
    text
}

/// Builds the peer table, which `status` also shows.
pub(crate) fn build_peer_table(peers: &[Peer]) -> TextTable {
    let mut table =
        TextTable::new("PEER | TRUST DOMAIN | LINK | RTT | LAST SEEN | REVISION | ENDPOINTS | IMPORTS | SAME MESH");
    for peer in peers {
        let mut link = match (peer.connected, peer.last_error.as_str()) {
            (true, _) => "connected".to_owned(),
            (false, "") => "down".to_owned(),
            (false, error) => format!("down: {error}"),
        };
        if !peer.divergence.is_empty() {
            link += &format!(", differs: {}", peer.divergence);
        }
        let last_seen = peer.age_ms.map(|age| format!("{} ago", format_millis(age)));
        table.add_row(&[
            &peer.region,
            &peer.trust_domain,
            &link,
            &format_round_trip(peer.round_trip_us),
            &last_seen.as_deref().unwrap_or("never"),
            &peer.held_revision,
            &peer.imported_endpoints,
            &peer.import.as_ref().map(format_import_policy).unwrap_or_default(),
            &if peer.same_mesh { "yes" } else { "no" },
        ]);
    }
    table
}

fn format_round_trip(us: u64) -> String {
    match us {
        0 => String::new(),
        1..1_000 => format!("{us}us"),
        _ => format!("{:.1}ms", us as f64 / 1e3),
    }
}

fn format_import_policy(policy: &ImportPolicy) -> String {
    match (policy.all, policy.services.as_slice()) {
        (true, _) => "all services".to_owned(),
        (false, []) => "no services".to_owned(),
        (false, services) => services.join(","),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_link_shows_age_and_error() {
        let peer = Peer {
            region: "us".into(),
            trust_domain: "us".into(),
            connected: false,
            age_ms: Some(4_200),
            last_error: "connection refused".into(),
            import: Some(ImportPolicy {
                peer: "us".into(),
                all: true,
                services: vec![],
            }),
            ..Peer::default()
        };
        let text = build_peer_table(&[peer]).render_or("none");
        assert!(text.contains("down: connection refused"), "{text}");
        assert!(text.contains("4.2s ago") && text.contains("all services"), "{text}");
    }

    #[test]
    fn divergence_is_shown_with_repair_command() {
        let peer = Peer {
            region: "us".into(),
            connected: true,
            divergence: "endpoints since r41".into(),
            ..Peer::default()
        };
        let list = PeerList {
            peers: vec![peer],
            ..PeerList::default()
        };
        let text = render_peer_list(&list);
        assert!(text.contains("connected, differs: endpoints since r41"), "{text}");
        assert!(text.contains("run isthmus peer repair us"), "{text}");
    }

    #[test]
    fn peer_without_contact_shows_never() {
        let text = build_peer_table(&[Peer::default()]).render_or("none");
        assert!(text.contains("never"), "{text}");
    }

    #[test]
    fn table_shows_which_peers_are_the_same_mesh() {
        let peers = [true, false].map(|same_mesh| Peer {
            same_mesh,
            ..Peer::default()
        });
        let text = build_peer_table(&peers).render_or("none");
        let last_column: Vec<_> = text.lines().filter_map(|line| line.split_whitespace().last()).collect();
        assert_eq!(last_column, ["MESH", "yes", "no"], "{text}");
    }
}
