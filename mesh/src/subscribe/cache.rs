//! On-disk cache of the catalog view, for starting while the registry is unreachable. A corrupt, truncated or
//! incompatible file is logged and replaced by the next write. All functions block.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use prost::Message;
use proto::registry::v1 as pb;
use thiserror::Error;

use super::{WatchInterest, shares};
use crate::{
    model::{CatalogUpdate, Timestamp, View},
    ops::write_atomically,
};

#[doc(hidden)]
pub use crate::compat::subscribe_cache::*;

const MAGIC: [u8; 8] = *b"isthview";
/// Version of the file framing. Protobuf handles compatibility of the payload.
const FORMAT: u32 = 2;
/// File format number of a catalog view that may be incomplete; the layout is the same. Releases 0.1.0 and 0.2.0 wrote
/// only this format, and the registry omits the resources that those releases cannot decode.
const FORMAT_PARTIAL: u32 = 1;
/// File format number of a view with only one sidecar's objects. The layout is the same, but an older release would take
/// them for all.
const FORMAT_SIDECAR: u32 = 3;
/// Size of the file header: magic number, format, checksum, write time and length of the encoded watch interest.
const HEADER_BYTES: usize = 8 + 4 + 4 + 8 + 4;
/// Maximum size of the cache file. A catalog view of 100,000 endpoints takes about 30 MB.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// Why a view file could not be read or written.
#[derive(Debug, Error)]
pub enum CacheError {
    #[error("cannot read or write view file {path}")]
    File { path: PathBuf, source: io::Error },
    /// The file is truncated or not a view file.
    #[error("view file {path} is not a view file or is cut off")]
    Shape { path: PathBuf },
    /// The file has an unknown format version.
    #[error("view file {path} has format {format}, this version reads up to {FORMAT_SIDECAR}")]
    Format { path: PathBuf, format: u32 },
    #[error("view file {path} is damaged: checksum mismatch")]
    Sum { path: PathBuf },
    /// The checksum matches, but the payload does not decode.
    #[error("view file {path} has an unreadable record")]
    Content {
        path: PathBuf,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The contents of the file that caches the catalog view.
#[derive(Debug)]
pub struct CachedView {
    pub view: View,
    /// The watch interest (set of subscribed resources) for which the catalog view is complete; `None` if it was being
    /// changed. Resuming with a delta requires the same interest.
    pub interest: Option<WatchInterest>,
    /// When the file was written.
    pub saved_at: Timestamp,
    /// The cached catalog view may be missing resources, so it must be replaced by a snapshot instead of updated by a
    /// delta.
    pub is_partial: bool,
}

impl CachedView {
    /// Whether the view has the policies that a subscriber with this interest must enforce.
    pub(super) fn has_policies_for(&self, interest: &WatchInterest) -> bool {
        let namespace = self
            .interest
            .as_ref()
            .and_then(|saved| saved.sidecar_namespace.as_ref());
        namespace.is_none() || namespace == interest.sidecar_namespace.as_ref()
    }
}

/// Loads a view file. Returns `None` if it does not exist.
pub fn load_cached_view(path: &Path) -> Result<Option<CachedView>, CacheError> {
    let file_error = |source| CacheError::File {
        path: path.to_owned(),
        source,
    };
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(file_error(error)),
        Ok(metadata) if metadata.len() > FILE_BYTES_MAX => return Err(CacheError::Shape { path: path.to_owned() }),
        Ok(_) => {}
    }
    let bytes = fs::read(path).map_err(file_error)?;
    decode_view_file(path, &bytes).map(Some)
}

fn decode_view_file(path: &Path, bytes: &[u8]) -> Result<CachedView, CacheError> {
    let shape = || CacheError::Shape { path: path.to_owned() };
    let content = |source: Box<dyn std::error::Error + Send + Sync>| CacheError::Content {
        path: path.to_owned(),
        source,
    };
    let (header, body) = bytes.split_at_checked(HEADER_BYTES).ok_or_else(shape)?;
    if header[..8] != MAGIC {
        return Err(shape());
    }
    let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let format = number(8);
    if ![FORMAT, FORMAT_PARTIAL, FORMAT_SIDECAR].contains(&format) {
        let path = path.to_owned();
        return Err(CacheError::Format { path, format });
    }
    // The checksum covers the rest of the file, so it also detects truncation.
    if crc32fast::hash(&bytes[16..]) != number(12) {
        return Err(CacheError::Sum { path: path.to_owned() });
    }
    let saved_at = Timestamp(i64::from(number(16)) | (i64::from(number(20)) << 32));
    let (interest, update) = body.split_at_checked(number(24) as usize).ok_or_else(shape)?;
    let mut is_partial = format == FORMAT_PARTIAL;
    let interest = if interest.is_empty() {
        None
    } else {
        let wire = pb::Interest::decode(interest).map_err(|error| content(error.into()))?;
        // Earlier releases skipped the revocations that they were sent, and a delta does not repeat them.
        is_partial |= !wire.revocations;
        WatchInterest::from_wire(&wire)
    };
    let mut update = pb::Update::decode(update).map_err(|error| content(error.into()))?;
    shares::upgrade_legacy_tenant_shares(&mut update);
    let update = CatalogUpdate::try_from(update).map_err(|error| content(error.into()))?;
    let coverage = interest
        .as_ref()
        .map(WatchInterest::endpoint_coverage)
        .unwrap_or_default();
    Ok(CachedView {
        view: View::default().with_update(update).with_coverage(coverage),
        interest,
        saved_at,
        is_partial,
    })
}

/// Writes a view file atomically: even after a power loss, readers see the old view or the new one. Does nothing for a
/// view that has not had its first update.
pub fn save_cached_view(
    path: &Path,
    view: &View,
    interest: Option<&WatchInterest>,
    now: Timestamp,
) -> Result<(), CacheError> {
    write_view_file(path, view, interest, now, false)
}

/// Like [`save_cached_view`], for a catalog view that may be missing resources.
pub(super) fn write_view_file(
    path: &Path,
    view: &View,
    interest: Option<&WatchInterest>,
    now: Timestamp,
    is_partial: bool,
) -> Result<(), CacheError> {
    let format = match interest {
        _ if is_partial => FORMAT_PARTIAL,
        Some(interest) if interest.sidecar_namespace.is_some() => FORMAT_SIDECAR,
        _ => FORMAT,
    };
    let Some(region) = view.region().cloned() else {
        return Ok(());
    };
    let head = pb::Update::from(CatalogUpdate {
        region,
        held: view.cursor(),
        full: true,
        upserts: Vec::new(),
        removed: Vec::new(),
        committed_at: None,
    });
    let interest = interest.map_or_else(Vec::new, |interest| interest.to_cache_format().encode_to_vec());
    let mut bytes = Vec::with_capacity(HEADER_BYTES + interest.len() + head.encoded_len());
    bytes.extend(MAGIC);
    bytes.extend(format.to_le_bytes());
    bytes.extend([0; 4]);
    bytes.extend(now.0.to_le_bytes());
    bytes.extend(u32::try_from(interest.len()).unwrap_or(0).to_le_bytes());
    bytes.extend(interest);
    bytes.extend(head.encode_to_vec());
    // Concatenated protobuf messages decode as one, so encoding resources one by one avoids a second copy of the view.
    for resource in view.resources() {
        let one = pb::Update {
            upserts: vec![resource.into()],
            ..pb::Update::default()
        };
        // Encoding into a `Vec` cannot fail.
        let _ = one.encode(&mut bytes);
    }
    let sum = crc32fast::hash(&bytes[16..]);
    bytes[12..16].copy_from_slice(&sum.to_le_bytes());
    write_atomically(path, &bytes).map_err(|source| CacheError::File {
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subscribe::samples;

    fn save_sample_view(directory: &Path) -> (PathBuf, View) {
        let path = directory.join("data/view");
        let view = samples::build_test_view(&["pay.shop", "cart.shop"]);
        save_cached_view(&path, &view, Some(&WatchInterest::everything()), Timestamp(77)).unwrap();
        (path, view)
    }

    #[test]
    fn cached_view_is_saved_and_reloaded_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let (path, view) = save_sample_view(directory.path());
        let cached = load_cached_view(&path).unwrap().unwrap();
        assert_eq!((cached.view, cached.saved_at), (view, Timestamp(77)));
        assert_eq!(cached.interest, Some(WatchInterest::everything()));
        assert!(load_cached_view(&directory.path().join("absent")).unwrap().is_none());
    }

    #[test]
    fn view_of_a_release_without_revocations_is_partial() {
        let directory = tempfile::tempdir().unwrap();
        let (path, _) = save_sample_view(directory.path());
        let mut bytes = fs::read(&path).unwrap();
        assert!(!decode_view_file(&path, &bytes).unwrap().is_partial);
        // The flag is the last byte of the interest.
        bytes[HEADER_BYTES + WatchInterest::everything().to_cache_format().encoded_len() - 1] = 0;
        let sum = crc32fast::hash(&bytes[16..]);
        bytes[12..16].copy_from_slice(&sum.to_le_bytes());
        assert!(decode_view_file(&path, &bytes).unwrap().is_partial);
    }

    #[test]
    fn negative_and_large_save_timestamps_round_trip() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("view");
        for time in [-5, i64::MAX, i64::MIN, 1_795_000_000_000] {
            save_cached_view(&path, &samples::build_test_view(&["pay.shop"]), None, Timestamp(time)).unwrap();
            let cached = load_cached_view(&path).unwrap().unwrap();
            assert_eq!((cached.saved_at, cached.interest), (Timestamp(time), None));
        }
    }

    #[test]
    fn corrupt_files_fail_with_specific_errors() {
        let directory = tempfile::tempdir().unwrap();
        let (path, _) = save_sample_view(directory.path());
        let good = fs::read(&path).unwrap();
        let flipped = |at: usize| {
            let mut bytes = good.clone();
            bytes[at] ^= 0x10;
            bytes
        };
        let last = good.len() - 1;
        for (name, bytes, reason) in [
            ("empty", Vec::new(), "not a view file"),
            ("header only", good[..HEADER_BYTES].to_vec(), "checksum"),
            ("cut in the header", good[..10].to_vec(), "not a view file"),
            ("cut in the body", good[..last].to_vec(), "checksum"),
            ("grown", [&good[..], b"x"].concat(), "checksum"),
            ("other magic", flipped(0), "not a view file"),
            ("newer format", flipped(8), "has format"),
            ("flipped sum", flipped(12), "checksum"),
            ("flipped time", flipped(16), "checksum"),
            ("flipped body", flipped(last), "checksum"),
            (
                "text",
                b"region = 'eu'\n this is a settings file, not a view".to_vec(),
                "not a view file",
            ),
        ] {
            fs::write(&path, bytes).unwrap();
            let error = load_cached_view(&path).expect_err(name).to_string();
            assert!(error.contains(reason), "{name}: {error}");
        }
    }

    #[test]
    fn invalid_record_is_rejected_despite_valid_checksum() {
        let directory = tempfile::tempdir().unwrap();
        let (path, _) = save_sample_view(directory.path());
        let mut bytes = fs::read(&path).unwrap();
        // An uppercase region decodes as protobuf but fails validation.
        let at = bytes.windows(2).rposition(|two| two == b"eu").unwrap();
        bytes[at..at + 2].copy_from_slice(b"EU");
        let sum = crc32fast::hash(&bytes[16..]);
        bytes[12..16].copy_from_slice(&sum.to_le_bytes());
        fs::write(&path, bytes).unwrap();
        let error = load_cached_view(&path).expect_err("refused").to_string();
        assert!(error.contains("unreadable record"), "{error}");
    }

    #[test]
    fn a_write_leaves_no_temporary_file_and_survives_an_old_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("view");
        fs::write(directory.path().join("view.new"), "left by a crash").unwrap();
        save_cached_view(&path, &samples::build_test_view(&["pay.shop"]), None, Timestamp(1)).unwrap();
        let names: Vec<_> = fs::read_dir(directory.path())
            .unwrap()
            .map(|it| it.unwrap().file_name())
            .collect();
        assert_eq!(names, ["view"]);
    }
}
