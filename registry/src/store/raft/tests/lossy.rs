//! An in-memory file system that can simulate power loss at any operation, dropping unsynced data.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard},
};

use crate::store::raft::storage::{FileSystem, StorageFile};

/// What happens to unsynced data on power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PowerLossMode {
    /// All unsynced data is lost.
    Everything,
    /// All unsynced data survives.
    Nothing,
    /// Directory entries and file ranges survive or are lost at random, using this seed.
    Some(u64),
}

#[derive(Clone, Default)]
pub(super) struct LossyFileSystem(Arc<Mutex<LossyFsState>>);

#[derive(Default)]
struct LossyFsState {
    names: BTreeMap<String, Inode>,
    durable: BTreeMap<String, Inode>,
    operations: u64,
    cut_at: Option<u64>,
    /// Remaining free space; `None` is unlimited.
    free_space: Option<u64>,
}

type Inode = Arc<Mutex<FileContent>>;

#[derive(Clone, Default)]
struct FileContent {
    now: Vec<u8>,
    durable: Vec<u8>,
}

struct LossyFile {
    world: LossyFileSystem,
    inode: Inode,
}

fn lock_mutex<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap()
}

fn parent_dir(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(folder, _)| folder)
}

impl LossyFileSystem {
    /// Cuts the power before the operation with this number.
    pub(super) fn cut_power_at(&self, operation: u64) {
        lock_mutex(&self.0).cut_at = Some(operation);
    }

    pub(super) fn operation_count(&self) -> u64 {
        lock_mutex(&self.0).operations
    }

    pub(super) fn set_free_space(&self, room: Option<u64>) {
        lock_mutex(&self.0).free_space = room;
    }

    fn begin_operation(&self) -> io::Result<MutexGuard<'_, LossyFsState>> {
        let mut world = lock_mutex(&self.0);
        if world.cut_at.is_some_and(|at| world.operations >= at) {
            return Err(io::Error::other("the power is cut"));
        }
        world.operations += 1;
        Ok(world)
    }

    /// Returns the file system as found after power loss.
    pub(super) fn reboot(&self, loss: PowerLossMode) -> Self {
        let mut random = match loss {
            PowerLossMode::Some(seed) => fastrand::Rng::with_seed(seed),
            _ => fastrand::Rng::with_seed(0),
        };
        let world = lock_mutex(&self.0);
        let mut names = world.durable.clone();
        let changed: Vec<&String> = world.names.keys().chain(world.durable.keys()).collect();
        for name in changed {
            let kept = match loss {
                PowerLossMode::Everything => false,
                PowerLossMode::Nothing => true,
                PowerLossMode::Some(_) => random.bool(),
            };
            match world.names.get(name).filter(|_| kept) {
                Some(inode) => drop(names.insert(name.clone(), Arc::clone(inode))),
                None if kept => drop(names.remove(name)),
                None => {}
            }
        }
        let survive = |(name, inode): (String, Inode)| {
            let content = lock_mutex(&inode).clone();
            let bytes = match loss {
                PowerLossMode::Everything => content.durable,
                PowerLossMode::Nothing => content.now,
                PowerLossMode::Some(_) => tear_unsynced_writes(content, &mut random),
            };
            let content = FileContent {
                now: bytes.clone(),
                durable: bytes,
            };
            (name, Arc::new(Mutex::new(content)))
        };
        let names: BTreeMap<String, Inode> = names.into_iter().map(survive).collect();
        Self(Arc::new(Mutex::new(LossyFsState {
            durable: names.clone(),
            names,
            ..LossyFsState::default()
        })))
    }

    /// Durably modifies a file's bytes.
    pub(super) fn edit_file(&self, name: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let world = lock_mutex(&self.0);
        let mut content = lock_mutex(&world.names[name]);
        edit(&mut content.now);
        content.durable = content.now.clone();
    }

    pub(super) fn copy_with_unsynced_data(&self) -> Self {
        self.reboot(PowerLossMode::Nothing)
    }
}

/// Simulates a torn write: an unsynced truncation may be undone, and each unsynced range is kept, zeroed or garbled.
fn tear_unsynced_writes(content: FileContent, random: &mut fastrand::Rng) -> Vec<u8> {
    const BLOCK: usize = 16;
    let FileContent { now, durable } = content;
    if durable.starts_with(&now) {
        return if random.bool() { now } else { durable };
    }
    let mut at = now.iter().zip(&durable).take_while(|(one, other)| one == other).count();
    let mut bytes = now;
    while at < bytes.len() {
        let end = (at + random.usize(1..=BLOCK)).min(bytes.len());
        match random.u8(0..4) {
            0 => bytes[at..end].fill(0),
            1 => bytes[at..end].fill_with(|| random.u8(..)),
            _ => {}
        }
        at = end;
    }
    let least = durable.len().min(bytes.len());
    bytes.truncate(random.usize(least..=bytes.len()));
    bytes
}

impl FileSystem for LossyFileSystem {
    fn list(&self, wanted: &str) -> io::Result<Vec<String>> {
        let world = self.begin_operation()?;
        let inside = world.names.keys().filter(|name| parent_dir(name) == wanted);
        Ok(inside.map(|name| name.rsplit('/').next().unwrap().to_owned()).collect())
    }

    fn make_folder(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn StorageFile>> {
        let mut world = self.begin_operation()?;
        let inode = world.names.entry(name.to_owned()).or_default();
        lock_mutex(inode).now.clear();
        let inode = Arc::clone(inode);
        let world = self.clone();
        Ok(Arc::new(LossyFile { world, inode }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn StorageFile>> {
        let world = self.begin_operation()?;
        let inode = Arc::clone(world.names.get(name).ok_or(io::ErrorKind::NotFound)?);
        let world = self.clone();
        Ok(Arc::new(LossyFile { world, inode }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut world = self.begin_operation()?;
        let inode = world.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        world.names.insert(to.to_owned(), inode);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut world = self.begin_operation()?;
        world.names.remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync_directory(&self, wanted: &str) -> io::Result<()> {
        let mut world = self.begin_operation()?;
        let LossyFsState { names, durable, .. } = &mut *world;
        durable.retain(|name, _| parent_dir(name) != wanted);
        let inside = names.iter().filter(|(name, _)| parent_dir(name) == wanted);
        durable.extend(inside.map(|(name, inode)| (name.clone(), Arc::clone(inode))));
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(lock_mutex(&self.0).free_space.unwrap_or(u64::MAX))
    }

    fn display(&self, name: &str) -> String {
        name.to_owned()
    }
}

impl StorageFile for LossyFile {
    fn length(&self) -> io::Result<u64> {
        Ok(lock_mutex(&self.inode).now.len() as u64)
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let content = lock_mutex(&self.inode);
        let rest = content.now.get(at as usize..).unwrap_or_default();
        let read = rest.len().min(into.len());
        into[..read].copy_from_slice(&rest[..read]);
        Ok(read)
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let mut world = self.world.begin_operation()?;
        let mut content = lock_mutex(&self.inode);
        let end = at as usize + bytes.len();
        let grown = end.saturating_sub(content.now.len()) as u64;
        if let Some(room) = &mut world.free_space {
            if *room < grown {
                return Err(io::ErrorKind::StorageFull.into());
            }
            *room -= grown;
        }
        let length = content.now.len().max(end);
        content.now.resize(length, 0);
        content.now[at as usize..end].copy_from_slice(bytes);
        Ok(())
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        drop(self.world.begin_operation()?);
        lock_mutex(&self.inode).now.resize(length as usize, 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        drop(self.world.begin_operation()?);
        let mut content = lock_mutex(&self.inode);
        content.durable = content.now.clone();
        Ok(())
    }
}
