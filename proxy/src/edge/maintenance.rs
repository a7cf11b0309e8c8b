//! Remembers that an operator has put this ingress into maintenance, so that it also holds after a restart without the
//! registry.

use std::{fs, path::Path};

use mesh::{
    ops::{retry_save, write_atomically},
    runtime::ExitPolicy,
};
use tracing::info;

use crate::app::startup::WorkloadRuntime;

pub(super) fn persist_maintenance(runtime: &WorkloadRuntime, data_dir: &Path) {
    let (marker, maintenance) = (data_dir.join("maintenance"), &runtime.usage.maintenance);
    maintenance.send_replace(marker.exists());

    let mut changes = maintenance.subscribe();
    let saving = async move {
        while changes.changed().await.is_ok() {
            info!(is_on = *changes.borrow(), "maintenance changed");
            let save = || {
                let (is_on, marker) = (*changes.borrow_and_update(), marker.clone());
                let write = move || match is_on {
                    true => write_atomically(&marker, &[]),
                    false if marker.exists() => fs::remove_file(marker),
                    false => Ok(()),
                };
                async { tokio::task::spawn_blocking(write).await? }
            };
            retry_save("the maintenance state", save).await;
        }
    };
    runtime
        .tasks
        .spawn_until_shutdown("maintenance", ExitPolicy::Ignore, saving);
}
