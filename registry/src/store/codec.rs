//! Postcard encoding into a `Vec`, and the `length, crc32, payload` frames used in files. Postcard's own `Vec` flavor
//! copies byte by byte; this one copies slices, which matters because every write encodes the same data several times.

use std::io::{self, Read};

use postcard::{
    Result,
    ser_flavors::{Flavor, Size},
    serialize_with_flavor,
};
use serde::Serialize;

/// Initial buffer capacity, enough for most records.
const CAPACITY: usize = 1024;
/// Memory reserved for a frame before it is read. Longer frames grow as they are read, so a corrupt length allocates little.
const FRAME_RESERVE_BYTES_MAX: usize = 4 << 20;

struct AppendFlavor(Vec<u8>);

impl Flavor for AppendFlavor {
    type Output = Vec<u8>;

    #[inline]
    fn try_extend(&mut self, data: &[u8]) -> Result<()> {
        self.0.extend_from_slice(data);
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, data: u8) -> Result<()> {
        self.0.push(data);
        Ok(())
    }

    fn finalize(self) -> Result<Vec<u8>> {
        Ok(self.0)
    }
}

/// Appends the encoded value to `out`.
pub(crate) fn append_encoded<T: Serialize + ?Sized>(out: Vec<u8>, value: &T) -> Result<Vec<u8>> {
    serialize_with_flavor(value, AppendFlavor(out))
}

/// Encodes a version byte followed by the value.
pub(crate) fn encode_versioned<T: Serialize + ?Sized>(version: u8, value: &T) -> Result<Vec<u8>> {
    let mut out = Vec::with_capacity(CAPACITY);
    out.push(version);
    append_encoded(out, value)
}

pub(crate) fn encoded_len<T: Serialize + ?Sized>(value: &T) -> Result<usize> {
    serialize_with_flavor(value, Size::default())
}

/// Appends `payload` to `out` as a length-prefixed, checksummed frame.
pub(crate) fn write_frame(out: &mut Vec<u8>, payload: &[u8]) -> io::Result<()> {
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&crc32fast::hash(payload).to_be_bytes());
    out.extend_from_slice(payload);
    Ok(())
}

/// Reads the next frame's payload. Fails with `InvalidData` if it is corrupt and `UnexpectedEof` if it is truncated.
pub(crate) fn read_frame(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let (mut length, mut sum) = ([0; 4], [0; 4]);
    from.read_exact(&mut length)?;
    from.read_exact(&mut sum)?;
    let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
    let mut payload = Vec::with_capacity(length.min(FRAME_RESERVE_BYTES_MAX));
    if Read::take(&mut *from, length as u64).read_to_end(&mut payload)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if crc32fast::hash(&payload) != u32::from_be_bytes(sum) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(payload)
}
