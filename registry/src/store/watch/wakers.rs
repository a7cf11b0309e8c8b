//! Wakes all subscribers when a new catalog version is published. Each registers once, so the only per-version cost is
//! the wake-up.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Waker,
};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// The wakers of all of a hub's subscribers.
#[derive(Debug, Default)]
pub(super) struct WakerSet {
    /// Each subscriber's waker, by registration number. The lock guards nothing else.
    table: Mutex<BTreeMap<u64, Arc<AtomicWaker>>>,
    next: AtomicU64,
}

impl WakerSet {
    /// Adds a waker slot, which is removed when the registration is dropped.
    pub(super) fn register(self: &Arc<Self>) -> WakerRegistration {
        let (id, waker) = (self.next.fetch_add(1, Ordering::Relaxed), Arc::default());
        self.table.lock().insert(id, Arc::clone(&waker));
        let set = Arc::clone(self);
        WakerRegistration { set, id, waker }
    }

    /// Wakes every task that has waited since the last call.
    pub(super) fn wake_all(&self) {
        // Wake outside the lock, because wakers can run arbitrary code.
        let wakers: Vec<_> = self.table.lock().values().cloned().collect();
        for waker in wakers {
            waker.wake();
        }
    }
}

/// One subscriber's slot in a [`WakerSet`].
#[derive(Debug)]
pub(super) struct WakerRegistration {
    set: Arc<WakerSet>,
    id: u64,
    waker: Arc<AtomicWaker>,
}

impl WakerRegistration {
    /// Sets the waker. Check for changes after this call, to avoid a lost wake-up.
    pub(super) fn set_waker(&self, waker: &Waker) {
        self.waker.register(waker);
    }
}

impl Drop for WakerRegistration {
    fn drop(&mut self) {
        self.set.table.lock().remove(&self.id);
    }
}

/// Wakes all subscribers when dropped.
#[derive(Debug)]
pub(super) struct WakeOnDrop(pub(super) Arc<WakerSet>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.wake_all();
    }
}
