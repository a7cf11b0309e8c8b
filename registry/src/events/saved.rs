//! A node's events on its disk: what changed before an upgrade or a crash is what people ask for afterwards.

use std::{
    fs::File,
    io::{self, BufReader},
    mem,
    path::Path,
    sync::Mutex,
};

use mesh::{identity::replace_private, model::Timestamp};
use tracing::warn;

use super::{
    Events,
    log::{Log, What},
    told::new_event,
};
use crate::saving::{known_version, piece, pieces, put, put_all};

/// The file in the node's data directory.
const FILE: &str = "events";
/// Grows when the layout changes: an older file is a damaged one.
const VERSION: u8 = 1;
/// The kind of the event that marks a gap.
const RESTART: &str = "restart";

impl Events {
    /// The record that a node left in its folder; a new one when there is none that can be read. Blocks.
    pub(crate) fn load(directory: &Path, node: u64, now: Timestamp) -> Self {
        let path = directory.join(FILE);
        let (since, log) = match read(&path) {
            Ok((since, mut log)) => {
                let what = What::Text("started again; changes from while it was down may be missing".into());
                log.put(new_event(RESTART, &format!("registry node {node}"), what, now));
                (since, log)
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    let path = path.display();
                    warn!(%path, %error, "isthmus events begins anew: the file with earlier changes is damaged");
                }
                (now, Log::default())
            }
        };
        let changes = log.all().filter(|event| event.kind != RESTART);
        let newest = changes.map(|event| event.until).max().unwrap_or(Timestamp(0));
        Self {
            since,
            // A clock that was ahead must not hide what comes now.
            restored: newest.min(now),
            log: Mutex::new(log),
        }
    }

    /// Writes the record, if there is anything new in it; gives how many bytes. Blocks.
    pub(crate) fn save(&self, directory: &Path) -> io::Result<u64> {
        if mem::replace(&mut self.log().is_saved, true) {
            return Ok(0);
        }
        let events: Vec<_> = self.log().all().cloned().collect();
        let mut written = 0;
        let saved = replace_private(directory, FILE, |file| {
            written = put(file, &(VERSION, self.since))? + put_all(file, &events)?;
            Ok(())
        });
        saved.inspect_err(|_| self.log().is_saved = false)?;
        Ok(written)
    }
}

fn read(path: &Path) -> io::Result<(Timestamp, Log)> {
    let mut file = BufReader::new(File::open(path)?);
    let (version, since) = piece(&mut file)?;
    known_version(version, VERSION)?;
    let mut log = Log::default();
    pieces(&mut file, |event| log.put(event))?;
    Ok((since, log))
}
