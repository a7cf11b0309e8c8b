//! Persists the SVID, its key and the bundles issued with it. A disk failure only means that the next start needs the
//! registry.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use tracing::warn;

use crate::identity::{LocalIdentity, Svid, TrustBundle, write_private_file};

/// The log target. It differs from the module path so that existing log filters keep working.
const LOG_TARGET: &str = "mesh::identity::renew::kept";
const BUNDLES_FILE: &str = "bundles";

/// Loads the saved identity if it is complete and currently valid.
pub(super) async fn load_saved_identity(directory: PathBuf) -> Option<LocalIdentity> {
    let read = tokio::task::spawn_blocking(move || {
        let svid = Svid::load(&directory).map_err(|error| error.to_string())?;
        let bundles = load_bundles(&directory)?;
        let identity = svid.map(|svid| LocalIdentity::new(svid, bundles)).transpose();
        identity.map_err(|error| match std::error::Error::source(&error) {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        })
    });
    let fault = match read.await {
        Ok(Ok(identity)) => return identity,
        Ok(Err(fault)) => fault,
        Err(error) => error.to_string(),
    };
    warn!(target: LOG_TARGET, fault, "saved certificate cannot be used");
    None
}

/// Reads the bundles file. Each line has a trust domain, region, sequence number and base64 anchors.
fn load_bundles(directory: &Path) -> Result<Vec<Arc<TrustBundle>>, String> {
    let path = directory.join(BUNDLES_FILE);
    let text = match crate::input::read_text(&path, &crate::input::FILE_SIZE) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(format!("{}: {error}", path.display())),
    };
    let parse_line = |line: &str| {
        let mut words = line.split(' ');
        let (domain, region) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let sequence = words.next()?.parse().ok()?;
        let anchors = words.map(|word| STANDARD.decode(word).ok()).collect::<Option<_>>()?;
        TrustBundle::new(domain, region, sequence, anchors).ok().map(Arc::new)
    };
    let bundles: Option<_> = text.lines().map(parse_line).collect();
    bundles.ok_or_else(|| format!("{} is damaged", path.display()))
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
        // Bundles first: an SVID without its bundle would not load.
        write_private_file(&directory, BUNDLES_FILE, &text)?;
        issued.svid.save(&directory)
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
