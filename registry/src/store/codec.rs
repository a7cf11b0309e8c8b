//! Postcard encoding into a `Vec`, and the `length, crc32, payload` frames used in files.

use std::{
    convert::Infallible,
    io::{self, Read},
};

use postcard::{DecodeError, DeserializerError, SerializerError, UnexpectedEnd};
use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;

/// Initial buffer capacity, enough for most records.
const CAPACITY: usize = 1024;
/// Memory reserved for a frame before it is read. Longer frames grow as they are read, so a corrupt length allocates little.
const FRAME_RESERVE_BYTES_MAX: usize = 4 << 20;

/// Postcard's errors in words. Its own messages are the names of its variants, such as "Pop".
#[derive(Debug, Error)]
pub enum PostcardError {
    #[error("the data ends too early")]
    Truncated,
    #[error("the data is invalid ({0})")]
    Invalid(DeserializerError<UnexpectedEnd, Infallible>),
    #[error("the value has no encoding")]
    Unencodable(#[from] SerializerError<Infallible, Infallible>),
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for PostcardError {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => Self::Truncated,
            error => Self::Invalid(error),
        }
    }
}

/// Decodes the value at the start of `bytes`.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PostcardError> {
    Ok(postcard::from_bytes(bytes)?)
}

/// Appends the encoded value to `out`.
pub(crate) fn append_encoded<T: Serialize + ?Sized>(out: Vec<u8>, value: &T) -> Result<Vec<u8>, PostcardError> {
    Ok(postcard::serialize_with_flavor(value, out)?)
}

/// Encodes a version byte followed by the value.
pub(crate) fn encode_versioned<T: Serialize + ?Sized>(version: u8, value: &T) -> Result<Vec<u8>, PostcardError> {
    let mut out = Vec::with_capacity(CAPACITY);
    out.push(version);
    append_encoded(out, value)
}

pub(crate) fn encoded_len<T: Serialize + ?Sized>(value: &T) -> Result<usize, PostcardError> {
    Ok(postcard::serialized_size(value)?)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_say_whether_data_is_short_or_invalid() {
        let describe = |bytes| decode::<String>(bytes).unwrap_err().to_string();
        assert_eq!(describe(&[2, b'a']), "the data ends too early");
        assert_eq!(describe(&[1, 0xff]), "the data is invalid (BadUtf8)");
    }
}
