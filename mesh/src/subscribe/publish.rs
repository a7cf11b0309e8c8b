//! Publishes catalog views from one writer to any number of readers, which load the newest without a lock.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use arc_swap::ArcSwap;
use tokio::sync::watch;

use crate::{
    model::{Cursor, View},
    runtime::clock,
};

/// Read handle for the latest published [`View`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ViewReader {
    current: Arc<ArcSwap<View>>,
    cursor: watch::Receiver<Cursor>,
    is_outdated: Arc<AtomicBool>,
}

impl ViewReader {
    /// Returns the latest view without blocking on the publisher.
    #[must_use]
    pub fn load(&self) -> Arc<View> {
        self.current.load_full()
    }

    /// Records for all readers that other servers have a newer view, to which DNS should send its clients.
    #[doc(hidden)]
    pub fn set_outdated(&self, is_outdated: bool) {
        self.is_outdated.store(is_outdated, Ordering::Relaxed);
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::Relaxed)
    }

    /// Waits for the next publication, after which [`Self::load`] returns that view or a newer one.
    ///
    /// # Errors
    /// If the publisher was dropped. The last view remains valid.
    pub async fn changed(&mut self) -> Result<Cursor, watch::error::RecvError> {
        self.cursor.changed().await?;
        Ok(*self.cursor.borrow_and_update())
    }

    /// Waits until the latest view passes `test`. Returns `false` if the publisher is dropped first.
    #[doc(hidden)]
    pub async fn wait_for(&self, test: impl Fn(&View) -> bool) -> bool {
        let mut views = self.clone();
        while !test(&views.load()) {
            if views.changed().await.is_err() {
                return false;
            }
        }
        true
    }
}

/// Write handle for views. Not `Clone`, so there is only one writer.
#[derive(Debug)]
pub struct ViewPublisher {
    current: Arc<ArcSwap<View>>,
    cursor: watch::Sender<Cursor>,
}

impl ViewPublisher {
    /// Creates a publisher with an initial catalog view, which is either loaded from disk or empty.
    #[must_use]
    pub fn new(view: View) -> (Self, ViewReader) {
        let cursor = watch::Sender::new(view.cursor());
        let current = Arc::new(ArcSwap::from_pointee(view.at_time(clock::wall())));
        let views = ViewReader {
            current: Arc::clone(&current),
            cursor: cursor.subscribe(),
            is_outdated: Arc::default(),
        };
        (Self { current, cursor }, views)
    }

    /// Returns the most recently published view.
    #[must_use]
    pub fn current(&self) -> Arc<View> {
        self.current.load_full()
    }

    /// Publishes the current view again if a guardrail exception has expired. The writer calls this periodically: a
    /// single long timer would miss steps of the wall clock.
    pub fn expire_exceptions(&self) {
        let view = self.current();
        if view.next_exception_expiry().is_some_and(|at| at <= clock::wall()) {
            self.publish(View::clone(&view));
        }
    }

    /// Replaces the current view and notifies readers.
    pub fn publish(&self, view: View) {
        let held = view.cursor();
        self.current.store(Arc::new(view.at_time(clock::wall())));
        self.cursor.send_replace(held);
    }
}
