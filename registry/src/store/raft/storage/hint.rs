//! Small files that are overwritten in place and never synced, so a write waits for no disk and needs no free space.

use std::{io, sync::Arc};

use serde::{Serialize, de::DeserializeOwned};

use super::files::{FileSystem, StorageFile, is_disk_full};

/// One disk block, which a file keeps once it has it.
const HINT_BYTES_MAX: usize = 4096;

/// A value followed by its checksum. After a power loss the file can hold an earlier value, or none. The layout has no
/// version: give a changed type a new file name.
pub(crate) struct HintFile(Option<Arc<dyn StorageFile>>);

impl HintFile {
    /// If the disk is too full to create the file, the hint stays empty.
    pub(crate) fn open(files: &dyn FileSystem, name: &str) -> io::Result<Self> {
        let opened = match files.open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => files.create(name),
            opened => opened,
        };
        match opened {
            Err(error) if is_disk_full(&error) => Ok(Self(None)),
            opened => Ok(Self(Some(opened?))),
        }
    }

    pub(crate) fn read<T: DeserializeOwned>(&self) -> Option<T> {
        let mut bytes = [0; HINT_BYTES_MAX];
        self.0.as_ref()?.read_at(0, &mut bytes).ok()?;
        let (value, rest) = postcard::take_from_bytes(&bytes).ok()?;
        let sum = crc32fast::hash(&bytes[..bytes.len() - rest.len()]);
        rest.starts_with(&sum.to_be_bytes()).then_some(value)
    }

    pub(crate) fn write(&self, value: &impl Serialize) {
        if let (Some(file), Ok(mut bytes)) = (&self.0, postcard::to_vec(value)) {
            bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
            let _ = file.write_at(0, &bytes); // a failure leaves what a power loss could
        }
    }

    /// Durably removes the value.
    pub(crate) fn clear(&self) -> io::Result<()> {
        let Some(file) = &self.0 else { return Ok(()) };
        file.set_length(0)?;
        file.sync()
    }
}
