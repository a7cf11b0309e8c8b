//! `isthmus registry init`, `snapshot`, `node-token` and `remove-node`: administration of the registry itself.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use proto::admin::v1::{CreateNodeTokenRequest, RemoveNodeRequest, SaveSnapshotRequest};
use registry::raft::inspect_snapshot;
use serde::Serialize;

use crate::{
    args::{RegistryCommand, SnapshotCommand},
    cmd::CommandContext,
    connect::rpc,
    daemon,
    failure::{CliError, CliExitCode, CliResult, OrFail},
};

pub(crate) async fn run(context: &CommandContext, command: RegistryCommand) -> CliResult {
    match command {
        RegistryCommand::Init { config } => init_registry(context, &config).await,
        RegistryCommand::Snapshot(SnapshotCommand::Save { file }) => save_snapshot(context, &file).await,
        RegistryCommand::Snapshot(SnapshotCommand::Restore { file, config }) => {
            restore_snapshot(context, &file, &config).await
        }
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
    context.print_output(&InitializedRegion::from(&config), |initialized| {
        format!(
            "region {region} created, trust domain {domain}\n\
             operator credentials: {} (ISTHMUS_CREDENTIALS)\n\
             next: isthmus registry --config {path}",
            initialized.credentials.display(),
        )
    })
}

#[derive(Serialize)]
struct SavedSnapshot {
    file: PathBuf,
    bytes: u64,
    region: String,
    revision: u64,
    records: usize,
}

async fn save_snapshot(context: &CommandContext, file: &Path) -> CliResult {
    let client = context.connect_client().await?;
    let read = client.read_options();
    let mut stream = rpc!(client.save_snapshot(SaveSnapshotRequest { read })).await?;
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    // Write to the target's directory, so that the final rename is atomic.
    let mut part = tempfile::NamedTempFile::new_in(dir).or_fail_with(format!("cannot write in {}", dir.display()))?;
    let mut bytes = 0;
    while let Some(chunk) = receive_with_timeout(context, &mut stream).await? {
        part.write_all(&chunk.data)?;
        bytes += chunk.data.len() as u64;
    }
    part.as_file().sync_all()?;
    // A node that stops midway ends the stream without an error, so verify the snapshot.
    let inspected = inspect_snapshot(io::BufReader::new(part.reopen()?))
        .or_fail_with("the snapshot is incomplete; nothing was saved, try again")?;
    let persisted = part.persist(file).map_err(|error| error.error);
    persisted.or_fail_with(format!("cannot write {}", file.display()))?;
    let saved = SavedSnapshot {
        file: file.to_owned(),
        bytes,
        region: inspected.region.map(|region| region.to_string()).unwrap_or_default(),
        revision: inspected.revision.0,
        records: inspected.records,
    };
    context.print_output(&saved, |saved| {
        let (region, revision, records, file) = (&saved.region, saved.revision, saved.records, file.display());
        format!("saved region {region} at revision {revision}: {records} records, {bytes} bytes in {file}, verified")
    })
}

async fn receive_with_timeout<T>(context: &CommandContext, stream: &mut tonic::Streaming<T>) -> CliResult<Option<T>> {
    let message = tokio::time::timeout(context.global.timeout, stream.message()).await;
    Ok(message.map_err(|_| CliError::unreachable("the registry stopped sending; nothing was saved"))??)
}

async fn restore_snapshot(context: &CommandContext, file: &Path, path: &Path) -> CliResult {
    let config = daemon::load_registry_config(path)?;
    let snapshot = fs::File::open(file).or_fail_with(format!("cannot read {}", file.display()))?;
    registry::restore_node(&config, snapshot).await.map_err(|error| {
        CliError::new(CliExitCode::Refused, error).context(format!("{} was not restored", file.display()))
    })?;
    let (region, file, path) = (&config.region, file.display(), path.display());
    let next = format!("isthmus registry --config {path}, then join its other nodes again");
    let note = "revocations made after the snapshot are lost; repeat them with `isthmus revoke`, \
                and remove peers and trust domains that have returned";
    let text = format!("region {region} restored from {file}\nnote: {note}\nnext: {next}");
    context.print_output(&InitializedRegion::from(&config), |_| text)
}
