//! A node's files other than the replica: its metadata, its certificate and, after init, the operator's credentials.
//! Creation is atomic: `node.json` is written last, and existing nodes are never overwritten.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use mesh::{
    identity::{TrustBundle, TrustDomain, write_private_file},
    model::{NodeId, RegionId},
    net::nodes,
};
use serde::{Deserialize, Serialize};

use super::RegistryNodeError;

const METADATA_FILE: &str = "node.json";
const REPLICA: &str = "raft";
const IDENTITY: &str = "identity";
const OPERATOR: &str = "operator";
const ROOT_KEY: &str = "root-key.pem";
/// The incoming root during a rotation.
const NEXT_ROOT_KEY: &str = "root-next-key.pem";
/// In the identity directory.
const MEMBER_FILE: &str = "member.json";
const DAMAGED_REPLICA: &str = "raft.damaged";
const OPERATOR_BUNDLE: &str = "bundle.pem";
const OPERATOR_REGISTRY: &str = "registry";
const OPERATOR_NODES: &str = "nodes";

/// The contents of `node.json`, written once when the node is created or joins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeMetadata {
    pub region: RegionId,
    pub trust_domain: TrustDomain,
    pub node: NodeId,
    /// The initial trust anchors as base64 DER, used to reach other nodes before there is a catalog.
    anchors: Vec<String>,
}

impl NodeMetadata {
    pub(crate) fn new(region: RegionId, trust_domain: TrustDomain, node: NodeId, anchors: &[Vec<u8>]) -> Self {
        Self {
            region,
            trust_domain,
            node,
            anchors: anchors.iter().map(|der| STANDARD.encode(der)).collect(),
        }
    }

    pub(crate) fn from_bundle(node: NodeId, bundle: &TrustBundle) -> Self {
        let anchors: Vec<_> = bundle.anchors().map(|der| der.to_vec()).collect();
        Self::new(bundle.region().clone(), bundle.trust_domain().clone(), node, &anchors)
    }

    /// The initial trust bundle, until the catalog's replaces it. `None` if the anchors are corrupt.
    pub(crate) fn initial_bundle(&self) -> Option<TrustBundle> {
        let anchors: Option<Vec<_>> = self.anchors.iter().map(|der| STANDARD.decode(der).ok()).collect();
        TrustBundle::new(self.trust_domain.clone(), self.region.clone(), 1, anchors?).ok()
    }
}

/// What a member needs to come back without `node.json` or its replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    /// With today's trust anchors.
    pub(crate) metadata: NodeMetadata,
    /// The Raft addresses of the other members.
    pub(crate) others: Vec<String>,
}

/// Reads and writes the files in a node's data directory.
#[derive(Clone, Debug)]
pub(crate) struct NodeDataDir {
    dir: PathBuf,
}

impl NodeDataDir {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// The directory with the node's certificate and key.
    pub(crate) fn identity_dir(&self) -> PathBuf {
        self.dir.join(IDENTITY)
    }

    /// The directory with the operator's credentials.
    pub(crate) fn operator_dir(&self) -> PathBuf {
        self.dir.join(OPERATOR)
    }

    /// Writes the root certificate and key, for the operator to move off the machine. Returns the path.
    pub(crate) fn write_root(&self, pem: &str) -> Result<PathBuf, RegistryNodeError> {
        write_private_file(&self.dir, ROOT_KEY, pem)?;
        Ok(self.dir.join(ROOT_KEY))
    }

    /// The root certificate and key; `None` once they have been moved away, as recommended.
    pub(crate) fn read_root(&self) -> Option<String> {
        mesh::input::read_credential(self.dir.join(ROOT_KEY)).ok()
    }

    /// The incoming root of a rotation, if this node created it.
    pub(crate) fn read_next_root(&self) -> Option<String> {
        mesh::input::read_credential(self.dir.join(NEXT_ROOT_KEY)).ok()
    }

    /// Writes the incoming root next to the old one.
    pub(crate) fn write_next_root(&self, pem: &str) -> Result<PathBuf, RegistryNodeError> {
        write_private_file(&self.dir, NEXT_ROOT_KEY, pem)?;
        Ok(self.dir.join(NEXT_ROOT_KEY))
    }

    /// Replaces the old root file with the new root.
    pub(crate) fn promote_next_root(&self, pem: &str) -> Result<PathBuf, RegistryNodeError> {
        let path = self.write_root(pem)?;
        let next = self.dir.join(NEXT_ROOT_KEY);
        ignore_missing_file(&next, fs::remove_file(&next))?;
        Ok(path)
    }

    /// The trust bundle among the operator's credentials; `None` if they were moved away.
    pub(crate) fn read_operator_bundle(&self) -> Option<String> {
        mesh::input::read_credential(self.operator_dir().join(OPERATOR_BUNDLE)).ok()
    }

    pub(crate) fn read_operator_chain(&self) -> Option<String> {
        mesh::input::read_credential(self.operator_dir().join("svid.pem")).ok()
    }

    pub(crate) fn write_operator_bundle(&self, pem: &str) -> Result<(), RegistryNodeError> {
        Ok(write_private_file(&self.operator_dir(), OPERATOR_BUNDLE, pem)?)
    }

    /// Updates the registry addresses that the CLI reads, if they have changed.
    pub(crate) fn write_operator_addresses(&self, own: &str, all: &[String]) -> Result<(), RegistryNodeError> {
        for (name, addresses) in [(OPERATOR_REGISTRY, &[own.to_owned()][..]), (OPERATOR_NODES, all)] {
            let path = self.operator_dir().join(name);
            // A file that cannot be read is replaced.
            if !nodes::load_node_addresses(&path).is_ok_and(|known| known == addresses) {
                nodes::save_node_addresses(&path, addresses)?;
            }
        }
        Ok(())
    }

    pub(crate) fn read_member(&self) -> Option<MemberRecord> {
        serde_json::from_slice(&fs::read(self.identity_dir().join(MEMBER_FILE)).ok()?).ok()
    }

    /// Writes nothing if the file is up to date.
    pub(crate) fn write_member(&self, member: &MemberRecord) -> Result<(), RegistryNodeError> {
        if self.read_member().as_ref() != Some(member) {
            write_private_file(
                &self.identity_dir(),
                MEMBER_FILE,
                &serde_json::json!(member).to_string(),
            )?;
        }
        Ok(())
    }

    pub(crate) fn remove_member(&self) -> Result<(), RegistryNodeError> {
        let path = self.identity_dir().join(MEMBER_FILE);
        ignore_missing_file(&path, fs::remove_file(&path)).map(drop)
    }

    /// Moves a damaged replica aside, in place of an earlier one.
    pub(crate) fn set_replica_aside(&self) -> Result<(), RegistryNodeError> {
        let aside = self.dir.join(DAMAGED_REPLICA);
        ignore_missing_file(&aside, fs::remove_dir_all(&aside))?;
        ignore_missing_file(&aside, fs::rename(self.dir.join(REPLICA), &aside)).map(drop)
    }

    /// Reads `node.json`, or restores it from its copy; `None` if the node has not been created yet.
    pub(crate) fn read_metadata(&self) -> Result<Option<NodeMetadata>, RegistryNodeError> {
        match (self.parse_metadata(), self.read_member()) {
            (Ok(None) | Err(_), Some(member)) => self.write_metadata(&member.metadata).map(|()| Some(member.metadata)),
            (read, _) => read,
        }
    }

    fn parse_metadata(&self) -> Result<Option<NodeMetadata>, RegistryNodeError> {
        let path = self.dir.join(METADATA_FILE);
        let Some(text) = ignore_missing_file(&path, fs::read(&path))? else {
            return Ok(None);
        };
        let parsed = serde_json::from_slice(&text).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error));
        parsed.map(Some).map_err(RegistryNodeError::at_path(&path))
    }

    /// Fails if the directory holds a node or leftovers of an interrupted creation.
    pub(crate) fn require_empty(&self) -> Result<(), RegistryNodeError> {
        for found in [METADATA_FILE, REPLICA, IDENTITY, OPERATOR, ROOT_KEY] {
            if self.dir.join(found).exists() {
                let dir = self.dir.clone();
                return Err(RegistryNodeError::Taken { dir, found });
            }
        }
        Ok(())
    }

    /// Returns whether the directory has no node. If so, also deletes leftovers of an interrupted creation.
    pub(crate) fn is_new(&self) -> Result<bool, RegistryNodeError> {
        if self.read_metadata()?.is_some() {
            return Ok(false);
        }
        for name in [REPLICA, IDENTITY, OPERATOR, ROOT_KEY] {
            let path = self.dir.join(name);
            match path.is_dir() {
                true => ignore_missing_file(&path, fs::remove_dir_all(&path))?,
                false => ignore_missing_file(&path, fs::remove_file(&path))?,
            };
        }
        Ok(true)
    }

    /// Deletes `node.json`, so that the next start creates a new node.
    pub(crate) fn remove_metadata(&self) -> Result<(), RegistryNodeError> {
        self.remove_member()?;
        let path = self.dir.join(METADATA_FILE);
        fs::remove_file(&path).map_err(RegistryNodeError::at_path(&path))
    }

    /// Writes `node.json`, which completes the node's creation.
    pub(crate) fn write_metadata(&self, metadata: &NodeMetadata) -> Result<(), RegistryNodeError> {
        let text = serde_json::to_string_pretty(metadata).map_err(io::Error::from);
        let text = text.map_err(RegistryNodeError::at_path(&self.dir.join(METADATA_FILE)))?;
        Ok(write_private_file(&self.dir, METADATA_FILE, &text)?)
    }
}

/// Turns the error for a missing file into `None`.
fn ignore_missing_file<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, RegistryNodeError> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(RegistryNodeError::at_path(path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_round_trips_and_marks_directory_in_use() {
        let directory = tempfile::tempdir().expect("temporary folder");
        let disk = NodeDataDir::new(&directory.path().join("data"));
        disk.require_empty().expect("fresh");
        assert_eq!(disk.read_metadata().expect("readable"), None);
        let metadata = NodeMetadata::new(
            RegionId::parse("eu").expect("valid"),
            TrustDomain::parse("eu").expect("valid"),
            NodeId(3),
            &[],
        );
        disk.write_metadata(&metadata).expect("written");
        assert_eq!(disk.read_metadata().expect("readable"), Some(metadata));
        assert!(matches!(
            disk.require_empty(),
            Err(RegistryNodeError::Taken {
                found: METADATA_FILE,
                ..
            })
        ));
        assert!(!disk.is_new().expect("readable"));
        disk.remove_metadata().expect("removed");
        assert!(disk.is_new().expect("readable"));
    }

    #[test]
    fn leftovers_of_interrupted_init_are_removed() {
        let directory = tempfile::tempdir().expect("temporary folder");
        let disk = NodeDataDir::new(directory.path());
        disk.write_root("half").expect("written");
        fs::create_dir_all(directory.path().join(REPLICA).join("log")).expect("made");
        assert!(disk.require_empty().is_err() && disk.is_new().expect("removed"));
        disk.require_empty().expect("empty again");
    }
}
