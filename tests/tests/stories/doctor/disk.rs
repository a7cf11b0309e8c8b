//! A disk for the `doctor` tests. Its files are real, but its speed and free space do not depend on the machine.

use std::{io, sync::Arc, time::Duration};

use registry::{
    NodeEnvironment,
    raft::storage::{FileSystem, StorageFile},
};

pub(super) fn with_disk(free_mib: u64, sync_time: Duration) -> impl FnOnce(&registry::Config) -> NodeEnvironment {
    move |config| {
        let machine = NodeEnvironment::real(config);
        let files = Arc::new(FakeDisk {
            real: machine.files,
            free_mib,
            sync_time,
        });
        NodeEnvironment { files, ..machine }
    }
}

struct FakeDisk {
    real: Arc<dyn FileSystem>,
    free_mib: u64,
    sync_time: Duration,
}

struct FakeDiskFile {
    real: Arc<dyn StorageFile>,
    sync_time: Duration,
}

impl FileSystem for FakeDisk {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.real.list(dir)
    }
    fn make_folder(&self, dir: &str) -> io::Result<()> {
        self.real.make_folder(dir)
    }
    fn create(&self, name: &str) -> io::Result<Arc<dyn StorageFile>> {
        Ok(Arc::new(FakeDiskFile {
            real: self.real.create(name)?,
            sync_time: self.sync_time,
        }))
    }
    fn open(&self, name: &str) -> io::Result<Arc<dyn StorageFile>> {
        Ok(Arc::new(FakeDiskFile {
            real: self.real.open(name)?,
            sync_time: self.sync_time,
        }))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.real.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.real.remove(name)
    }
    fn sync_directory(&self, dir: &str) -> io::Result<()> {
        self.real.sync_directory(dir)
    }
    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.free_mib << 20)
    }
    fn display(&self, name: &str) -> String {
        self.real.display(name)
    }
}

impl StorageFile for FakeDiskFile {
    fn length(&self) -> io::Result<u64> {
        self.real.length()
    }
    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        self.real.read_at(at, into)
    }
    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.real.write_at(at, bytes)
    }
    fn set_length(&self, length: u64) -> io::Result<()> {
        self.real.set_length(length)
    }
    fn sync(&self) -> io::Result<()> {
        std::thread::sleep(self.sync_time);
        Ok(())
    }
}
