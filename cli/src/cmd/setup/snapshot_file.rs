//! Saves snapshots. A file gets its name only once it is complete and verified, and only its owner can read it.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use proto::admin::v1::SaveSnapshotRequest;
use registry::raft::inspect_snapshot;
use serde::Serialize;
use tempfile::NamedTempFile;

use crate::{
    cmd::CommandContext,
    connect::rpc,
    failure::{CliError, CliResult, OrFail},
};

/// The start of an unfinished file's name.
pub(super) const PART_PREFIX: &str = ".isthmus-part-";

#[derive(Serialize)]
pub(super) struct SavedSnapshot {
    pub(super) file: PathBuf,
    pub(super) bytes: u64,
    pub(super) region: String,
    pub(super) revision: u64,
    pub(super) records: usize,
}

pub(super) async fn save_snapshot(context: &CommandContext, file: &Path) -> CliResult {
    let client = context.connect_client().await?;
    let read = client.read_options();
    let mut stream = rpc!(client.save_snapshot(SaveSnapshotRequest { read })).await?;
    let mut part = create_part(file)?;
    while let Some(chunk) = receive_with_timeout(context, &mut stream).await? {
        part.write_all(&chunk.data)?;
    }
    finish_part(context, part, file)
}

/// Creates a file in the target's directory, so that the final rename is atomic.
pub(super) fn create_part(file: &Path) -> CliResult<NamedTempFile> {
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    NamedTempFile::with_prefix_in(PART_PREFIX, dir).or_fail_with(format!("cannot write in {}", dir.display()))
}

pub(super) fn finish_part(context: &CommandContext, part: NamedTempFile, file: &Path) -> CliResult {
    let bytes = part.as_file().metadata()?.len();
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
