//! `isthmus public-dns`: prints the records that delegate the public zone, in the format of a zone file.

use mesh::dns::public::PublicZone;
use proto::admin::v1::{PublicDnsRequest, PublicDnsStatus};

use crate::{
    cmd::CommandContext,
    connect::{RegistryAdminClient, none_if_unimplemented},
    failure::{CliError, CliResult},
};

/// Returns `None` if the node serves no public zone.
pub(crate) async fn fetch_public_zone(client: &RegistryAdminClient) -> CliResult<Option<PublicDnsStatus>> {
    let call =
        client.call(|mut admin| async move { none_if_unimplemented(admin.get_public_dns(PublicDnsRequest {}).await) });
    Ok(call.await?.filter(|status| !status.zone.is_empty()))
}

pub(crate) async fn run(context: &CommandContext) -> CliResult {
    let status = fetch_public_zone(&context.connect_client().await?)
        .await?
        .ok_or_else(|| {
            CliError::not_found("this registry node serves no public zone")
                .with_hint("add [public_dns] to the configuration of every node: docs/guides/public-dns.md")
        })?;
    context.print_output(&status, render_zone)
}

fn render_zone(status: &PublicDnsStatus) -> String {
    let (zone, ttl) = (&status.zone, PublicZone::NAME_SERVER_TTL);
    let mut lines = vec![format!("; Add these records to the parent zone of {zone}:")];
    lines.extend(
        status
            .name_servers
            .iter()
            .map(|it| format!("{zone}. {ttl} IN NS {}.", it.name)),
    );
    for server in &status.name_servers {
        for address in &server.addresses {
            let kind = if address.contains(':') { "AAAA" } else { "A" };
            lines.push(format!("{}. {ttl} IN {kind} {address}", server.name));
        }
    }

    lines.push(match status.hosts.is_empty() {
        true => "; No ingress has a public address and a host name in the zone.".to_owned(),
        false => "; This node responds with:".to_owned(),
    });
    for host in &status.hosts {
        let (name, note) = (
            &host.name,
            if host.is_healthy {
                ""
            } else {
                "  (no ingress is healthy)"
            },
        );
        let responses = host.responses.iter();
        lines.extend(responses.map(|it| format!(";   {name}  {}%  {}{note}", it.percent, it.target)));
        if host.responses.is_empty() {
            lines.push(format!(";   {name}  nothing: a FailoverPolicy excludes every ingress"));
        }
    }
    lines.join("\n")
}
