//! Saves what is left of a damaged replica that no other node can replace, and tells the operator how to use it.

use mesh::identity::replace_private_file;
use tracing::error;

use crate::{
    config::Config,
    store::raft::{salvage_replica, storage::ReplicaStorage},
};

const SALVAGE_FILE: &str = "salvaged.snapshot";

/// Blocks. The node does not restore the file itself: a lost entry can be a revocation, and a backup may have it.
pub(crate) fn salvage_lone_node(config: &Config) {
    let (directory, mut missing) = (&config.data_dir, 0);
    let storage = ReplicaStorage::directory(directory.join("raft"));
    let written = replace_private_file(directory, SALVAGE_FILE, |file| {
        salvage_replica(storage, file).map(|count| missing = count)
    });

    match written {
        Ok(()) => error!(
            "this node's data is damaged, and it knows no other node. All that is readable is now in {}; log entries \
             known to be missing from it: {missing}. Move the data directory aside and keep it, then run `isthmus \
             registry snapshot restore` with that file",
            directory.join(SALVAGE_FILE).display()
        ),
        Err(error) => error!(
            %error,
            "this node's data is damaged, it knows no other node, and nothing was salvaged. Move the data directory \
             aside and keep it, then run `isthmus registry snapshot restore` with the newest backup"
        ),
    }
}
