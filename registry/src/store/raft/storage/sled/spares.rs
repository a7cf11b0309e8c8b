//! Lets sled open on a full disk, although it writes its page table to a new file at every start.
//!
//! Deleting a ballast file is not enough: another process can take the space, and ext4 gives it to root first. But sled
//! does not truncate the file that a failed start left, so an empty file with preallocated space can take its place.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use crate::store::raft::storage::directory::preallocate_file;

/// About how many starts need no free space at all.
const SPARES: usize = 16;
/// The page table takes some tens of bytes for each page of up to 16 records.
const SPARE_BYTES: u64 = 512 << 10;
/// The page table that sled 0.34 assumes until its second start: two absent numbers, their length and their CRC-32.
const EMPTY_SNAPSHOT: [u8; 21] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 174, 20, 9, 230];

fn spare_paths(database: &Path) -> impl Iterator<Item = PathBuf> {
    (0..SPARES).map(move |number| database.join(format!("spare.{number}")))
}

pub(super) fn preallocate_spares(database: &Path) -> io::Result<()> {
    for path in spare_paths(database) {
        let file = File::options().append(true).create(true).open(&path)?;
        if let Err(error) = preallocate_file(&file, SPARE_BYTES) {
            return fs::remove_file(path).and(Err(error));
        }
    }
    Ok(())
}

/// sled's half-written and complete page tables.
fn list_snapshots(database: &Path) -> io::Result<(Vec<PathBuf>, Vec<PathBuf>)> {
    let paths = fs::read_dir(database)?.map(|file| file.map(|file| file.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| {
        path.file_name()
            .is_some_and(|it| it.to_string_lossy().starts_with("snap."))
    });
    Ok(paths
        .into_iter()
        .partition(|path| path.extension().is_some_and(|it| it == "generating")))
}

pub(super) fn delete_unfinished_snapshots(database: &Path) -> io::Result<()> {
    list_snapshots(database)?.0.iter().try_for_each(fs::remove_file)
}

pub(super) fn use_spare(database: &Path) -> io::Result<()> {
    let mut spares = spare_paths(database).filter(|path| path.exists());
    let mut move_spare_to = |path: &Path| fs::rename(spares.next().ok_or(io::ErrorKind::NotFound)?, path);
    let (unfinished, complete) = list_snapshots(database)?;
    move_spare_to(unfinished.first().ok_or(io::ErrorKind::NotFound)?)?;

    // sled loads the page table whose name sorts last, which must not be the spare.
    let last = database.join("snap.previous.generating");
    if let Some(newest) = complete.iter().max() {
        return fs::hard_link(newest, last);
    }
    move_spare_to(&last)?;
    File::options().write(true).open(last)?.write_all(&EMPTY_SNAPSHOT)
}

/// Frees the space that is preallocated past the end of sled's file, for when no spare is left or large enough.
pub(super) fn release_reserve(database: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(database.join("db"))?;
    file.try_lock()?;
    delete_unfinished_snapshots(database)?;
    file.set_len(file.metadata()?.len())
}
