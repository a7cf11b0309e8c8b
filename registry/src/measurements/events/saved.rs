//! Persists a node's events, so that changes from before an upgrade or crash can still be inspected.

use std::{
    fs::File,
    io::{self, BufReader},
    mem,
    path::Path,
};

use mesh::{identity::replace_private_file, model::Timestamp};
use parking_lot::Mutex;
use tracing::warn;

use super::{
    EventRecorder,
    describe::new_event,
    log::{EventDetail, EventLog},
};
use crate::measurements::record_file::{
    check_file_version, read_chunk, read_chunked_list, write_chunk, write_chunked_list,
};

/// Name of the events file in the node's data directory.
const FILE: &str = "events";
/// File format version. A file with another version is treated as corrupt.
const VERSION: u8 = 1;

impl EventRecorder {
    /// Loads the saved events, or starts empty if the file is missing or unreadable. Blocks.
    pub(crate) fn load(directory: &Path, node: u64, now: Timestamp) -> Self {
        let path = directory.join(FILE);
        let mut log = EventLog::default();
        log.since = now;
        match read_event_log(&path) {
            Ok(saved) => {
                log = saved;
                let what =
                    EventDetail::Text("started again; changes since shortly before it stopped may be missing".into());
                log.put(new_event("restart", &format!("registry node {node}"), what, now));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                warn!(path = %path.display(), %error, "event history reset: the file with earlier events is damaged")
            }
        }
        Self { log: Mutex::new(log) }
    }

    /// Saves the events if they have changed, and returns the bytes written. Blocks.
    pub(crate) fn save(&self, directory: &Path) -> io::Result<u64> {
        if mem::replace(&mut self.log.lock().is_saved, true) {
            return Ok(0);
        }
        let log = self.log.lock().clone();
        let events: Vec<_> = log.all().collect();
        let mut written = 0;
        let saved = replace_private_file(directory, FILE, |file| {
            written = write_chunk(file, &(VERSION, log.since, log.cursor))? + write_chunked_list(file, &events)?;
            Ok(())
        });
        saved.inspect_err(|_| self.log.lock().is_saved = false)?;
        Ok(written)
    }
}

fn read_event_log(path: &Path) -> io::Result<EventLog> {
    let mut file = BufReader::new(File::open(path)?);
    let (version, since, heard) = read_chunk(&mut file)?;
    check_file_version(version, VERSION)?;
    let mut log = EventLog::default();
    (log.since, log.cursor) = (since, heard);
    read_chunked_list(&mut file, |event| log.put(event))?;
    Ok(log)
}
