//! The file format of saved history: a sequence of postcard values, each in a frame with a checksum.

use std::{
    fs::File,
    io::{self, Read, Write},
};

use serde::{Serialize, de::DeserializeOwned};

use crate::store::codec::{append_encoded, decode, read_frame, write_frame};

/// List values per chunk.
const VALUES_PER_CHUNK: usize = 100;

/// Writes a value as one chunk and returns the number of bytes written.
pub(crate) fn write_chunk(file: &mut File, value: &impl Serialize) -> io::Result<u64> {
    let mut out = Vec::new();
    write_frame(&mut out, &append_encoded(Vec::new(), value).map_err(io::Error::other)?)?;
    file.write_all(&out)?;
    Ok(out.len() as u64)
}

/// Writes a list as chunks, ending with an empty one. Read it with [`read_chunked_list`].
pub(crate) fn write_chunked_list(file: &mut File, values: &[impl Serialize]) -> io::Result<u64> {
    let pieces = values.chunks(VALUES_PER_CHUNK).chain([[].as_slice()]);
    pieces.map(|piece| write_chunk(file, &piece)).sum()
}

/// Calls `each` for every value, up to the terminating empty chunk.
pub(crate) fn read_chunked_list<T: DeserializeOwned>(from: &mut impl Read, mut each: impl FnMut(T)) -> io::Result<()> {
    loop {
        let values: Vec<T> = read_chunk(from)?;
        if values.is_empty() {
            return Ok(());
        }
        values.into_iter().for_each(&mut each);
    }
}

pub(crate) fn read_chunk<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    decode(&read_frame(from)?).map_err(io::Error::other)
}

pub(crate) fn check_file_version(found: u8, known: u8) -> io::Result<()> {
    if found == known {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "it has version {found}, but this binary reads {known}"
    )))
}
