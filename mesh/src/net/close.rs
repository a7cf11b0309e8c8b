//! Ends a TCP connection without losing data. A reset discards what the kernel has not sent yet, and so does closing a
//! socket that has unread input.

use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpStream;

use super::{listen::reset_on_close, silence::read_tcp_state};

/// Linux's `TCP_FIN_WAIT1`, `TCP_LAST_ACK` and `TCP_CLOSING`.
const FIN_PENDING_STATES: [u8; 3] = [4, 9, 11];
/// How long the other end may take to receive the rest of its data before a reset.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel signals no event when a FIN is acknowledged.
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Undoes [`reset_on_close`], so that the kernel still delivers queued data after the socket is closed.
pub fn deliver_on_close(stream: &TcpStream) {
    // A socket that has failed has nothing to deliver.
    let _ = SockRef::from(stream).set_linger(None);
}

/// Whether the write half is shut down, but the other end has not acknowledged all data yet.
pub(super) fn is_fin_pending(stream: &TcpStream) -> bool {
    read_tcp_state(stream).is_some_and(|state| FIN_PENDING_STATES.contains(&state))
}

/// Makes closing `stream` send a reset. If its write half is shut down, the data is complete, so this first waits up to
/// [`DELIVERY_TIMEOUT`] for it to arrive.
pub async fn reset_after_delivery(stream: &TcpStream) {
    reset_on_close(stream);
    let delivered = async {
        while is_fin_pending(stream) {
            tokio::time::sleep(DELIVERY_POLL_INTERVAL).await;
        }
    };
    // After the timeout, the reset tells the other end that data is missing.
    let _ = tokio::time::timeout(DELIVERY_TIMEOUT, delivered).await;
}
