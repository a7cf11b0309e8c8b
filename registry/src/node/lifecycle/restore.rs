//! Recreates a region's first node from a snapshot, offline, with the same name and CA and a new incarnation.

use std::fs::{self, File};

use mesh::{identity::system, runtime::clock};

use super::{
    NodeMetadata, RegistryNodeError,
    disk::NodeDataDir,
    init::{self, FIRST_NODE_ID},
    renew::create_placeholder_identity,
};
use crate::{
    config::Config,
    identity::authority::IssuingCa,
    store::{
        catalog::{CatalogState, RestoreStage},
        raft::{self, storage::ReplicaStorage},
    },
};

/// Restores a snapshot into an empty `data_dir`. The node then starts as the region's only voter, and others join with
/// tokens.
///
/// # Errors
/// If the directory is not empty, or the file is not a snapshot of this region.
pub async fn restore_node(config: &Config, from: File) -> Result<(), RegistryNodeError> {
    restore_node_at_stage(config, from, RestoreStage::Unconfirmed).await
}

/// Like [`restore_node`], but the node serves only operators until one promotes it.
#[doc(hidden)]
pub async fn restore_standby_node(config: &Config, from: File) -> Result<(), RegistryNodeError> {
    restore_node_at_stage(config, from, RestoreStage::Standby).await
}

async fn restore_node_at_stage(config: &Config, from: File, stage: RestoreStage) -> Result<(), RegistryNodeError> {
    let disk = NodeDataDir::new(&config.data_dir);
    disk.require_empty()?;
    let settings = config.replica_config(FIRST_NODE_ID);
    let spoiled = |fault| RegistryNodeError::Spoiled {
        path: settings.data_dir.clone(),
        fault,
    };

    let storage = ReplicaStorage::directory(settings.data_dir.clone());
    let begin = |state: &mut CatalogState, revision, nodes: &[String]| {
        state.begin_restore(stage, revision, nodes, &config.advertise.api, clock::wall());
    };
    let restored =
        raft::restore_edited_snapshot(storage, &settings, init::build_membership_entry(config), from, begin)?;
    if restored.region.as_ref() != Some(&config.region) {
        // Clean up so that the restore can be retried with the right snapshot. If this fails, the retry reports that
        // the directory is in use.
        let _ = fs::remove_dir_all(&settings.data_dir);
        let wanted = config.region.clone();
        return Err(match restored.region {
            Some(found) => RegistryNodeError::OtherRegion { found, wanted },
            None => spoiled("the snapshot has no region"),
        });
    }

    // The CA is in the catalog, so open the restored replica to read it.
    let identity = create_placeholder_identity(&config.region, &config.trust_domain)?;
    let (replica, tasks) = Box::pin(init::open_offline_replica(config, identity)).await?;
    let state = replica.state();
    init::close_offline_replica(replica, tasks).await?;
    let (Some(domain), Some(record), Some(bundle)) = (state.trust_domain(), state.authority(), state.own_bundle())
    else {
        return Err(spoiled("the snapshot has no authority"));
    };
    let authority = IssuingCa::from_record(record, domain)?.anchored_in(bundle);
    let now = clock::wall();
    init::issue_node_svid(&authority, config.certificates.lifetime, now)?.save(&disk.identity_dir())?;
    let name = state.system_certificate_name(&system::operator_id(domain));
    init::write_operator_credentials(config, &authority, bundle, name.as_deref(), now)?;
    disk.write_metadata(&NodeMetadata::from_bundle(FIRST_NODE_ID, bundle))
}
