//! Recognizes large transfers. A request on the same connection would wait behind their data in every socket and gateway
//! on the path, so the pool gives new requests another connection.

use std::time::Duration;

/// How often the streams that count as large transfers are checked again.
pub(super) const BULK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A stream becomes a large transfer after this many bytes: about 50 ms of a 20 Mbit/s link.
const BULK_BYTES: u32 = 128 * 1024;
/// It remains one while it moves this much per interval, so a stream that is quiet or unread stops counting.
const BULK_BYTES_PER_INTERVAL: u32 = 16 * 1024;

/// Recent body bytes of one stream, in both directions.
#[derive(Debug, Default)]
pub(super) struct StreamTraffic {
    bytes: u32,
    is_bulk: bool,
}

impl StreamTraffic {
    pub(super) fn is_bulk(&self) -> bool {
        self.is_bulk
    }

    /// Returns `true` if these bytes make the stream a large transfer.
    pub(super) fn record(&mut self, bytes: u32) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        self.bytes >= BULK_BYTES && !std::mem::replace(&mut self.is_bulk, true)
    }

    /// Returns `true` if the stream stops being a large transfer.
    pub(super) fn end_interval(&mut self) -> bool {
        self.is_bulk && std::mem::take(&mut self.bytes) < BULK_BYTES_PER_INTERVAL && std::mem::take(&mut self.is_bulk)
    }
}
