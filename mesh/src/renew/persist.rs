//! Persists the SVID, its key and the bundles issued with it. Failed writes are retried.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use tokio::sync::{Mutex, Notify};
use tracing::warn;

use crate::{
    identity::{CHAIN_FILE, KEY_FILE, Svid, SvidError, TrustBundle, write_private_file},
    ops::retry_save,
    runtime::{ExitPolicy, TaskSupervisor},
};

/// The log target. It differs from the module path so that existing log filters keep working.
const LOG_TARGET: &str = "mesh::identity::renew::kept";
const BUNDLES_FILE: &str = "bundles";

/// Marks the copy of the own bundle in the key file.
const BUNDLE_NOTE: &str = "# bundle ";

/// What is left of an identity on disk.
#[derive(Default)]
pub(super) struct SavedIdentity {
    /// It may have expired.
    pub(super) svid: Option<Svid>,
    /// The certificate as PEM, also if its key is lost.
    pub(super) chain: Option<String>,
    /// That of the own trust domain is first.
    pub(super) bundles: Vec<Arc<TrustBundle>>,
}

pub(super) async fn load_saved_identity(directory: Option<PathBuf>) -> SavedIdentity {
    let Some(directory) = directory else {
        return SavedIdentity::default();
    };
    let load = move || {
        let read = |name| crate::input::read_text(directory.join(name), &crate::input::FILE_SIZE).ok();
        let svid = Svid::load(&directory).unwrap_or_else(|fault| {
            warn!(target: LOG_TARGET, %fault, "saved certificate cannot be used");
            None
        });
        let [key, listed] = [KEY_FILE, BUNDLES_FILE].map(|name| read(name).unwrap_or_default());
        let lines = key
            .lines()
            .filter_map(|line| line.strip_prefix(BUNDLE_NOTE))
            .chain(listed.lines());
        let mut bundles: Vec<_> = lines.filter_map(parse_bundle_line).collect();
        bundles.dedup_by(|next, kept| next.trust_domain() == kept.trust_domain());
        SavedIdentity {
            chain: svid.as_ref().map(Svid::chain_pem).or_else(|| read(CHAIN_FILE)),
            svid,
            bundles,
        }
    };
    tokio::task::spawn_blocking(load).await.unwrap_or_default()
}

/// A line has a trust domain, region, sequence number and base64 anchors.
fn parse_bundle_line(line: &str) -> Option<Arc<TrustBundle>> {
    let mut words = line.split(' ');
    let (domain, region) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let sequence = words.next()?.parse().ok()?;
    let anchors = words.map(|word| STANDARD.decode(word).ok()).collect::<Option<_>>()?;
    TrustBundle::new(domain, region, sequence, anchors).ok().map(Arc::new)
}

/// Writes the latest identity to a directory, if there is one.
#[derive(Clone)]
pub(super) struct IdentitySaver {
    directory: Option<PathBuf>,
    /// Locked during a write, so that a retry cannot overwrite a newer identity.
    latest: Arc<Mutex<Option<IssuedSvid>>>,
    failed: Arc<Notify>,
}

impl IdentitySaver {
    pub(super) fn spawn(directory: Option<PathBuf>, tasks: &TaskSupervisor) -> Self {
        let saver = Self {
            directory,
            latest: Arc::default(),
            failed: Arc::default(),
        };
        let retrying = saver.clone();
        tasks.spawn_until_shutdown("identity-save", ExitPolicy::StopProcess, async move {
            loop {
                retrying.failed.notified().await;
                retry_save("the certificate", || retrying.write()).await;
            }
        });
        saver
    }

    /// Waits only for the first attempt.
    pub(super) async fn save(&self, issued: IssuedSvid) {
        *self.latest.lock().await = Some(issued);
        if self.write().await.is_err() {
            self.failed.notify_one();
        }
    }

    async fn write(&self) -> io::Result<()> {
        let (directory, latest) = (self.directory.clone(), Arc::clone(&self.latest).lock_owned().await);
        let write = move || match directory.zip(latest.as_ref()) {
            Some((directory, issued)) => write_identity(&directory, issued).map_err(io::Error::other),
            None => Ok(()),
        };
        tokio::task::spawn_blocking(write).await?
    }
}

fn write_identity(directory: &Path, issued: &IssuedSvid) -> Result<(), SvidError> {
    let mut text = String::new();
    for bundle in &issued.bundles {
        text += &format!("{} {} {}", bundle.trust_domain(), bundle.region(), bundle.sequence());
        for anchor in bundle.anchors() {
            text.push(' ');
            text.push_str(&STANDARD.encode(&anchor));
        }
        text.push('\n');
    }

    write_private_file(directory, BUNDLES_FILE, &text)?;
    issued.svid.save_with_notes(
        directory,
        &format!("{BUNDLE_NOTE}{}\n", text.lines().next().unwrap_or_default()),
    )
}

pub(super) struct IssuedSvid {
    pub(super) svid: Svid,
    pub(super) bundles: Vec<Arc<TrustBundle>>,
}
