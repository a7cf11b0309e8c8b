//! Remembers that an operator has put this ingress into maintenance, so that it also holds after a restart without the
//! registry.

use std::{fs, path::Path};

use mesh::{ops::write_atomically, runtime::ExitPolicy};
use tracing::{info, warn};

use crate::app::startup::WorkloadRuntime;

pub(super) fn persist_maintenance(runtime: &WorkloadRuntime, data_dir: &Path) {
    let (marker, maintenance) = (data_dir.join("maintenance"), &runtime.usage.maintenance);
    maintenance.send_replace(marker.exists());

    let mut changes = maintenance.subscribe();
    let saving = async move {
        while changes.changed().await.is_ok() {
            let (is_on, marker) = (*changes.borrow_and_update(), marker.clone());
            info!(is_on, "maintenance changed");
            let save = move || match is_on {
                true => write_atomically(&marker, &[]),
                false => fs::remove_file(marker),
            };
            if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await {
                warn!(%error, "cannot save the maintenance state in data_dir");
            }
        }
    };
    runtime
        .tasks
        .spawn_until_shutdown("maintenance", ExitPolicy::Ignore, saving);
}
