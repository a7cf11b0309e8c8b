//! Applies flow control to a connection: sends and receives credit, keeps the process's budget, and tells the pool which
//! connections carry a large transfer.

use std::task::{Context, Poll};

use mesh::runtime::clock;

use super::MuxConnectionState;
use crate::http::mux::{
    MuxError, MuxVersion, PAYLOAD_BYTES_MAX,
    frame::{MuxFrameHeader, MuxFrameType},
    slot::{MuxStreamState, register_waker, take_and_wake},
};

/// The stream ID in a credit frame for the burst window.
pub(super) const CONNECTION_STREAM_ID: u32 = 0;

/// Converts the length of a frame's payload, which always fits.
pub(super) fn payload_length(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Adds the payload of a credit frame to a send window.
pub(super) fn add_credit(window: &mut u32, payload: &[u8]) -> Result<(), MuxError> {
    let more = payload.first_chunk().ok_or(MuxError::Protocol("malformed credit"))?;
    let sum = window.checked_add(u32::from_be_bytes(*more));
    *window = sum.ok_or(MuxError::Protocol("too much flow-control credit"))?;
    Ok(())
}

impl MuxConnectionState {
    fn queue_credit(&mut self, stream_id: u32, credit: u32) {
        if credit > 0 {
            let fill = |out: &mut Vec<u8>| out.extend_from_slice(&credit.to_be_bytes());
            // Cannot fail: the payload is four bytes.
            let _ = self.queue_frame(MuxFrameType::Credit, false, stream_id, fill);
        }
    }

    /// Restores the peer's burst window, unless the process's budget is used up.
    pub(super) fn refill_burst_window(&mut self) {
        if !self.burst_window.is_full() && self.closed.is_none() && self.memory.window_budget(0) > 0 {
            let credit = self.burst_window.refill();
            self.queue_credit(CONNECTION_STREAM_ID, credit);
        }
    }

    /// Takes a burst frame's payload from the burst window, so that it can be received like any other data.
    pub(super) fn on_burst(&mut self, prefix: MuxFrameHeader) -> Result<(), MuxError> {
        if self.version == MuxVersion::V1 {
            return Err(MuxError::Protocol("unknown frame type"));
        }
        let bytes = payload_length(prefix.payload_bytes);
        let is_refill_due = self.burst_window.spend(bytes)?;
        if let Some(stream) = self.streams.get_mut(&prefix.stream) {
            stream.recv_window.borrow(bytes)?;
            self.memory.resize_window(0, bytes);
        }
        if is_refill_due || prefix.is_last {
            self.refill_burst_window();
        }
        Ok(())
    }

    pub(super) fn on_burst_credit(&mut self, payload: &[u8]) -> Result<(), MuxError> {
        let was_empty = self.burst_credit == 0;
        add_credit(&mut self.burst_credit, payload)?;
        if was_empty && self.burst_credit > 0 {
            let blocked = self.streams.values_mut().filter(|stream| stream.send_window == 0);
            blocked.for_each(|stream| take_and_wake(&mut stream.writer));
        }
        Ok(())
    }

    /// Records that `bytes` of a stream were read, and sends credit if it is due.
    pub(super) fn on_consumed(&mut self, stream_id: u32, bytes: usize) {
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        let window = &mut stream.recv_window;
        let before = window.reserved();
        let credit = if window.consume(payload_length(bytes)) && !stream.is_recv_closed {
            window.grant_credit(self.path, self.memory.window_budget(before), clock::now)
        } else {
            0
        };
        self.memory.resize_window(before, window.reserved());
        self.queue_credit(stream_id, credit);
    }

    /// Returns how many bytes the stream's next frame may carry, once that is nonzero.
    pub(in crate::http::mux) fn poll_window(
        &mut self,
        stream_id: u32,
        cx: &Context<'_>,
    ) -> Poll<Result<usize, MuxError>> {
        let burst_credit = self.burst_credit;
        let stream = self.stream(stream_id)?;
        let window = match stream.send_window {
            0 => stream.burst_left.min(burst_credit),
            own => own,
        };
        match (window, stream.ended) {
            (_, Some(error)) => Poll::Ready(Err(error)),
            (0, None) => register_waker(&mut stream.writer, cx),
            (more, None) => Poll::Ready(Ok(PAYLOAD_BYTES_MAX.min(more as usize))),
        }
    }

    /// Sends data, which must fit in the window returned by [`Self::poll_window`].
    pub(in crate::http::mux) fn send_data(
        &mut self,
        stream_id: u32,
        data: &[u8],
        is_last: bool,
    ) -> Result<(), MuxError> {
        let stream = self.streams.get_mut(&stream_id).ok_or(MuxError::Closed)?;
        if let Some(error) = stream.ended {
            return Err(error);
        }
        let length = payload_length(data.len());
        let kind = if length <= stream.send_window {
            stream.send_window -= length;
            MuxFrameType::Data
        } else {
            stream.burst_left = stream.burst_left.saturating_sub(length);
            self.burst_credit = self.burst_credit.saturating_sub(length);
            MuxFrameType::Burst
        };
        stream.is_send_closed = is_last;
        if stream.traffic.record(length) {
            self.status.begin_bulk_stream();
        }
        self.queue_frame(kind, is_last, stream_id, |out| out.extend_from_slice(data))
    }

    /// Stops counting streams as large transfers if they moved little since the last call.
    pub(in crate::http::mux) fn expire_bulk_streams(&mut self) {
        for stream in self.streams.values_mut() {
            if stream.traffic.end_interval() {
                self.status.end_bulk_stream();
            }
        }
    }

    /// Returns what a removed stream held.
    pub(super) fn release_flow_control(&mut self, stream: &MuxStreamState) {
        self.memory.resize_window(stream.recv_window.reserved(), 0);
        if stream.traffic.is_bulk() {
            self.status.end_bulk_stream();
        }
        self.refill_burst_window();
    }
}

impl Drop for MuxConnectionState {
    fn drop(&mut self) {
        // Requests that arrive together with a protocol error never get handles, so their streams are still here.
        for stream in self.streams.values() {
            self.memory.resize_window(stream.recv_window.reserved(), 0);
        }
        self.memory.release_burst_window(self.burst_window.size());
    }
}
