//! What a daemon remembers for the case that its registry is restored: the incarnations that it must not return to, and
//! the registry's receipt for its account's grant. Both come in gRPC metadata, and are opaque text here.

use std::{io, path::PathBuf, sync::Arc};

use tokio::sync::{Mutex, Notify};
use tonic::{Request, Status, metadata::MetadataMap};

use crate::{identity::write_private_file, input::read_credential};

/// In a response, the node's incarnation and then those that it replaced, separated by commas. In a request, the
/// incarnation of the client's view.
pub const HISTORY_HEADER: &str = "isthmus-history";
/// The receipt for an account's grant; empty if there is none.
pub const GRANT_HEADER: &str = "isthmus-grant";
/// The number of replaced incarnations to remember. Each takes a restore.
pub const REPLACED_MAX: usize = 64;

/// Has the replaced incarnations on its first line, and the receipt on its second.
const FILE: &str = "history";

/// Clones share state. The lock is held while the file is written, to keep writes in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegistryHistory(Arc<Mutex<HistoryFile>>);

#[derive(Debug, Default)]
struct HistoryFile {
    directory: Option<PathBuf>,
    /// Newest first.
    replaced: Vec<String>,
    receipt: String,
    is_unsaved: bool,
    save_failed: Arc<Notify>,
}

impl HistoryFile {
    async fn save(&mut self) -> io::Result<()> {
        if let Some(directory) = self.directory.clone().filter(|_| self.is_unsaved) {
            let text = format!("{}\n{}", self.replaced.join(","), self.receipt);
            let write = move || write_private_file(&directory, FILE, &text).map_err(io::Error::other);
            tokio::task::spawn_blocking(write).await??;
            self.is_unsaved = false;
        }
        Ok(())
    }
}

impl RegistryHistory {
    /// A damaged file counts as empty, and the registry fills it again. Blocking.
    pub(super) fn load(directory: PathBuf, save_failed: Arc<Notify>) -> Self {
        let text = read_credential(directory.join(FILE)).unwrap_or_default();
        let (replaced, receipt) = text.split_once('\n').unwrap_or_default();
        Self(Arc::new(Mutex::new(HistoryFile {
            directory: Some(directory),
            replaced: replaced.split_terminator(',').map(str::to_owned).collect(),
            receipt: receipt.to_owned(),
            is_unsaved: false,
            save_failed,
        })))
    }

    pub(crate) async fn request_with_receipt<T>(&self, message: T) -> Request<T> {
        request_with_header(message, GRANT_HEADER, &self.0.lock().await.receipt)
    }

    /// Fails if the response comes from a replaced history. Otherwise remembers what it says.
    pub(crate) async fn check_response(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let read = |key: &str| metadata.get(key).and_then(|value| value.to_str().ok());
        let mut listed = read(HISTORY_HEADER).unwrap_or_default().split_terminator(',');
        let mut file = self.0.lock().await;

        // A node without the header is too old to be a member of a history that reports replaced ones.
        let current = listed.next();
        if file.replaced.iter().any(|old| current.is_none_or(|it| it == old)) {
            return Err(Status::unavailable(format!(
                "this node is from before the region was restored; stop it, or delete <data_dir>/{FILE} here to use it"
            )));
        }

        for old in listed {
            if !file.replaced.iter().any(|known| known == old) {
                file.replaced.insert(0, old.to_owned());
                file.is_unsaved = true;
            }
        }
        file.replaced.truncate(REPLACED_MAX);
        if let Some(receipt) = read(GRANT_HEADER).filter(|it| *it != file.receipt) {
            receipt.clone_into(&mut file.receipt);
            file.is_unsaved = true;
        }

        if file.save().await.is_err() {
            file.save_failed.notify_one();
        }
        Ok(())
    }

    pub(super) async fn save(&self) -> io::Result<()> {
        self.0.lock().await.save().await
    }
}

/// Leaves out a value that is not valid in a header.
pub fn request_with_header<T>(message: T, key: &'static str, value: &str) -> Request<T> {
    let mut request = Request::new(message);
    if let Ok(value) = value.parse() {
        request.metadata_mut().insert(key, value);
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replaced_incarnations_accumulate_across_restarts() {
        let directory = tempfile::tempdir().unwrap();
        // b and c are restores of the same snapshot of a. An empty header stands for an older release.
        let responses = ["", "a", "b", "a", "b,a", "a", "", "c,a,b", "d,a,c", "b", "d"];
        let mut refused = Vec::new();
        for (index, header) in responses.into_iter().enumerate() {
            let history = RegistryHistory::load(directory.path().to_owned(), Arc::default());
            let response = request_with_header((), HISTORY_HEADER, header);
            refused.extend(history.check_response(response.metadata()).await.err().map(|_| index));
        }
        assert_eq!(refused, [5, 6, 9]);
    }

    #[tokio::test]
    async fn failed_save_is_retried_without_a_new_connection() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE);
        let nodes = super::super::RegistryNodes::persisted_in(directory.path().join("nodes"), Vec::new());
        std::fs::create_dir(&file).unwrap();
        let response = request_with_header((), HISTORY_HEADER, "b,a");
        nodes.history.check_response(response.metadata()).await.unwrap();

        std::fs::remove_dir(&file).unwrap();
        let saved = async {
            while !file.is_file() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = nodes.retry_failed_saves() => unreachable!(),
            saved = tokio::time::timeout(std::time::Duration::from_secs(60), saved) => saved.unwrap(),
        }
    }
}
