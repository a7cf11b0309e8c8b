//! Parses, validates and stores an X509-SVID and its key as PEM. A mismatched key is rejected on load instead of at the
//! first handshake.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject};
use thiserror::Error;

use super::{
    SpiffeId,
    crypto::crypto_provider,
    encode_pem, leaf_validity,
    verify::{CertVerifyError, leaf_dns_name, validate_leaf_cert},
};
use crate::{model::Timestamp, runtime::handover::HANDOVER};

pub(crate) const CHAIN_FILE: &str = "svid.pem";
pub(crate) const KEY_FILE: &str = "key.pem";

/// An error creating, loading or saving an SVID.
#[derive(Debug, Error)]
pub enum SvidError {
    #[error("certificate chain is empty")]
    Empty,
    /// The leaf certificate violates the X509-SVID rules.
    #[error("certificate is not a SPIFFE SVID")]
    Leaf(#[source] CertVerifyError),
    /// The key is not PKCS#8, has an unsupported type, or does not match the certificate.
    #[error("private key does not match the certificate of {0}")]
    Key(SpiffeId, #[source] rustls::Error),
    #[error("cannot generate a private key")]
    Generate(#[source] rcgen::Error),
    #[error("{path} cannot be {verb}")]
    File {
        path: PathBuf,
        /// The failed operation for the error message: "read" or "written".
        verb: &'static str,
        #[source]
        source: io::Error,
    },
    /// A file is not valid PEM.
    #[error("{path} is not the expected kind of PEM file; restore or remove it")]
    Pem { path: PathBuf },
}

/// A certificate chain and its private key. Clones share them.
#[derive(Clone)]
pub struct Svid(Arc<SvidInner>);

struct SvidInner {
    certified: Arc<CertifiedKey>,
    key: PrivatePkcs8KeyDer<'static>,
    id: SpiffeId,
    name: Option<Arc<str>>,
    not_before: Timestamp,
    not_after: Timestamp,
}

impl std::fmt::Debug for Svid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the private key, so that it never reaches a log.
        f.debug_struct("Svid")
            .field("id", &self.0.id)
            .field("not_after", &self.0.not_after)
            .finish_non_exhaustive()
    }
}

impl Svid {
    /// Combines a chain (DER, leaf first) with its key (PKCS#8 DER). Does not verify the issuer.
    ///
    /// # Errors
    /// Fails if the leaf is not an SVID or the key does not match.
    pub fn parse(chain: Vec<Vec<u8>>, key_pkcs8: Vec<u8>) -> Result<Self, SvidError> {
        let chain: Vec<_> = chain.into_iter().map(CertificateDer::from).collect();
        let leaf = chain.first().ok_or(SvidError::Empty)?;
        let id = validate_leaf_cert(leaf).map_err(SvidError::Leaf)?;
        let [not_before, not_after] = leaf_validity(leaf).ok_or(SvidError::Leaf(CertVerifyError::Malformed))?;
        let name = leaf_dns_name(leaf);
        let key = PrivatePkcs8KeyDer::from(key_pkcs8);
        let certified = CertifiedKey::from_der(chain, PrivateKeyDer::Pkcs8(key.clone_key()), &crypto_provider())
            .map_err(|error| SvidError::Key(id.clone(), error))?;
        Ok(Self(Arc::new(SvidInner {
            certified: Arc::new(certified),
            key,
            id,
            name,
            not_before,
            not_after,
        })))
    }

    /// The SPIFFE ID in the leaf certificate.
    #[must_use]
    pub fn id(&self) -> &SpiffeId {
        &self.0.id
    }

    /// The workload or user name in the certificate; see [`leaf_dns_name`].
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.0.name.as_deref()
    }

    /// Returns the certificate chain as DER, leaf first.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.0.certified.cert
    }

    /// Returns the private key as PKCS#8 DER.
    #[must_use]
    pub fn key_pkcs8(&self) -> &[u8] {
        self.0.key.secret_pkcs8_der()
    }

    /// Start of the validity period.
    #[must_use]
    pub fn not_before(&self) -> Timestamp {
        self.0.not_before
    }

    /// End of the validity period.
    #[must_use]
    pub fn not_after(&self) -> Timestamp {
        self.0.not_after
    }

    /// When to renew: halfway through the validity period.
    #[must_use]
    pub fn renew_at(&self) -> Timestamp {
        let life: Duration = self.0.not_after.since(self.0.not_before);
        self.0.not_before.plus(life / 2)
    }

    /// Whether it was issued by a clock that is far ahead of `now`. Its renewal would then come too late.
    #[must_use]
    pub fn is_from_future(&self, now: Timestamp) -> bool {
        now < self.0.not_before
    }

    #[must_use]
    pub fn chain_pem(&self) -> String {
        self.chain().iter().map(|der| encode_pem("CERTIFICATE", der)).collect()
    }

    pub(super) fn certified_key(&self) -> &Arc<CertifiedKey> {
        &self.0.certified
    }

    /// Writes `svid.pem` and `key.pem` (mode 0600), creating the directory (mode 0700) if needed. The key file also
    /// gets a copy of the chain, so that it alone is enough. Blocking.
    pub fn save(&self, directory: &Path) -> Result<(), SvidError> {
        self.save_with_notes(directory, "")
    }

    /// Like [`Self::save`], with lines in the key file that PEM parsers skip.
    pub(crate) fn save_with_notes(&self, directory: &Path, notes: &str) -> Result<(), SvidError> {
        let chain = self.chain_pem();
        write_private_file(
            directory,
            KEY_FILE,
            &(encode_pem("PRIVATE KEY", self.key_pkcs8()) + &chain + notes),
        )?;
        write_private_file(directory, CHAIN_FILE, &chain)
    }

    /// Loads what [`Svid::save`] wrote. Returns `None` without a key or its certificate. Blocking.
    ///
    /// # Errors
    /// Fails if a file is unreadable or malformed.
    pub fn load(directory: &Path) -> Result<Option<Self>, SvidError> {
        let copy = Self::load_pair(directory, KEY_FILE).ok().flatten();
        match (Self::load_pair(directory, CHAIN_FILE), copy) {
            (Ok(Some(svid)), Some(copy)) if !copy.chain().starts_with(svid.chain()) => Ok(Some(svid)),
            (_, Some(copy)) => Ok(Some(copy)),
            (loaded, None) => loaded,
        }
    }

    fn load_pair(directory: &Path, chain_file: &str) -> Result<Option<Self>, SvidError> {
        let (key_path, chain_path) = (directory.join(KEY_FILE), directory.join(chain_file));
        let (Some(key), Some(chain)) = (read_if_exists(&key_path)?, read_if_exists(&chain_path)?) else {
            return Ok(None);
        };
        let key = PrivatePkcs8KeyDer::from_pem_slice(&key).map_err(|_| SvidError::Pem { path: key_path })?;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&chain).collect();
        let chain = chain.map_err(|_| SvidError::Pem { path: chain_path })?;
        let chain = chain.iter().map(|der| der.to_vec()).collect();
        match Self::parse(chain, key.secret_pkcs8_der().to_vec()) {
            Ok(svid) => Ok(Some(svid)),
            Err(SvidError::Key(..)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, SvidError> {
    match crate::input::read_credential(path) {
        Ok(text) => Ok(Some(text.into_bytes())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SvidError::File {
            path: path.to_owned(),
            verb: "read",
            source,
        }),
    }
}

/// Atomically replaces a file, with mode 0600. Blocking.
pub fn write_private_file(directory: &Path, name: &str, text: &str) -> Result<(), SvidError> {
    replace_private_file(directory, name, |file| file.write_all(text.as_bytes())).map_err(|source| SvidError::File {
        path: directory.join(name),
        verb: "written",
        source,
    })
}

/// Like `write_private_file`, but streams the content through `write`. If writing fails, the partial file is removed.
pub fn replace_private_file(
    directory: &Path,
    name: &str,
    write: impl FnOnce(&mut fs::File) -> io::Result<()>,
) -> io::Result<()> {
    use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let temporary = directory.join(format!(".{name}.new"));
    HANDOVER.write_in_turn(directory, || {
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut options = fs::OpenOptions::new();
        let mut file = options.write(true).create_new(true).mode(0o600).open(&temporary)?;
        let written = write(&mut file).and_then(|()| file.sync_all());
        if let Err(error) = written {
            // The partial file may be what filled the disk. If removal fails, the next write retries it.
            let _ = fs::remove_file(&temporary);
            return Err(error);
        }
        fs::rename(temporary, directory.join(name))?;
        fs::File::open(directory)?.sync_all()
    })
}

#[cfg(test)]
mod tests;
