//! `isthmus peer same-mesh`: sets which peers `cluster.local` matches in this region's policies. Each peer gets its own
//! SameMesh object, so concurrent commands do not overwrite each other.

use mesh::{
    codes::ApplyResult,
    model::RegionId,
    rules::{Spec, access::SameMeshSpec},
};
use proto::admin::v1::{ApplyReply, ApplyRequest, ObjectName, ObjectRow, Peer};

use crate::{
    cmd::{
        CommandContext,
        objects::{parse_listed_object_spec, select_objects},
    },
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliResult},
    regions::{LocalRegion, LocalRegions},
};

/// Makes these peers the same mesh. Fails if a region is not a peer.
pub(super) async fn add_peers(client: &RegistryAdminClient, regions: &[String]) -> CliResult<ApplyReply> {
    let read = client.read_options().unwrap_or_default();
    let request = build_add_request(regions, &rpc!(client.list_peers(read)).await?.peers)?;
    send_request(client, request).await
}

/// Reverts [`add_peers`]. Fails, and changes nothing, if another object names one of the regions.
pub(super) async fn remove_peers(client: &RegistryAdminClient, regions: &[String]) -> CliResult<ApplyReply> {
    let query = select_objects(SameMeshSpec::KIND, "", "");
    let request = build_remove_request(regions, &rpc!(client.list_objects(query)).await?.objects)?;
    send_request(client, request).await
}

/// Describes the result of [`add_peers`], with the command for the other direction in each peer.
pub(super) fn render_added(context: &CommandContext, regions: &[String], done: &ApplyReply) -> String {
    let own = done.position.as_ref().map_or("REGION", |position| &position.region);
    // `--in` selects only the regions that `isthmus up` created on this machine.
    let local = context
        .global
        .region
        .as_ref()
        .and_then(|_| LocalRegions::for_current_user().ok());
    let local = local.map(|local| local.list()).unwrap_or_default();
    let mut text = format!(
        "cluster.local in this region's policies now also matches the workloads of {}",
        regions.join(", ")
    );
    for peer in regions {
        let command = format_reverse_command(own, peer, &local);
        text += &format!("\nfor the other direction, run {command}");
    }
    text
}

fn format_reverse_command(own: &str, peer: &str, local: &[LocalRegion]) -> String {
    match local.iter().any(|region| region.name == peer) {
        true => format!("`isthmus --in {peer} peer same-mesh {own}`"),
        false => format!("`isthmus peer same-mesh {own}` in {peer}"),
    }
}

fn parse_region(name: &str) -> CliResult<RegionId> {
    RegionId::parse(name).map_err(|error| CliError::usage(format!("region: {error}")))
}

fn object_name(region: &str) -> ObjectName {
    ObjectName {
        kind: SameMeshSpec::KIND.to_owned(),
        namespace: SameMeshSpec::NAMESPACE.to_owned(),
        name: format!("peer-{region}"),
    }
}

fn build_add_request(regions: &[String], peers: &[Peer]) -> CliResult<ApplyRequest> {
    let mut request = ApplyRequest::default();
    for region in regions {
        let peer = parse_region(region)?;
        if !peers.iter().any(|peer| peer.region == *region) {
            let error = CliError::not_found(format!("{region} is not a peer"));
            return Err(error.with_hint("`isthmus peer list` shows the peers"));
        }
        let object = SameMeshSpec { peers: vec![peer] }.to_object(&object_name(region).name);
        request.objects.push(object.to_string());
    }
    Ok(request)
}

fn build_remove_request(regions: &[String], rows: &[ObjectRow]) -> CliResult<ApplyRequest> {
    let mut request = ApplyRequest::default();
    for region in regions {
        parse_region(region)?;
        let naming = rows.iter().filter(|row| names_peer(row, region));
        let names: Vec<_> = naming.filter_map(|row| row.name.clone()).collect();
        if let Some(ObjectName { namespace, name, .. }) = names.iter().find(|name| **name != object_name(region)) {
            let error = CliError::refused(format!("SameMesh {namespace}/{name} names {region}"));
            return Err(error.with_hint("remove it from that object, or from the Helm value federation.sameMesh"));
        }
        if names.is_empty() {
            let error = CliError::not_found(format!("{region} is not the same mesh"));
            return Err(error.with_hint("`isthmus get samemesh` lists the objects that name such peers"));
        }
        request.removed.extend(names);
    }
    Ok(request)
}

fn names_peer(row: &ObjectRow, region: &str) -> bool {
    match parse_listed_object_spec(row) {
        Some(Spec::SameMesh(spec)) => spec.peers.iter().any(|peer| peer.as_str() == region),
        _ => false,
    }
}

async fn send_request(client: &RegistryAdminClient, request: ApplyRequest) -> CliResult<ApplyReply> {
    let reply = rpc!(client.apply(request)).await?;
    // A registry of an earlier release rejects or skips the kind.
    let mut outcomes = reply.outcomes.iter();
    if let Some(outcome) = outcomes.find(|it| it.change == ApplyResult::Refused || it.change == ApplyResult::Skipped) {
        let reason = outcome.findings.first().map_or("", |finding| &finding.text);
        let error = CliError::refused(format!("the registry rejected the setting: {reason}"));
        return Err(error.with_hint("name each region once, and upgrade the registry if it does not know SameMesh"));
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::CliExitCode;

    fn stored_row(name: &str, peer: &str) -> ObjectRow {
        let peers = vec![RegionId::parse(peer).unwrap()];
        ObjectRow {
            name: Some(ObjectName {
                name: name.to_owned(),
                ..object_name(peer)
            }),
            body: SameMeshSpec { peers }.to_object(name).to_string(),
            ..ObjectRow::default()
        }
    }

    #[test]
    fn only_peers_can_be_added() {
        let peers = [Peer {
            region: "us".into(),
            ..Peer::default()
        }];
        let request = build_add_request(&["us".into()], &peers).unwrap();
        assert_eq!(request.objects, [stored_row("peer-us", "us").body]);
        let exit = |region: &str| {
            build_add_request(&["us".into(), region.into()], &peers)
                .unwrap_err()
                .exit
        };
        assert_eq!(exit("uss"), CliExitCode::NotFound);
        assert_eq!(exit("u s"), CliExitCode::Usage);
    }

    #[test]
    fn removal_fails_unless_it_takes_effect() {
        let rows = [
            stored_row("peer-us", "us"),
            stored_row("peer-ap", "ap"),
            stored_row("installation", "ap"),
        ];
        let remove = |region: &str| build_remove_request(&[region.to_owned()], &rows);
        assert_eq!(remove("us").unwrap().removed, [object_name("us")]);
        let exit = |region: &str| remove(region).unwrap_err().exit;
        assert_eq!(exit("ap"), CliExitCode::Refused, "another object still names it");
        assert_eq!(exit("uss"), CliExitCode::NotFound, "a typo leaves the peer trusted");
        assert_eq!(exit("u s"), CliExitCode::Usage);
    }

    #[test]
    fn command_for_the_other_direction_names_both_regions() {
        let local = [LocalRegion {
            name: "us".into(),
            dir: "us".into(),
        }];
        assert_eq!(
            format_reverse_command("eu", "us", &local),
            "`isthmus --in us peer same-mesh eu`"
        );
        assert_eq!(
            format_reverse_command("eu", "ap", &local),
            "`isthmus peer same-mesh eu` in ap"
        );
    }
}
