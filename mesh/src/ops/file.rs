//! Writes the state files of daemons.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use crate::runtime::handover::HANDOVER;

/// Replaces a file, creating its directory if needed. Even after a power loss, readers see the old content or the new
/// one. Blocking.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    fs::create_dir_all(directory)?;
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    HANDOVER.write_in_turn(directory, || {
        let mut file = File::create(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(directory)?.sync_all()
    })
}
