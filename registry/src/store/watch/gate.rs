//! Keeps subscribers and peers away from a catalog that may be a copy, and records the evidence that it is none: nothing
//! dials a copy.

use std::{
    collections::BTreeSet,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mesh::{model::Incarnation, net::nodes::history::HISTORY_HEADER, runtime::clock};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};

use crate::store::catalog::{CatalogState, RestoreStage};

/// Clients name these incarnations, so they must not be able to displace the snapshot's own.
const ORIGINS_MAX: usize = 4;

/// One process's admission of watches and federation streams.
#[derive(Debug, Default)]
pub(crate) struct HistoryGate {
    /// Set while this node may be a clone. It then dials no peer until it is used.
    pub(crate) is_suspect: AtomicBool,
    used_since: OnceLock<Instant>,
    /// The incarnations from which clients have come to a restore. A leaf lock.
    origins: Mutex<BTreeSet<Incarnation>>,
}

impl HistoryGate {
    pub(crate) fn mark_used(&self) {
        self.used_since.get_or_init(clock::now);
    }

    pub(crate) fn time_in_use(&self) -> Option<Duration> {
        self.used_since.get().map(Instant::elapsed)
    }

    pub(crate) fn is_muted(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed) && self.used_since.get().is_none()
    }

    pub(crate) fn origins(&self) -> BTreeSet<Incarnation> {
        self.origins.lock().clone()
    }

    /// A view of another incarnation is newer than the snapshot, so its holder keeps it until the restore is complete.
    pub(crate) fn admit_subscriber(&self, state: &CatalogState, held: Option<Incarnation>) -> Result<(), Status> {
        refuse_on_standby(state)?;
        let origin = held.filter(|it| it.0 != 0 && *it != state.incarnation());
        self.admit_from(origin, state.own_history().stage == RestoreStage::Current)
    }

    pub(crate) fn admit_peer(&self, state: &CatalogState) -> Result<(), Status> {
        refuse_on_standby(state)?;
        self.mark_used();
        let history = state.own_history();
        self.admit_from(history.predecessors.first().copied(), history.has_taken_over())
    }

    fn admit_from(&self, origin: Option<Incarnation>, is_open: bool) -> Result<(), Status> {
        let Some(origin) = origin else { return Ok(()) };
        let mut origins = self.origins.lock();
        if origins.len() < ORIGINS_MAX {
            origins.insert(origin);
        }

        let wait = || Status::aborted("the registry was restored, and waits for its machines to register again");
        is_open.then_some(()).ok_or_else(wait)
    }
}

pub(crate) fn refuse_on_standby(state: &CatalogState) -> Result<(), Status> {
    match state.own_history().stage {
        RestoreStage::Standby => Err(Status::unavailable("this registry is a restored copy on standby")),
        _ => Ok(()),
    }
}

pub(crate) fn read_history_header(metadata: &MetadataMap) -> Option<Incarnation> {
    let text = metadata.get(HISTORY_HEADER)?.to_str().ok()?;
    u64::from_str_radix(text, 16).ok().map(Incarnation)
}

pub(crate) fn build_history_header(state: &CatalogState) -> MetadataMap {
    let mut listed = vec![state.incarnation().to_string()];
    listed.extend(state.own_history().replaced().map(|it| it.to_string()));
    let mut metadata = MetadataMap::new();
    metadata.insert(
        HISTORY_HEADER,
        listed.join(",").parse().expect("hexadecimal digits are ASCII"),
    );
    metadata
}
