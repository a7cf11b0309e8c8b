//! Persists the SVID, its key and the bundles issued with it. A disk failure only means that the next start needs the
//! registry.

use std::{path::PathBuf, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use tracing::warn;

use crate::identity::{CHAIN_FILE, KEY_FILE, Svid, TrustBundle, write_private_file};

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

/// Saves the SVID and bundles. Failures are only logged.
pub(super) async fn save_issued_svid(directory: Option<PathBuf>, issued: IssuedSvid) {
    let Some(directory) = directory else { return };
    let written = tokio::task::spawn_blocking(move || {
        let mut text = String::new();
        for bundle in &issued.bundles {
            text += &format!("{} {} {}", bundle.trust_domain(), bundle.region(), bundle.sequence());
            for anchor in bundle.anchors() {
                text.push(' ');
                text.push_str(&STANDARD.encode(&anchor));
            }
            text.push('\n');
        }

        write_private_file(&directory, BUNDLES_FILE, &text)?;
        issued.svid.save_with_notes(
            &directory,
            &format!("{BUNDLE_NOTE}{}\n", text.lines().next().unwrap_or_default()),
        )
    });
    match written.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => warn!(target: LOG_TARGET, %error, "certificate not saved; the next start needs the registry"),
        Err(error) => warn!(target: LOG_TARGET, %error, "certificate not saved; the next start needs the registry"),
    }
}

pub(super) struct IssuedSvid {
    pub(super) svid: Svid,
    pub(super) bundles: Vec<Arc<TrustBundle>>,
}
