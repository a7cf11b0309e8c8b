//! Tracks whether the registry is connected and how long it has been unreachable.

use std::{
    sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    time::Duration,
};

use tokio::time::Instant;

use crate::{model::Timestamp, runtime::clock};

/// Whether a subscription is connected, and when the registry last confirmed that its catalog view is current.
#[derive(Debug)]
pub struct RegistryConnectivity {
    connected: AtomicBool,
    /// Time of the last contact with the registry, in Unix milliseconds; 0 means never.
    last_contact_ms: AtomicI64,
    began: Instant,
    /// When the connection state was last set, in milliseconds after `began`.
    updated_after_ms: AtomicU64,
}

impl RegistryConnectivity {
    /// Starts disconnected. `heard_at` is the time of the last contact, possibly by an earlier process.
    #[must_use]
    pub fn new(heard_at: Option<Timestamp>) -> Self {
        Self {
            connected: AtomicBool::new(false),
            last_contact_ms: AtomicI64::new(heard_at.map_or(0, |at| at.0)),
            began: clock::now(),
            updated_after_ms: AtomicU64::new(0),
        }
    }

    pub fn set_connected(&self, connected: bool) {
        self.last_contact_ms.store(clock::wall().0, Ordering::Relaxed);
        let lost = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.updated_after_ms.store(lost, Ordering::Relaxed);
        self.connected.store(connected, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    /// Time since the registry last confirmed that the catalog view is current: zero while connected, `None` if it
    /// never has.
    #[must_use]
    pub fn age(&self, now: Timestamp) -> Option<Duration> {
        if self.is_connected() {
            return Some(Duration::ZERO);
        }
        let heard_at = self.last_contact_ms.load(Ordering::Relaxed);
        (heard_at != 0).then(|| now.since(Timestamp(heard_at)))
    }

    /// How long this process has been disconnected from the registry; zero while connected.
    #[must_use]
    pub fn disconnected_for(&self) -> Duration {
        if self.is_connected() {
            return Duration::ZERO;
        }
        let lost = Duration::from_millis(self.updated_after_ms.load(Ordering::Relaxed));
        self.began.elapsed().saturating_sub(lost)
    }
}
