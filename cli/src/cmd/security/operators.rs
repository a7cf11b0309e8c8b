//! `isthmus operators`: issues credentials for people. The key is generated locally; the registry signs a certificate
//! with the person's name and role.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use mesh::{
    identity::{KeyRequest, SpiffeId, Svid, TenantOperator, encode_pem, write_private_file},
    model::{TenantId, Timestamp},
    runtime::clock,
};
use proto::{admin::v1::AddOperatorRequest, registry::v1::IssueReply};
use serde::Serialize;

use crate::{
    args::OperatorsCommand,
    cmd::CommandContext,
    connect::{BUNDLE_FILE, REGISTRY_FILE, find_registry_addresses, rpc},
    failure::{CliError, CliResult, OrFail},
    render::{join_items, pluralize},
};

#[derive(Serialize)]
struct AddedOperator {
    name: String,
    role: String,
    tenant: Option<TenantId>,
    credentials: PathBuf,
    until_ms: i64,
}

pub(crate) async fn run(context: &CommandContext, command: OperatorsCommand) -> CliResult {
    let OperatorsCommand::Add { name, role, tenant, to } = command;
    let dir = to.unwrap_or_else(|| PathBuf::from(&name));
    let shown = dir.display();
    if dir.exists() {
        let text = format!("{shown} already exists; choose another directory with --to DIR");
        return Err(CliError::refused(text));
    }
    let not_written = format!("credentials not written to {shown}");
    let key = KeyRequest::generate().or_fail_with(&not_written)?;
    let role = role.to_possible_value();
    let role = role.map(|value| value.get_name().to_owned()).unwrap_or_default();
    let request = AddOperatorRequest {
        name: name.clone(),
        role: tenant
            .as_ref()
            .map_or_else(|| role.clone(), |tenant| format!("{role}:{tenant}")),
        csr: key.der().to_vec().into(),
    };
    let client = context.connect_client().await?;
    let issued = rpc!(client.add_operator(request))
        .await
        .map_err(explain_older_registry)?;
    let chain = issued.chain.iter().map(|der| der.to_vec()).collect();
    let svid = key.complete(chain).or_fail_with(&not_written)?;
    let limit = match &tenant {
        Some(tenant) => describe_tenant_limit(svid.id(), &role, tenant)?,
        None => String::new(),
    };
    let own = context.resolved_options().await?;
    let registry = find_registry_addresses(&own.registry, &own.credentials)?;
    write_credentials(&svid, &issued, &dir, &registry).or_fail_with(not_written)?;
    // The new certificate lasts less than 30 days if the credentials that requested it expire sooner.
    let seconds = Timestamp(issued.not_after_ms).since(clock::wall()).as_secs();
    let lifetime = match seconds.saturating_add(1800) / 3600 {
        hours @ 0..24 => pluralize(hours, "hour"),
        hours => pluralize(hours / 24, "day"),
    };
    let text = format!(
        "{name} has the role {role}{limit} for {lifetime}\ncredentials: {shown}\n\
         next: give {name} this directory over a secure channel, to be used with --credentials DIR \
         or ISTHMUS_CREDENTIALS"
    );
    let added = AddedOperator {
        name,
        role,
        tenant,
        credentials: dir,
        until_ms: issued.not_after_ms,
    };
    context.print_output(&added, |_| text)
}

/// A registry without tenants' operators takes `operate:shop` for an unknown role.
fn explain_older_registry(error: CliError) -> CliError {
    match error.to_string().contains("is not read, operate or administer") {
        true => CliError::failed("--tenant needs a newer registry").with_hint("upgrade all nodes of the region"),
        false => error,
    }
}

/// Describes the limit that the certificate's own identity has. Fails unless it is the requested one.
fn describe_tenant_limit(id: &SpiffeId, role: &str, tenant: &TenantId) -> CliResult<String> {
    let is_requested =
        |it: &TenantOperator| it.tenant == *tenant && it.role.as_str().strip_prefix("operator-") == Some(role);
    let Some(operator) = TenantOperator::from_id(id).filter(is_requested) else {
        let text = format!("credentials not written: the registry issued {id}, not the role {role} in tenant {tenant}");
        return Err(CliError::failed(text));
    };
    Ok(match operator.namespace_limit {
        Some(namespaces) => format!(" in tenant {tenant} (only {})", join_items(namespaces.iter(), ", ")),
        None => format!(" in tenant {tenant}"),
    })
}

/// Writes the same credential files as `registry init`.
pub(super) fn write_credentials(
    svid: &Svid,
    issued: &IssueReply,
    dir: &Path,
    registry: &[String],
) -> anyhow::Result<()> {
    // The response lists the local region's trust bundle first.
    let anchors = issued.bundles.first().map(|bundle| bundle.anchors.as_slice());
    let anchors = anchors.unwrap_or_default().iter();
    let anchors: String = anchors.map(|der| encode_pem("CERTIFICATE", der)).collect();
    svid.save(dir)?;
    write_private_file(dir, BUNDLE_FILE, &anchors)?;
    Ok(write_private_file(dir, REGISTRY_FILE, &(registry.join("\n") + "\n"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_must_have_the_requested_role_and_tenant() {
        for (path, is_accepted) in [
            ("tenant/shop/operator-read", true),
            ("tenant/shop/operator-operate", false),
            ("tenant/bank/operator-read", false),
            ("ns/isthmus-system/sa/operator-read", false),
        ] {
            let id = SpiffeId::parse(&format!("spiffe://eu/{path}")).unwrap();
            let described = describe_tenant_limit(&id, "read", &"shop".parse().unwrap());
            assert_eq!(described.is_ok(), is_accepted, "{path}");
        }
    }
}
