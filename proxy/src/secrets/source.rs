//! Where a proxy gets its Secrets. They never pass through the registry, because every workload can read the catalog.

use std::{collections::BTreeMap, io, path::PathBuf, time::Duration};

use futures_util::{StreamExt, stream::BoxStream};
use tracing::{info, warn};

/// How often files are read again. Reading also notices a swapped symbolic link, which a watch on the file would miss.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The keys of a Secret that the edge uses: those of `kubernetes.io/tls`, and Istio's alternatives.
const SECRET_KEYS: [&str; 8] = ["tls.crt", "tls.key", "ca.crt", "ca.crl", "cert", "key", "cacert", "crl"];

/// The `data` of a Secret, decoded: PEM by key, such as `tls.crt` and `tls.key`.
pub type SecretData = BTreeMap<String, Vec<u8>>;

/// The versions of one Secret. `None` means that it does not exist.
pub type SecretUpdates = BoxStream<'static, Option<SecretData>>;

/// Delivers the Secrets that a Gateway or DestinationRule refers to.
pub trait SecretSource: Send + Sync + 'static {
    /// Watches one Secret until the stream is dropped. The stream yields the current version first, and then each
    /// change; repeating a version is harmless. While the source is unreachable it yields nothing, so that the last
    /// version stays in use. The edge is not ready until every stream has yielded once.
    fn watch(&self, namespace: &str, name: &str) -> SecretUpdates;
}

/// Secrets as directories: the key `tls.crt` of the Secret `shop/site` is the file `<root>/shop/site/tls.crt`.
#[derive(Clone, Debug)]
pub struct SecretDirectory {
    root: PathBuf,
}

impl SecretDirectory {
    #[must_use]
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }
}

impl SecretSource for SecretDirectory {
    fn watch(&self, namespace: &str, name: &str) -> SecretUpdates {
        // The names come from objects that other people write, so they must not lead out of the root.
        let is_file_name = |part: &str| !part.is_empty() && !part.starts_with('.') && !part.contains('/');
        if !is_file_name(namespace) || !is_file_name(name) {
            return futures_util::stream::iter([None]).boxed();
        }
        let directory = self.root.join(namespace).join(name);
        info!(directory = %directory.display(), "watching certificate files");
        watch_files(SECRET_KEYS.iter().map(|key| (*key, directory.join(key))).collect())
    }
}

/// Watches files as one Secret, each under its key. The Secret is absent if all of them are.
pub(crate) fn watch_files(files: Vec<(&'static str, PathBuf)>) -> SecretUpdates {
    let watch = FileWatch { files, last: None };
    let updates = futures_util::stream::unfold(watch, |mut watch| async move {
        let version = watch.next_version().await;
        Some((version, watch))
    });
    updates.boxed()
}

struct FileWatch {
    files: Vec<(&'static str, PathBuf)>,
    /// The last version that was delivered. Empty if the Secret was absent.
    last: Option<SecretData>,
}

impl FileWatch {
    async fn next_version(&mut self) -> Option<SecretData> {
        let mut is_absent = false;
        loop {
            if self.last.is_some() {
                tokio::time::sleep(FILE_POLL_INTERVAL).await;
            }
            let files = self.files.clone();
            let read = tokio::task::spawn_blocking(move || read_files(&files)).await;
            let (data, errors) = read.unwrap_or_else(|_| (self.last.clone().unwrap_or_default(), Vec::new()));
            // Files disappear for a moment while a directory is replaced, so absence must be seen twice.
            let was_absent = std::mem::replace(&mut is_absent, data.is_empty());
            if (!is_absent || was_absent || self.last.is_none()) && self.last.as_ref() != Some(&data) {
                for error in errors {
                    warn!(%error, "cannot read a certificate file; check its owner and mode");
                }
                self.last = Some(data.clone());
                return Some(data).filter(|data| !data.is_empty());
            }
        }
    }
}

/// Reads the files that exist. An unreadable one gets a value that is not PEM, so that it is reported. Blocking.
fn read_files(files: &[(&'static str, PathBuf)]) -> (SecretData, Vec<String>) {
    let (mut data, mut errors) = (SecretData::new(), Vec::new());
    for (key, path) in files {
        match mesh::input::read_credential(path) {
            Ok(text) => drop(data.insert((*key).to_owned(), text.into_bytes())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                data.insert((*key).to_owned(), b"unreadable".to_vec());
                errors.push(format!("{}: {error}", path.display()));
            }
        }
    }
    (data, errors)
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_directory_delivers_creation_a_swapped_link_and_removal() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join("shop").join(name);
        let mut updates = SecretDirectory::new(root.path()).watch("shop", "site");
        assert_eq!(updates.next().await, Some(None));
        for version in ["one", "two"] {
            fs::create_dir_all(path(version)).unwrap();
            fs::write(path(version).join("tls.crt"), version).unwrap();
            symlink(path(version), path("next")).unwrap();
            fs::rename(path("next"), path("site")).unwrap();
            let data = updates.next().await.unwrap().unwrap();
            assert_eq!(data, SecretData::from([("tls.crt".to_owned(), version.into())]));
        }
        fs::remove_file(path("site")).unwrap();
        assert_eq!(updates.next().await, Some(None));
    }

    #[tokio::test]
    async fn a_name_cannot_lead_out_of_the_directory() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("secrets/shop")).unwrap();
        fs::write(root.path().join("tls.key"), "key").unwrap();
        let source = SecretDirectory::new(root.path().join("secrets"));
        for (namespace, name) in [("shop", "../.."), ("..", "."), ("shop", root.path().to_str().unwrap())] {
            assert_eq!(source.watch(namespace, name).next().await, Some(None));
        }
    }
}
