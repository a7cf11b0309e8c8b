//! The subcommands of `isthmus registry`: administration of the registry itself.

mod recovery;

use std::{
    fs,
    path::{Path, PathBuf},
};

use proto::admin::v1::{CreateNodeTokenRequest, RemoveNodeRequest};
use serde::Serialize;

use super::{backups, cluster_restore, snapshot_file::save_snapshot};
use crate::{
    args::{RegistryCommand, SnapshotCommand},
    cmd::CommandContext,
    connect::rpc,
    daemon,
    failure::{CliError, CliExitCode, CliResult, OrFail},
    machine,
};

pub(crate) async fn run(context: &CommandContext, command: RegistryCommand) -> CliResult {
    match command {
        RegistryCommand::Init { config } => init_registry(context, &config).await,
        RegistryCommand::Snapshot(SnapshotCommand::Save { file }) => save_snapshot(context, &file).await,
        RegistryCommand::Snapshot(SnapshotCommand::Restore {
            file: Some(file),
            config: Some(config),
            standby,
            ..
        }) => restore_snapshot(context, &file, &config, standby).await,
        RegistryCommand::Snapshot(SnapshotCommand::Restore { file, cluster, .. }) => {
            Box::pin(cluster_restore::run(context, file, cluster)).await
        }
        RegistryCommand::Snapshot(SnapshotCommand::Backups(command)) => Box::pin(backups::run(context, command)).await,
        RegistryCommand::Snapshot(SnapshotCommand::Verify { file }) => recovery::verify_snapshot(context, file).await,
        RegistryCommand::Promote => recovery::promote_registry(context).await,
        RegistryCommand::Readmit => recovery::readmit_machines(context).await,
        RegistryCommand::Readdress { nodes } => recovery::readdress_nodes(context, nodes).await,
        RegistryCommand::NodeToken { ttl } => {
            let (client, ttl_seconds) = (context.connect_client().await?, ttl.as_secs().max(1));
            let token = rpc!(client.create_node_token(CreateNodeTokenRequest { ttl_seconds })).await?;
            context.print_output(&token, |token| token.token.clone())
        }
        RegistryCommand::RemoveNode { id } => {
            let client = context.connect_client().await?;
            let done = rpc!(client.remove_node(RemoveNodeRequest { node: id })).await?;
            context.print_output(&done, |_| format!("node {id} is removed; you can shut it down"))
        }
    }
}

#[derive(Serialize)]
struct InitializedRegion {
    region: String,
    trust_domain: String,
    credentials: PathBuf,
}

impl From<&registry::Config> for InitializedRegion {
    fn from(config: &registry::Config) -> Self {
        Self {
            region: config.region.to_string(),
            trust_domain: config.trust_domain.to_string(),
            credentials: config.data_dir.join("operator"),
        }
    }
}

async fn init_registry(context: &CommandContext, path: &Path) -> CliResult {
    let config = daemon::load_registry_config(path)?;
    let (region, domain, path) = (&config.region, &config.trust_domain, path.display());
    registry::init_region(&config).await.map_err(|error| {
        CliError::new(CliExitCode::Refused, error).context(format!("region {region} was not created"))
    })?;
    machine::give_to_unit_user(&config.data_dir)?;
    context.print_output(&InitializedRegion::from(&config), |initialized| {
        format!(
            "region {region} created, trust domain {domain}\n\
             operator credentials: {} (ISTHMUS_CREDENTIALS)\n\
             next: isthmus registry --config {path}",
            initialized.credentials.display(),
        )
    })
}

async fn restore_snapshot(context: &CommandContext, file: &Path, path: &Path, is_standby: bool) -> CliResult {
    let config = daemon::load_registry_config(path)?;
    let snapshot = fs::File::open(file).or_fail_with(format!("cannot read {}", file.display()))?;
    let restored = match is_standby {
        true => registry::restore_standby_node(&config, snapshot).await,
        false => registry::restore_node(&config, snapshot).await,
    };
    restored.map_err(|error| {
        CliError::new(CliExitCode::Refused, error).context(format!("{} was not restored", file.display()))
    })?;
    machine::give_to_unit_user(&config.data_dir)?;
    let (region, file, path) = (&config.region, file.display(), path.display());
    let next = format!("isthmus registry --config {path}, then join its other nodes again, and run isthmus doctor");
    let note = "revocations made after the snapshot are lost; repeat them with `isthmus revoke`, \
                and remove peers and trust domains that have returned";
    let text = format!("region {region} restored from {file}\nnote: {note}\nnext: {next}");
    context.print_output(&InitializedRegion::from(&config), |_| text)
}
