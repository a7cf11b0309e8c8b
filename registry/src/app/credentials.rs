//! Loads a node's id and certificate at startup, after joining the region if the node is new.

use std::sync::Arc;

use mesh::identity::{LocalIdentity, Svid};
use tracing::{info, warn};

use crate::{
    config::Config,
    node::lifecycle::{self, NodeDataDir, NodeJoinCredential, NodeMetadata, RegistryNodeError},
    store::raft::RaftReplica,
};

pub(super) async fn load_metadata_or_join(
    config: &Config,
    disk: &NodeDataDir,
    join: Option<NodeJoinCredential>,
) -> Result<NodeMetadata, RegistryNodeError> {
    let record = match (disk.read_metadata()?, join) {
        (Some(record), None) => record,
        (Some(record), Some(_)) => {
            info!(node = %record.node, "this node has already joined; ignoring the invitation");
            record
        }
        (None, Some(invitation)) => Box::pin(lifecycle::join_region(config, invitation)).await?,
        (None, None) => return Err(RegistryNodeError::NoNode(config.data_dir.clone())),
    };
    if record.region != config.region {
        return Err(RegistryNodeError::OtherRegion {
            found: record.region,
            wanted: config.region.clone(),
        });
    }
    if record.trust_domain != config.trust_domain {
        warn!(kept = %record.trust_domain, ignored = %config.trust_domain, "ignoring trust_domain: the region keeps the one it was created with");
    }
    Ok(record)
}

/// Loads the node's identity. If its certificate expired while the node was down, returns an untrusted placeholder
/// until the replica is open and the CA can issue a new one.
pub(super) fn load_identity(
    disk: &NodeDataDir,
    record: &NodeMetadata,
) -> Result<(LocalIdentity, StartupCertificate), RegistryNodeError> {
    let corrupt = |fault| RegistryNodeError::Spoiled {
        path: disk.identity_dir(),
        fault,
    };
    let bundle = record.initial_bundle();
    let bundle = bundle.ok_or_else(|| corrupt("its trust anchors are not valid certificates"))?;
    let svid = Svid::load(&disk.identity_dir()).ok().flatten();
    match svid.and_then(|svid| LocalIdentity::new(svid, [Arc::new(bundle)]).ok()) {
        Some(identity) => Ok((identity, StartupCertificate::Stored)),
        None => {
            warn!("this node's certificate is missing or no longer valid; issuing a new one");
            let identity = lifecycle::create_placeholder_identity(&record.region, &record.trust_domain)?;
            Ok((identity, StartupCertificate::Placeholder))
        }
    }
}

/// Whether a node starts with its stored certificate or a placeholder.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StartupCertificate {
    Stored,
    Placeholder,
}

/// Installs the trust bundles from the on-disk catalog and renews the node's certificate if needed, before any
/// connection is made.
pub(super) fn refresh_identity_from_catalog(
    config: &Config,
    identity: &LocalIdentity,
    certificate_kind: StartupCertificate,
    replica: &RaftReplica,
    disk: &NodeDataDir,
) -> Result<(), RegistryNodeError> {
    let state = replica.state();
    if certificate_kind == StartupCertificate::Placeholder && state.authority().is_none() {
        return Err(RegistryNodeError::Spoiled {
            path: disk.identity_dir(),
            fault: "certificate expired before this node received the region's catalog",
        });
    }
    identity.replace_bundles(state.bundles().cloned());
    identity.replace_revocations(state.revocation_set());
    lifecycle::renew_node_svid(config, identity, &state);
    Ok(())
}
