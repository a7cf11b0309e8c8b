//! Widens the receive windows of a connection whose client uploads. Behind a load balancer the client's distance is
//! unknown, and wide windows from the start would let every client make the proxy buffer megabytes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Context,
    time::Duration,
};

use mesh::runtime::clock;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Interval, interval_at},
};

use crate::http::memory::{BudgetedBytes, FlowControlWindows, MemoryBudget};

/// Once one body has been forwarded this far, streams get a larger part of the connection's window.
const UPLOAD_BYTES: usize = 16 * 1024;
/// From this size on, the connection's window grows too.
const LARGE_UPLOAD_BYTES: usize = 256 * 1024;
/// It takes this many unread uploads to block the others.
const STREAMS_PER_WINDOW: u32 = 4;
/// How often a connection with a wide window checks whether others need it.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// The windows of one connection. They never shrink, because HTTP/2 cannot take credit back.
pub(super) struct WindowGrowth {
    windows: FlowControlWindows,
    largest_body: Arc<AtomicUsize>,
    memory: MemoryBudget,
    reserved: Option<u32>,
    review: Option<Interval>,
}

impl WindowGrowth {
    pub(super) fn new(windows: FlowControlWindows, memory: &MemoryBudget) -> Self {
        Self {
            windows,
            largest_body: Arc::default(),
            memory: memory.clone(),
            reserved: None,
            review: None,
        }
    }

    pub(super) fn track_body(&self) -> BodyProgress {
        BodyProgress {
            bytes: 0,
            largest_body: Arc::clone(&self.largest_body),
        }
    }

    pub(super) fn adjust(
        &mut self,
        cx: &mut Context<'_>,
        connection: &mut h2::server::Connection<impl AsyncRead + AsyncWrite + Unpin, BudgetedBytes>,
    ) {
        let largest = self.largest_body.load(Ordering::Relaxed);
        if largest >= LARGE_UPLOAD_BYTES && self.reserved.is_none() {
            self.windows.connection += *self.reserved.insert(self.memory.reserve_upload_window());
            connection.set_target_window_size(self.windows.connection);
            self.review = Some(interval_at(clock::now() + REVIEW_INTERVAL, REVIEW_INTERVAL));
        }
        while self
            .review
            .as_mut()
            .is_some_and(|review| review.poll_tick(cx).is_ready())
        {
            // Its requests finish, and the client's next connection starts with small windows.
            if self.memory.is_short_of_burst_windows() {
                connection.graceful_shutdown();
            }
        }
        let stream = self.windows.connection / STREAMS_PER_WINDOW;
        // Setting it fails until the client has acknowledged the previous SETTINGS.
        if largest >= UPLOAD_BYTES && stream > self.windows.stream && connection.set_initial_window_size(stream).is_ok()
        {
            self.windows.stream = stream;
        }
    }
}

impl Drop for WindowGrowth {
    fn drop(&mut self) {
        self.memory.release_burst_window(self.reserved.unwrap_or(0));
    }
}

/// How much of one request body has been forwarded.
#[derive(Debug)]
pub(super) struct BodyProgress {
    bytes: usize,
    largest_body: Arc<AtomicUsize>,
}

impl BodyProgress {
    pub(super) fn record(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.largest_body.fetch_max(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wide_window_is_returned_when_others_need_it() {
        let ((client, server), memory) = (tokio::io::duplex(4096), MemoryBudget::default());
        let (_sender, client) = h2::client::handshake(client).await.unwrap();
        let mut server = h2::server::Builder::new().handshake(server).await.unwrap();
        let mut growth = WindowGrowth::new(FlowControlWindows::default(), &memory);
        growth.track_body().record(LARGE_UPLOAD_BYTES);
        let serving = std::future::poll_fn(|cx| {
            growth.adjust(cx, &mut server);
            server.poll_closed(cx)
        });
        let mut both = std::pin::pin!(futures_util::future::join(client, serving));
        assert!(tokio::time::timeout(REVIEW_INTERVAL * 3, &mut both).await.is_err());
        while !memory.is_short_of_burst_windows() {
            memory.reserve_upload_window();
        }
        assert!(tokio::time::timeout(REVIEW_INTERVAL * 3, both).await.is_ok());
    }
}
