//! Keeps registrations across a restart of the proxy, because most applications register only when they start.

use std::{fs::DirBuilder, io::ErrorKind, os::unix::fs::DirBuilderExt, path::PathBuf};

use mesh::{net::own_address::is_own_address, ops::write_atomically};
use serde::Serialize;
use tracing::warn;

use super::{local_address::is_listening, service_table::ServiceTable};
use crate::config::Config;

/// Name of the file in `data_dir`.
const FILE_NAME: &str = "consul/services.json";

/// Returns the saved services whose application still listens.
pub(super) async fn load_registrations(config: &Config) -> ServiceTable {
    let file = config.data_dir.join(FILE_NAME);
    let bytes = tokio::fs::read(&file).await;
    let mut table = ServiceTable::default();
    match bytes.and_then(|bytes| serde_json::from_slice::<ServiceTable>(&bytes).map_err(Into::into)) {
        Ok(saved) => {
            for (id, service) in saved.services {
                let address = service.registration.address.socket;
                let is_own = *service.registration.name.namespace() == config.workload.namespace;
                if is_own && is_own_address(address.ip()) && is_listening(address).await {
                    table.services.insert(id, service);
                }
            }
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => warn!(%error, "cannot read {}; the application must register again", file.display()),
    }
    table
}

pub(super) async fn save_registrations(config: &Config, table: ServiceTable) -> std::io::Result<()> {
    save_file(config.data_dir.join(FILE_NAME), table).await
}

pub(super) async fn save_file(file: PathBuf, content: impl Serialize + Send + 'static) -> std::io::Result<()> {
    let write = move || {
        // Only the proxy may read the file: the headers of a check can hold a password.
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(file.with_file_name(""))?;
        write_atomically(&file, &serde_json::to_vec(&content)?)
    };
    tokio::task::spawn_blocking(write).await?
}
