//! What a client sends before the application has accepted its connection. It is forwarded at once, so that waiting for
//! the server's status costs no round trip, and kept, so that it can be replayed to another endpoint.

use std::{future::poll_fn, io};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::http::{
    body::{BodyError, BodyFrame, ReadBody},
    tunnel::{TunnelStatus, TunnelStream},
};

/// Reading from the client pauses at this size until the status arrives. It is twice TCP's initial congestion window, so
/// more would not leave in that round trip anyway.
const EARLY_BYTES_MAX: usize = 32 * 1024;

/// Why no status arrived.
#[derive(Debug)]
pub(super) enum StatusError {
    Client(BodyError),
    /// The application may have received the early data.
    Upstream(io::Error),
}

pub(super) struct EarlyData {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// Whether the client has closed its sending side.
    is_finished: bool,
}

impl EarlyData {
    /// If `is_withheld`, nothing is sent before the status. That costs a round trip, but any failure can be retried.
    pub(super) fn new(is_withheld: bool) -> Self {
        Self {
            bytes: Vec::new(),
            bytes_max: if is_withheld { 0 } else { EARLY_BYTES_MAX },
            is_finished: false,
        }
    }

    pub(super) fn byte_count(&self) -> usize {
        self.bytes.len()
    }

    /// Replays the data to a new tunnel, and forwards more of it until the server's status arrives.
    pub(super) async fn forward_until_status(
        &mut self,
        client: &mut impl ReadBody,
        tunnel: &mut TunnelStream,
    ) -> Result<TunnelStatus, StatusError> {
        let mut sent = self.send_from(0, tunnel).await;
        if !tunnel.has_status() {
            return sent.map(|()| TunnelStatus::Accepted).map_err(StatusError::Upstream);
        }
        let status = loop {
            // After a failed write, a refusal may still be waiting to be read.
            let wants_more = sent.is_ok() && !self.is_finished && self.bytes.len() < self.bytes_max;
            let frame = tokio::select! {
                biased; // Once the status is here, the relay forwards the rest without a copy.
                status = tunnel.read_u8() => break status.map_err(StatusError::Upstream)?,
                frame = poll_fn(|cx| client.poll_frame(cx)), if wants_more => frame.map_err(StatusError::Client)?,
            };
            let start = self.bytes.len();
            match frame {
                Some(BodyFrame::Data(data)) => self.bytes.extend_from_slice(&data),
                Some(BodyFrame::Trailers(_)) | None => self.is_finished = true,
            }
            sent = self.send_from(start, tunnel).await;
        };
        // If a write has failed although the application accepted the connection, the relay passes that on.
        Ok(TunnelStatus::from_byte(status))
    }

    async fn send_from(&self, start: usize, tunnel: &mut TunnelStream) -> io::Result<()> {
        tunnel.write_all(&self.bytes[start..]).await?;
        match self.is_finished {
            true => tunnel.shutdown().await,
            false => tunnel.flush().await,
        }
    }
}
