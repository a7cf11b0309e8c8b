//! Errors of opening or restoring a replica.

use std::path::{Path, PathBuf};

use thiserror::Error as ThisError;

use super::{snapshot::SnapshotError, storage::FORMAT, type_config::flatten_error};

#[derive(Debug, ThisError)]
pub enum ReplicaOpenError {
    #[error("cannot use {}; check its owner, its mode and the disk", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("cannot open the database in {} ({reason}); check whether another process uses it. If it is damaged, remove this node and add a new one, or restore a snapshot", path.display())]
    Database { path: PathBuf, reason: String },
    /// The data directory was written by a newer version.
    #[error(
        "{} has data format {found}, but this binary supports {FORMAT}; use the newer version that wrote it",
        path.display()
    )]
    Format { path: PathBuf, found: u32 },
    /// The data directory was written by a pre-release version whose format is no longer supported.
    #[error(
        "{} has data format {found}, but this binary supports only {FORMAT}; save a snapshot with the old binary and \
         restore it, or remove this node and add it again with an empty data directory",
        path.display()
    )]
    OldFormat { path: PathBuf, found: u32 },
    #[error("{} belongs to node {found}, not to node {wanted}; each node has its own", path.display())]
    OtherNode { path: PathBuf, found: u64, wanted: u64 },
    #[error("{} is not empty; a restore needs an empty directory", path.display())]
    NotEmpty { path: PathBuf },
    #[error("cannot read the log or catalog in {}: {reason}", path.display())]
    Storage { path: PathBuf, reason: String },
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// openraft rejected the configuration.
    #[error("raft cannot start: {0}")]
    Raft(String),
}

impl ReplicaOpenError {
    /// Whether the files are damaged, as opposed to locked, inaccessible or from another release.
    pub(crate) fn is_damage(&self) -> bool {
        // sled and openraft pass causes on as text.
        let is_environment = |reason: &str| {
            [
                "could not acquire lock",
                "newer version",
                "feature level",
                "this version reads",
            ]
            .iter()
            .any(|it| reason.contains(it))
                || reason.contains("os error") && !reason.contains("(os error 2)")
        };
        match self {
            Self::Database { reason, .. } | Self::Storage { reason, .. } => !is_environment(reason),
            _ => matches!(
                self,
                Self::Snapshot(SnapshotError::Damaged { .. } | SnapshotError::NotOurs)
            ),
        }
    }

    pub(super) fn database(path: &Path, error: &(dyn std::error::Error + 'static)) -> Self {
        let (path, reason) = (path.to_owned(), flatten_error(error).to_string());
        Self::Database { path, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_of_a_newer_release_is_not_damage() {
        use crate::store::catalog::RecordError;

        let is_damage = |error: RecordError| ReplicaOpenError::database(Path::new("raft"), &error).is_damage();
        assert!(!is_damage(RecordError::Level { found: 99 }));
        assert!(!is_damage(RecordError::Key(vec![99])));
        assert!(!is_damage(RecordError::Version { key: vec![], found: 99 }));
        assert!(is_damage(RecordError::Value {
            key: vec![],
            source: postcard::Error::DeserializeUnexpectedEnd
        }));
    }
}
