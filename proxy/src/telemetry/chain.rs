//! Relates the application's own requests to those that it serves. Both go by time, so the application has no header
//! to pass on. With concurrent requests, a mark can land on the wrong one.

use std::sync::atomic::Ordering::Relaxed;

use super::{ProxyTelemetry, RequestArrival};

/// A guest to which the application has not responded yet.
pub(crate) struct ServedGuest<'a>(&'a ProxyTelemetry);

impl Drop for ServedGuest<'_> {
    fn drop(&mut self) {
        self.0.set_serves_guest(false);
    }
}

impl ProxyTelemetry {
    /// Whether one of the application's own requests has failed or hangs since an inbound one arrived.
    pub(crate) fn has_outbound_trouble_since(&self, arrival: RequestArrival) -> bool {
        self.waiting.table.has_trouble_since(arrival.at)
    }

    /// Whether the application's next request is probably made for a guest.
    pub(crate) fn serves_guest(&self) -> bool {
        self.serves_guest.load(Relaxed)
    }

    /// Notes that the application gets a request. A guest's mark ends when the result is dropped.
    pub(crate) fn begin_serving(&self, is_guest: bool) -> Option<ServedGuest<'_>> {
        self.set_serves_guest(is_guest);
        is_guest.then(|| ServedGuest(self))
    }

    fn set_serves_guest(&self, is_guest: bool) {
        // A write would take the cache line from the other threads.
        if self.serves_guest() != is_guest {
            self.serves_guest.store(is_guest, Relaxed);
        }
    }
}
