//! `isthmus trust-domains`: the SPIFFE trust domains outside the mesh that a region trusts.

use std::path::PathBuf;

use mesh::{input::read_credential, model::Timestamp, runtime::clock};
use proto::admin::v1::{AddTrustDomainRequest, RemoveTrustDomainRequest, TrustDomainList, TrustDomainStatus};

use crate::{
    args::TrustDomainsCommand,
    cmd::CommandContext,
    connect::rpc,
    failure::{CliError, CliResult},
    render::{TextTable, format_duration, non_empty_or, pluralize},
};

pub(crate) async fn run(context: &CommandContext, command: Option<TrustDomainsCommand>) -> CliResult {
    let client = context.connect_client().await?;
    match command.unwrap_or(TrustDomainsCommand::List) {
        TrustDomainsCommand::List => {
            let list = rpc!(client.list_trust_domains(client.read_options().unwrap_or_default())).await?;
            context.print_output(&list, render_list)
        }
        TrustDomainsCommand::Add(args) => {
            let request = AddTrustDomainRequest {
                name: args.name,
                url: args.url,
                profile: args.profile,
                endpoint_id: args.endpoint_id.unwrap_or_default(),
                bundle: read_file("--bundle", args.bundle)?,
                web_roots: read_file("--ca-file", args.ca_file)?,
                may_call: args.may_call,
            };
            let added = rpc!(client.add_trust_domain(request)).await?;
            context.print_output(&added, render_added)
        }
        TrustDomainsCommand::Remove { name } => {
            let removed = rpc!(client.remove_trust_domain(RemoveTrustDomainRequest { name: name.clone() })).await?;
            context.print_output(&removed, |_| format!("{name} is no longer trusted"))
        }
    }
}

/// Rejects an empty file, which the registry would take for an absent flag.
fn read_file(flag: &str, path: Option<PathBuf>) -> CliResult<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let problem = match read_credential(&path) {
        Ok(text) if text.is_empty() => "the file is empty".to_owned(),
        Ok(text) => return Ok(text),
        Err(error) => error.to_string(),
    };
    Err(CliError::usage(format!("{flag} {}: {problem}", path.display())))
}

fn render_list(list: &TrustDomainList) -> String {
    let mut table = TextTable::new("TRUST DOMAIN | URL | PROFILE | MAY CALL | ROOTS | FETCHED | ERROR");
    for row in &list.trust_domains {
        let age = format_duration(clock::wall().since(Timestamp(row.fetched_at_ms)));
        let fetched = format!("{age} ago{}", if row.stale { " (stale)" } else { "" });
        table.add_row(&[
            &row.name,
            &row.url,
            &row.profile,
            &row.may_call.join(","),
            &row.roots,
            &fetched,
            &row.error,
        ]);
    }
    table.render_or("no foreign trust domains; add one with `isthmus trust-domains add`")
}

fn render_added(added: &TrustDomainStatus) -> String {
    let (roots, services) = (pluralize(added.roots, "root"), added.may_call.join(", "));
    let services = non_empty_or(&services, "nothing; list services with --may-call");
    let mut text = format!("{} is trusted with {roots}, and may call {services}", added.name);
    if !added.error.is_empty() {
        text += &format!("\nwarning: {}", added.error);
    }
    text
}
