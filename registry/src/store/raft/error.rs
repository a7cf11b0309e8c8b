//! Errors of opening or restoring a replica.

use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
};

use thiserror::Error as ThisError;

use super::{
    log::LogError,
    snapshot::SnapshotError,
    storage::FORMAT,
    type_config::{CodecError, flatten_error},
};
use crate::store::catalog::RecordError;

#[derive(Debug, ThisError)]
pub enum ReplicaOpenError {
    #[error("cannot use {}; check its owner, its mode and the disk", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    /// The files are damaged or incomplete. No other variant makes a node give up its data.
    #[error("the data in {} is not usable: {reason}", path.display())]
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
         restore it",
        path.display()
    )]
    OldFormat { path: PathBuf, found: u32 },
    #[error("{} belongs to node {found}, not to node {wanted}; each node has its own", path.display())]
    OtherNode { path: PathBuf, found: u64, wanted: u64 },
    #[error("{} is not empty; a restore needs an empty directory", path.display())]
    NotEmpty { path: PathBuf },
    #[error("cannot open the log or catalog in {}: {reason}", path.display())]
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
        matches!(self, Self::Database { .. })
    }

    pub(super) fn damaged(path: &Path, reason: impl Into<String>) -> Self {
        let (path, reason) = (path.to_owned(), reason.into());
        Self::Database { path, reason }
    }

    /// Classifies a storage error by the types of its causes. An unknown cause is not damage.
    pub(super) fn database(path: &Path, error: &(dyn Error + 'static)) -> Self {
        let (path, reason) = (path.to_owned(), flatten_error(error).to_string());
        match std::iter::successors(Some(error), |&error| error.source()).any(shows_damage) {
            true => Self::Database { path, reason },
            false => Self::Storage { path, reason },
        }
    }
}

fn shows_damage(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};

    match error.downcast_ref() {
        Some(sled::Error::Io(error)) => return shows_damage(error),
        // All releases use the same sled settings, so a mismatch means that their file is damaged.
        Some(sled::Error::Corruption { .. } | sled::Error::Unsupported(_)) => return true,
        _ => {}
    }
    matches!(
        error.downcast_ref().map(io::Error::kind),
        Some(InvalidData | NotFound | UnexpectedEof)
    ) || matches!(
        error.downcast_ref(),
        Some(LogError::Damaged { .. } | LogError::Gap { .. })
    ) || matches!(
        error.downcast_ref(),
        Some(CodecError::Empty { .. } | CodecError::Malformed { .. })
    ) || matches!(
        error.downcast_ref(),
        Some(SnapshotError::Damaged { .. } | SnapshotError::NotOurs)
    ) || matches!(error.downcast_ref(), Some(RecordError::Value { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_causes_are_damage() {
        let is_damage =
            |error: &(dyn Error + 'static)| ReplicaOpenError::database(Path::new("raft"), error).is_damage();
        assert!(!is_damage(&io::Error::other("damaged")));
        assert!(!is_damage(&sled::Error::Io(io::ErrorKind::StorageFull.into())));
        assert!(!is_damage(&CodecError::Version { what: "vote", found: 9 }));
        assert!(is_damage(&sled::Error::Io(io::ErrorKind::UnexpectedEof.into())));
        assert!(is_damage(&LogError::Gap {
            file: "newer version".to_owned(),
            missing: 1
        }));
    }

    #[test]
    fn data_of_a_newer_release_is_not_damage() {
        let is_damage = |error: RecordError| ReplicaOpenError::database(Path::new("raft"), &error).is_damage();
        assert!(!is_damage(RecordError::Level { found: 99 }));
        assert!(!is_damage(RecordError::Key(vec![99])));
        assert!(!is_damage(RecordError::Version { key: vec![], found: 99 }));
        assert!(is_damage(RecordError::Value {
            key: vec![],
            source: crate::store::codec::PostcardError::Truncated
        }));
    }
}
