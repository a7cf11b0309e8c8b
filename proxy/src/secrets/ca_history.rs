//! Records on disk which `<name>-cacert` Secrets have existed. Without the record, a deleted one looks like one that was
//! never created, and the `ca.crt` of `<name>` that it replaced would be trusted again.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures_util::StreamExt;
use mesh::ops::write_atomically;
use tracing::warn;

use super::source::{SecretData, SecretSource, SecretUpdates};

/// A source in which a `-cacert` Secret that has lost its CA is empty, and one that never had any is absent.
pub(crate) struct CaSecretHistory {
    source: Arc<dyn SecretSource>,
    directory: PathBuf,
}

impl CaSecretHistory {
    pub(crate) fn wrap(source: Arc<dyn SecretSource>, data_dir: &Path) -> Arc<dyn SecretSource> {
        let directory = data_dir.join("ca-secrets");
        Arc::new(Self { source, directory })
    }
}

impl SecretSource for CaSecretHistory {
    fn watch(&self, namespace: &str, name: &str) -> SecretUpdates {
        let versions = self.source.watch(namespace, name);
        if !name.ends_with("-cacert") || name.contains('/') {
            return versions;
        }
        let marker = self.directory.join(namespace).join(name);
        let recorded = versions.then(move |version| {
            let marker = marker.clone();
            tokio::task::spawn_blocking(move || record_version(&marker, version))
        });
        recorded
            .map(|it| it.unwrap_or_else(|_| Some(SecretData::new())))
            .boxed()
    }
}

/// Blocking.
fn record_version(marker: &Path, version: Option<SecretData>) -> Option<SecretData> {
    let has_existed = marker.try_exists().unwrap_or(true);
    let keys = ["ca.crt", "cacert", "tls.crt", "cert"];
    let has_pem = |data: &SecretData| keys.iter().any(|key| data.get(*key).is_some_and(|pem| !pem.is_empty()));
    let Some(data) = version.filter(has_pem) else {
        return has_existed.then(SecretData::new);
    };
    if !has_existed && let Err(error) = write_atomically(marker, &[]) {
        warn!(file = %marker.display(), %error, "cannot record a CA Secret; a restart would not notice its deletion");
    }
    Some(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_secret_differs_from_one_that_never_existed() {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join("shop/site-cacert");
        let data = SecretData::from([("cacert".to_owned(), b"pem".to_vec())]);
        assert_eq!(record_version(&marker, None), None);
        assert_eq!(record_version(&marker, Some(data.clone())), Some(data));
        assert_eq!(record_version(&marker, None), Some(SecretData::new()));
    }
}
