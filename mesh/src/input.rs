//! Reads user-supplied files with size limits, accepting the encodings that editors and Windows produce.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

pub use mesh_core::input::*;

/// Reads a stream to its end, failing if it is longer than the limit. Blocking.
pub fn read_stream(stream: impl Read, limit: &InputLimit) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(limit.max as u64 + 1).read_to_end(&mut bytes)?;
    limit.check(bytes.len())?;
    Ok(bytes)
}

/// Reads and decodes a text file, failing if it is larger than the limit. Blocking.
pub fn read_text(path: impl AsRef<Path>, limit: &InputLimit) -> io::Result<String> {
    read_stream(File::open(path)?, limit).map(decode_text)
}

/// Reads a token, certificate, key or address file of at most [`CREDENTIAL_SIZE`]. Blocking.
pub fn read_credential(path: impl AsRef<Path>) -> io::Result<String> {
    read_text(path, &CREDENTIAL_SIZE).map(|text| separate_pem_sections(&text))
}

/// Runs [`read_credential`] on the blocking thread pool.
pub async fn load_credential(path: &Path) -> io::Result<String> {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || read_credential(path)).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_rejected_with_the_name_of_the_limit() {
        let error = read_credential("/dev/zero").unwrap_err().to_string();
        assert!(error.contains("`credential-size`"), "{error}");
        let full = io::repeat(b'a').take(CREDENTIAL_SIZE.max as u64);
        assert_eq!(read_stream(full, &CREDENTIAL_SIZE).unwrap().len(), CREDENTIAL_SIZE.max);
    }
}
