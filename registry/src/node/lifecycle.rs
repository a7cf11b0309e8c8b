//! Node lifecycle: creating a region, joining one, restoring from a snapshot, and renewing certificates.

mod announce;
mod disk;
mod init;
mod join;
mod renew;
mod restore;
mod rotation;
mod salvage;
mod signing;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

pub(crate) use announce::announce_addresses;
pub(crate) use disk::{NodeDataDir, NodeMetadata};
pub(crate) use init::build_membership_entry;
pub use init::{InitReport, forget_node, init_region, init_region_with_signer, is_new_node};
pub use join::NodeJoinCredential;
pub(crate) use join::{join_region, replace_damaged_member};
use mesh::{
    identity::{BundleError, IdentityError, SvidError, TokenError},
    model::RegionId,
    net::grpc::GrpcDialError,
    runtime::TaskError,
};
pub(crate) use renew::{CertificateRenewalTask, create_placeholder_identity, renew_node_svid};
pub use restore::{restore_node, restore_standby_node};
pub(crate) use rotation::{CaRotationTask, next_rotation_action, read_rotation_snapshot};
pub(crate) use salvage::salvage_lone_node;
pub(crate) use signing::ConfiguredSigner;
use thiserror::Error;

use crate::{
    identity::authority::{AuthorityError, SignerError},
    store::raft::{self, membership, propose},
};

/// Why a registry node could not be created or run.
#[derive(Debug, Error)]
pub enum RegistryNodeError {
    #[error("cannot read or write {}", path.display())]
    Disk { path: PathBuf, source: io::Error },
    #[error("data_dir {} already holds {found}; a new node needs an empty directory", dir.display())]
    Taken { dir: PathBuf, found: &'static str },
    #[error(
        "data_dir {} is empty; create a region with `isthmus registry init`, or join one with --join TOKEN",
        .0.display()
    )]
    NoNode(PathBuf),
    #[error("data_dir belongs to a node of region {found}, but the configuration specifies region {wanted}")]
    OtherRegion { found: RegionId, wanted: RegionId },
    /// The node's files are corrupt or inconsistent.
    #[error("{} is damaged: {fault}; restore it from a backup, or replace the node", path.display())]
    Spoiled { path: PathBuf, fault: &'static str },
    /// A certificate or key cannot be read, written or made.
    #[error("certificate of this node is not usable")]
    Svid(#[from] SvidError),
    #[error("certificate of this node does not verify against its own region's bundle")]
    Identity(#[from] IdentityError),
    /// Creating the CA or signing failed.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error("no usable certificate from the external CA")]
    Signer(#[from] SignerError),
    /// A trust anchor is not a CA certificate.
    #[error(transparent)]
    Bundle(#[from] BundleError),
    #[error("replica cannot be opened")]
    Replica(#[from] raft::ReplicaOpenError),
    #[error("cannot create the region's Raft group")]
    Membership(#[from] membership::MembershipError),
    #[error("cannot commit the region's first entry")]
    Propose(#[from] propose::ProposeError),
    /// The catalog rejected initialization.
    #[error(transparent)]
    Refused(#[from] crate::store::catalog::CommandRejection),
    #[error("node token: {0}")]
    Token(#[from] TokenError),
    #[error("node token is for region {token}, but the configuration specifies region {wanted}")]
    TokenRegion { token: RegionId, wanted: RegionId },
    #[error(
        "no node of the region responded within {waited:?}; check that the addresses in the token can be reached \
         from here"
    )]
    Unreachable {
        waited: Duration,
        source: Box<GrpcDialError>,
    },
    #[error("region refused this node: {0}")]
    JoinRefused(String),
    #[error("cannot serve {what}")]
    Listen {
        /// The listener's configuration key.
        what: &'static str,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A critical task exited unexpectedly.
    #[error(transparent)]
    Task(#[from] TaskError),
}

impl RegistryNodeError {
    /// Returns a function that adds the file's path to an I/O error.
    fn at_path(path: &Path) -> impl FnOnce(io::Error) -> Self {
        |source| Self::Disk {
            path: path.to_owned(),
            source,
        }
    }
}
