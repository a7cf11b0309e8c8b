//! The database's node ID and format version, recorded at creation and checked at every start.

use super::{
    RaftConfig, ReplicaOpenError,
    disk::ReplicaDisk,
    storage::{DatabaseTable, EngineError, FORMAT, StorageEngine, WriteBatch},
};

const FORMAT_KEY: &[u8] = b"format";
const NODE_KEY: &[u8] = b"node";

/// Records the format and node ID in a new database. Rejects a database with a different format or node ID.
pub(super) async fn check_database_owner(disk: &ReplicaDisk, settings: &RaftConfig) -> Result<(), ReplicaOpenError> {
    let wanted = settings.node_id.0;
    let noted = disk.run(move |engine| read_or_init_owner(engine, wanted)).await;
    let path = settings.data_dir.clone();
    let (format, found) = noted.map_err(|error| ReplicaOpenError::database(&path, &error))?;
    match format {
        FORMAT if found == wanted => Ok(()),
        FORMAT => Err(ReplicaOpenError::OtherNode { path, found, wanted }),
        found if found > FORMAT => Err(ReplicaOpenError::Format { path, found }),
        found => Err(ReplicaOpenError::OldFormat { path, found }),
    }
}

/// Returns the stored format and node ID, writing them first if the database is new.
pub(super) fn read_or_init_owner(engine: &dyn StorageEngine, node: u64) -> Result<(u32, u64), EngineError> {
    let format = engine.get(DatabaseTable::Meta, FORMAT_KEY)?;
    let owner = engine.get(DatabaseTable::Meta, NODE_KEY)?;
    if let (Some(format), Some(owner)) = (format, owner) {
        let format = format.try_into().map_or(u32::MAX, u32::from_be_bytes);
        return Ok((format, owner.try_into().map_or(u64::MAX, u64::from_be_bytes)));
    }
    let mut writes = WriteBatch::default();
    writes.put(FORMAT_KEY.to_vec(), FORMAT.to_be_bytes().to_vec());
    writes.put(NODE_KEY.to_vec(), node.to_be_bytes().to_vec());
    engine.write_and_sync(DatabaseTable::Meta, writes)?;
    Ok((FORMAT, node))
}
